//! Encodes proposals as described in `docs/internals/formats.md`, section "Log entry payload".

use bytes::Bytes;

use crate::{
    Addresses, ArchiveRecord, CallId, Change, ClockState, ClusterId, Command, Credentials, DirectoryId,
    FeatureLevel, Generation, Guard, Levels, MetadataVersion, NodeId, Proposal, Seq, SessionId, SessionKind,
    Shard, Slot, SplitStep, WriteId, WriteKind,
    codec::{DecodeError, Decoder, Encoding, put_bytes, put_list, put_varint},
    data::slots::read_database,
    exec::acl::{UserChange, UserId},
};

/// Set in a proposal's tag if credentials follow the write id.
const HAS_SENDER: u8 = 0x40;
/// Set in a proposal's tag if a step limit follows the attempt.
const HAS_STEP_LIMIT: u8 = 0x80;

impl Encoding for Proposal {
    const NAME: &'static str = "proposal";
    const VERSION: u8 = 2;

    fn write(&self, out: &mut Vec<u8>) {
        match self {
            Proposal::Open { call, kind, random } => {
                put_call(out, 1, call);
                kind.write(out);
                put_varint(out, *random);
            }
            Proposal::KeepAlive { call, kind, session } => {
                put_call(out, 2, call);
                kind.write(out);
                put_varint(out, session.0);
            }
            Proposal::Close { call, kind, session } => {
                put_call(out, 3, call);
                kind.write(out);
                put_varint(out, session.0);
            }
            Proposal::Server { session, seq, ack, attempt, guard, step_limit, write_id, command } => {
                let kind = match write_id.map(|write_id| write_id.kind) {
                    None => 5,
                    Some(WriteKind::Ordered { .. }) => 7,
                    Some(WriteKind::Attempt { .. }) => 8,
                    Some(WriteKind::Unordered) => 9,
                    Some(WriteKind::Requeue) => 10,
                };
                let has_sender = write_id.is_some_and(|write_id| write_id.sender != Credentials::DEFAULT);
                let kind = if has_sender { kind | HAS_SENDER } else { kind };
                let kind = if step_limit.is_some() { kind | HAS_STEP_LIMIT } else { kind };
                out.push(match guard {
                    Guard::None => kind,
                    Guard::Trial => 0x10 | kind,
                    Guard::Chained => 0x20 | kind,
                });
                put_request(out, *session, *seq, *ack);
                put_varint(out, u64::from(*attempt));
                if let Some(steps) = step_limit {
                    put_varint(out, u64::from(*steps));
                }
                if let Some(write_id) = write_id {
                    put_write_id(out, write_id);
                }
                command.write(out);
            }
            Proposal::Admin { call, change } => {
                put_call(out, 6, call);
                change.write(out);
            }
        }
    }

    fn read(from: &mut Decoder) -> Result<Proposal, DecodeError> {
        Ok(match from.byte()? {
            1 => Proposal::Open {
                call: read_call(from)?,
                kind: SessionKind::read(from)?,
                random: from.varint()?,
            },
            2 => Proposal::KeepAlive {
                call: read_call(from)?,
                kind: SessionKind::read(from)?,
                session: SessionId(from.varint()?),
            },
            3 => Proposal::Close {
                call: read_call(from)?,
                kind: SessionKind::read(from)?,
                session: SessionId(from.varint()?),
            },
            tag if tag & 0x30 != 0x30
                && let kind @ (5 | 7..=10 | 0x47..=0x4a) = tag & 0x4f =>
            {
                Proposal::Server {
                    session: SessionId(from.varint()?),
                    seq: Seq(from.varint()?),
                    ack: Seq(from.varint()?),
                    attempt: from.varint_u32()?,
                    guard: [Guard::None, Guard::Trial, Guard::Chained][usize::from(tag >> 4 & 3)],
                    step_limit: if tag & HAS_STEP_LIMIT == 0 { None } else { Some(from.varint_u32()?) },
                    write_id: if kind == 5 { None } else { Some(read_write_id(from, kind)?) },
                    command: Command::read(from)?,
                }
            }
            6 => Proposal::Admin { call: read_call(from)?, change: Change::read(from)? },
            tag => return Err(DecodeError::Tag { what: Proposal::NAME, tag }),
        })
    }
}

