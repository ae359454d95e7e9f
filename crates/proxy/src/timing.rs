//! The interdependent timeouts for failure detection and failover.

use std::time::Duration;

/// How often the router checks its timers.
pub(crate) const TICK: Duration = Duration::from_millis(25);

/// Interval of heartbeats to a server in use, and to all servers while one in use is suspected.
pub(crate) const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(100);

/// Interval of all other heartbeats.
pub(crate) const STANDBY_INTERVAL: Duration = Duration::from_secs(1);

/// A server is suspected if it has been silent for this long, or a heartbeat takes this long.
pub(crate) const SUSPECT_AFTER: Duration = Duration::from_millis(150);

/// New connections are held after this long without a successful heartbeat. The proxy can't see
/// that a client has disconnected while it has no room to read the rest of its pipeline.
pub(crate) const SHARD_STALLED_AFTER: Duration = Duration::from_millis(500);

/// A heartbeat that takes this long has stalled.
pub(crate) const HEARTBEAT_STALLED_AFTER: Duration = Duration::from_millis(750);

/// How long after a stall until a server counts as steady. Some server is always the first to
/// answer after an election or a slow write, which doesn't make it better.
pub(crate) const STEADY_AFTER: Duration = Duration::from_millis(500);

/// How long a successful heartbeat or a failed link counts as evidence about its server.
pub(crate) const RECENT: Duration = Duration::from_secs(1);

/// The connection to a server that has been silent for this long is replaced.
pub(crate) const SILENCE_MAX: Duration = Duration::from_secs(2);

/// Time for which a report of a long write counts. It covers a failover in the middle of the write,
/// and a retry that fetches the result afterward.
pub(crate) const LONG_WRITE_TTL: Duration = Duration::from_secs(3);

/// Slots are down after this long without service. An election takes less.
pub(crate) const DOWN_AFTER: Duration = Duration::from_secs(2);

/// Bounds of the time without progress after which a request is retried on another server.
pub(crate) const STALL_TIMEOUT: (Duration, Duration) =
    (Duration::from_millis(500), Duration::from_millis(1800));

/// Time limit for getting a successor ready.
pub(crate) const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a link stays on its new server after a retry, so that the rest of the pipeline doesn't
/// stall too.
pub(crate) const STAY_AFTER_RETRY: Duration = Duration::from_secs(3);

/// How long a link stays on its server after its successor has failed.
pub(crate) const STAY_AFTER_FAILURE: Duration = Duration::from_secs(60);

/// Timeout for opening a link, which avoids waiting on TCP's exponential backoff.
pub(crate) const OPEN_TIMEOUT: Duration = Duration::from_secs(3);

/// See [`Settings::REQUEST_TIMEOUT`](crate::Settings::REQUEST_TIMEOUT).
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_millis(4500);

/// The grace period before an overdue request fails. If the proxy itself was stalled, this gives
/// pending replies and a heartbeat time to arrive.
pub(crate) const GRACE: Duration = Duration::from_millis(250);

// Each conclusion about a server needs more evidence than the one before.
const _: () = assert!(ascend(&[
    TICK,
    HEARTBEAT_INTERVAL,
    SUSPECT_AFTER,
    SHARD_STALLED_AFTER,
    HEARTBEAT_STALLED_AFTER,
    RECENT,
    SILENCE_MAX
]));

// By the time a request stalls, the heartbeats show whether its server is to blame. The retry then
// has its link before the request times out.
const _: () = assert!(ascend(&[
    HEARTBEAT_STALLED_AFTER,
    STALL_TIMEOUT.1,
    REQUEST_TIMEOUT.saturating_sub(GRACE).saturating_sub(SUCCESSOR_TIMEOUT)
]));

// A stalled proxy gets a fresh heartbeat before it fails a request.
const _: () = assert!(ascend(&[HEARTBEAT_INTERVAL.saturating_add(TICK), GRACE]));

const fn ascend(times: &[Duration]) -> bool {
    match times {
        [first, rest @ ..] if !rest.is_empty() => first.as_millis() < rest[0].as_millis() && ascend(rest),
        _ => true,
    }
}
