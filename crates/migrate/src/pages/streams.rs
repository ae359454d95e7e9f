//! Parses the replies that describe a stream.

use std::{collections::BTreeMap, fmt};

use bytes::Bytes;
use pontoon_resp::Reply;

use crate::reader::{array, fields, text, texts};

/// A stream entry id, with the milliseconds in the upper 64 bits and the sequence number in the
/// lower.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct StreamId(pub(crate) u128);

impl StreamId {
    pub(crate) const ZERO: StreamId = StreamId(0);

    pub(crate) fn parse(value: Reply) -> Option<StreamId> {
        StreamId::from_text(&text(value)?)
    }

    pub(crate) fn from_text(text: &[u8]) -> Option<StreamId> {
        let (ms, number) = str::from_utf8(text).ok()?.split_once('-')?;
        Some(StreamId(u128::from(ms.parse::<u64>().ok()?) << 64 | u128::from(number.parse::<u64>().ok()?)))
    }

    /// Returns the start of the next page. Not all servers know the exclusive form `(id`.
    pub(crate) fn next(self) -> Option<StreamId> {
        self.0.checked_add(1).map(StreamId)
    }

    pub(crate) fn text(self) -> Bytes {
        self.to_string().into()
    }
}

impl fmt::Display for StreamId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.0 >> 64, self.0 as u64)
    }
}

/// Stream metadata from `XINFO STREAM`. A field is `None` if the server is too old to report it.
#[derive(Debug)]
pub(crate) struct Facts {
    pub(crate) last_id: StreamId,
    pub(crate) max_deleted_id: Option<StreamId>,
    pub(crate) entries_added: Option<i64>,
    /// How long idempotent ids are retained, in seconds, and how many are retained per producer.
    pub(crate) idempotence: Option<(i64, i64)>,
    /// Number of idempotent ids that it remembers now.
    pub(crate) idempotent_ids: i64,
}

impl Facts {
    pub(crate) fn parse(reply: Reply) -> Option<Facts> {
        let mut fields = fields(reply)?;
        Some(Facts {
            last_id: StreamId::parse(fields.remove("last-generated-id")?)?,
            max_deleted_id: fields.remove("max-deleted-entry-id").and_then(StreamId::parse),
            entries_added: number(&fields, "entries-added"),
            idempotence: number(&fields, "idmp-duration").zip(number(&fields, "idmp-maxsize")),
            idempotent_ids: number(&fields, "iids-tracked").unwrap_or(0),
        })
    }
}

#[derive(Debug)]
pub(crate) struct Group {
    pub(crate) name: Bytes,
    pub(crate) last_id: StreamId,
    /// The group's read counter, if the server knows it.
    pub(crate) entries_read: Option<i64>,
}

impl Group {
    /// Parses the reply to `XINFO GROUPS`.
    pub(crate) fn parse_all(reply: Reply) -> Option<Vec<Group>> {
        let group = |group| {
            let mut fields = fields(group)?;
            Some(Group {
                name: text(fields.remove("name")?)?,
                last_id: StreamId::parse(fields.remove("last-delivered-id")?)?,
                entries_read: number(&fields, "entries-read").filter(|read| *read >= 0),
            })
        };
        array(reply)?.into_iter().map(group).collect()
    }
}

#[derive(Debug)]
pub(crate) struct Pending {
    pub(crate) id: StreamId,
    pub(crate) consumer: Bytes,
    /// The idle time, or `None` if the entry was released by `XNACK` and has no consumer.
    pub(crate) idle_ms: Option<i64>,
    pub(crate) deliveries: i64,
}

impl Pending {
    /// Parses the reply to `XPENDING` with a range.
    pub(crate) fn parse_all(reply: Reply) -> Option<Vec<Pending>> {
        let pending = |pending| {
            let [id, consumer, Reply::Integer(idle_ms), Reply::Integer(deliveries)] =
                <[Reply; 4]>::try_from(array(pending)?).ok()?
            else {
                return None;
            };
            let idle_ms = (idle_ms >= 0).then_some(idle_ms);
            Some(Pending { id: StreamId::parse(id)?, consumer: text(consumer)?, idle_ms, deliveries })
        };
        array(reply)?.into_iter().map(pending).collect()
    }
}

/// Parses the reply to `XRANGE`.
pub(crate) fn entries(reply: Reply) -> Option<Vec<(StreamId, Vec<Bytes>)>> {
    let entry = |entry| {
        let [id, fields] = array(entry)?.try_into().ok()?;
        Some((StreamId::parse(id)?, texts(fields)?))
    };
    array(reply)?.into_iter().map(entry).collect()
}

/// Returns the names in the reply to `XINFO CONSUMERS`.
pub(crate) fn consumers(reply: Reply) -> Option<Vec<Bytes>> {
    array(reply)?.into_iter().map(|consumer| text(fields(consumer)?.remove("name")?)).collect()
}

fn number(fields: &BTreeMap<String, Reply>, name: &str) -> Option<i64> {
    if let Some(Reply::Integer(number)) = fields.get(name) { Some(*number) } else { None }
}