impl Encoding for Change {
    const NAME: &'static str = "change";
    const VERSION: u8 = 1;

    fn write(&self, out: &mut Vec<u8>) {
        match self {
            Change::Join { directory, addresses, levels, purpose } => {
                out.push(1);
                directory.write(out);
                addresses.write(out);
                levels.write(out);
                purpose.write(out);
            }
            Change::Announce { node, directory, addresses, levels } => {
                out.push(2);
                put_varint(out, node.0);
                directory.write(out);
                addresses.write(out);
                levels.write(out);
            }
            Change::Remove { node } => {
                out.push(3);
                put_varint(out, node.0);
            }
            Change::Users { author, change } => {
                out.push(if author.is_some() { 8 } else { 6 });
                if let Some(author) = author {
                    author.write(out);
                }
                change.write(out);
            }
            Change::Set { settings } => {
                out.push(5);
                put_settings(out, settings);
            }
            Change::Initialize { id, settings } => {
                out.push(12);
                id.write(out);
                put_settings(out, settings);
            }
            Change::RaiseLevel { level } => {
                out.push(7);
                level.write(out);
            }
            Change::SetClock(clock) => {
                out.push(10);
                clock.write(out);
            }
            Change::ResetClock => out.push(11),
            Change::RecordBackup { unix_seconds } => {
                out.push(13);
                put_varint(out, *unix_seconds);
            }
            Change::Split(step) => {
                out.push(20);
                step.write(out);
            }
            Change::RecordShard(shard) => {
                out.push(if shard.generation == Generation(0) { 21 } else { 64 });
                shard.write(out);
            }
            Change::Pin { database, slot } => {
                out.extend([40, database.number(), u8::from(slot.is_some())]);
                if let Some(slot) = slot {
                    slot.write(out);
                }
            }
            Change::Adopt { version, copy } => {
                out.push(24);
                put_varint(out, version.0);
                put_bytes(out, copy);
            }
            Change::Rejoin => out.push(25),
            Change::RecordArchive(report) => {
                out.push(32);
                report.write(out);
            }
            Change::ForgetArchive => out.push(33),
            Change::Check(step) => {
                out.push(48);
                step.write(out);
            }
            Change::Expire { keys } => {
                out.push(56);
                put_varint(out, u64::from(*keys));
            }
        }
    }

    fn read(from: &mut Decoder) -> Result<Change, DecodeError> {
        Ok(match from.byte()? {
            1 => Change::Join {
                directory: DirectoryId::read(from)?,
                addresses: Addresses::read(from)?,
                levels: Levels::read(from)?,
                purpose: Encoding::read(from)?,
            },
            2 => Change::Announce {
                node: NodeId(from.varint()?),
                directory: DirectoryId::read(from)?,
                addresses: Addresses::read(from)?,
                levels: Levels::read(from)?,
            },
            3 => Change::Remove { node: NodeId(from.varint()?) },
            5 => Change::Set { settings: read_settings(from)? },
            6 => Change::Users { author: None, change: UserChange::read(from)? },
            7 => Change::RaiseLevel { level: FeatureLevel::read(from)? },
            8 => Change::Users { author: Some(UserId::read(from)?.into()), change: UserChange::read(from)? },
            10 => Change::SetClock(ClockState::read(from)?),
            11 => Change::ResetClock,
            12 => Change::Initialize { id: ClusterId::read(from)?, settings: read_settings(from)? },
            13 => Change::RecordBackup { unix_seconds: from.varint()? },
            20 => Change::Split(SplitStep::read(from)?),
            21 => Change::RecordShard(Shard::read_without_generation(from)?.into()),
            24 => Change::Adopt { version: MetadataVersion(from.varint()?), copy: from.bytes()? },
            25 => Change::Rejoin,
            32 => Change::RecordArchive(ArchiveRecord::read(from)?),
            33 => Change::ForgetArchive,
            40 => Change::Pin {
                database: read_database(from)?,
                slot: if from.bool("is pinned")? { Some(Slot::read(from)?) } else { None },
            },
            48 => Change::Check(Encoding::read(from)?),
            56 => Change::Expire { keys: from.varint_u32()? },
            64 => Change::RecordShard(Shard::read_without_generation(from)?.read_generation(from)?.into()),
            tag => return Err(DecodeError::Tag { what: Change::NAME, tag }),
        })
    }
}

