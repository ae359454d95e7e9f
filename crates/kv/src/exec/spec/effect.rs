//! The effect of a command on its keys or channels: the permissions that it needs, and its event.

use bitflags::bitflags;
use bytes::Bytes;

use self::Effect::*;
use super::KeyFlags;

/// Name of a keyspace notification, such as `hset`.
type Event = &'static str;

/// Stands for the event of a command without one of its own. Its function names any events, or the
/// tools of [`Call`](crate::Call) do: `del`, `expire`, `persist`, `rename_to`...
pub const BY_FUNCTION: Event = "";

/// What a command does with its keys or channels. The permissions are those of Redis's key specs.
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
    /// Updates the first key, and reads the others.
    Merges(Event),
    /// The function returns the flags of the key for these arguments.
    Varies(fn(&[Bytes]) -> KeyFlags, Event),
    /// Sends to the channel in the first argument.
    Publishes,
    /// Listens to the channels in all arguments.
    Subscribes,
    /// Listens to the patterns in all arguments.
    SubscribesToPatterns,
}

bitflags! {
    /// Permissions to the value of a key, as in `%R~` and `%W~`.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub struct Access: u8 {
        const READ = 1;
        const WRITE = 2;
        const BOTH = 3;
    }
}

impl Effect {
    pub(crate) fn event(self) -> Event {
        match self {
            Inspects | Reads | Publishes | Subscribes | SubscribesToPatterns => BY_FUNCTION,
            Writes(event) | Updates(event) | Stores(event) | Copies(event) | Moves(event) => event,
            Merges(event) | Varies(_, event) => event,
        }
    }
}
