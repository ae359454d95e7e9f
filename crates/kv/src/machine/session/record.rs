//! Encodes session records as described in `docs/internals/formats.md`, section "Keys of the state
//! store".

use std::collections::VecDeque;

use bytes::BufMut;

use super::{Client, Credentials, Kind, Principal, Record, Recorded, Server, Session};
use crate::{
    ClusterTime, Reply, Seq, SessionKind,
    codec::{DecodeError, Decoder, Encoding, put_varint},
    commands::requeue::Pop,
    data::record::Chunked,
    redis::reply::codec::read_tagged_reply,
    store::layout::ValueId,
};

/// Precedes the kind of an inherited session. No kind begins with this byte.
const INHERITED: u8 = 0x80;

const CHUNKED: u8 = 0;
const DEFERRED: u8 = 0xff;

/// Maximum length of a recorded reply, to detect corrupt records. Higher than any
/// [`Limits::write_reply_bytes_max`](crate::Limits::write_reply_bytes_max).
const LEN_MAX: u64 = 1 << 40;

impl Encoding for Session {
    const NAME: &'static str = "session record";
    const VERSION: u8 = 1;

    fn write(&self, out: &mut Vec<u8>) {
        match &self.kind {
            Kind::Client(client) => {
                if self.is_inherited {
                    out.put_u8(INHERITED);
                }
                client.kind().write(out);
                put_varint(out, self.active.0);
                put_varint(out, u64::from(client.window));
                put_varint(out, client.floor.0);
                if let Some(loan) = &client.loan {
                    put_varint(out, loan.borrower.0);
                    Pop::write(loan.pop.as_ref(), out);
                }
                let mut before = client.floor;
                for Record { seq, reply } in &client.records {
                    put_varint(out, seq.0 - before.0);
                    before = *seq;
                    reply.write(out);
                }
            }
            Kind::Server(server) => {
                SessionKind::Server.write(out);
                put_varint(out, self.active.0);
                put_varint(out, server.next.0);
            }
        }
    }

    fn read(from: &mut Decoder) -> Result<Session, DecodeError> {
        let is_inherited = from.skip(INHERITED);
        let kind = SessionKind::read(from)?;
        let active = ClusterTime(from.varint()?);
        let kind = match kind {
            SessionKind::Client(owner) => Kind::Client(read_client(owner, from)?),
            SessionKind::Server if is_inherited => {
                return Err(DecodeError::Invalid("a server's session is inherited"));
            }
            SessionKind::Server => Kind::Server(Server { next: Seq(from.varint()?) }),
        };
        Ok(Session { active, dirty: false, is_inherited, kind })
    }
}

fn read_client(owner: Credentials, from: &mut Decoder) -> Result<Client, DecodeError> {
    let mut client = Client::new(owner, from.varint_u32()?);
    let floor = Seq(from.varint()?);
    if let Some(loan) = &mut client.loan {
        loan.borrower = Principal(from.varint()?);
        loan.pop = Pop::read(from)?;
    }
    let mut records = VecDeque::new();
    let mut before = floor;
    while from.remaining() > 0 {
        let above = from.varint()?;
        if above == 0 && !records.is_empty() {
            return Err(DecodeError::Invalid("a request is recorded twice"));
        }
        let seq = Seq(before.0.checked_add(above).ok_or(DecodeError::Number)?);
        before = seq;
        if records.capacity() == 0 {
            records.reserve_exact(1);
        }
        records.push_back(Record { seq, reply: Recorded::read(from)? });
    }
    let mut client = Client { floor, records, ..client };
    client.reply_cost = client.sum_from(floor, Recorded::cost);
    Ok(client)
}

impl Recorded {
    fn write(&self, out: &mut Vec<u8>) {
        match self {
            Recorded::Ok => Reply::Ok.write(out),
            Recorded::Nil => Reply::Nil.write(out),
            Recorded::Integer(n) => Reply::Integer(*n).write(out),
            Recorded::Deferred => out.put_u8(DEFERRED),
            Recorded::Small(form) => out.put_slice(&form[1..]),
            Recorded::Chunked(chunked) => {
                out.put_u8(CHUNKED);
                out.put_u64(chunked.id.0);
                put_varint(out, chunked.len);
            }
        }
    }

    fn read(from: &mut Decoder) -> Result<Recorded, DecodeError> {
        let tag = from.byte()?;
        if tag == DEFERRED {
            return Ok(Recorded::Deferred);
        }
        if tag == CHUNKED {
            let id = ValueId(u64::from_be_bytes(from.array()?));
            let len = from.varint()?;
            if len > LEN_MAX {
                return Err(DecodeError::Invalid("a recorded reply exceeds the maximum length"));
            }
            return Ok(Recorded::Chunked(Box::new(Chunked::new(id, len))));
        }
        Ok(match read_tagged_reply(from, tag)? {
            Reply::Ok => Recorded::Ok,
            Reply::Nil => Recorded::Nil,
            Reply::Integer(n) => Recorded::Integer(n),
            other => Recorded::small(&other.encode()),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn session_record_encoding_is_canonical() {
        let chunked = Recorded::Chunked(Box::new(Chunked::new(ValueId(7 << 20), 5000)));
        let small = Recorded::small(&Reply::Array(vec![Reply::Nil, Reply::Bytes("v".into())]).encode());
        let replies =
            [Recorded::Ok, Recorded::Nil, Recorded::Integer(-5), small, chunked, Recorded::Deferred];
        let records =
            (7..).step_by(3).map(Seq).zip(replies).map(|(seq, reply)| Record { seq, reply }).collect();
        let proxy = Credentials { user: Principal(3), grant: Some(crate::Grant::of(b"secret")) };
        let client =
            Kind::Client(Client { reply_cost: 18, floor: Seq(7), records, ..Client::new(proxy, 256) });
        let server = Kind::Server(Server { next: Seq(300) });
        for (kind, is_inherited) in [(client.clone(), false), (client, true), (server, false)] {
            let session = Session { active: ClusterTime(1000), dirty: false, is_inherited, kind };
            let record = session.encode();
            assert_eq!(Session::decode(record.clone()), Ok(session));
            for at in 0..record.len() {
                for byte in 0..=u8::MAX {
                    let mut corrupt = record.to_vec();
                    corrupt[at] = byte;
                    for cut in [corrupt.clone(), corrupt[..=at].to_vec()] {
                        if let Ok(session) = Session::decode(cut.clone().into()) {
                            assert_eq!(session.encode(), cut);
                        }
                    }
                }
            }
        }
    }
}
