//! Reads arbitrarily large values page by page, for `compare`, `copy` and `import --scan`.
//!
//! Each key is read through a chain of [`Step`]s. The reply to a step yields a [`Part`] of the
//! value and determines the next steps. Steps for many keys are pipelined together.

pub(crate) mod bloom;
pub(crate) mod json;
pub(crate) mod streams;

use std::collections::VecDeque;

use bytes::Bytes;
use pontoon_cli_support::terminal::failure::Failure;
use pontoon_kv::{ValueType, bloom::Header};
use pontoon_resp::{ErrorCode, Reply};

use self::streams::{Facts, Group, Pending, StreamId};
use crate::reader::{Reader, ReportedType, Words, array, on_key, scanned, text, texts};

/// Number of elements in the first page of a collection, whose elements may be large.
const FIRST_COUNT: usize = 64;
/// Later pages grow to this many elements, or to about this many bytes.
const COUNT_MAX: usize = 4096;
const PAGE_BYTES: usize = 1 << 20;
/// Length of the first page of a string. A HyperLogLog fits into it.
const FIRST_TEXT_BYTES: usize = 64 << 10;
/// Maximum number of later pages in a pipeline. The server holds them until they are read.
const LATER_PAGES_MAX: usize = 8;

/// A part of a value.
#[derive(Debug)]
pub(crate) enum Part {
    /// The bytes of a string from this offset on.
    Text(usize, Bytes),
    /// Elements of a list, members of a set, or pairs: members and scores, or fields and values. A
    /// scan may repeat some.
    Elements(Vec<Bytes>),
    /// Hash field expiry times in Unix milliseconds, and the fields that have disappeared since
    /// they were read.
    FieldExpiries {
        fields: Vec<(Bytes, i64)>,
        gone: Vec<Bytes>,
    },
    /// Some members of a set have a TTL, which Pontoon can't store.
    MemberExpiries,
    /// A document's canonical text. It may have only some of the root's children, which follow this
    /// many others.
    Json(usize, Vec<u8>),
    BloomHeader(Header),
    /// The bytes of a Bloom filter's concatenated layers from this offset on, within one layer.
    BloomBits(u64, Bytes),
    Entries(Vec<(StreamId, Vec<Bytes>)>),
    Facts(Facts),
    Groups(Vec<Group>),
    /// A group's name and its consumers.
    Consumers(Bytes, Vec<Bytes>),
    /// A group's name and some of its pending entries.
    Pending(Bytes, Vec<Pending>),
    /// The server has refused a step, perhaps because the key has changed.
    Failed(String),
}

/// A request for a part of a value.
#[derive(Debug, Clone)]
pub(crate) enum Step {
    Text {
        offset: usize,
    },
    /// Reads a Kvrocks bitmap, which requires `GET`.
    Bitmap,
    Json(json::Step),
    /// Reads a Bloom filter's header with the cursor 0, and its bits with the later cursors.
    Bloom {
        cursor: u64,
    },
    List {
        start: usize,
    },
    Scan {
        command: &'static str,
        cursor: Bytes,
    },
    FieldExpiries(Vec<Bytes>),
    MemberExpiries(Vec<Bytes>),
    Entries {
        start: StreamId,
    },
    /// Reads a stream's metadata, followed by its groups, consumers and pending entries.
    Facts,
    /// Like `Facts`, with a reply that has only one entry instead of two, but also the consumers.
    FullFacts,
    Groups,
    Consumers {
        group: Bytes,
    },
    Pending {
        group: Bytes,
        start: StreamId,
    },
}

/// A step for the key with this index.
struct Task {
    key: usize,
    step: Step,
    /// Number of elements to ask for.
    count: usize,
    is_first: bool,
}

impl Step {
    /// Returns the steps that read a whole value of this type. A foreign type has none.
    pub(crate) fn first(kind: &ReportedType) -> Vec<Step> {
        let scan = |command| vec![Step::Scan { command, cursor: "0".into() }];
        match kind {
            ReportedType::Native(value_type) => match value_type {
                ValueType::String => vec![Step::Text { offset: 0 }],
                ValueType::Hash => scan("HSCAN"),
                ValueType::List => vec![Step::List { start: 0 }],
                ValueType::Set => scan("SSCAN"),
                ValueType::SortedSet => scan("ZSCAN"),
                ValueType::Stream => vec![Step::Facts, Step::Entries { start: StreamId::ZERO }],
                ValueType::Json => vec![Step::Json(json::Step::Whole)],
                ValueType::Bloom => vec![Step::Bloom { cursor: 0 }],
            },
            ReportedType::Bitmap => vec![Step::Bitmap],
            ReportedType::Foreign(_) => Vec::new(),
        }
    }

