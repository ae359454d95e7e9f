//! Confines a request to a single slot that its shard owns.
//!
//! A command's declared keys are checked before it starts, and every key is checked again on
//! lookup. The first key that a script touches therefore fixes its slot, whether declared or not.
//! All keys in a pinned database belong to the pin's slot. A search index is always in the same
//! shard as all of its documents, so a search command checks only the pin.
//!
//! Only `MOVED` depends on which slots the shard owns, so a single-shard cluster refuses the same
//! requests as a sharded one.

use std::iter;

use pontoon_resp::cluster::{Pins, Slot};

use super::{Call, State};
use crate::{
    ClusterMode, Command, CommandError, Database, Failure,
    data::slots::Placement,
    exec::spec::{ANY_SLOT, Keys, USES_INDEXES, WHOLE_DATABASE},
};

/// The slots that a request has used so far. Without `cluster-mode`, it's always `None`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SlotUse {
    None,
    One(Slot),
    /// The request spans slots. With `cluster-mode strict`, it is aborted and undone.
    Several,
    /// Another shard owns this slot, so the request is aborted and undone.
    Unowned(Slot),
}

impl SlotUse {
    /// The name and database of the command to blame, if a request has used several slots without
    /// naming them. A server counts the other requests with several slots by itself.
    #[inline]
    pub(crate) fn unnamed_in(self, request: &Command, pins: &Pins) -> Option<(&'static str, Database)> {
        if self != SlotUse::Several || request.names_several_slots(pins) {
            return None;
        }
        let parts = request.parts();
        let blamed = parts.iter().find(|part| part.touches_any_key()).or(parts.first())?;
        Some((blamed.name(), blamed.database()))
    }
}

impl Call<'_, '_> {
    /// The keys that the shard owns, in the state that the command reads.
    pub(crate) fn placement(&self) -> &Placement {
        match &self.state {
            State::Log(state) => &state.databases.own,
            State::View(_, context) | State::Record(_, context) => &context.databases.own,
        }
    }

    /// The pin of the command's database.
    pub(crate) fn pin(&self) -> Option<Slot> {
        self.placement().pins.get(self.database().number())
    }

    /// Declares that the command may touch any slot. Fails with `error` in `cluster-mode strict`.
    pub(crate) fn use_any_slot(&mut self, error: CommandError) -> Result<(), CommandError> {
        match self.limits.cluster_mode {
            _ if self.is_imported() => {}
            ClusterMode::No => {}
            ClusterMode::Yes => self.budget.slots = SlotUse::Several,
            ClusterMode::Strict => return Err(error),
        }
        Ok(())
    }

    /// Checks the slots of the keys that the command names.
    #[inline]
    pub(super) fn use_named_keys(&mut self) -> Result<(), Failure> {
        if self.is_cluster_mode() {
            self.use_slots(self.command.slots(self.placement().pins, self.level()))
        } else {
            Ok(())
        }
    }

    /// Checks the slot of a key that the command looks up.
    #[inline]
    pub(super) fn use_key(&mut self, database: Database, key: &[u8]) -> Result<(), Failure> {
        if self.is_cluster_mode() && !self.spec().has(ANY_SLOT | USES_INDEXES) {
            let pin = self.placement().pins.get(database.number());
            return self.use_slots(iter::once_with(|| pin.unwrap_or_else(|| Slot::of(key))));
        }
        Ok(())
    }

    /// Refuses a command such as `FLUSHALL` or `KEYS` in a transaction or a script, where it would
    /// miss the other shards unnoticed.
    pub(super) fn check_reach(&mut self, inner: &Command) -> Result<(), Failure> {
        let is_wide = matches!(inner.spec().keys, Keys::Any) && self.is_cluster_mode();
        if !is_wide || inner.spec().has(USES_INDEXES) || self.is_imported() || self.command.names_last_slot()
        {
            return Ok(());
        }
        let covers_database = inner.spec().has(WHOLE_DATABASE);
        let pin = self.placement().pins.get(inner.database().number());
        if covers_database && let Some(slot) = pin.or_else(|| slot_of_pattern(inner)) {
            return self.use_slots(iter::once(slot));
        }
        self.budget.slots = SlotUse::Several;
        let name = inner.spec().name;
        let other_way = if covers_database { ", or use a pinned database" } else { "" };
        Ok(self.use_any_slot(CommandError::from(format!(
            "CROSSSLOT not executed: '{name}' applies to all shards, so send it outside of transactions and \
             scripts{other_way}"
        )))?)
    }

    /// Fails if the request has ended because of a slot.
    pub(super) fn check_slots(&self) -> Result<(), Failure> {
        match self.budget.slots {
            SlotUse::Unowned(_) => Err(Failure::WrongSlot),
            SlotUse::Several if self.limits.cluster_mode == ClusterMode::Strict => Err(Failure::WrongSlot),
            SlotUse::None | SlotUse::One(_) | SlotUse::Several => Ok(()),
        }
    }

    /// Records the use of slots. As in Redis, `CROSSSLOT` takes precedence over `MOVED`.
    #[inline(never)]
    fn use_slots(&mut self, slots: impl Iterator<Item = Slot>) -> Result<(), Failure> {
        for slot in slots {
            self.budget.slots = match self.budget.slots {
                SlotUse::None => SlotUse::One(slot),
                // An import brings the keys of all slots together.
                SlotUse::One(first) if first == slot || self.is_imported() => SlotUse::One(slot),
                SlotUse::One(_) => SlotUse::Several,
                ended => ended,
            };
        }
        if let SlotUse::One(slot) = self.budget.slots
            && !self.placement().slots.contains(slot)
        {
            self.budget.slots = SlotUse::Unowned(slot);
        }
        self.check_slots()
    }
}

/// The slot of all keys that a `KEYS` or a `SCAN` can return, if its pattern has a tag.
fn slot_of_pattern(command: &Command) -> Option<Slot> {
    Slot::of_pattern(match (command.spec().arity, command.args()) {
        // `KEYS pattern`
        (2, [pattern]) => pattern,
        // `SCAN cursor [option value]...`
        (-2, [_, options @ ..]) => {
            options.chunks(2).rfind(|option| option[0].eq_ignore_ascii_case(b"match"))?.get(1)?
        }
        _ => return None,
    })
}
