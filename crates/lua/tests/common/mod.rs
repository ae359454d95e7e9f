//! Scripts with their replies, and data for them.

pub(crate) mod data;
pub(crate) mod server;

use std::{fs, path::PathBuf};

use pontoon_lua::{Bounds, Failure, Host, Interpreter, Script, Value};

/// `KEYS` and `ARGV` of every script.
pub(crate) const KEYS: [&str; 2] = ["k1", "k2"];
pub(crate) const ARGV: [&str; 2] = ["a1", "10"];

/// A script in a file, and the reply that `redis-server` 8.8.0 gives.
#[derive(Debug, Clone)]
pub(crate) struct Case {
    pub(crate) script: String,
    pub(crate) reply: String,
}

/// The test case files. Cases are separated by empty lines, and the reply follows `=> `. The cases
/// of one file share their data.
pub(crate) fn files() -> Vec<(PathBuf, Vec<Case>)> {
    let directory = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/scripts");
    let mut paths: Vec<_> = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()).collect();
    paths.sort();
    assert!(paths.len() >= 10, "the files are found");
    let read = |path: PathBuf| {
        let text = fs::read_to_string(&path).unwrap();
        let cases = text.split("\n\n").filter(|case| !case.trim().is_empty()).map(|case| {
            let case = case.trim_matches('\n');
            let (script, reply) = case.rsplit_once("\n=> ").unwrap_or((case, ""));
            Case { script: script.into(), reply: reply.into() }
        });
        (path, cases.collect())
    };
    paths.into_iter().map(read).collect()
}

/// Runs a script with the usual arguments.
pub(crate) fn run(interpreter: &mut Interpreter, text: &str, host: &mut dyn Host) -> Result<Value, Failure> {
    let script = Script { text: text.as_bytes(), keys: &KEYS, arguments: &ARGV, seed: 1 };
    interpreter.run(&script, Bounds::default(), host)
}

/// Formats a reply as it appears in the files.
pub(crate) fn show(result: &Result<Value, Failure>) -> String {
    match result {
        Ok(value) => show_value(value),
        Err(Failure::Error(text)) => format!("-{}", text.escape_ascii()),
        Err(other) => format!("{other:?}"),
    }
}

fn show_value(value: &Value) -> String {
    let list = |values: &[Value]| values.iter().map(show_value).collect::<Vec<_>>().join(", ");
    match value {
        Value::Nil => "nil".into(),
        Value::Integer(number) => number.to_string(),
        Value::Bytes(bytes) => format!("\"{}\"", bytes.escape_ascii()),
        Value::Status(text) => format!("+{}", text.escape_ascii()),
        Value::Error(text) => format!("-{}", text.escape_ascii()),
        Value::Array(values) => format!("[{}]", list(values)),
        Value::Boolean(value) => format!("#{value}"),
        Value::Double(number) => format!(",{number:?}"),
        Value::BigNumber(digits) => format!("({}", digits.escape_ascii()),
        Value::Verbatim(format, text) => format!("={}:{}", format.escape_ascii(), text.escape_ascii()),
        Value::Map(pairs) => {
            let pair = |(key, value): &(Value, Value)| format!("{}: {}", show_value(key), show_value(value));
            format!("{{{}}}", pairs.iter().map(pair).collect::<Vec<_>>().join(", "))
        }
        Value::Set(values) => format!("~[{}]", list(values)),
    }
}