    fn request(&self, key: &Bytes, count: usize) -> Words {
        let limit = count.to_string();
        let range = |command, start: usize, len: usize| {
            on_key(command, key, &[start.to_string().as_bytes(), (start + len - 1).to_string().as_bytes()])
        };
        match self {
            Step::Text { offset } => range("GETRANGE", *offset, text_bytes(*offset)),
            Step::Bitmap => on_key("GET", key, &[]),
            Step::Json(step) => step.request(key, count),
            Step::Bloom { cursor } => on_key("BF.SCANDUMP", key, &[cursor.to_string().as_bytes()]),
            Step::List { start } => range("LRANGE", *start, count),
            Step::Scan { command, cursor } => on_key(command, key, &[cursor, b"COUNT", limit.as_bytes()]),
            Step::FieldExpiries(fields) => {
                let head = on_key("HPEXPIRETIME", key, &[b"FIELDS", fields.len().to_string().as_bytes()]);
                [head, fields.clone()].concat()
            }
            Step::MemberExpiries(members) => {
                let head = on_key("SPEXPIRETIME", key, &[b"MEMBERS", members.len().to_string().as_bytes()]);
                [head, members.clone()].concat()
            }
            Step::Entries { start } => {
                on_key("XRANGE", key, &[&start.text(), b"+", b"COUNT", limit.as_bytes()])
            }
            Step::Facts => on_key("XINFO STREAM", key, &[]),
            Step::FullFacts => on_key("XINFO STREAM", key, &[b"FULL", b"COUNT", b"1"]),
            Step::Groups => on_key("XINFO GROUPS", key, &[]),
            Step::Consumers { group } => on_key("XINFO CONSUMERS", key, &[group]),
            Step::Pending { group, start } => {
                on_key("XPENDING", key, &[group, &start.text(), b"+", limit.as_bytes()])
            }
        }
    }

    /// Returns the step and the count that ask for less, after a request for `count` elements has
    /// failed.
    fn on_error(&self, error: &str, count: usize) -> Option<(Step, usize)> {
        match self {
            // A large document can also exceed the limits on a read's work and time.
            Step::Json(json::Step::Whole) => Some((Step::Json(json::Step::Length), count)),
            _ if !ErrorCode::ReplyTooLarge.begins(error) => None,
            Step::Facts => Some((Step::FullFacts, count)),
            Step::List { .. }
            | Step::Scan { .. }
            | Step::Entries { .. }
            | Step::Pending { .. }
            | Step::Json(json::Step::Elements { .. } | json::Step::Members { .. }) => {
                (count > 1).then(|| (self.clone(), count.div_ceil(8)))
            }
            _ => None,
        }
    }

    /// Parses the reply to a request for `count` elements. Returns any part, and the next steps.
    fn on_reply(&self, reply: Reply, count: usize) -> Option<(Option<Part>, Vec<Step>)> {
        let mut next = Vec::new();
        let part = match self {
            Step::Text { offset } => {
                let bytes = text(reply).unwrap_or_default();
                let end = offset + bytes.len();
                next.extend((bytes.len() == text_bytes(*offset)).then_some(Step::Text { offset: end }));
                Part::Text(*offset, bytes)
            }
            Step::Bitmap => Part::Text(0, text(reply)?),
            Step::Json(step) => {
                let (part, next) = step.on_reply(reply, count)?;
                return Some((part, Vec::from_iter(next.map(Step::Json))));
            }
            Step::Bloom { cursor } => {
                let [Reply::Integer(end @ 0..), chunk] = &array(reply)?[..] else { return None };
                let chunk = text(chunk.clone()).unwrap_or_default();
                let end = end.cast_unsigned();
                let (part, expected_end) = match cursor.checked_sub(1) {
                    None => match Header::parse(&chunk) {
                        Ok(header) => (Part::BloomHeader(header), 1),
                        Err(invalid) => return Some((Some(Part::Failed(format!("it's {invalid}"))), next)),
                    },
                    Some(offset) if chunk.is_empty() => (Part::BloomBits(offset, chunk), 0),
                    Some(offset) => (Part::BloomBits(offset, chunk.clone()), cursor + chunk.len() as u64),
                };
                // With other cursors than we know, the bits would end up in the wrong place.
                if end != expected_end {
                    return None;
                }
                next.extend((end > 0).then_some(Step::Bloom { cursor: end }));
                part
            }
            Step::List { start } => {
                let elements = texts(reply)?;
                next.extend((elements.len() == count).then_some(Step::List { start: start + count }));
                Part::Elements(elements)
            }
            Step::Scan { command, .. } => {
                let (cursor, elements) = scanned(reply)?;
                if *command == "HSCAN" {
                    next.extend(field_expiries(&elements));
                } else if *command == "SSCAN" && !elements.is_empty() {
                    next.push(Step::MemberExpiries(elements.clone()));
                }
                next.extend(cursor.map(|cursor| Step::Scan { command, cursor }));
                Part::Elements(elements)
            }
            Step::FieldExpiries(fields) => {
                let mut expiring = Vec::new();
                let mut gone = Vec::new();
                for (field, time) in fields.iter().zip(array(reply)?) {
                    match time {
                        Reply::Integer(ms @ 0..) => expiring.push((field.clone(), ms)),
                        Reply::Integer(-2) => gone.push(field.clone()),
                        _ => {}
                    }
                }
                Part::FieldExpiries { fields: expiring, gone }
            }
            Step::MemberExpiries(_) => {
                let expires = array(reply)?.iter().any(|time| !matches!(time, Reply::Integer(..0)));
                return Some((expires.then_some(Part::MemberExpiries), next));
            }
            Step::Entries { .. } => {
                let entries = streams::entries(reply)?;
                let start = entries.get(count - 1).and_then(|(id, _)| id.next());
                next.extend(start.map(|start| Step::Entries { start }));
                Part::Entries(entries)
            }
            Step::Facts | Step::FullFacts => {
                next.push(Step::Groups);
                Part::Facts(Facts::parse(reply)?)
            }
            Step::Groups => {
                let groups = Group::parse_all(reply)?;
                for group in &groups {
                    next.push(Step::Consumers { group: group.name.clone() });
                    next.push(Step::Pending { group: group.name.clone(), start: StreamId::ZERO });
                }
                Part::Groups(groups)
            }
            Step::Consumers { group } => Part::Consumers(group.clone(), streams::consumers(reply)?),
            Step::Pending { group, .. } => {
                let pending = Pending::parse_all(reply)?;
                let start = pending.get(count - 1).and_then(|last| last.id.next());
                next.extend(start.map(|start| Step::Pending { group: group.clone(), start }));
                Part::Pending(group.clone(), pending)
            }
        };
        Some((Some(part), next))
    }
}

