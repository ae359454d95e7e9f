//! Parses stream ids and the options of `XADD` and `XTRIM`.

use std::ops::RangeInclusive;

use bytes::Bytes;

use super::{
    idempotence::Producer,
    removals::{References, Threshold, Trim},
};
use crate::{
    CommandError,
    data::collection::StreamId,
    redis::argv::{Word, integer},
};

const BAD_ID: CommandError = CommandError::new("ERR Invalid stream ID specified as stream command argument");
const TWO_TRIMS: CommandError =
    CommandError::new("ERR syntax error, MAXLEN and MINID options at the same time are not compatible");
const TWO_PRODUCERS: CommandError =
    CommandError::new("ERR syntax error, IDMP/IDMPAUTO specified multiple times");

/// Maximum number of entries that a trim with `~` removes, if the command has no `LIMIT`.
const LIMIT: u64 = 10_000;

/// Parses `ms-seq` or `ms`. An id of the form `ms` gets the sequence number `seq`.
pub(super) fn parse_id(text: &[u8], seq: u64) -> Result<StreamId, CommandError> {
    let (ms, seq) = match split(text) {
        (ms, None) => (parse_number(ms), Some(seq)),
        (ms, Some(seq)) => (parse_number(ms), parse_number(seq)),
    };
    Ok(StreamId::new(ms.ok_or(BAD_ID)?, seq.ok_or(BAD_ID)?))
}

fn split(id: &[u8]) -> (&[u8], Option<&[u8]>) {
    match id.iter().position(|byte| *byte == b'-') {
        Some(at) => (&id[..at], Some(&id[at + 1..])),
        None => (id, None),
    }
}

/// Parses a number in an id. As in Redis, the number may begin with spaces, a plus sign and zeros.
fn parse_number(text: &[u8]) -> Option<u64> {
    str::from_utf8(text.trim_ascii_start()).ok()?.parse().ok()
}

/// Parses the bounds of a range of ids. `-` is the lowest id, `+` is the highest, and a `(`
/// excludes the id after it.
pub(super) fn parse_range(start: &[u8], end: &[u8]) -> Result<RangeInclusive<StreamId>, CommandError> {
    let start = match start {
        [b'(', id @ ..] => {
            let next = parse_id(id, 0)?.next();
            next.ok_or(CommandError::new("ERR invalid start ID for the interval"))?
        }
        id => parse_bound(id, 0)?,
    };
    let end = match end {
        [b'(', id @ ..] => {
            let previous = parse_id(id, u64::MAX)?.previous();
            previous.ok_or(CommandError::new("ERR invalid end ID for the interval"))?
        }
        id => parse_bound(id, u64::MAX)?,
    };
    Ok(start..=end)
}

fn parse_bound(id: &[u8], seq: u64) -> Result<StreamId, CommandError> {
    match id {
        b"-" => Ok(StreamId::ZERO),
        b"+" => Ok(StreamId::MAX),
        id => parse_id(id, seq),
    }
}

/// Id that a client requests for a new entry.
#[derive(Debug, Clone, Copy)]
pub(super) enum NewId {
    /// `*`: an id with the current time.
    Any,
    /// `ms-*`: an id with this time.
    At(u64),
    This(StreamId),
}

impl NewId {
    fn parse(text: &[u8]) -> Result<NewId, CommandError> {
        match split(text) {
            (b"*", None) => Ok(NewId::Any),
            (ms, Some(b"*")) => Ok(NewId::At(parse_number(ms).ok_or(BAD_ID)?)),
            _ => parse_id(text, 0).map(NewId::This),
        }
    }

    /// Chooses the id of a new entry. Fails if the id isn't greater than `last`, the stream's last
    /// id.
    pub(super) fn choose(self, last: StreamId, now_ms: u64) -> Result<StreamId, CommandError> {
        let next = last.next().ok_or(CommandError::new(
            "ERR The stream has exhausted the last possible ID, unable to add more items",
        ))?;
        let id = match self {
            NewId::Any => StreamId::new(now_ms, 0).max(next),
            NewId::At(ms) => {
                Some(StreamId::new(ms, 0).max(next)).filter(|id| id.ms() == ms).unwrap_or_default()
            }
            NewId::This(id) => id,
        };
        let text = "ERR The ID specified in XADD is equal or smaller than the target stream top item";
        if id > last { Ok(id) } else { Err(CommandError::new(text)) }
    }
}

