//! Probes the connections to one other member.
//!
//! Probes share a connection with appends, and their responses share one with acknowledgements. The
//! receiver judges the link, because only the receiver can see a large entry arriving while probes
//! queue behind it.

use bytes::Bytes;
use pontoon_kv::NodeId;

use super::{LinkVitals, Now, Vitals, latency::LatencyWindow};

/// A link has stalled if nothing arrives for this many election timeouts.
pub(super) const STALL_ELECTIONS: u64 = 2;

/// A link is late if its responses keep arriving late for this many election timeouts. A response
/// is late if its round trip, or the silence before it, lasted a full election timeout.
const LATE_ELECTIONS: u64 = 3;

/// Padding for large probes. It's larger than a jumbo frame, so it exposes any MTU mismatch.
static PADDING: [u8; 10_000] = [0; _];
/// Election timeouts between two large probes. Most probes are small, because traffic between
/// availability zones costs money. A leader with a wrong MTU resigns about three election timeouts
/// after the next large probe, and clients should wait at most 3 s in all.
const PADDING_ELECTIONS: u64 = 3;
/// A link counts as down if no large message arrives for this many election timeouts, which allows
/// for two lost probes.
const LARGE_ELECTIONS: u64 = 4 * PADDING_ELECTIONS;

/// The link with one other member. All `_at` fields are ticks.
#[derive(Debug, Default)]
pub(super) struct Link {
    /// The peer's latest vitals, with the time of their arrival.
    vitals: Option<(Now, Box<Vitals>)>,
    /// The last arrival of bytes on the connection of appends.
    bytes_at: Option<u64>,
    /// When the last large message arrived. A stall clears this, because with an MTU mismatch, each
    /// new connection carries small messages until the first large message blocks it.
    large_at: Option<u64>,
    /// The last arrival of a part of a message.
    part_at: Option<u64>,
    /// The time at which the last large probe was sent.
    padded: Option<Now>,
    /// The uptime at which the newest answered probe was sent.
    answered_us: u64,
    /// The uptimes of the first and last response in the current run of late responses. A run ends
    /// after an election timeout with no late response. Ticks would hide the pauses of a
    /// CPU-starved member.
    late_us: Option<(u64, u64)>,
    /// The last time at which this member sent its vitals to the peer.
    pub(super) reported_at: u64,
    round_trips: LatencyWindow,
}

impl Link {
    /// Records the arrival of a message with this payload on the connection of appends.
    pub(super) fn on_bytes(&mut self, bytes: u64, now: Now) {
        if bytes >= PADDING.len() as u64 {
            self.large_at = Some(now.tick);
        } else if !now.is_within(STALL_ELECTIONS, self.bytes_at) {
            self.large_at = None;
        }
        self.bytes_at = Some(now.tick);
    }

    /// Records that a message has arrived up to this size.
    pub(super) fn on_part(&mut self, bytes: u64, now: Now) {
        self.on_bytes(bytes, now);
        self.part_at = Some(now.tick);
    }

    /// Records a response. `sent_us` is the uptime in its probe, or 0 if it has no probe.
    pub(super) fn on_response(&mut self, sent_us: u64, vitals: Box<Vitals>, election_us: u64, now: Now) {
        // Probes that have waited through an outage don't measure the link.
        if self.vitals.is_some() && self.peer_vitals(now).is_none() {
            self.answered_us = now.uptime_us;
        }
        let before = self.vitals.replace((now, vitals));
        let mut waited_us = before.map_or(0, |(at, _)| now.uptime_us.saturating_sub(at.uptime_us));
        if self.answered_us < sent_us && sent_us <= now.uptime_us {
            self.answered_us = sent_us;
            let round_trip_us = now.uptime_us - sent_us;
            self.round_trips.record(round_trip_us);
            waited_us = waited_us.max(round_trip_us);
        }
        if waited_us >= election_us {
            let first = self.late_us.map_or(now.uptime_us, |(first, _)| first);
            self.late_us = Some((first, now.uptime_us));
        } else if self.late_us.is_some_and(|(_, last)| now.uptime_us >= last + election_us) {
            self.late_us = None;
        }
    }

    /// Returns the padding for the next probe. If the peer reports the link as down, a large probe
    /// is sent early, but only one at a time so as not to saturate a slow link.
    pub(super) fn next_padding(&mut self, own: NodeId, now: Now) -> Bytes {
        let is_due = self.padded.is_none_or(|padded| {
            !now.is_within(PADDING_ELECTIONS, padded.tick)
                || self.answered_us >= padded.uptime_us && !self.works_outbound(own, now)
        });
        if !is_due {
            return Bytes::new();
        }
        self.padded = Some(now);
        Bytes::from_static(&PADDING)
    }

    pub(super) fn finish_period(&mut self, own: NodeId, now: Now) {
        // The link is so slow that all probes still wait.
        if self.round_trips.current().is_none() && self.works_outbound(own, now) {
            self.round_trips.record(now.uptime_us.saturating_sub(self.answered_us));
        }
        self.round_trips.finish_period();
    }

    /// Whether probes and responses have been arriving on time, and report no stall.
    pub(super) fn is_calm(&self, now: Now) -> bool {
        self.vitals.as_ref().is_some_and(|(at, vitals)| {
            now.is_within(1, at.tick) && !vitals.log.is_stalled && !vitals.state.is_stalled
        }) && now.is_within(1, self.bytes_at)
            && now.is_within(2 * PADDING_ELECTIONS, self.large_at)
            && self.late_us.is_none()
    }

    /// The peer's vitals, unless they are outdated.
    pub(super) fn peer_vitals(&self, now: Now) -> Option<&Vitals> {
        let (at, vitals) = self.vitals.as_ref()?;
        now.is_within(STALL_ELECTIONS, at.tick).then_some(vitals)
    }

    pub(super) fn vitals(&self, own: NodeId, peer: NodeId, election_us: u64, now: Now) -> LinkVitals {
        let has_vitals = self.peer_vitals(now).is_some();
        let has_bytes = now.is_within(STALL_ELECTIONS, self.bytes_at);
        LinkVitals {
            peer,
            is_heard: has_vitals || has_bytes,
            works_inbound: has_vitals && has_bytes && now.is_within(LARGE_ELECTIONS, self.large_at),
            works_outbound: self.works_outbound(own, now),
            is_receiving: now.is_within(1, self.part_at),
            is_late: self.late_us.is_some_and(|(first, last)| last >= first + LATE_ELECTIONS * election_us),
            round_trip_us: self.round_trips.recent_us().map_or(0, |us| us.max(1)),
            latency: self.round_trips.latency(),
        }
    }

    fn works_outbound(&self, own: NodeId, now: Now) -> bool {
        self.peer_vitals(now).and_then(|vitals| vitals.link(own)).is_some_and(|link| link.works_inbound)
    }
}
