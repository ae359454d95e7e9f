//! Executes the transcripts in `tests/transcripts`, which show commands and their replies as
//! `redis-cli` prints them.
//!
//! A line `# Title` begins a test with an empty state, and `> ` a command. Reads are executed three
//! times: on a view, on the key's record alone, and in the log. With `PONTOON_UPDATE=1`, the
//! replies in the files are replaced by the actual ones. Compare them with Redis before you commit
//! them.

use std::{fmt::Write, fs};

use pontoon_kv::{Command, Database, Reader, Reply, numbers::format_double, read_record, sole_key};

use crate::common::*;

#[test]
#[expect(clippy::disallowed_methods, reason = "reads the transcripts, and updates them on request")]
fn commands_reply_as_in_the_transcripts() {
    let directory = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/transcripts");
    let update = std::env::var_os("PONTOON_UPDATE").is_some();
    let mut files = 0;
    for file in fs::read_dir(directory).unwrap() {
        let path = file.unwrap().path();
        let expected = fs::read_to_string(&path).unwrap();
        let actual = replay(&expected);
        files += 1;
        if update {
            fs::write(&path, &actual).unwrap();
            continue;
        }
        for (number, (actual, expected)) in actual.lines().zip(expected.lines()).enumerate() {
            assert_eq!(actual, expected, "{}, line {}", path.display(), number + 1);
        }
        assert_eq!(actual, expected, "{}", path.display());
    }
    assert!(files >= 3, "the transcripts are found");
}

/// The transcript with the actual replies.
fn replay(transcript: &str) -> String {
    let (mut group, mut actual) = (Group::new(), String::new());
    for line in transcript.lines() {
        if line.starts_with('#') {
            group = Group::new();
        }
        if line.is_empty() || line.starts_with('#') {
            writeln!(actual, "{line}").unwrap();
        } else if let Some(words) = line.strip_prefix("> ") {
            writeln!(actual, "{line}").unwrap();
            let reply = match Command::parse(Database::default(), &split(words)) {
                Ok(command) => execute(&mut group, command),
                Err(error) => error.into(),
            };
            print(&reply, "", &mut actual);
        }
    }
    actual
}

fn execute(group: &mut Group, command: Command) -> Reply {
    if !command.is_read() {
        return group.execute(command);
    }
    let reply = group.machine.read(&command).unwrap();
    if let Some(key) = sole_key(&command) {
        let record = group.machine.store().get(&key).unwrap();
        if let Some(alone) = read_record(&command, record, &group.machine.read_context()) {
            assert_eq!(alone, reply, "{command:?} on its record");
        }
    }
    assert_eq!(group.execute(command.clone()), reply, "{command:?} in the log");
    reply
}

/// Prints a reply as `redis-cli` does.
fn print(reply: &Reply, indent: &str, out: &mut String) {
    let mut list = |mark: char, replies: &[Reply]| {
        if replies.is_empty() {
            out.push_str("(empty array)\n");
        }
        let width = replies.len().to_string().len();
        for (number, reply) in (1..).zip(replies) {
            if number > 1 {
                out.push_str(indent);
            }
            write!(out, "{number:width$}{mark} ").unwrap();
            print(reply, &format!("{indent}{:1$}", "", width + 2), out);
        }
    };
    match reply {
        Reply::Array(replies) | Reply::Push(replies) => return list(')', replies),
        Reply::Set(replies) => return list('~', replies),
        Reply::Map(pairs) | Reply::Pairs(pairs) | Reply::Streams(pairs) => {
            let flat: Vec<_> = pairs.iter().flat_map(|(key, value)| [key.clone(), value.clone()]).collect();
            return list('#', &flat);
        }
        Reply::ByProtocol(forms) => {
            print(&forms[0], indent, out);
            write!(out, "{indent}RESP3: ").unwrap();
            return print(&forms[1], &format!("{indent}       "), out);
        }
        Reply::Table(table) => {
            return print(&table.clone().into_reply(pontoon_resp::Protocol::Resp2), indent, out);
        }
        Reply::Ok => out.push_str("OK"),
        Reply::Nil | Reply::NullArray => out.push_str("(nil)"),
        Reply::Integer(number) => write!(out, "(integer) {number}").unwrap(),
        Reply::Bytes(value) => write!(out, "\"{}\"", quoted(value)).unwrap(),
        Reply::Error(error) => write!(out, "(error) {error}").unwrap(),
        Reply::Status(text) => out.push_str(text),
        Reply::Double(number) => write!(out, "(double) {}", format_double((*number).into())).unwrap(),
        Reply::Boolean(truth) => write!(out, "({truth})").unwrap(),
        Reply::Verbatim(text) => out.push_str(&String::from_utf8_lossy(text)),
        Reply::BigNumber(digits) => out.push_str(digits),
        Reply::Decimal(text) => write!(out, "(double) {text}").unwrap(),
    }
    out.push('\n');
}

fn quoted(value: &[u8]) -> String {
    value.escape_ascii().to_string().replace("\\'", "'")
}
