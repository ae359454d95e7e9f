//! Key specifications as reported by Redis's `COMMAND INFO`: where a command's keys are and how it
//! uses them. They are derived from the spec's [`Keys`] and [`Effect`](super::Effect).

use bitflags::bitflags;
use bytes::Bytes;

use super::{Access, Effect::*, KEY_PATTERNS, Keys, MOVABLEKEYS, PUBSUB, RUNS_SCRIPT, Spec, WRITE};

bitflags! {
    /// How a command uses a key. The first four flags are mutually exclusive and describe the value
    /// as a whole. The next four determine the required permissions.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub struct KeyFlags: u16 {
        /// The value is only read.
        const RO = 1 << 0;
        /// The value is changed.
        const RW = 1 << 1;
        /// The value is replaced.
        const OW = 1 << 2;
        /// The key is removed.
        const RM = 1 << 3;
        /// Data is returned or copied.
        const ACCESS = 1 << 4;
        /// Data may be replaced.
        const UPDATE = 1 << 5;
        /// Data is only added.
        const INSERT = 1 << 6;
        /// Data is removed.
        const DELETE = 1 << 7;
        /// The argument is a shard channel.
        const NOT_KEY = 1 << 8;
        /// The flags depend on the arguments, and the others cover the most general case.
        const VARIABLE_FLAGS = 1 << 9;
    }
}

/// Returns a key's data.
pub(crate) const REVEALS: KeyFlags = KeyFlags::RO.union(KeyFlags::ACCESS);
/// Changes a key's data. This is the default for writes.
pub(crate) const MODIFIES: KeyFlags = KeyFlags::RW.union(KeyFlags::UPDATE);
/// Adds data to a key.
pub(crate) const INSERTS: KeyFlags = KeyFlags::RW.union(KeyFlags::INSERT);
/// Removes data from a key.
pub(crate) const DELETES: KeyFlags = KeyFlags::RW.union(KeyFlags::DELETE);
/// Sets a key, whatever its value was.
pub(crate) const REPLACES: KeyFlags = KeyFlags::OW.union(KeyFlags::UPDATE);
/// Sets a key that is missing.
pub(crate) const CREATES: KeyFlags = KeyFlags::OW.union(KeyFlags::INSERT);
/// Removes a key, whatever its value was.
pub(crate) const DROPS: KeyFlags = KeyFlags::RM.union(KeyFlags::DELETE);

/// A run of keys among the arguments of a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeySpec {
    /// How the command uses these keys.
    pub flags: KeyFlags,
    /// Where the keys start (`begin_search` in Redis).
    pub start: KeyStart,
    /// How to find the keys from there (`find_keys` in Redis).
    pub extent: KeyExtent,
}

/// The argument with which a run of keys begins. The command's name has the position 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyStart {
    /// The argument at a fixed position.
    At(i32),
    /// The argument after a keyword, which is searched for from the given position.
    After(&'static str, i32),
    /// Only `COMMAND GETKEYS` can find the keys.
    Unknown,
}

/// The keys of a run, from its [`KeyStart`] on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyExtent {
    /// Every `step`th argument up to `last`, which counts from the start, or from the last argument
    /// if it's negative.
    Range {
        /// Offset of the last key.
        last: i32,
        /// Distance between consecutive keys.
        step: i32,
    },
    /// The first half of the remaining arguments.
    Half,
    /// A number, and that many keys with `step` arguments each.
    Counted {
        /// Number of arguments per key, including the key itself.
        step: i32,
    },
    /// Only `COMMAND GETKEYS` can find the keys.
    Unknown,
}

impl KeyFlags {
    /// Names of the flags in replies.
    pub fn names(self) -> impl Iterator<Item = String> {
        self.iter_names().map(|(name, _)| if name.len() == 2 { name.into() } else { name.to_lowercase() })
    }

