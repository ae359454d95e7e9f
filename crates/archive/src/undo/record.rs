//! What `pontoon undo` knows about one key.

use bytes::Bytes;
use pontoon_kv::{Database, Encoding, Reply};
use pontoon_migrate::copy::quoted;

/// A key that a selected write has changed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Record {
    pub(super) database: Database,
    pub(super) key: Bytes,
    /// The keys of a group are restored together or not at all.
    pub(super) group: u64,
    /// The place in the log of the first selected write of the key.
    pub(super) origin: u64,
    /// The state before that write.
    pub(super) image: Image,
    /// That state's expiry, in Unix milliseconds.
    pub(super) expiry_ms: Option<u64>,
    pub(super) turn: Turn,
    /// The first write that restoring the key must not override, which is usually someone else's.
    pub(super) conflict: Option<String>,
    /// The first event that may have handed out some of the key's data.
    pub(super) consumed: Option<String>,
    /// The first selected write that has raised a counter in the key by one.
    pub(super) incremented: Option<String>,
    /// Whether the key holds back its group even as a counter or a skipped key, because restoring
    /// only the others could lose or duplicate data.
    pub(super) is_tied: bool,
    /// Whether the key was missing from the cluster when it was last compared.
    pub(super) is_gone: bool,
    /// The place in the log of the latest write by someone else, or of a timer's firing, or 0.
    pub(super) written_at: u64,
    /// The place in the log at which an undo has restored the image.
    pub(super) undone_at: Option<u64>,
    /// The state that the undo has replaced, with its expiry, if it may have to be taken back.
    pub(super) replaced: Option<(Image, Option<u64>)>,
    /// Why an undo has left the key wrong, such as a write that it has overridden unseen.
    pub(super) fault: Option<String>,
    /// Whether the image's temporary key has been built.
    pub(super) is_staged: bool,
    pub(super) outcome: Outcome,
}

/// An old value. The ledger holds its commands under the id.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Image {
    Missing,
    /// The first command has one word, which is the result of `DUMP`. For an integer, a second one
    /// has its digits.
    Dump(u64),
    /// The commands build the value under this temporary name.
    Pages(u64, Bytes),
    Unreadable(String),
}

/// When an image is restored. A worker takes a job as soon as its queue is back, and drops it if
/// the job's own keys are still missing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Turn {
    Data,
    /// Sets, sorted sets and streams.
    OtherQueues,
    Lists,
}

impl Turn {
    pub(super) const ALL: [Turn; 3] = [Turn::Data, Turn::OtherQueues, Turn::Lists];
}

/// The decision about a key. In a dry run, it's what would be done.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Outcome {
    /// Undecided, because the key may have changed after the end of the archive.
    Open,
    Restored,
    Deleted,
    /// The old value's TTL has passed, so the key was deleted or left missing.
    Expired,
    /// The key is missing as before, or an earlier undo has restored it.
    Unneeded,
    /// The key was left alone for this reason.
    Conflict(String),
    Failed(String),
}

impl Record {
    /// Creates the open record of a key, from its image and expiry before the request at `origin`.
    pub(super) fn new(
        database: Database,
        key: Bytes,
        group: u64,
        origin: u64,
        (image, expiry_ms): (Image, Option<u64>),
    ) -> Record {
        Record {
            database,
            key,
            group,
            origin,
            image,
            expiry_ms,
            turn: Turn::Data,
            conflict: None,
            consumed: None,
            incremented: None,
            is_tied: false,
            is_gone: false,
            written_at: 0,
            undone_at: None,
            replaced: None,
            fault: None,
            is_staged: false,
            outcome: Outcome::Open,
        }
    }

    /// Whether the log shows a restore that this run has sent. Even a refused swap may have
    /// restored some of its keys.
    pub(super) fn is_restored_by_this_run(&self) -> bool {
        self.undone_at.is_some() && !matches!(self.outcome, Outcome::Open | Outcome::Conflict(_))
    }

    /// The reason that this key gives the others of its group to be left alone.
    pub(super) fn as_partner(&self) -> String {
        format!("changed together with {} in db {}", quoted(&self.key), self.database)
    }

    /// Whether the key has yet to be decided.
    pub(super) fn is_open(&self) -> bool {
        self.outcome == Outcome::Open && self.undone_at.is_none()
    }

    pub(super) fn staging_name(&self) -> Option<&Bytes> {
        if let Image::Pages(_, name) = &self.image { Some(name) } else { None }
    }

