//! The syntax of a recorded log.
//!
//! | line | meaning |
//! | --- | --- |
//! | `# Title` | Starts a section with an empty state, and opens a server's session in entry 1. |
//! | `> SET k v` | An entry with one command in that session, quoted as for `redis-cli`. |
//! | `wait 50` | An empty entry, this many milliseconds later. The clock starts at 1000. |
//! | `entry FIELD...` | An entry with any payload, as specified in `docs/internals/formats.md`. |
//! | `= 3 5d1c09aa 7f20 +OK` | The entry's steps, state hash, payload hash, replies and messages. |
//! | `let @name WORD...` | Defines an abbreviation for the rest of the file. |
//! | `level 1` | Starts the file's later sections at this earlier level, to record an upgrade. |
//! | `-- text` | A comment. |
//!
//! The word `ab*{3}` stands for `ababab`. A field is a varint such as `300`, raw bytes such as
//! `0x01ff`, a length-prefixed string such as `=text`, a command such as `[ GET k ]`, or `next`,
//! which stands for the session, seq, ack and attempt of the server's next request.

use std::collections::BTreeMap;

use bytes::Bytes;
use pontoon_kv::{
    ClusterTime, Encoding, Entry, FeatureLevel, Index, Proposals, SessionId, SessionKind, Term,
};

use crate::common::{opening, plain, split, words};

/// The prefix of a line with a recorded result.
pub(crate) const RESULT: &str = "= ";

const SESSION: SessionId = SessionId(1 << 16);

pub(crate) enum Line {
    /// The first entry of a section.
    Section(Entry),
    Entry(Entry),
}

/// Turns the lines of one file into log entries.
#[derive(Default)]
pub(crate) struct Parser {
    /// The level at which sections start, if it isn't the log's own.
    pub(crate) level: Option<FeatureLevel>,
    abbreviations: BTreeMap<Bytes, Vec<Bytes>>,
    index: u64,
    clock: u64,
    seq: u64,
}

impl Parser {
    /// Returns `None` for a line that isn't an entry, and panics if the line is malformed.
    pub(crate) fn parse(&mut self, line: &str) -> Option<Line> {
        let (keyword, rest) = line.split_once(' ').unwrap_or((line, ""));
        let data = match keyword {
            "" | "--" | "=" => return None,
            "let" => {
                let (name, text) = rest.split_once(' ').expect("a name and its words");
                self.abbreviations.insert(name.to_owned().into(), self.expand(text));
                return None;
            }
            "level" => {
                self.level = Some(FeatureLevel(rest.parse().expect("a feature level")));
                return None;
            }
            "#" => {
                self.index = 0;
                self.clock = 1000;
                self.seq = 0;
                return Some(Line::Section(self.entry(Proposals::encode(&[opening(SessionKind::Server)]))));
            }
            ">" => {
                self.seq += 1;
                Proposals::encode(&[plain(SESSION, self.seq, words(&self.expand(rest)))])
            }
            "wait" => {
                self.clock += rest.parse::<u64>().expect("milliseconds");
                Bytes::new()
            }
            "entry" => self.payload(&self.expand(rest)),
            _ => panic!("unknown keyword {keyword}"),
        };
        assert!(self.index > 0, "an entry must be inside a section");
        Some(Line::Entry(self.entry(data)))
    }

    fn entry(&mut self, data: Bytes) -> Entry {
        self.index += 1;
        Entry { index: Index(self.index), term: Term(1), clock: ClusterTime(self.clock), data }
    }

    fn expand(&self, text: &str) -> Vec<Bytes> {
        let expand = |word: Bytes| match self.abbreviations.get(&word) {
            Some(words) => words.clone(),
            None => vec![repetition(&word).unwrap_or(word)],
        };
        split(text).into_iter().flat_map(expand).collect()
    }

    fn payload(&mut self, fields: &[Bytes]) -> Bytes {
        let (mut fields, mut out) = (fields.iter(), Vec::new());
        let number = |digits: &[u8], radix| {
            u64::from_str_radix(&String::from_utf8_lossy(digits), radix).expect("a valid field")
        };
        while let Some(field) = fields.next() {
            match &field[..] {
                b"next" => {
                    self.seq += 1;
                    out.extend([SESSION.0, self.seq, self.seq, 1].into_iter().flat_map(varint));
                }
                b"[" => {
                    let command: Vec<_> = fields.by_ref().take_while(|word| **word != "]").collect();
                    words(&command).write(&mut out);
                }
                [b'=', text @ ..] => {
                    out.extend(varint(text.len() as u64));
                    out.extend(text);
                }
                [b'0', b'x', digits @ ..] => out.extend(digits.chunks(2).map(|byte| number(byte, 16) as u8)),
                digits => out.extend(varint(number(digits, 10))),
            }
        }
        out.into()
    }
}

fn repetition(word: &[u8]) -> Option<Bytes> {
    let (text, count) = str::from_utf8(word).ok()?.strip_suffix('}')?.rsplit_once("*{")?;
    Some(text.repeat(count.parse().ok()?).into())
}

fn varint(mut number: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    while number >= 0x80 {
        bytes.push(number as u8 | 0x80);
        number >>= 7;
    }
    bytes.push(number as u8);
    bytes
}
