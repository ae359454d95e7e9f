//! Encodes the replies that sessions record, as described in `docs/internals/formats.md`, section
//! "Keys of the state store".

use std::borrow::Cow;

use bytes::BufMut;
use pontoon_resp::Table;

use crate::{
    Reply,
    codec::{DecodeError, Decoder, Encoding, put_bytes, put_list, put_signed},
};

/// Maximum nesting depth of a reply. It limits the stack that the recursive decoder needs.
const REPLY_DEPTH_MAX: u32 = 128;

impl Encoding for Reply {
    const NAME: &'static str = "reply";
    const VERSION: u8 = 2;

    fn write(&self, out: &mut Vec<u8>) {
        match self {
            Reply::Ok => out.push(1),
            Reply::Nil => out.push(2),
            Reply::Integer(number) => {
                out.push(3);
                put_signed(out, *number);
            }
            Reply::Bytes(value) => put_text(out, 4, value),
            Reply::Array(replies) => put_replies(out, 5, replies),
            Reply::Status(text) => put_text(out, 7, text.as_bytes()),
            Reply::Error(text) => put_text(out, 8, text.as_bytes()),
            Reply::Double(number) => {
                out.push(9);
                out.put_f64_le((*number).into());
            }
            Reply::Boolean(truth) => out.extend([10, u8::from(*truth)]),
            Reply::Map(pairs) => put_pairs(out, 11, pairs),
            Reply::Pairs(pairs) => put_pairs(out, 16, pairs),
            Reply::Streams(pairs) => put_pairs(out, 18, pairs),
            Reply::Set(replies) => put_replies(out, 12, replies),
            Reply::NullArray => out.push(13),
            Reply::Verbatim(text) => put_text(out, 14, text),
            Reply::BigNumber(digits) => put_text(out, 15, digits.as_bytes()),
            Reply::Decimal(text) => put_text(out, 17, text.as_bytes()),
            Reply::ByProtocol(forms) => {
                out.push(19);
                forms.iter().for_each(|form| form.write(out));
            }
            Reply::Table(table) => {
                put_replies(out, 20, &table.columns);
                put_list(out, &table.cells, |out, cell| cell.write(out));
                put_signed(out, table.total);
            }
            Reply::Push(_) => unreachable!("no command on data replies with a push"),
        }
    }

    fn read(from: &mut Decoder) -> Result<Reply, DecodeError> {
        let tag = from.byte()?;
        read(from, tag, 0)
    }
}

/// Decodes a reply whose tag the caller has already read. In a session record, another tag can
/// stand in this place, for a reply in chunks.
pub(crate) fn read_tagged_reply(from: &mut Decoder, tag: u8) -> Result<Reply, DecodeError> {
    read(from, tag, 0)
}

fn put_text(out: &mut Vec<u8>, tag: u8, text: &[u8]) {
    out.push(tag);
    put_bytes(out, text);
}

fn put_replies(out: &mut Vec<u8>, tag: u8, replies: &[Reply]) {
    out.push(tag);
    put_list(out, replies, |out, reply| reply.write(out));
}

fn put_pairs(out: &mut Vec<u8>, tag: u8, pairs: &[(Reply, Reply)]) {
    out.push(tag);
    put_list(out, pairs, |out, (key, value)| {
        key.write(out);
        value.write(out);
    });
}

fn read(from: &mut Decoder, tag: u8, depth: u32) -> Result<Reply, DecodeError> {
    if depth > REPLY_DEPTH_MAX {
        return Err(DecodeError::Invalid("a reply is nested too deeply"));
    }
    let inner = |from: &mut Decoder| {
        let tag = from.byte()?;
        read(from, tag, depth + 1)
    };
    Ok(match tag {
        1 => Reply::Ok,
        2 => Reply::Nil,
        3 => Reply::Integer(from.signed()?),
        4 => Reply::Bytes(from.bytes()?),
        5 => Reply::Array(from.list(1, inner)?),
        7 => Reply::Status(read_text(from)?.into()),
        8 => Reply::Error(read_text(from)?.into()),
        9 => Reply::Double(f64::from_le_bytes(from.array()?).into()),
        10 => Reply::Boolean(from.bool("truth value")?),
        11 => Reply::Map(from.list(2, |from| Ok((inner(from)?, inner(from)?)))?),
        12 => Reply::Set(from.list(1, inner)?),
        13 => Reply::NullArray,
        14 => Reply::Verbatim(from.bytes()?),
        15 => Reply::BigNumber(Cow::Owned(read_text(from)?)),
        16 => Reply::Pairs(from.list(2, |from| Ok((inner(from)?, inner(from)?)))?),
        17 => Reply::Decimal(Cow::Owned(read_text(from)?)),
        18 => Reply::Streams(from.list(2, |from| Ok((inner(from)?, inner(from)?)))?),
        19 => Reply::ByProtocol([inner(from)?, inner(from)?].into()),
        20 => {
            let columns = from.list(1, inner)?;
            if columns.is_empty() {
                return Err(DecodeError::Invalid("a table has no columns"));
            }
            Reply::Table(Box::new(Table { columns, cells: from.list(1, inner)?, total: from.signed()? }))
        }
        tag => return Err(DecodeError::Tag { what: "reply", tag }),
    })
}

fn read_text(from: &mut Decoder) -> Result<String, DecodeError> {
    String::from_utf8(from.bytes()?.to_vec()).map_err(|_| DecodeError::Invalid("a text is not UTF-8"))
}
