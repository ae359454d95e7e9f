//! The effect of a command on its keys or channels: the rights that it needs, and its event.

use bitflags::bitflags;
use bytes::Bytes;

use self::Effect::*;

/// Name of a keyspace notification, such as `hset`.
type Event = &'static str;

/// Stands for the event of a command without one of its own. Its function names any events, or the
/// tools of [`Call`](crate::Call) do: `del`, `expire`, `persist`, `rename_to`...
pub const BY_FUNCTION: Event = "";

/// What a command does with its keys or channels. The rights are those of Redis 7.0's key specs.
#[derive(Debug, Clone, Copy)]
pub enum Effect {
    /// Reveals no more than whether a key or member exists, a type or a length. Any right will do.
    Inspects,
    /// Reveals values.
    Reads,
    /// Changes values, and doesn't reveal them.
    Writes(Event),
    /// Changes values, and reveals them.
    Updates(Event),
    /// Writes the first key, and reads the others.
    Stores(Event),
    /// Reads the first key, and writes the others.
    Copies(Event),
    /// Updates the first key, and writes the others.
    Moves(Event),
    /// The function returns the access to the first key and to the others, for these arguments.
    Custom(fn(&[Bytes]) -> [Access; 2], Event),
    /// Sends to the channel in the first argument.
    Publishes,
    /// Listens to the channels in all arguments.
    Subscribes,
    /// Listens to the patterns in all arguments.
    SubscribesToPatterns,
}

bitflags! {
    /// Rights to the value of a key, as in `%R~` and `%W~`.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub struct Access: u8 {
        const READ = 1;
        const WRITE = 2;
        const BOTH = 3;
    }
}

impl Effect {
    /// Rights that a request needs to its first [named key](super::Spec::named_keys), and to the
    /// others.
    pub(crate) fn access(self, args: &[Bytes]) -> [Access; 2] {
        match self {
            Inspects | Publishes | Subscribes | SubscribesToPatterns => [Access::empty(); 2],
            Reads => [Access::READ; 2],
            Writes(_) => [Access::WRITE; 2],
            Updates(_) => [Access::BOTH; 2],
            Stores(_) => [Access::WRITE, Access::READ],
            Copies(_) => [Access::READ, Access::WRITE],
            Moves(_) => [Access::BOTH, Access::WRITE],
            Custom(access, _) => access(args),
        }
    }

    pub(crate) fn event(self) -> Event {
        match self {
            Inspects | Reads | Publishes | Subscribes | SubscribesToPatterns => BY_FUNCTION,
            Writes(event) | Updates(event) | Stores(event) | Copies(event) | Moves(event) => event,
            Custom(_, event) => event,
        }
    }
}
