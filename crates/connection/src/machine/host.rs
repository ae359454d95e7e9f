//! The interface between a connection's state machine and its driver.

use std::{
    sync::Arc,
    task::Waker,
    time::{Duration, Instant},
};

use pontoon_kv::{Command, Database, Refusal};
use pontoon_replica::{NotExecuted, Request};
use pontoon_resp::{
    ErrorCode, Protocol, Reply, Sink,
    cluster::{Moved, Slot},
};

use crate::{
    REQUEST_TIMEOUT_DEFAULT, RequestTimer,
    notify::{Portion, QueuedWrites},
    protocol::Status,
    reply::{self, Outcome, Wording},
    tracking::{Recipient, Tracking},
    transaction::Scanner,
};

/// The driver's side of a [`ConnectionMachine`](super::ConnectionMachine). No method may block.
pub trait Host {
    /// The driver's per-connection state, which tasks may modify.
    type State;

    /// Returns the state that is passed to tasks.
    fn state(&mut self) -> &mut Self::State;

    /// Submits a request to the core. The driver must preserve the order of submission, and pass
    /// exactly one answer per request to [`on_answer`](super::ConnectionMachine::on_answer).
    fn submit(&mut self, number: u32, request: Request);

    /// Whether the previous request has yet to reach the core, and the next one will follow it with
    /// no other client's request in between. Requests of [`crate::UNCHAINED_BYTES`] or more are
    /// exempt.
    fn has_batch(&self) -> bool {
        false
    }

    /// Whether the driver had input that it hadn't passed in yet when the latest answer arrived.
    fn has_input(&self) -> bool {
        false
    }

    /// Asks whether the connection may put up to 1,024 cheap requests in flight before the server
    /// has shown that it can keep up. A server must not grant this to many connections at once.
    fn admit_burst(&mut self) -> bool {
        true
    }

    /// The server's table of queued writes. Without one, reads may overtake those.
    fn queued_writes(&self) -> Option<&Arc<QueuedWrites>> {
        None
    }

    /// Returns a scanner for the requests that the driver hasn't interpreted yet.
    fn scanner(&self) -> Scanner {
        Scanner::new(Database::FIRST, None)
    }

    /// Whether the client's user has the permissions for a command.
    fn may_execute(&self, _command: &Command) -> bool {
        true
    }

    /// The buffer for encoded replies.
    fn output(&mut self) -> &mut impl Sink;

    /// The number of bytes in [`Host::output`] that the client hasn't read yet.
    fn output_bytes(&self) -> usize;

    /// The time since which the client hasn't read any pending output, or `None` if there is none.
    fn stalled_since(&mut self) -> Option<Instant> {
        None
    }

    /// The protocol that the client has chosen.
    fn protocol(&self) -> Protocol;

    /// Returns the connection's `CLIENT TRACKING` state and a description of the client that
    /// receives the invalidations.
    fn tracking(&mut self) -> (&mut Tracking, Recipient);

    /// Whether the connection is a proxy's link.
    fn is_proxied(&self) -> bool;

    /// Whether `cluster-mode` is set to `strict`.
    fn is_strict(&self) -> bool {
        false
    }

    /// Returns the `host:port` to redirect to for a slot that another shard owns, or an empty
    /// string if no address is known.
    fn owner(&self, _slot: Slot) -> String {
        String::new()
    }

    /// Returns the server's status if the peer is a proxy's router, and `None` otherwise.
    fn status(&self) -> Option<Status> {
        None
    }

    /// Whether messages have arrived for a subscriber.
    fn has_messages(&self) -> bool;

    /// Appends pending pub/sub messages to the output. `waker` is called when more arrive.
    ///
    /// # Errors
    ///
    /// Returns the reason to disconnect the client if it reads too slowly or has missed messages.
    fn encode_messages(&mut self, waker: &Waker, portion: Portion) -> Result<(), &'static str>;

    /// When the client asked to be notified of a successor, or `None` if it can't move right now.
    fn movable_since(&self) -> Option<Instant> {
        None
    }

    /// Appends the push that names the server's successor to the output.
    fn push_successor(&mut self) {}

    /// Returns this connection's position for staggering disconnects. The result must be below both
    /// `places_max` and the server's connection count, and should be spread evenly.
    fn place(&self, _places_max: u64) -> u64 {
        0
    }

    /// Returns the next firing time of a periodic timer. Aligning this time across connections lets
    /// their output share a packet.
    fn next_multiple(&self, interval: Duration, now: Instant) -> Instant {
        now + interval
    }

    /// The server's request timeout.
    fn request_timeout(&self) -> Duration {
        REQUEST_TIMEOUT_DEFAULT
    }

    /// Whether the client wants a reply to its latest request.
    fn wants_reply(&self) -> bool {
        true
    }

    /// Reports that a request has finished. `time` is its latency, or `None` if it should be left
    /// out of latency statistics.
    fn on_end(&mut self, _timer: &RequestTimer, _time: Option<Duration>, _outcome: Outcome) {}

    /// Reports the text of an error reply.
    fn on_error(&mut self, _text: &str) {}

    /// Reports that the cluster has executed a request that was submitted at this time.
    fn on_executed(&mut self, _submitted: Instant) {}

    /// Reports why the server is closing the connection.
    fn on_disconnect(&mut self, _reason: &str) {}
}

/// Returns the function that turns this connection's refusals into errors, using Redis Cluster's
/// error codes where clients depend on them.
pub(super) fn wording(host: &impl Host) -> impl Wording {
    |reason: &NotExecuted| {
        if let NotExecuted::Refused(Refusal::Moved(slot)) = *reason {
            return match host.owner(slot) {
                address if address.is_empty() => reply::error(format_args!(
                    "NOTREADY not executed: this server has no address for the shard that owns slot {slot}; \
                     run `pontoon status` for advice"
                )),
                address => reply::error(Moved { slot, address }),
            };
        }
        match reply::refusal(reason, true) {
            // Cluster clients retry a request after this code, and ask for a new map.
            Reply::Error(text)
                if ErrorCode::NoReplicas.begins(&text) && host.is_strict() && !host.is_proxied() =>
            {
                reply::error(text.replacen(
                    ErrorCode::NoReplicas.as_str(),
                    ErrorCode::ClusterDown.as_str(),
                    1,
                ))
            }
            error => error,
        }
    }
}

/// Like [`wording`], but without a code that libraries retry unless `may_retry` is set.
pub(super) fn wording_if(may_retry: bool, host: &impl Host) -> impl Wording {
    move |reason: &NotExecuted| if may_retry { wording(host)(reason) } else { reply::refusal(reason, false) }
}

/// Protocol of the reply to the latest request, or `None` if the client wants no reply.
pub(super) fn reply_protocol(host: &impl Host) -> Option<Protocol> {
    host.wants_reply().then(|| host.protocol())
}
