//! Keeps a request within one slot, and within the slots of its shard.
//!
//! Each command checks the keys that it names before it begins, and each key again when it looks it
//! up. So a script's first key fixes its slot, whether the script has declared that key or not.

use std::iter;

use pontoon_resp::cluster::{Slot, SlotRange};

use super::{Call, State};
use crate::{
    ClusterMode, Command, CommandError, Failure,
    exec::spec::{ANY_SLOT, Keys},
};

/// The slots that a request has used so far. Without `cluster-mode`, it's always `None`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SlotUse {
    None,
    One(Slot),
    /// With `cluster-mode strict`, the request has ended, and is undone.
    Several,
    /// The request has ended, and is undone, because another shard owns this slot.
    Foreign(Slot),
}

impl SlotUse {
    /// The name of the command to blame, if a request has used several slots without naming them.
    /// A server counts the other requests with several slots by itself.
    pub(crate) fn unnamed_in(self, request: &Command) -> Option<&'static str> {
        if self != SlotUse::Several || request.names_several_slots() {
            return None;
        }
        Some(request.parts().iter().find(|part| part.touches_any_key()).unwrap_or(request).name())
    }
}

impl Call<'_, '_> {
    /// The slots that the shard owns, in the state that the command reads.
    pub(crate) fn own_slots(&self) -> SlotRange {
        match &self.state {
            State::Log(state) => state.databases.slots,
            State::View(_, context) | State::Record(_, context) => context.databases.slots,
        }
    }

    /// Announces work on keys of any slots. With `cluster-mode strict`, fails with `error`.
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
        if self.is_cluster_mode() { self.use_slots(self.command.slots()) } else { Ok(()) }
    }

    /// Checks the slot of a key that the command looks up.
    #[inline]
    pub(super) fn use_key(&mut self, key: &[u8]) -> Result<(), Failure> {
        if self.is_cluster_mode() && !self.spec().has(ANY_SLOT) {
            return self.use_slots(iter::once_with(|| Slot::of(key)));
        }
        Ok(())
    }

    /// Refuses a command such as `FLUSHALL` or `KEYS` in a transaction or a script, where it would
    /// miss the other shards unnoticed.
    pub(super) fn check_reach(&self, inner: &Command) -> Result<(), CommandError> {
        let is_partial = matches!(inner.spec().keys, Keys::Any) && self.own_slots() != SlotRange::ALL;
        if !is_partial || self.is_imported() || self.command.names_last_slot() {
            return Ok(());
        }
        Err(CommandError::from(format!(
            "CROSSSLOT not executed: '{}' concerns all shards, so send it outside of transactions and scripts",
            inner.spec().name
        )))
    }

    /// Fails if the request has ended because of a slot.
    pub(super) fn check_slots(&self) -> Result<(), Failure> {
        match self.budget.slots {
            SlotUse::Foreign(_) => Err(Failure::WrongSlot),
            SlotUse::Several if self.limits.cluster_mode == ClusterMode::Strict => Err(Failure::WrongSlot),
            SlotUse::None | SlotUse::One(_) | SlotUse::Several => Ok(()),
        }
    }

    /// As in Redis, the error about several slots comes before the one about another shard.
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
            && !self.own_slots().contains(slot)
        {
            self.budget.slots = SlotUse::Foreign(slot);
        }
        self.check_slots()
    }
}
