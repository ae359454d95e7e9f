//! The shards that a request concerns.

use bytes::Bytes;
use pontoon_kv::{
    Command, Database,
    registry::{self, BATCH, CommandTree, Keys, Spec},
};
use pontoon_resp::cluster::Slot;

use super::merge::{self, Merge};

/// The number of shards or slots that must execute a request. Inside of a transaction, it's one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    One,
    /// The request visits the shards one after another, in the order of their slots.
    Every(Merge),
    /// The request becomes one [`Scope::Part`] for each of its slots.
    Slots,
    Part,
}

/// The shard for a request of [`Scope::One`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Place {
    Slot(Slot),
    /// Each shard gives the same reply, so the request stays in the present one.
    Any,
    /// The lowest shard that serves. So messages keep their order, and `INFO` its server.
    Lowest,
    /// The shard of the next request that has a key.
    Ahead,
}

impl Scope {
    /// The scope of a command on data.
    #[inline]
    pub(super) fn of_data(spec: &Spec, words: &[Bytes], splits_commands: bool) -> Scope {
        match spec.keys {
            Keys::Any => Merge::of(spec.name).map_or(Scope::One, Scope::Every),
            _ if splits_commands && merge::has_several_slots(words) => Scope::Slots,
            _ => Scope::One,
        }
    }

    /// The scope of a command that a server answers itself.
    pub(super) fn of_server(words: &[Bytes]) -> Scope {
        let is = |at: usize, name: &str| is_word(words, at, name);
        if is(0, "acl") && (is(1, "setuser") || is(1, "deluser")) || is(0, "config") && is(1, "set") {
            return Scope::Every(Merge::Change);
        }
        // The client with this id may have a link in any shard, or in several.
        if is(0, "client") && (is(1, "unblock") || is(1, "kill") && is(2, "id") && words.len() == 4) {
            return Scope::Every(Merge::Max);
        }
        if is_subscription(words) { Scope::Every(Merge::Subscription) } else { Scope::One }
    }

    /// Whether the request is sent while the link has no other.
    pub(super) fn is_wide(self) -> bool {
        matches!(self, Scope::Every(_) | Scope::Slots)
    }
}

impl Place {
    pub(super) fn of(words: &[Bytes]) -> Place {
        let is = |at: usize, name: &str| is_word(words, at, name);
        if let Some(slot) = slot_of(words) {
            Place::Slot(slot)
        } else if is(0, "multi") || is(0, "client") && is(1, "caching") {
            Place::Ahead
        } else if ["ping", "echo", "select", "unwatch", "discard", "exec"].iter().any(|name| is(0, name)) {
            Place::Any
        } else {
            Place::Lowest
        }
    }
}

/// The slot of the first key that a request names. A shard refuses a request whose script uses
/// another shard's key, and names that slot.
pub(super) fn slot_of(words: &[Bytes]) -> Option<Slot> {
    let (name, args) = words.split_first()?;
    match registry::find(name) {
        Some(spec) if spec.has(BATCH) => Command::new(spec, Database::FIRST, args).ok()?.slot(),
        Some(spec) => {
            let spec = spec.resolve(args).ok()?;
            spec.keys_of(args).next().or_else(|| spec.named_keys(args).next()).map(|key| Slot::of(key))
        }
        None if is_word(words, 0, "watch") => args.first().map(|key| Slot::of(key)),
        None if is_word(words, 0, "once") && !is_word(words, 4, "once") => slot_of(words.get(4..)?),
        None => None,
    }
}

/// Whether a request begins or ends subscriptions.
pub(super) fn is_subscription(words: &[Bytes]) -> bool {
    words[0].last_chunk::<9>().is_some_and(|end| end.eq_ignore_ascii_case(b"subscribe"))
}

/// Whether a request has this word at a position, in upper or lower case.
pub(super) fn is_word(words: &[Bytes], at: usize, name: &str) -> bool {
    words.get(at).is_some_and(|word| word.eq_ignore_ascii_case(name.as_bytes()))
}