/// Returns the steps that read the expiries of a page of fields and values. The fields may be too
/// long for one request.
fn field_expiries(pairs: &[Bytes]) -> impl Iterator<Item = Step> {
    let mut requests: Vec<Vec<Bytes>> = Vec::new();
    let mut bytes = 0;
    for field in pairs.iter().step_by(2) {
        bytes += field.len();
        // A copy, because a slice would keep the values in memory.
        let field = Bytes::copy_from_slice(field);
        match requests.last_mut() {
            Some(fields) if bytes <= PAGE_BYTES => fields.push(field),
            _ => {
                bytes = field.len();
                requests.push(vec![field]);
            }
        }
    }
    requests.into_iter().map(Step::FieldExpiries)
}

fn text_bytes(offset: usize) -> usize {
    if offset == 0 { FIRST_TEXT_BYTES } else { PAGE_BYTES }
}

impl Part {
    /// Returns the number of elements to ask for after this page, which had up to `count`.
    fn next_count(&self, count: usize) -> usize {
        let bytes: usize = match self {
            Part::Elements(elements) => elements.iter().map(Bytes::len).sum(),
            Part::Entries(entries) => entries.iter().flat_map(|(_, fields)| fields).map(Bytes::len).sum(),
            Part::Json(_, text) => text.len(),
            Part::Pending(..) => 0,
            _ => return count,
        };
        (count * PAGE_BYTES / bytes.max(1)).clamp(1, COUNT_MAX.min(8 * count))
    }
}

/// Runs each step, and its follow-up steps, on the key at the given index. `visit` receives the
/// parts of each chain in order, interleaved with those of other chains.
pub(crate) fn read(
    reader: &mut Reader,
    keys: &[Bytes],
    steps: impl IntoIterator<Item = (usize, Step)>,
    mut visit: impl FnMut(usize, Part) -> Result<(), Failure>,
) -> Result<(), Failure> {
    // A document comes in one reply of any size.
    let first =
        |(key, step)| Task { key, is_first: !matches!(step, Step::Json(_)), step, count: FIRST_COUNT };
    let mut tasks: VecDeque<Task> = steps.into_iter().map(first).collect();
    let Reader { has_field_expiries, has_member_expiries, .. } = *reader;
    while !tasks.is_empty() {
        let mut later_pages = 0;
        let fits = |task: &&Task| {
            later_pages += usize::from(!task.is_first);
            later_pages <= LATER_PAGES_MAX
        };
        let count = tasks.iter().take_while(fits).count();
        let sent: Vec<Task> = tasks.drain(..count).collect();
        let requests = sent.iter().map(|task| task.step.request(&keys[task.key], task.count));
        reader.pipeline(requests, |index, reply| {
            let Task { key, ref step, count, is_first } = sent[index];
            let (part, next) = match reply {
                Reply::Error(error) => match step.on_error(&error, count) {
                    Some((step, count)) => {
                        tasks.push_back(Task { key, step, count, is_first: false });
                        return Ok(());
                    }
                    None => (Some(Part::Failed(error.into_owned())), Vec::new()),
                },
                reply => step.on_reply(reply, count).unwrap_or_else(|| {
                    (Some(Part::Failed("the reply has an unexpected form".to_string())), Vec::new())
                }),
            };
            let count = part.as_ref().map_or(count, |part| part.next_count(count));
            for step in next {
                let is_first = match step {
                    Step::FieldExpiries(_) if !has_field_expiries => continue,
                    Step::MemberExpiries(_) if !has_member_expiries => continue,
                    Step::Text { .. }
                    | Step::Bloom { .. }
                    | Step::List { .. }
                    | Step::Scan { .. }
                    | Step::Entries { .. } => false,
                    _ => is_first,
                };
                tasks.push_back(Task { key, step, count, is_first });
            }
            part.map_or(Ok(()), |part| visit(key, part))
        })?;
    }
    Ok(())
}
