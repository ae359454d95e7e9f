//! `cluster-mode strict`, and the loss of slots.

use std::collections::BTreeSet;

use pontoon_kv::{
    ClusterMode, Command, Reply, Slot,
    registry::{BATCH, Keys},
};
use pontoon_resp::{
    ErrorCode,
    cluster::{Moved, SlotRange},
};

use super::{Model, is_script, unwrapped};

impl Model {
    /// Forgets the keys of all other slots.
    pub(crate) fn keep_slots(&mut self, slots: SlotRange) {
        self.slots = slots;
        for database in &mut self.databases {
            let len = database.len();
            database.retain(|key, _| slots.contains(Slot::of(key)));
            self.unreaped += len - database.len();
        }
    }

    pub(super) fn is_strict(&self) -> bool {
        self.limits.cluster_mode == ClusterMode::Strict
    }

    /// Returns whether a request was refused because of its slots. Panics if it shouldn't have
    /// been, or if it should have been, and wasn't.
    pub(super) fn check_slots(&self, request: &Command, reply: &Reply) -> bool {
        let error = if let Reply::Error(error) = reply { error } else { "" };
        let (moved, is_cross_slot) = (Moved::parse(error), ErrorCode::CrossSlot.begins(error));
        if !self.is_strict() {
            assert!(moved.is_none() && !is_cross_slot, "{request:?} gets {reply:?}");
            return false;
        }
        let executed: Vec<Command> = request.parts().iter().map(unwrapped).collect();
        let named = slots_of(request.parts());
        let possible: BTreeSet<Slot> = named.union(&slots_of(&executed)).copied().collect();
        // Another script may use any key.
        let is_known = !executed.iter().any(is_script);
        if let Some(Moved { slot, .. }) = moved {
            assert!(!self.slots.contains(slot) && named.len() <= 1, "{request:?} gets {reply:?}");
            assert!(!is_known || possible.contains(&slot), "{request:?} gets {reply:?}");
            return true;
        }
        if is_cross_slot {
            // Within a transaction or a script, `FLUSHALL` or `KEYS` would miss the other shards.
            let is_partial = self.slots != SlotRange::ALL
                && (request.spec().has(BATCH) || is_script(request))
                && executed.iter().any(|command| matches!(command.spec().keys, Keys::Any));
            assert!(!is_known || is_partial || possible.len() > 1, "{request:?} has one slot");
            return true;
        }
        // A script that has failed, or is in a transaction, may not have reached its command.
        let used = if error.is_empty() && is_script(request) { possible } else { named };
        let are_own = used.iter().all(|slot| self.slots.contains(*slot));
        assert!(used.len() <= 1 && are_own, "{request:?} was executed in the slots {}", self.slots);
        false
    }
}

fn slots_of(commands: &[Command]) -> BTreeSet<Slot> {
    let keys = commands.iter().flat_map(|command| command.spec().keys_and_channels(command.args()));
    keys.map(|key| Slot::of(key)).collect()
}
