//! The other members' part in probes. Transcripts don't show these messages.

use pontoon_kv::{Index, NodeId};
use pontoon_replica::{
    Message, MessageKind, Status,
    health::{DiskVitals, Latency, LinkVitals, Vitals},
};

use super::message;

/// The faults of the links between the members. By default, there are none.
#[derive(Default)]
pub struct Network {
    /// The sender and the receiver of each link that carries no bulk messages.
    pub cuts: Vec<(u64, u64)>,
    /// Whether n1's appends don't arrive, although its probes do.
    pub holds_appends: bool,
    /// Whether the others report that a large message from n1 is arriving.
    pub is_receiving: bool,
    /// Whether the others' large probes get lost.
    pub loses_padding: bool,
    /// Whether the others report a heavy load.
    pub is_loaded: bool,
    /// The entry after which the others' state machines are busy, or `None` if they keep up.
    pub applied: Option<Index>,
    /// The round-trip times that the others measure to n1. n1 itself always measures zero.
    pub to_n1: Latency,
    /// The round trips between the others.
    pub between_others: Latency,
}

impl Network {
    pub fn delivers_appends(&self, to: NodeId) -> bool {
        !self.holds_appends && !self.cuts.contains(&(1, to.0))
    }

    /// The response to one of n1's probes, plus the receiver's own probe.
    pub fn answer(&self, probe: &Message, n1: &Status, log_hangs: bool) -> Vec<Message> {
        let own = probe.to.0;
        let link = |peer: NodeId| LinkVitals {
            peer,
            is_heard: true,
            works_inbound: !self.cuts.contains(&(peer.0, own)),
            works_outbound: !self.cuts.contains(&(own, peer.0)),
            is_receiving: self.is_receiving,
            is_late: false,
            round_trip_us: 1,
            latency: Some(if peer.0 == 1 { self.to_n1 } else { self.between_others }),
        };
        let disk = |is_stalled| DiskVitals { is_stalled, latency: Some(Latency::default()) };
        let vitals = Some(Box::new(Vitals {
            last: n1.commit,
            stored: n1.commit,
            applied: self.applied.unwrap_or(n1.commit),
            log: disk(log_hangs),
            state: disk(false),
            is_in_long_write: false,
            is_loaded: self.is_loaded,
            has_resigned: false,
            links: n1.membership.nodes().filter(|peer| peer.0 != own).map(link).collect(),
        }));
        let index = if self.cuts.contains(&(1, own)) { Index(0) } else { probe.index };
        let mut messages = vec![Message { index, vitals, ..message(MessageKind::ProbeResponse, own, 0) }];
        if !self.cuts.contains(&(own, 1)) {
            let context = vec![0; if self.loses_padding { 0 } else { 10_000 }].into();
            messages.push(Message { context, ..message(MessageKind::Probe, own, 0) });
        }
        messages
    }
}
