//! Encodes and decodes a member's vitals: `docs/internals/formats.md`, section "Frames".

use bytes::{BufMut, BytesMut};
use pontoon_kv::{Index, NodeId};
use pontoon_replica::health::{DiskVitals, Latency, LinkVitals, Vitals};

use super::{
    FrameError,
    message::{Reader, put_count},
};

const LATENCY_BYTES: usize = 1 + 2 * 8;
const FIXED_BYTES: usize = 1 + 3 * 8 + 2 * LATENCY_BYTES + 4;
const LINK_BYTES: usize = 1 + 2 * 8 + LATENCY_BYTES;

pub(super) fn bytes(vitals: &Vitals) -> usize {
    FIXED_BYTES + vitals.links.len() * LINK_BYTES
}

pub(super) fn encode(vitals: &Vitals, out: &mut BytesMut) {
    put_flags(
        [
            vitals.log.is_stalled,
            vitals.state.is_stalled,
            vitals.is_loaded,
            vitals.has_resigned,
            vitals.is_in_long_write,
        ],
        out,
    );
    for index in [vitals.last, vitals.stored, vitals.applied] {
        out.put_u64_le(index.0);
    }
    put_latency(vitals.log.latency, out);
    put_latency(vitals.state.latency, out);
    put_count(vitals.links.len(), out);
    for link in &vitals.links {
        put_flags(
            [link.is_heard, link.works_inbound, link.works_outbound, link.is_receiving, link.is_late],
            out,
        );
        out.put_u64_le(link.peer.0);
        out.put_u64_le(link.round_trip_us);
        put_latency(link.latency, out);
    }
}

pub(super) fn decode(reader: &mut Reader) -> Result<Vitals, FrameError> {
    let [is_log_stalled, is_state_stalled, is_loaded, has_resigned, is_in_long_write] = flags(reader)?;
    let last = Index(reader.u64()?);
    let stored = Index(reader.u64()?);
    let applied = Index(reader.u64()?);
    let log = DiskVitals { is_stalled: is_log_stalled, latency: latency(reader)? };
    let state = DiskVitals { is_stalled: is_state_stalled, latency: latency(reader)? };
    let count = reader.count(LINK_BYTES)?;
    let mut links = Vec::with_capacity(count);
    for _ in 0..count {
        let [is_heard, works_inbound, works_outbound, is_receiving, is_late] = flags(reader)?;
        let peer = NodeId(reader.u64()?);
        let round_trip_us = reader.u64()?;
        let latency = latency(reader)?;
        links.push(LinkVitals {
            peer,
            is_heard,
            works_inbound,
            works_outbound,
            is_receiving,
            is_late,
            round_trip_us,
            latency,
        });
    }
    Ok(Vitals { last, stored, applied, log, state, is_in_long_write, is_loaded, has_resigned, links })
}

fn put_latency(latency: Option<Latency>, out: &mut BytesMut) {
    let Latency { mean_us, min_us } = latency.unwrap_or_default();
    put_flags([latency.is_some()], out);
    out.put_u64_le(mean_us);
    out.put_u64_le(min_us);
}

fn latency(reader: &mut Reader) -> Result<Option<Latency>, FrameError> {
    match (flags(reader)?, reader.u64()?, reader.u64()?) {
        ([true], mean_us, min_us) => Ok(Some(Latency { mean_us, min_us })),
        ([false], 0, 0) => Ok(None),
        _ => Err(FrameError::Malformed("nonzero times in an absent latency")),
    }
}

/// Writes one byte, whose lowest bit is the first flag.
fn put_flags<const N: usize>(flags: [bool; N], out: &mut BytesMut) {
    out.put_u8(flags.into_iter().rfold(0, |byte, flag| byte << 1 | u8::from(flag)));
}

fn flags<const N: usize>(reader: &mut Reader) -> Result<[bool; N], FrameError> {
    match reader.u8()? {
        byte if byte >> N == 0 => Ok(std::array::from_fn(|bit| byte >> bit & 1 == 1)),
        _ => Err(FrameError::Malformed("unknown vitals flags")),
    }
}