/// Options of `XADD` and `XTRIM`.
#[derive(Debug)]
pub(super) struct Options<'a> {
    /// `NOMKSTREAM`
    pub(super) must_exist: bool,
    pub(super) trim: Option<Trim>,
    /// `IDMP` or `IDMPAUTO`
    pub(super) producer: Option<Producer<'a>>,
    /// Requested id and fields of the new entry. `None` for `XTRIM`.
    pub(super) entry: Option<(NewId, &'a [Bytes])>,
}

impl Options<'_> {
    /// Parses the options. `is_imported` permits an explicit id together with a producer, because
    /// the import source has already assigned the id.
    pub(super) fn parse(args: &[Bytes], adds: bool, is_imported: bool) -> Result<Options<'_>, CommandError> {
        let mut must_exist = false;
        let mut threshold = None;
        let mut is_exact = true;
        let mut limit = None;
        let mut entry = None;
        let mut references = None;
        let mut producer = None;
        let mut rest = args;
        while let [option, after @ ..] = rest {
            rest = after;
            match (&*Word::new(option), after) {
                ("maxlen" | "minid", [_, ..]) if threshold.is_some() => return Err(TWO_TRIMS),
                (name @ ("maxlen" | "minid"), [value, after @ ..]) => {
                    let (value, after) = match (&value[..], after) {
                        (b"=" | b"~", [next, after @ ..]) => {
                            is_exact = &value[..] == b"=";
                            (next, after)
                        }
                        _ => (value, after),
                    };
                    threshold = Some(match name {
                        "maxlen" => Threshold::Length(parse_count(
                            value,
                            CommandError::new("ERR The MAXLEN argument must be >= 0."),
                        )?),
                        _ => Threshold::Id(parse_id(value, 0)?),
                    });
                    rest = after;
                }
                ("limit", [value, after @ ..]) => {
                    let negative = CommandError::new("ERR The LIMIT argument must be >= 0.");
                    limit = Some(parse_count(value, negative)?);
                    rest = after;
                }
                ("nomkstream", _) if adds => must_exist = true,
                ("idmp", [_, _, ..]) | ("idmpauto", [_, ..]) if producer.is_some() => {
                    return Err(TWO_PRODUCERS);
                }
                ("idmp", [name, id, after @ ..]) if adds => {
                    producer = Some(Producer::new(name, Some(id))?);
                    rest = after;
                }
                ("idmpauto", [name, after @ ..]) if adds => {
                    producer = Some(Producer::new(name, None)?);
                    rest = after;
                }
                (word, _) if references.is_none() && References::parse(word).is_some() => {
                    references = References::parse(word);
                }
                _ if adds => {
                    entry = Some((NewId::parse(option)?, after));
                    break;
                }
                _ => return Err(CommandError::SYNTAX),
            }
        }
        let error = match (threshold, limit) {
            _ if producer.is_some()
                && !is_imported
                && matches!(entry, Some((NewId::At(_) | NewId::This(_), _))) =>
            {
                "IDMP/IDMPAUTO can be used only with auto-generated IDs"
            }
            (None, Some(1..)) => "LIMIT cannot be used without specifying a trimming strategy",
            (None, _) if !adds => "XTRIM must be called with a trimming strategy",
            (_, Some(_)) if is_exact => "LIMIT cannot be used without the special ~ option",
            _ => {
                let count_max = match limit {
                    None if !is_exact => LIMIT,
                    None | Some(0) => u64::MAX,
                    Some(limit) => limit,
                };
                let references = references.unwrap_or_default();
                let may_stop = adds || !is_exact;
                let trim =
                    threshold.map(|threshold| Trim { threshold, is_exact, count_max, references, may_stop });
                return Ok(Options { must_exist, trim, producer, entry });
            }
        };
        Err(CommandError::from(format!("ERR syntax error, {error}")))
    }
}

fn parse_count(text: &[u8], negative: CommandError) -> Result<u64, CommandError> {
    let count = integer(text)?;
    u64::try_from(count).map_err(|_| negative)
}
