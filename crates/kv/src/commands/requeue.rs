//! Requeuing: undoes a pop whose client never received the elements.

use bytes::Bytes;

use super::{
    blocking::{BLMPOP, BLPOP, BRPOP},
    lists::{End, counted_keys},
};
use crate::{
    Command, Database, DecodeError, Reply,
    codec::{Decoder, put_bytes},
    data::{collection::Direction, slots::read_database},
    exec::spec::{BLOCKING, CONSUMES, Categories, Effect, MOVABLEKEYS, RETURNS_VALUES, Spec},
};

/// Maximum length of a key that a session stores for a requeue. Every session is held in memory.
const KEY_BYTES_MAX: usize = 256;

/// Added to the tag of an [`Origin`] if a key follows.
const HAS_KEY: u8 = 0x80;

/// Where a pop takes its elements from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Pop {
    database: Database,
    origin: Origin,
    /// `None` if the reply begins with the key.
    key: Option<Box<[u8]>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Origin {
    Head = 1,
    Tail = 2,
    SortedSet = 3,
    Set = 4,
}

impl Command {
    /// Whether this is a blocking pop, whose elements are lost unless the reply is delivered. Moves
    /// and stream reads leave their elements in the database.
    pub fn is_requeueable(&self) -> bool {
        Pop::of_attempt(self).is_some()
    }
}

impl Spec {
    /// Whether these arguments, which must match the arity, make a non-blocking pop that can be
    /// requeued at a [level](crate::FeatureLevel::rules) with `requeues_non_blocking_pops`.
    #[inline]
    pub fn is_non_blocking_pop(&self, args: &[Bytes]) -> bool {
        self.has(CONSUMES) && Origin::of_non_blocking(self, args).is_some()
    }
}

impl Origin {
    /// A pop consumes and returns elements of a collection, without moving them to another key.
    /// Returns its key too, unless the pop chooses among several and names one in its reply.
    fn of_non_blocking<'a>(spec: &Spec, args: &'a [Bytes]) -> Option<(Origin, Option<&'a Bytes>)> {
        let takes =
            spec.has(CONSUMES) && spec.has(RETURNS_VALUES) && matches!(spec.effect, Effect::Updates(_));
        if !takes || spec.has(BLOCKING) {
            return None;
        }
        let origin = match spec.popped_end.map(|end| end(args)) {
            _ if spec.is_in(Categories::SORTEDSET) => Origin::SortedSet,
            _ if spec.is_in(Categories::SET) => Origin::Set,
            _ if !spec.is_in(Categories::LIST) => return None,
            Some(Direction::Forward) => Origin::Head,
            Some(Direction::Backward) => Origin::Tail,
            None => Origin::after_counted_keys(args)?,
        };
        let key = if spec.has(MOVABLEKEYS) { None } else { args.first() };
        key.is_none_or(|key| key.len() <= KEY_BYTES_MAX).then_some((origin, key))
    }

    /// Parses `numkeys key [key ...] LEFT|RIGHT`.
    fn after_counted_keys(args: &[Bytes]) -> Option<Origin> {
        let (_, options) = counted_keys(args).ok()?;
        Some(if End::parse(options.first()?).ok()? == End::Left { Origin::Head } else { Origin::Tail })
    }
}

impl Pop {
    /// Describes a blocking pop, or the turn in which a server attempts it.
    pub(crate) fn of_attempt(command: &Command) -> Option<Pop> {
        let pop = command.parts().last()?;
        let origin = match pop.spec() {
            spec if *spec == BLPOP => Origin::Head,
            spec if *spec == BRPOP => Origin::Tail,
            spec if *spec == BLMPOP => Origin::after_counted_keys(&pop.args()[1..])?,
            spec if spec.has(BLOCKING) && spec.is_in(Categories::SORTEDSET) => Origin::SortedSet,
            _ => return None,
        };
        Some(Pop { database: pop.database(), origin, key: None })
    }

    /// Describes a non-blocking pop. One inside a transaction or script doesn't count.
    #[inline]
    pub(crate) fn of_write(command: &Command) -> Option<Pop> {
        if !command.spec().has(CONSUMES) {
            return None;
        }
        let (origin, key) = Origin::of_non_blocking(command.spec(), command.args())?;
        Some(Pop { database: command.database(), origin, key: key.map(|key| Box::from(&key[..])) })
    }

    /// Returns the write that puts the elements of the pop's reply back, and their number. `None`:
    /// the reply has no elements.
    pub(crate) fn inverse(self, reply: Reply) -> Option<(Command, usize)> {
        let mut taken = Vec::from_iter(self.key.map(Bytes::from));
        flatten(reply, &mut taken);
        let (key, taken) = taken.split_first().filter(|(_, taken)| !taken.is_empty())?;
        let (mut words, count) = match self.origin {
            Origin::Head => (vec!["LPUSH".into(), key.clone()], taken.len()),
            Origin::Tail => (vec!["RPUSH".into(), key.clone()], taken.len()),
            // A member that has been added again keeps its newer score.
            Origin::SortedSet => (vec!["ZADD".into(), key.clone(), "NX".into()], taken.len() / 2),
            Origin::Set => (vec!["SADD".into(), key.clone()], taken.len()),
        };
        // Reversing restores a list's order, and puts each score in front of its member.
        words.extend(taken.iter().rev().cloned());
        Some((Command::parse(self.database, &words).ok()?, count))
    }

    pub(crate) fn write(pop: Option<&Pop>, out: &mut Vec<u8>) {
        match pop {
            Some(Pop { database, origin, key: None }) => out.extend([*origin as u8, database.number()]),
            Some(Pop { database, origin, key: Some(key) }) => {
                out.extend([*origin as u8 | HAS_KEY, database.number()]);
                put_bytes(out, key);
            }
            None => out.push(0),
        }
    }

    pub(crate) fn read(from: &mut Decoder) -> Result<Option<Pop>, DecodeError> {
        let tag = from.byte()?;
        let origin = match tag & !HAS_KEY {
            _ if tag == 0 => return Ok(None),
            1 => Origin::Head,
            2 => Origin::Tail,
            3 => Origin::SortedSet,
            4 => Origin::Set,
            _ => return Err(DecodeError::Tag { what: "origin of a pop", tag }),
        };
        let database = read_database(from)?;
        let key = if tag & HAS_KEY == 0 { None } else { Some(Box::from(&from.bytes()?[..])) };
        Ok(Some(Pop { database, origin, key }))
    }
}

fn flatten(reply: Reply, words: &mut Vec<Bytes>) {
    match reply {
        Reply::Bytes(word) => words.push(word),
        Reply::Double(score) => words.push(format!("{:e}", f64::from(score)).into()),
        Reply::Array(parts) | Reply::Set(parts) => parts.into_iter().for_each(|part| flatten(part, words)),
        Reply::Pairs(pairs) => {
            for (member, score) in pairs {
                flatten(member, words);
                flatten(score, words);
            }
        }
        _ => {}
    }
}
