//! Encodes and decodes Raft messages: `docs/internals/formats.md`, section "Frames".

use bytes::{Buf, BufMut, Bytes, BytesMut};
use pontoon_kv::{ClusterTime, ConfState, DiskSpace, Entry, Index, NodeId, Term};
use pontoon_replica::{Message, MessageKind, SnapshotMeta};

use super::{FrameError, vitals};

const REJECT: u8 = 1;
const SNAPSHOT: u8 = 2;
const LISTENS: u8 = 4;
const DISK_LOW: u8 = 8;
const VITALS: u8 = 16;
const DISK_EXHAUSTED: u8 = 32;
const READ_FLOOR: u8 = 64;

/// Length of a message's fixed part: kind, flags, eleven numbers and two lengths.
const FIXED_BYTES: usize = 2 + 11 * 8 + 4 + 4;
const ENTRY_FIXED_BYTES: usize = 3 * 8 + 4;
const SNAPSHOT_FIXED_BYTES: usize = 3 * 8 + 1 + 4 * 4;

pub(super) fn bytes(message: &Message) -> usize {
    let entries: usize = message.entries.iter().map(|entry| ENTRY_FIXED_BYTES + entry.data.len()).sum();
    let snapshot = message.snapshot.as_ref().map_or(0, |snapshot| {
        let nodes: usize = members(&snapshot.conf_state).iter().map(|nodes| nodes.len()).sum();
        SNAPSHOT_FIXED_BYTES + 8 * nodes
    });
    FIXED_BYTES
        + message.context.len()
        + entries
        + snapshot
        + message.vitals.as_deref().map_or(0, vitals::bytes)
        + if message.read_floor > Index(0) { 8 } else { 0 }
}

pub(super) fn encode(message: &Message, out: &mut BytesMut) {
    let reject = if message.reject { REJECT } else { 0 };
    let snapshot = if message.snapshot.is_some() { SNAPSHOT } else { 0 };
    out.put_u8(message.kind as u8);
    let listens = if message.listens { LISTENS } else { 0 };
    let disk_space = match message.disk_space {
        DiskSpace::Enough => 0,
        DiskSpace::Low => DISK_LOW,
        DiskSpace::Exhausted => DISK_EXHAUSTED,
    };
    let has_vitals = if message.vitals.is_some() { VITALS } else { 0 };
    let has_floor = if message.read_floor > Index(0) { READ_FLOOR } else { 0 };
    out.put_u8(reject | snapshot | listens | disk_space | has_vitals | has_floor);
    out.put_u64_le(message.from.0);
    out.put_u64_le(message.to.0);
    out.put_u64_le(message.term.0);
    out.put_u64_le(message.log_term.0);
    out.put_u64_le(message.index.0);
    out.put_u64_le(message.commit.0);
    out.put_u64_le(message.commit_term.0);
    out.put_u64_le(message.request_snapshot.0);
    out.put_u64_le(message.reject_hint.0);
    out.put_u64_le(message.clock.0);
    out.put_u64_le(message.origin_ms);
    put_count(message.context.len(), out);
    out.put_slice(&message.context);
    put_count(message.entries.len(), out);
    for entry in &message.entries {
        out.put_u64_le(entry.index.0);
        out.put_u64_le(entry.term.0);
        out.put_u64_le(entry.clock.0);
        put_count(entry.data.len(), out);
        out.put_slice(&entry.data);
    }
    if let Some(snapshot) = &message.snapshot {
        out.put_u64_le(snapshot.index.0);
        out.put_u64_le(snapshot.term.0);
        out.put_u64_le(snapshot.clock.0);
        out.put_u8(u8::from(snapshot.conf_state.auto_leave));
        for nodes in members(&snapshot.conf_state) {
            put_count(nodes.len(), out);
            nodes.iter().for_each(|node| out.put_u64_le(node.0));
        }
    }
    if let Some(vitals) = &message.vitals {
        vitals::encode(vitals, out);
    }
    if has_floor != 0 {
        out.put_u64_le(message.read_floor.0);
    }
}

/// Decodes a message from untrusted bytes, allocating at most twice the length of `body`.
pub(super) fn decode(body: Bytes) -> Result<Message, FrameError> {
    let mut reader = Reader(body);
    let kind = message_kind(reader.u8()?)?;
    let flags = reader.u8()?;
    if flags & !(REJECT | SNAPSHOT | LISTENS | DISK_LOW | VITALS | DISK_EXHAUSTED | READ_FLOOR) != 0 {
        return Err(FrameError::Malformed("unknown message flags"));
    }
    // Rust evaluates the fields in the order of this literal, which is the order of the bytes.
    let message = Message {
        kind,
        reject: flags & REJECT != 0,
        listens: flags & LISTENS != 0,
        disk_space: match flags & (DISK_LOW | DISK_EXHAUSTED) {
            0 => DiskSpace::Enough,
            DISK_LOW => DiskSpace::Low,
            DISK_EXHAUSTED => DiskSpace::Exhausted,
            _ => return Err(FrameError::Malformed("unknown message flags")),
        },
        from: NodeId(reader.u64()?),
        to: NodeId(reader.u64()?),
        term: Term(reader.u64()?),
        log_term: Term(reader.u64()?),
        index: Index(reader.u64()?),
        commit: Index(reader.u64()?),
        commit_term: Term(reader.u64()?),
        request_snapshot: Index(reader.u64()?),
        reject_hint: Index(reader.u64()?),
        clock: ClusterTime(reader.u64()?),
        origin_ms: reader.u64()?,
        context: reader.bytes()?,
        entries: entries(&mut reader)?,
        snapshot: if flags & SNAPSHOT != 0 { Some(snapshot(&mut reader)?) } else { None },
        vitals: if flags & VITALS != 0 { Some(Box::new(vitals::decode(&mut reader)?)) } else { None },
        read_floor: if flags & READ_FLOOR != 0 { read_floor(&mut reader)? } else { Index(0) },
    };
    if !reader.0.is_empty() {
        return Err(FrameError::Malformed("trailing bytes after a message"));
    }
    Ok(message)
}

