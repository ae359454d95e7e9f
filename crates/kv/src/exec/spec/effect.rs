//! A command's effect on its keys or channels, which determines its permissions and keyspace event.

use bitflags::bitflags;
use bytes::Bytes;

use self::Effect::*;
use super::KeyFlags;

/// Name of a keyspace notification, such as `hset`.
type Event = &'static str;

/// Placeholder for a command with no fixed event. Its function emits the events, or the
/// [`Call`](crate::Call) helpers do (`del`, `expire`, `persist`, `rename_to` and so on).
pub const BY_FUNCTION: Event = "";

/// How a command uses its keys or channels. The required permissions follow Redis's key specs.
#[derive(Debug, Clone, Copy)]
pub enum Effect {
    /// Reads only metadata, such as existence, type or length. Any key permission is sufficient.
    Inspects,
    /// Returns stored values.
    Reads,
    /// Changes values without returning them.
    Writes(Event),
    /// Changes values and returns them.
    Updates(Event),
    /// Writes the first key, and reads the others.
    Stores(Event),
    /// Reads the first key, and writes the others.
    Copies(Event),
    /// Updates the first key, and writes the others.
    Moves(Event),
    /// Updates the first key, and reads the others.
    Merges(Event),
    /// Depends on the arguments, from which the function computes the key's flags.
    Varies(fn(&[Bytes]) -> KeyFlags, Event),
    /// Publishes to the channel in the first argument.
    Publishes,
    /// Subscribes to the channels given as arguments.
    Subscribes,
    /// Subscribes to the patterns given as arguments.
    SubscribesToPatterns,
}

bitflags! {
    /// Key permissions, as in `%R~` and `%W~`.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub struct Access: u8 {
        /// Read access (`%R~`).
        const READ = 1;
        /// Write access (`%W~`).
        const WRITE = 2;
        /// Read and write access (`~`).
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
