//! Encodes reports as described in `docs/formats.md`, section "Frames".

use bytes::{Buf, BufMut, Bytes};
use pontoon_kv::{ClusterId, Encoding, Index, NodeId, Shard};
use pontoon_replica::{Readiness, Report};

pub(super) fn encode(report: &Report) -> Vec<u8> {
    let mut out = Vec::new();
    let (readiness, stopped_at) = match report.readiness {
        Readiness::None => (0, None),
        Readiness::Connected => (1, None),
        Readiness::Stopped(cut) => (2, Some(cut.0)),
    };
    out.put_u64_le(report.from.0);
    for number in [report.cluster.map(|id| id.0), report.leader.map(|id| id.0), report.cut.map(|cut| cut.0)] {
        out.put_u8(number.is_some().into());
        out.extend(number.into_iter().flat_map(u64::to_le_bytes));
    }
    out.put_u8(readiness);
    out.extend(stopped_at.into_iter().flat_map(u64::to_le_bytes));
    for shard in [&report.shard].into_iter().chain(&report.others) {
        let record = shard.encode();
        out.put_u32_le(u32::try_from(record.len()).expect("a shard has few servers"));
        out.put_slice(&record);
    }
    out
}

/// Returns `None` if the bytes are malformed.
pub(super) fn decode(mut body: Bytes) -> Option<Report> {
    let from = NodeId(body.try_get_u64_le().ok()?);
    let mut optional = || match body.try_get_u8().ok()? {
        0 => Some(None),
        1 => body.try_get_u64_le().ok().map(Some),
        _ => None,
    };
    let (cluster, leader, cut) =
        (optional()?.map(ClusterId), optional()?.map(NodeId), optional()?.map(Index));
    let readiness = match body.try_get_u8().ok()? {
        0 => Readiness::None,
        1 => Readiness::Connected,
        2 => Readiness::Stopped(Index(body.try_get_u64_le().ok()?)),
        _ => return None,
    };
    let (shard, mut others) = (decode_shard(&mut body)?, Vec::new());
    while !body.is_empty() {
        others.push(decode_shard(&mut body)?);
    }
    Some(Report { cluster, from, shard, leader, cut, readiness, others })
}

fn decode_shard(body: &mut Bytes) -> Option<Shard> {
    let bytes = body.try_get_u32_le().ok()? as usize;
    Shard::decode((bytes <= body.len()).then(|| body.split_to(bytes))?).ok()
}