fn read_floor(reader: &mut Reader) -> Result<Index, FrameError> {
    match reader.u64()? {
        0 => Err(FrameError::Malformed("a read floor is 0")),
        index => Ok(Index(index)),
    }
}

fn entries(reader: &mut Reader) -> Result<Vec<Entry>, FrameError> {
    let count = reader.count(ENTRY_FIXED_BYTES)?;
    let mut entries = Vec::with_capacity(count);
    for _ in 0..count {
        entries.push(Entry {
            index: Index(reader.u64()?),
            term: Term(reader.u64()?),
            clock: ClusterTime(reader.u64()?),
            data: reader.bytes()?,
        });
    }
    Ok(entries)
}

fn snapshot(reader: &mut Reader) -> Result<SnapshotMeta, FrameError> {
    let index = Index(reader.u64()?);
    let term = Term(reader.u64()?);
    let clock = ClusterTime(reader.u64()?);
    let auto_leave = match reader.u8()? {
        0 => false,
        1 => true,
        _ => return Err(FrameError::Malformed("auto_leave is neither 0 nor 1")),
    };
    let conf_state = ConfState {
        auto_leave,
        voters: nodes(reader)?,
        learners: nodes(reader)?,
        voters_outgoing: nodes(reader)?,
        learners_next: nodes(reader)?,
    };
    Ok(SnapshotMeta { index, term, clock, conf_state })
}

fn nodes(reader: &mut Reader) -> Result<Vec<NodeId>, FrameError> {
    let count = reader.count(8)?;
    (0..count).map(|_| reader.u64().map(NodeId)).collect()
}

/// Returns a membership's node lists in wire order.
fn members(conf_state: &ConfState) -> [&[NodeId]; 4] {
    [&conf_state.voters, &conf_state.learners, &conf_state.voters_outgoing, &conf_state.learners_next]
}

pub(super) fn put_count(count: usize, out: &mut BytesMut) {
    out.put_u32_le(u32::try_from(count).expect("a part of a frame is below 4 GiB, as the frame is"));
}

fn message_kind(byte: u8) -> Result<MessageKind, FrameError> {
    const KINDS: [MessageKind; 19] = [
        MessageKind::Propose,
        MessageKind::Append,
        MessageKind::AppendResponse,
        MessageKind::Heartbeat,
        MessageKind::HeartbeatResponse,
        MessageKind::RequestVote,
        MessageKind::RequestVoteResponse,
        MessageKind::RequestPreVote,
        MessageKind::RequestPreVoteResponse,
        MessageKind::Snapshot,
        MessageKind::TransferLeader,
        MessageKind::TimeoutNow,
        MessageKind::ReadIndex,
        MessageKind::ReadIndexResponse,
        MessageKind::ClientQuery,
        MessageKind::ProposalsDropped,
        MessageKind::Probe,
        MessageKind::ProbeResponse,
        MessageKind::Synced,
    ];
    KINDS.into_iter().find(|&kind| kind as u8 == byte).ok_or(FrameError::Malformed("unknown kind of message"))
}

/// Removes numbers and strings from the front of a body.
pub(super) struct Reader(Bytes);

impl Reader {
    pub(super) fn u8(&mut self) -> Result<u8, FrameError> {
        self.0.try_get_u8().map_err(|_| SHORT)
    }

    fn u32(&mut self) -> Result<u32, FrameError> {
        self.0.try_get_u32_le().map_err(|_| SHORT)
    }

    pub(super) fn u64(&mut self) -> Result<u64, FrameError> {
        self.0.try_get_u64_le().map_err(|_| SHORT)
    }

    /// Reads a length and that many bytes. Doesn't copy them.
    fn bytes(&mut self) -> Result<Bytes, FrameError> {
        let length = self.u32()? as usize;
        if length > self.0.len() {
            return Err(SHORT);
        }
        Ok(self.0.split_to(length))
    }

    /// Reads the length of a list of items that take at least `each_bytes_min`. Refuses a length
    /// that the rest of the body can't hold.
    pub(super) fn count(&mut self, each_bytes_min: usize) -> Result<usize, FrameError> {
        let count = self.u32()? as usize;
        if count > self.0.len() / each_bytes_min {
            return Err(SHORT);
        }
        Ok(count)
    }
}

const SHORT: FrameError = FrameError::Malformed("a message ends before its last field");
