//! Draining a relay when the proxy shuts down.
//!
//! A client that loses its connection in the middle of a pipeline resends the whole pipeline, and
//! RESP doesn't mark where a pipeline ends. The relay therefore keeps serving until the client
//! **pauses**, meaning that all requests are answered and no new one has arrived for a short time.
//! The required pause shrinks as the drain progresses, so even a busy client is disconnected during
//! one of its longest pauses.

use std::time::Duration;

use super::{client::Client, lanes::Lanes};

/// The pause required at the start of a drain, and how long it takes to shrink to zero.
const PAUSE_MAX: Duration = Duration::from_millis(100);
const SHRINK_TIME: Duration = Duration::from_secs(1);

/// Time after which a relay stops even without a pause. New connections may have to wait this long
/// for the next proxy, so it's below the usual timeouts of clients.
pub(crate) const DRAIN_TIME_MAX: Duration = Duration::from_secs(3);

/// The next step of a [drain](crate::Relay::drain).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Drain {
    /// Keep serving, and ask again after the next event or at the given time.
    Until(Option<Duration>),
    /// The client has paused. [Stop](crate::Relay::stop) the relay, unless its socket has unread
    /// data.
    Paused,
    /// The drain has timed out. [Stop](crate::Relay::stop) the relay.
    Over,
    /// The client still hasn't logged in, so none of its writes has run. Close it without waiting
    /// for it to read its replies, because new connections may be waiting for the next proxy.
    Evict,
}

/// Returns the next step of a drain that started at `began_at`.
pub(super) fn next_step(lanes: &Lanes, client: &Client, began_at: Duration, now: Duration) -> Drain {
    let evicted_at = began_at + SHRINK_TIME;
    match await_pause(lanes, client, began_at, now) {
        step if client.login().is_done() => step,
        _ if evicted_at <= now => Drain::Evict,
        Drain::Until(at) => Drain::Until(Some(at.map_or(evicted_at, |at| at.min(evicted_at)))),
        step => step,
    }
}

fn await_pause(lanes: &Lanes, client: &Client, began_at: Duration, now: Duration) -> Drain {
    if client.lifecycle().ends_waits() {
        return Drain::Until(None);
    }
    let over_at = began_at + DRAIN_TIME_MAX;
    let is_between_requests = lanes.requests(client).next().is_none_or(|first| first.kind.blocks())
        && client.buffers().from_client.len() + client.intake().bytes() == 0
        && !lanes.active().transaction().is_open();
    let quiet_from = client.intake().received_at().max(began_at);
    let share = SHRINK_TIME.saturating_sub(quiet_from - began_at).div_duration_f64(SHRINK_TIME);
    let paused_at = quiet_from + PAUSE_MAX.mul_f64(share);
    match is_between_requests {
        _ if over_at <= now => Drain::Over,
        true if paused_at <= now => Drain::Paused,
        true => Drain::Until(Some(paused_at)),
        false => Drain::Until(Some(over_at)),
    }
}
