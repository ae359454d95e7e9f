//! The end of a relay whose proxy stops.
//!
//! A client that loses its connection within a pipeline sends all of it again, and RESP doesn't
//! mark a pipeline's end. So the relay goes on until its client **pauses**: all requests are
//! answered, and no further one has come for a moment. That moment gets shorter as the drain goes
//! on, so even a busy client is closed in one of its longest pauses.

use std::time::Duration;

use super::Relay;

/// The length of a pause at the beginning of a drain, and the time in which it shrinks to nothing.
const PAUSE_MAX: Duration = Duration::from_millis(100);
const SHRINK_TIME: Duration = Duration::from_secs(1);

/// Time after which a relay stops even without a pause. New connections may have to wait this long
/// for the next proxy, so it's below the usual timeouts of clients.
pub(crate) const DRAIN_TIME_MAX: Duration = Duration::from_secs(3);

/// The next step of a [drain](Relay::drain).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Drain {
    /// Go on, and ask again after the next event, or at this time.
    Until(Option<Duration>),
    /// The client pauses. [Stop](Relay::stop) the relay, unless the client's socket has bytes.
    Paused,
    /// The drain's time is over. [Stop](Relay::stop) the relay.
    Over,
    /// The client still hasn't logged in, so none of its writes has run. Close it without waiting
    /// for it to read its replies, because new connections may be waiting for the next proxy.
    Evict,
}

impl Relay {
    /// Decides about a relay that has just advanced, in a drain that began at this time.
    pub fn drain(&self, began_at: Duration, now: Duration) -> Drain {
        let evicted_at = began_at + SHRINK_TIME;
        match self.await_pause(began_at, now) {
            step if self.is_authenticated() => step,
            _ if evicted_at <= now => Drain::Evict,
            Drain::Until(at) => Drain::Until(Some(at.map_or(evicted_at, |at| at.min(evicted_at)))),
            step => step,
        }
    }

    fn await_pause(&self, began_at: Duration, now: Duration) -> Drain {
        if self.client.lifecycle.ends_waits() {
            return Drain::Until(None);
        }
        let over_at = began_at + DRAIN_TIME_MAX;
        let is_between_requests = self.requests().next().is_none_or(|first| first.kind.blocks())
            && self.client.buffers.from_client.len() + self.client.intake.bytes() == 0
            && !self.lanes.active().transaction.is_open();
        let quiet_from = self.client.intake.received_at.max(began_at);
        let share = SHRINK_TIME.saturating_sub(quiet_from - began_at).div_duration_f64(SHRINK_TIME);
        let paused_at = quiet_from + PAUSE_MAX.mul_f64(share);
        match is_between_requests {
            _ if over_at <= now => Drain::Over,
            true if paused_at <= now => Drain::Paused,
            true => Drain::Until(Some(paused_at)),
            false => Drain::Until(Some(over_at)),
        }
    }

    /// Takes no more requests. Advance the relay until it [is done](Relay::is_done).
    pub fn stop(&mut self) {
        self.client.lifecycle.drain();
    }
}
