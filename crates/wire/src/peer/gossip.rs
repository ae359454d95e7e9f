//! Encodes gossip as described in `docs/internals/formats.md`, section "Frames".

use bytes::{Buf, BufMut, Bytes};
use pontoon_kv::{ClusterId, Encoding, Index, MetadataVersion, NodeId, Shard, Slot};
use pontoon_replica::{Gossip, MetadataGossip, Readiness, Transfer};

const REJOINING: u8 = 1;
const SUPERSEDED: u8 = 2;

pub(super) fn encode(gossip: &Gossip) -> Vec<u8> {
    let mut out = Vec::new();
    let (readiness, stopped_at) = match gossip.readiness {
        Readiness::None => (0, None),
        Readiness::Connected => (1, None),
        Readiness::Stopped(cut) => (2, Some(cut.0)),
    };
    out.put_u64_le(gossip.from.0);
    for number in [gossip.cluster.map(|id| id.0), gossip.leader.map(|id| id.0), gossip.cut.map(|cut| cut.0)] {
        out.put_u8(number.is_some().into());
        out.extend(number.into_iter().flat_map(u64::to_le_bytes));
    }
    out.put_u8(readiness);
    out.extend(stopped_at.into_iter().flat_map(u64::to_le_bytes));
    encode_metadata(&gossip.metadata, gossip.is_superseded, &mut out);
    for shard in [&gossip.shard].into_iter().chain(&gossip.others) {
        put_part(&shard.encode(), &mut out);
    }
    out
}

fn encode_metadata(metadata: &MetadataGossip, is_superseded: bool, out: &mut Vec<u8>) {
    out.put_u64_le(metadata.version.0);
    out.put_u16_le(metadata.last_slot.number());
    out.put_u8((u8::from(metadata.is_rejoining) * REJOINING) | (u8::from(is_superseded) * SUPERSEDED));
    match &metadata.transfer {
        Transfer::None => out.put_u8(0),
        Transfer::Wanted => out.put_u8(1),
        Transfer::Copy(copy) => {
            out.put_u8(2);
            put_part(copy, out);
        }
    }
}

fn put_part(part: &[u8], out: &mut Vec<u8>) {
    out.put_u32_le(u32::try_from(part.len()).expect("shard records and metadata have limits"));
    out.put_slice(part);
}

/// Returns `None` if the bytes are malformed.
pub(super) fn decode(mut body: Bytes) -> Option<Gossip> {
    let from = NodeId(body.try_get_u64_le().ok()?);
    let mut optional = || match body.try_get_u8().ok()? {
        0 => Some(None),
        1 => body.try_get_u64_le().ok().map(Some),
        _ => None,
    };
    let cluster = optional()?.map(ClusterId);
    let leader = optional()?.map(NodeId);
    let cut = optional()?.map(Index);
    let readiness = match body.try_get_u8().ok()? {
        0 => Readiness::None,
        1 => Readiness::Connected,
        2 => Readiness::Stopped(Index(body.try_get_u64_le().ok()?)),
        _ => return None,
    };
    let (metadata, is_superseded) = decode_metadata(&mut body)?;
    let shard = decode_shard(&mut body)?;
    let mut others = Vec::new();
    while !body.is_empty() {
        others.push(decode_shard(&mut body)?);
    }
    Some(Gossip { cluster, from, shard, leader, cut, readiness, metadata, others, is_superseded })
}

/// Also returns whether the sender is superseded, which shares a byte with the metadata.
fn decode_metadata(body: &mut Bytes) -> Option<(MetadataGossip, bool)> {
    let version = MetadataVersion(body.try_get_u64_le().ok()?);
    let last_slot = Slot::new(body.try_get_u16_le().ok()?)?;
    let flags = body.try_get_u8().ok().filter(|flags| flags & !(REJOINING | SUPERSEDED) == 0)?;
    let transfer = match body.try_get_u8().ok()? {
        0 => Transfer::None,
        1 => Transfer::Wanted,
        2 => Transfer::Copy(take_part(body)?),
        _ => return None,
    };
    let is_rejoining = flags & REJOINING != 0;
    Some((MetadataGossip { version, last_slot, is_rejoining, transfer }, flags & SUPERSEDED != 0))
}

fn decode_shard(body: &mut Bytes) -> Option<Shard> {
    Shard::decode(take_part(body)?).ok()
}

fn take_part(body: &mut Bytes) -> Option<Bytes> {
    let bytes = body.try_get_u32_le().ok()? as usize;
    (bytes <= body.len()).then(|| body.split_to(bytes))
}
