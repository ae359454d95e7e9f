//! The windows and thresholds of a multiplexed connection.

use super::Side;

/// The maximum frame payload in bytes, from which all other sizes are derived. Both sides must use
/// the same value. Only tests lower it.
#[derive(Debug, Clone, Copy)]
pub struct FrameBytes(pub usize);

impl FrameBytes {
    /// The size that real connections use.
    pub const DEFAULT: FrameBytes = FrameBytes(32 << 10);

    /// The per-stream receive window: by default 256 KiB of requests or 1 MiB of replies.
    pub(super) fn window(self, receiver: Side) -> usize {
        self.0 * if receiver == Side::Server { 8 } else { 32 }
    }

    /// The part of its window that a stream can always use for requests: by default 16 KiB.
    pub(super) fn assured(self) -> usize {
        self.0.div_ceil(2)
    }

    /// The unread requests of all streams, beyond their assured parts: by default 2 MiB.
    pub(super) fn pooled(self) -> usize {
        self.0 * 64
    }

    /// The credit that a subscriber leaves unused on a crowded connection, because the proxy has a
    /// copy of each unread byte. The rest must exceed the quarter after which credit is returned.
    pub(super) fn withheld_from_crowds(self) -> usize {
        self.0 * 22
    }

    /// The pending output at which streams begin to take turns.
    pub(super) fn congested(self) -> usize {
        self.0 * 8
    }

    /// The pending output at which even short writes wait.
    pub(super) fn full(self) -> usize {
        self.0 * 32
    }

    pub(super) fn short(self) -> usize {
        self.0 / 32
    }
}
