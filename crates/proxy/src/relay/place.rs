//! Determines which shards a request goes to, based on its command's [policy](RequestPolicy).

use bytes::Bytes;
use pontoon_kv::{
    Command, Database,
    registry::{self, BATCH, CommandTree, PUBSUB, Reach, RequestPolicy, ResponsePolicy},
};
use pontoon_resp::cluster::Slot;

use super::{merge, request::PendingRequest};

/// How many shards or slots must execute a request. Inside a transaction, this is always one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    One,
    /// The request visits the shards one after another, in the order of their slots. A subscription
    /// change instead becomes one [`Scope::Copy`] for each shard.
    Every(ResponsePolicy),
    /// The request becomes one [`Scope::Part`] for each of its slots.
    Slots(ResponsePolicy),
    /// The part with this index.
    Part(u16),
    /// One shard's copy of a [subscription change](super::subscriptions).
    Copy,
}

/// The shard for the next attempt of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Place {
    Slot(Slot),
    /// The request stays in the present shard, unless that is down.
    Any,
    /// The lowest available shard.
    Lowest,
    /// The shard of the next request that has a key.
    Ahead,
}

impl Scope {
    #[inline]
    pub(super) fn of(policy: RequestPolicy, words: &[Bytes], splits_commands: bool) -> Scope {
        match policy {
            RequestPolicy::AllShards(_, response) | RequestPolicy::AllNodes(response) => {
                Scope::Every(response)
            }
            RequestPolicy::MultiShard(response) if splits_commands && merge::has_several_slots(words) => {
                Scope::Slots(response)
            }
            _ => Scope::One,
        }
    }

    /// Whether the request concerns several shards or slots.
    pub(super) fn is_wide(self) -> bool {
        matches!(self, Scope::Every(_) | Scope::Slots(_))
    }
}

impl Place {
    /// The place of a request outside of transactions, in a database with this pin.
    pub(super) fn of(request: &PendingRequest, pin: Option<Slot>) -> Place {
        use RequestPolicy::*;
        let (slot, otherwise) = match request.policy {
            Key | MultiShard(_) => (slot_of(&request.words, pin).or(pin), Place::Any),
            AllShards(Reach::Database, _) => (pin, Place::Any),
            HomeShard => (pin, Place::Lowest),
            NextKey => (pin, Place::Ahead),
            Owner => (Some(Slot::default()), Place::Any),
            AllShards(..) | AllNodes(_) | AnyShard | Direct => (None, Place::Any),
        };
        request.slot.or(slot).map_or(otherwise, Place::Slot)
    }
}

/// The slot of the first key or shard channel that a request names, in a database with this pin. A
/// shard refuses a request whose script uses another shard's key, and names that slot.
pub(super) fn slot_of(words: &[Bytes], pin: Option<Slot>) -> Option<Slot> {
    let (name, args) = words.split_first()?;
    let of_key = |key: &Bytes| pin.unwrap_or_else(|| Slot::of(key));
    match registry::find(name) {
        Some(spec) if spec.has(BATCH) => {
            let batch = Command::new(spec, Database::FIRST, args).ok()?;
            batch
                .parts()
                .iter()
                .find_map(|part| part.spec().keys_and_channels(part.args()).next())
                .map(of_key)
        }
        Some(spec) if spec.has(PUBSUB) => spec.keys_of(args).next().map(|channel| Slot::of(channel)),
        Some(spec) => spec.resolve(args).ok()?.keys_and_channels(args).next().map(of_key),
        None if is_word(words, 0, "watch") => args.first().map(of_key),
        None if is_word(words, 0, "once") && !is_word(words, 4, "once") => slot_of(words.get(4..)?, pin),
        None => None,
    }
}

/// Whether the word at index `at` equals `name`, ignoring case.
pub(super) fn is_word(words: &[Bytes], at: usize, name: &str) -> bool {
    words.get(at).is_some_and(|word| word.eq_ignore_ascii_case(name.as_bytes()))
}
