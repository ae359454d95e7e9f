//! The interface between a connection's state machine and its driver.

use std::{
    task::Waker,
    time::{Duration, Instant},
};

use pontoon_kv::Refusal;
use pontoon_replica::{NotExecuted, Request};
use pontoon_resp::{
    ErrorCode, Protocol, Reply, Sink,
    cluster::{Moved, Slot},
};

use crate::{
    REQUEST_TIMEOUT_DEFAULT, RequestTimer,
    protocol::Status,
    reply::{self, Outcome, Wording},
    tracking::{Recipient, Tracking},
};

/// The driver's side of a [`ConnectionMachine`](super::ConnectionMachine). No method may block.
pub trait Host {
    /// The driver's state of the connection, which tasks may change.
    type State;

    /// Lends the state to a task.
    fn state(&mut self) -> &mut Self::State;

    /// Takes a request for the core. The driver must submit the requests in this order, and pass
    /// exactly one answer for each to [`on_answer`](super::ConnectionMachine::on_answer).
    fn submit(&mut self, number: u32, request: Request);

    /// Whether the core will get the next request right behind the latest one, with no request of
    /// another client between them. That needn't hold for one of [`crate::UNCHAINED_BYTES`].
    fn has_batch(&self) -> bool {
        false
    }

    /// Whether the connection may have up to 1,024 cheap requests in flight, before answers have
    /// shown that the server keeps up. A server must not allow that to many connections at once.
    fn admit_burst(&mut self) -> bool {
        true
    }

    /// The buffer for encoded replies.
    fn output(&mut self) -> &mut impl Sink;

    /// Bytes in [`Host::output`] that the client hasn't taken.
    fn output_bytes(&self) -> usize;

    /// The time since which the client has taken nothing of the output. `None`: it's empty.
    fn stalled_since(&mut self) -> Option<Instant> {
        None
    }

    /// The protocol that the client has chosen.
    fn protocol(&self) -> Protocol;

    /// Lends the connection's tracking of keys, and describes the client that gets the pushes.
    fn tracking(&mut self) -> (&mut Tracking, Recipient);

    /// Whether the connection is a proxy's link.
    fn is_proxied(&self) -> bool;

    /// Whether the setting `cluster-mode` is `strict`.
    fn is_strict(&self) -> bool {
        false
    }

    /// The address (`host:port`) of a server that is nearer to a slot of another shard. Empty if
    /// none is known.
    fn owner(&self, _slot: Slot) -> String {
        String::new()
    }

    /// The server's status, if the connection is that of a proxy's router.
    fn status(&self) -> Option<Status> {
        None
    }

    /// Whether messages have arrived for a subscriber.
    fn has_messages(&self) -> bool;

    /// Appends the messages that have arrived to the output. `waker` is called when more arrive.
    ///
    /// # Errors
    ///
    /// The reason for disconnecting the client: it reads too slowly, or has missed messages.
    fn encode_messages(&mut self, waker: &Waker) -> Result<(), &'static str>;

    /// The time at which the client has asked to learn of a successor, if it can move now.
    fn movable_since(&self) -> Option<Instant> {
        None
    }

    /// Appends the push that names the server's successor to the output.
    fn push_successor(&mut self) {}

    /// A number below `places_max` and below the number of the server's connections. As few
    /// connections as possible should have the same one.
    fn place(&self, _places_max: u64) -> u64 {
        0
    }

    /// The next time at which a periodic timer fires. If that's the same for all connections, their
    /// output can share a packet.
    fn next_multiple(&self, interval: Duration, now: Instant) -> Instant {
        now + interval
    }

    /// The time within which the core answers a request.
    fn request_timeout(&self) -> Duration {
        REQUEST_TIMEOUT_DEFAULT
    }

    /// Whether the client wants a reply to its latest request.
    fn wants_reply(&self) -> bool {
        true
    }

    /// Reports that a request has ended. `time` is `None` if its duration doesn't count.
    fn on_end(&mut self, _timer: &RequestTimer, _time: Option<Duration>, _outcome: Outcome) {}

    /// Reports the text of an error reply.
    fn on_error(&mut self, _text: &str) {}

    /// Reports that the cluster has executed a request that was submitted at this time.
    fn on_executed(&mut self, _submitted: Instant) {}

    /// Reports why the server closes the connection.
    fn on_disconnect(&mut self, _reason: &str) {}
}

/// Words the refusals of a connection, with the errors of Redis Cluster where clients need those.
pub(super) fn wording(host: &impl Host) -> impl Wording {
    |reason: &NotExecuted| {
        if let NotExecuted::Refused(Refusal::Moved(slot)) = *reason {
            return match host.owner(slot) {
                address if address.is_empty() => reply::error(format_args!(
                    "CLUSTERDOWN not executed: this server knows no address of the shard with slot {slot}; \
                     `pontoon status` says what to do"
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

/// Protocol of the reply to the latest request, or `None` if the client wants no reply.
pub(super) fn reply_protocol(host: &impl Host) -> Option<Protocol> {
    host.wants_reply().then(|| host.protocol())
}
