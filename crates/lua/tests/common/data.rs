//! A few commands over strings and lists, with Redis's replies.

use std::collections::BTreeMap;

use pontoon_lua::{Host, LogLevel, Protocol, Stopped, Value};

#[derive(Debug, Default)]
pub(crate) struct Data {
    strings: BTreeMap<Vec<u8>, Vec<u8>>,
    lists: BTreeMap<Vec<u8>, Vec<Vec<u8>>>,
    pub(crate) log: Vec<(LogLevel, Vec<u8>)>,
    /// Number of commands left before the host stops the script.
    pub(crate) calls_left: Option<u32>,
}

/// Each command's name and minimum number of arguments, including the name.
const COMMANDS: [(&str, usize); 10] = [
    ("debug", 3),
    ("del", 2),
    ("echo", 2),
    ("get", 2),
    ("incr", 2),
    ("lrange", 4),
    ("mget", 2),
    ("ping", 1),
    ("rpush", 3),
    ("set", 3),
];

impl Host for Data {
    fn call(&mut self, command: &[&[u8]], _: Protocol) -> Result<Value, Stopped> {
        if let Some(left) = &mut self.calls_left {
            *left = left.checked_sub(1).ok_or(Stopped)?;
        }
        let name = command[0].to_ascii_lowercase();
        let error = |text: &str| Ok(Value::Error(text.to_owned().into()));
        let Some((name, count)) = COMMANDS.iter().find(|(known, _)| known.as_bytes() == name) else {
            return error("ERR Unknown Redis command called from script");
        };
        if command.len() < *count || command.len() > *count && !["mget", "rpush", "del"].contains(name) {
            return error("ERR Wrong number of args calling Redis command from script");
        }
        let wrong_type = "WRONGTYPE Operation against a key holding the wrong kind of value";
        let key = command.get(1).copied().unwrap_or_default();
        let bytes = |value: &[u8]| Value::Bytes(value.to_vec().into());
        let string = |key: &&[u8]| self.strings.get(*key).map_or(Value::Nil, |value| bytes(value));
        Ok(match *name {
            "ping" => Value::Status("PONG".into()),
            "echo" => bytes(key),
            "get" if self.lists.contains_key(key) => return error(wrong_type),
            "get" => string(&key),
            "mget" => Value::Array(command[1..].iter().map(string).collect()),
            "set" => {
                self.lists.remove(key);
                self.strings.insert(key.into(), command[2].into());
                Value::Status("OK".into())
            }
            "del" => {
                let remove =
                    |key: &&[u8]| self.strings.remove(*key).is_some() || self.lists.remove(*key).is_some();
                Value::Integer(command[1..].iter().copied().filter(remove).count() as i64)
            }
            "incr" => {
                let value = self.strings.entry(key.into()).or_insert_with(|| b"0".into());
                let Some(number) = std::str::from_utf8(value).ok().and_then(|text| text.parse::<i64>().ok())
                else {
                    return error("ERR value is not an integer or out of range");
                };
                *value = (number + 1).to_string().into();
                Value::Integer(number + 1)
            }
            "rpush" => {
                let list = self.lists.entry(key.into()).or_default();
                list.extend(command[2..].iter().map(|value| value.to_vec()));
                Value::Integer(list.len() as i64)
            }
            "lrange" => {
                let list = self.lists.get(key).map(Vec::as_slice).unwrap_or_default();
                Value::Array(list.iter().map(|value| bytes(value)).collect())
            }
            _ => protocol_example(command[2]),
        })
    }

    fn permits(&mut self, command: &[&[u8]]) -> Option<bool> {
        let name = command[0].to_ascii_lowercase();
        COMMANDS.iter().any(|(known, _)| known.as_bytes() == name).then_some(true)
    }

    fn format_number(&self, number: f64) -> String {
        pontoon_resp::format_double(number)
    }

    fn log(&mut self, level: LogLevel, message: &[u8]) {
        self.log.push((level, message.into()));
    }
}

/// `DEBUG PROTOCOL`, which returns one value of each type.
fn protocol_example(name: &[u8]) -> Value {
    let numbers = || (0..3).map(Value::Integer).collect();
    match name {
        b"string" => Value::Bytes("Hello World".into()),
        b"integer" => Value::Integer(12345),
        b"double" => Value::Double("3.141".parse().unwrap()),
        b"array" => Value::Array(numbers()),
        b"set" => Value::Set(numbers()),
        b"map" => Value::Map((0..3).map(|n| (Value::Integer(n), Value::Boolean(n == 1))).collect()),
        b"bignum" => Value::BigNumber("1234567999999999999999999999999999999".into()),
        b"verbatim" => Value::Verbatim(*b"txt", "This is a verbatim\nstring".into()),
        b"true" => Value::Boolean(true),
        b"false" => Value::Boolean(false),
        _ => Value::Nil,
    }
}
