//! The windows and thresholds of a multiplexed connection.

use std::time::Duration;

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
    pub(super) fn guaranteed(self) -> usize {
        self.0.div_ceil(2)
    }

    /// The unread requests of all streams, beyond their guaranteed parts: by default 2 MiB.
    pub(super) fn pooled(self) -> usize {
        self.0 * 64
    }

    /// The credit that a subscriber leaves unused on a connection with many streams, because the
    /// proxy has a copy of each unread byte. The rest must exceed the quarter after which credit is
    /// returned.
    pub(super) fn withheld_at_high_fan_out(self) -> usize {
        self.0 * 22
    }

    /// The pending output at which streams begin to take turns, on a fast link.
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

/// The amount of output that is handed to the socket at a time. A short write waits behind up to
/// two batches, so they shrink to one frame on a slow link. Large batches save system calls.
#[derive(Debug)]
pub(crate) struct Batch {
    pub(super) bytes: usize,
    sizes: FrameBytes,
}

impl Batch {
    const BLOCKED_MAX: Duration = Duration::from_millis(2);

    pub(super) fn new(sizes: FrameBytes) -> Batch {
        Batch { bytes: sizes.congested(), sizes }
    }

    /// Records for how long the socket has refused the previous batch.
    pub(crate) fn on_sent(&mut self, blocked: Duration) {
        let wanted =
            if blocked > Batch::BLOCKED_MAX { self.bytes / 2 } else { self.bytes + self.sizes.0 / 4 };
        self.bytes = wanted.clamp(self.sizes.0, self.sizes.congested());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_shrink_on_a_slow_link_and_recover() {
        let mut batch = Batch::new(FrameBytes::DEFAULT);
        for (blocked_ms, bytes) in [(10, 32 << 10), (0, 256 << 10)] {
            (0..30).for_each(|_| batch.on_sent(Duration::from_millis(blocked_ms)));
            assert_eq!(batch.bytes, bytes);
        }
    }
}