    pub(crate) fn permissions(self) -> Access {
        let mut permissions = Access::empty();
        permissions.set(Access::READ, self.contains(KeyFlags::ACCESS));
        permissions
            .set(Access::WRITE, self.intersects(KeyFlags::UPDATE | KeyFlags::INSERT | KeyFlags::DELETE));
        permissions
    }
}

impl Spec {
    /// Flags of a request's first [named key](Spec::named_keys), and of the others.
    pub fn key_flags(&self, args: &[Bytes]) -> [KeyFlags; 2] {
        match self.effect {
            Varies(flags, _) => [flags(args); 2],
            _ => self.widest_key_flags(),
        }
    }

    /// Describes all keys and shard channels that the command can have.
    pub fn key_specs(&self) -> Vec<KeySpec> {
        const ONE: KeyExtent = KeyExtent::Range { last: 0, step: 1 };
        const COUNTED: KeyExtent = KeyExtent::Counted { step: 1 };
        let [of_first, of_others] = self.widest_key_flags();
        let at = |flags, position, extent| KeySpec { flags, start: KeyStart::At(position), extent };
        let after =
            |word, from, extent| KeySpec { flags: of_others, start: KeyStart::After(word, from), extent };
        let unknown = |flags| KeySpec { flags, start: KeyStart::Unknown, extent: KeyExtent::Unknown };
        let range = |flags, first, last: i32, step| {
            at(flags, first, KeyExtent::Range { last: if last < 0 { last } else { last - first }, step })
        };
        let required = self.arity.abs();
        match self.keys {
            // The keys are those of other commands, as in `BATCH`.
            Keys::Range { first: 0, .. } if self.has(MOVABLEKEYS) => {
                vec![unknown(MODIFIES | KeyFlags::ACCESS)]
            }
            Keys::Range { first: 0, .. } | Keys::Any => Vec::new(),
            Keys::Range { first, last, step } if of_first == of_others => {
                vec![range(of_first, first, last, step)]
            }
            Keys::Range { first, last, step } => {
                vec![at(of_first, first, ONE), range(of_others, first + step, last, step)]
            }
            Keys::Counted(number) => vec![at(of_first, number as i32, COUNTED)],
            Keys::FirstAndCounted => vec![at(of_first, 1, ONE), at(of_others, 2, COUNTED)],
            Keys::CountedPairs => vec![at(of_first, 1, KeyExtent::Counted { step: 2 })],
            // The shortest request ends with the word, a key and an id.
            Keys::Streams => vec![after("STREAMS", required - 3, KeyExtent::Half)],
            Keys::AnyAndNamed(_) if self.has(RUNS_SCRIPT) => vec![at(of_first, 2, COUNTED)],
            Keys::AnyAndNamed(_) if self.has(KEY_PATTERNS) => {
                let target = self.has(WRITE).then(|| unknown(of_others));
                [at(of_first, 1, ONE), unknown(REVEALS)].into_iter().chain(target).collect()
            }
            // The remaining commands are those like `GEORADIUS`.
            Keys::AnyAndNamed(_) => {
                vec![at(of_first, 1, ONE), after("STORE", required, ONE), after("STOREDIST", required, ONE)]
            }
        }
    }

    /// Like [`Spec::key_flags`], for any arguments.
    fn widest_key_flags(&self) -> [KeyFlags; 2] {
        let change = self.change;
        let access = KeyFlags::ACCESS;
        match self.effect {
            _ if self.has(PUBSUB) => [KeyFlags::NOT_KEY; 2],
            Inspects | Publishes | Subscribes | SubscribesToPatterns => [KeyFlags::RO; 2],
            Reads => [REVEALS; 2],
            Writes(_) => [change; 2],
            Updates(_) => [change | access; 2],
            Stores(_) => [REPLACES, REVEALS],
            Copies(_) => [REVEALS, REPLACES],
            Moves(_) => [DELETES | access, change],
            Merges(_) => [INSERTS | access, REVEALS],
            Varies(..) => [change | KeyFlags::VARIABLE_FLAGS; 2],
        }
    }
}
