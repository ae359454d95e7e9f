//! Determines which shard a request goes to, based on its command's [policy](RequestPolicy).

use pontoon_kv::registry::{Reach, RequestPolicy};
use pontoon_resp::cluster::Slot;

use super::{request::PendingRequest, words::slot_of};

/// The shard for the next attempt of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Placement {
    Slot(Slot),
    /// The request stays in the present shard, unless that is down.
    Any,
    /// The lowest available shard.
    Lowest,
    /// The shard of the next request that has a key.
    Ahead,
}

impl Placement {
    /// The placement of a request outside of transactions, in a database with this pin.
    pub(super) fn of(request: &PendingRequest, pin: Option<Slot>) -> Placement {
        use RequestPolicy::*;
        let (slot, otherwise) = match request.policy {
            Key | MultiShard(_) => (slot_of(&request.words, pin).or(pin), Placement::Any),
            AllShards(Reach::Database, _) => (pin, Placement::Any),
            HomeShard => (pin, Placement::Lowest),
            NextKey => (pin, Placement::Ahead),
            Owner => (Some(Slot::default()), Placement::Any),
            AllShards(..) | AllNodes(_) | AnyShard | Direct => (None, Placement::Any),
        };
        request.slot.or(slot).map_or(otherwise, Placement::Slot)
    }
}