    /// The encoding never outlives the process, so it has no version.
    pub(super) fn encode(&self) -> Bytes {
        let number = |number: u64| Reply::Integer(number.cast_signed());
        let text = |text: &str| Reply::Bytes(text.to_string().into());
        let image = |image: &Image| match image {
            Image::Missing => Reply::Nil,
            Image::Dump(id) => number(*id),
            Image::Pages(id, name) => Reply::Array(vec![number(*id), Reply::Bytes(name.clone())]),
            Image::Unreadable(reason) => text(reason),
        };
        let (outcome, reason) = match &self.outcome {
            Outcome::Open => (0, ""),
            Outcome::Restored => (1, ""),
            Outcome::Deleted => (2, ""),
            Outcome::Expired => (3, ""),
            Outcome::Unneeded => (4, ""),
            Outcome::Conflict(reason) => (5, reason.as_str()),
            Outcome::Failed(reason) => (6, reason.as_str()),
        };
        let fields = vec![
            number(self.database.number().into()),
            Reply::Bytes(self.key.clone()),
            number(self.group),
            number(self.origin),
            image(&self.image),
            self.expiry_ms.map_or(Reply::Nil, number),
            number(self.turn as u64),
            self.conflict.as_deref().map_or(Reply::Nil, text),
            self.consumed.as_deref().map_or(Reply::Nil, text),
            self.incremented.as_deref().map_or(Reply::Nil, text),
            number(self.is_tied.into()),
            number(self.is_gone.into()),
            number(self.written_at),
            self.undone_at.map_or(Reply::Nil, number),
            self.replaced.as_ref().map_or(Reply::Nil, |(old, expiry_ms)| {
                Reply::Array(vec![image(old), expiry_ms.map_or(Reply::Nil, number)])
            }),
            self.fault.as_deref().map_or(Reply::Nil, text),
            number(self.is_staged.into()),
            number(outcome),
            text(reason),
        ];
        Reply::Array(fields).encode()
    }

    pub(super) fn decode(encoded: Bytes) -> Option<Record> {
        let number =
            |field: &Reply| if let Reply::Integer(n) = field { Some(n.cast_unsigned()) } else { None };
        let bytes = |field: &Reply| if let Reply::Bytes(bytes) = field { Some(bytes.clone()) } else { None };
        let text = |field: &Reply| String::from_utf8(bytes(field)?.into()).ok();
        let decode_image = |image: &Reply| {
            Some(match image {
                Reply::Nil => Image::Missing,
                Reply::Integer(_) => Image::Dump(number(image)?),
                Reply::Array(parts) => Image::Pages(number(parts.first()?)?, bytes(parts.get(1)?)?),
                reason => Image::Unreadable(text(reason)?),
            })
        };
        let Reply::Array(fields) = Reply::decode(encoded).ok()? else { return None };
        let [
            database,
            key,
            group,
            origin,
            image,
            expiry_ms,
            turn,
            conflict,
            consumed,
            incremented,
            is_tied,
            is_gone,
            written_at,
            undone_at,
            replaced,
            fault,
            is_staged,
            outcome,
            reason,
        ] = &fields[..]
        else {
            return None;
        };
        Some(Record {
            database: Database::new(number(database)?.try_into().ok()?)?,
            key: bytes(key)?,
            group: number(group)?,
            origin: number(origin)?,
            image: decode_image(image)?,
            expiry_ms: number(expiry_ms),
            turn: *Turn::ALL.get(usize::try_from(number(turn)?).ok()?)?,
            conflict: text(conflict),
            consumed: text(consumed),
            incremented: text(incremented),
            is_tied: number(is_tied)? == 1,
            is_gone: number(is_gone)? == 1,
            written_at: number(written_at)?,
            undone_at: number(undone_at),
            replaced: match replaced {
                Reply::Array(parts) => Some((decode_image(parts.first()?)?, number(parts.get(1)?))),
                _ => None,
            },
            fault: text(fault),
            is_staged: number(is_staged)? == 1,
            outcome: match number(outcome)? {
                0 => Outcome::Open,
                1 => Outcome::Restored,
                2 => Outcome::Deleted,
                3 => Outcome::Expired,
                4 => Outcome::Unneeded,
                5 => Outcome::Conflict(text(reason)?),
                _ => Outcome::Failed(text(reason)?),
            },
        })
    }
}