fn put_settings(out: &mut Vec<u8>, settings: &[(Bytes, Bytes)]) {
    put_list(out, settings, |out, (name, text)| {
        put_bytes(out, name);
        put_bytes(out, text);
    });
}

fn read_settings(from: &mut Decoder) -> Result<Vec<(Bytes, Bytes)>, DecodeError> {
    from.list(2, |from| Ok((from.bytes()?, from.bytes()?)))
}

impl Encoding for UserChange {
    const NAME: &'static str = "change of users";
    const VERSION: u8 = 1;

    fn write(&self, out: &mut Vec<u8>) {
        let (tag, name, list) = match self {
            UserChange::Set { name, rules } => (1, Some(name), rules),
            UserChange::Create { name, rules } => (2, Some(name), rules),
            UserChange::Delete { names } => (3, None, names),
        };
        out.push(tag);
        if let Some(name) = name {
            put_bytes(out, name);
        }
        put_list(out, list, |out, item| put_bytes(out, item));
    }

    fn read(from: &mut Decoder) -> Result<UserChange, DecodeError> {
        Ok(match from.byte()? {
            1 => UserChange::Set { name: from.bytes()?, rules: from.list(1, Decoder::bytes)? },
            2 => UserChange::Create { name: from.bytes()?, rules: from.list(1, Decoder::bytes)? },
            3 => UserChange::Delete { names: from.list(1, Decoder::bytes)? },
            tag => return Err(DecodeError::Tag { what: UserChange::NAME, tag }),
        })
    }
}

impl Encoding for SessionKind {
    const NAME: &'static str = "session kind";
    const VERSION: u8 = 1;

    fn write(&self, out: &mut Vec<u8>) {
        match *self {
            SessionKind::Client(Credentials::DEFAULT) => out.push(0),
            SessionKind::Server => out.push(1),
            SessionKind::Client(owner) => {
                out.push(2);
                owner.write(out);
            }
        }
    }

    fn read(from: &mut Decoder) -> Result<SessionKind, DecodeError> {
        match from.byte()? {
            0 => Ok(SessionKind::Client(Default::default())),
            1 => Ok(SessionKind::Server),
            2 => Credentials::read(from).map(SessionKind::Client),
            tag => Err(DecodeError::Tag { what: SessionKind::NAME, tag }),
        }
    }
}

fn put_call(out: &mut Vec<u8>, tag: u8, call: &CallId) {
    out.push(tag);
    put_varint(out, call.node.0);
    out.extend(call.nonce.to_le_bytes());
}

fn read_call(from: &mut Decoder) -> Result<CallId, DecodeError> {
    Ok(CallId { node: NodeId(from.varint()?), nonce: u64::from_le_bytes(from.array()?) })
}

fn put_request(out: &mut Vec<u8>, session: SessionId, seq: Seq, ack: Seq) {
    put_varint(out, session.0);
    put_varint(out, seq.0);
    put_varint(out, ack.0);
}

fn put_write_id(out: &mut Vec<u8>, write_id: &WriteId) {
    put_request(out, write_id.session, write_id.seq, write_id.ack);
    if let WriteKind::Ordered { after } | WriteKind::Attempt { after } = write_id.kind {
        put_varint(out, after.0);
    }
    if write_id.sender != Credentials::DEFAULT {
        write_id.sender.write(out);
    }
}

/// Reads the write id of a proposal with this tag.
fn read_write_id(from: &mut Decoder, tag: u8) -> Result<WriteId, DecodeError> {
    Ok(WriteId {
        session: SessionId(from.varint()?),
        seq: Seq(from.varint()?),
        ack: Seq(from.varint()?),
        kind: match tag & !HAS_SENDER {
            7 => WriteKind::Ordered { after: Seq(from.varint()?) },
            8 => WriteKind::Attempt { after: Seq(from.varint()?) },
            9 => WriteKind::Unordered,
            _ => WriteKind::Requeue,
        },
        sender: if tag & HAS_SENDER == 0 { Credentials::DEFAULT } else { Credentials::read(from)? },
    })
}
