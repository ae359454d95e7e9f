//! Conversions between the replies of commands and the values of scripts.

use pontoon_lua::{Protocol, Value};

use super::text_of;
use crate::{Call, Failure, Reply};

/// Converts a script's result, and reserves room for it in the reply.
pub(super) fn reply(call: &mut Call, value: Value) -> Result<Reply, Failure> {
    admit_texts(call, &value, &mut 0)?;
    let reply = reply_of(value);
    call.reserve(reply.bytes() as usize, 0)?;
    Ok(reply)
}

/// Pays for the texts that aren't valid UTF-8, which can triple when they're converted, and adds
/// their new lengths to `total_bytes`. At level 1, this fails only if the reply wouldn't fit.
fn admit_texts(call: &mut Call, value: &Value, total_bytes: &mut usize) -> Result<(), Failure> {
    let mut admit = |value| admit_texts(call, value, total_bytes);
    match value {
        Value::Array(values) | Value::Set(values) => values.iter().try_for_each(admit),
        Value::Map(pairs) => pairs.iter().try_for_each(|(key, value)| admit(key).and_then(|()| admit(value))),
        Value::Status(text) | Value::Error(text) | Value::BigNumber(text)
            if str::from_utf8(text).is_err() =>
        {
            let lengths = text.utf8_chunks().map(|chunk| {
                chunk.valid().len() + chunk.invalid().len().min(1) * char::REPLACEMENT_CHARACTER.len_utf8()
            });
            let bytes: usize = lengths.sum();
            *total_bytes += bytes;
            if call.prices().charges_repaired_text {
                call.hold(bytes)?;
            }
            Ok(call.check_reply_room(*total_bytes)?)
        }
        _ => Ok(()),
    }
}

fn reply_of(value: Value) -> Reply {
    let all = |values: Vec<Value>| values.into_iter().map(reply_of).collect();
    match value {
        Value::Nil => Reply::Nil,
        Value::Integer(number) => Reply::Integer(number),
        Value::Bytes(bytes) => Reply::Bytes(bytes),
        Value::Status(text) if text == "OK" => Reply::Ok,
        Value::Status(text) => Reply::Status(text_of(&text).into()),
        Value::Error(text) => Reply::Error(text_of(&text).into()),
        Value::Array(values) => Reply::Array(all(values)),
        Value::Boolean(truth) => Reply::Boolean(truth),
        Value::Double(number) => Reply::Double(number.into()),
        Value::BigNumber(digits) => Reply::BigNumber(text_of(&digits).into()),
        Value::Verbatim(_, text) => Reply::Verbatim(text),
        Value::Map(pairs) => {
            Reply::Map(pairs.into_iter().map(|(key, value)| (reply_of(key), reply_of(value))).collect())
        }
        Value::Set(values) => Reply::Set(all(values)),
    }
}

pub(super) fn value_of(reply: Reply, protocol: Protocol) -> Value {
    let value_of = |reply| value_of(reply, protocol);
    let all = |replies: Vec<Reply>| replies.into_iter().map(value_of).collect();
    match reply {
        Reply::Ok => Value::Status("OK".into()),
        Reply::Nil | Reply::NullArray => Value::Nil,
        Reply::Integer(number) => Value::Integer(number),
        Reply::Bytes(bytes) => Value::Bytes(bytes),
        Reply::Array(replies) | Reply::Push(replies) => Value::Array(all(replies)),
        Reply::Error(text) => Value::Error(text.into_owned().into()),
        Reply::Status(text) => Value::Status(text.into_owned().into()),
        Reply::Double(number) => Value::Double(number.into()),
        Reply::Boolean(truth) => Value::Boolean(truth),
        Reply::Map(pairs) => {
            Value::Map(pairs.into_iter().map(|(key, value)| (value_of(key), value_of(value))).collect())
        }
        Reply::Pairs(pairs) => {
            let pairs = pairs.into_iter().map(|(key, value)| [value_of(key), value_of(value)]);
            Value::Array(match protocol {
                Protocol::Resp2 => pairs.flatten().collect(),
                Protocol::Resp3 => pairs.map(|pair| Value::Array(pair.into())).collect(),
            })
        }
        Reply::Streams(streams) => {
            let pairs =
                streams.into_iter().map(|(key, value)| Value::Array(vec![value_of(key), value_of(value)]));
            Value::Array(pairs.collect())
        }
        Reply::ByProtocol(forms) => {
            let [resp2, resp3] = *forms;
            value_of(if protocol == Protocol::Resp3 { resp3 } else { resp2 })
        }
        Reply::Table(table) => value_of(table.into_reply(match protocol {
            Protocol::Resp2 => pontoon_resp::Protocol::Resp2,
            Protocol::Resp3 => pontoon_resp::Protocol::Resp3,
        })),
        Reply::Set(replies) => Value::Set(all(replies)),
        Reply::Verbatim(text) => Value::Verbatim(*b"txt", text),
        Reply::BigNumber(digits) => Value::BigNumber(digits.into_owned().into()),
        Reply::Decimal(text) => match (protocol, text.parse()) {
            (Protocol::Resp3, Ok(number)) => Value::Double(number),
            _ => Value::Bytes(text.into_owned().into()),
        },
    }
}
