//! Requeuing: undoes a blocking pop whose client disconnected before receiving the elements.

use bytes::Bytes;

use super::{
    blocking::{BLMPOP, BLPOP, BRPOP},
    lists::{End, counted_keys},
};
use crate::{
    Command, Database, DecodeError, Reply,
    codec::Decoder,
    data::slots::read_database,
    exec::spec::{BLOCKING, Categories},
};

/// Where a blocking pop takes its elements from. The key is omitted because the reply contains it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Pop {
    database: Database,
    origin: Origin,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Origin {
    Head = 1,
    Tail = 2,
    SortedSet = 3,
}

impl Command {
    /// Whether this is a blocking pop, whose elements are lost unless the reply is delivered. Moves
    /// and stream reads leave their elements in the database.
    pub fn is_requeueable(&self) -> bool {
        Pop::of(self).is_some()
    }
}

impl Pop {
    /// Describes a blocking pop, or the turn in which a server attempts it.
    pub(crate) fn of(command: &Command) -> Option<Pop> {
        let pop = command.parts().last()?;
        let origin = match pop.spec() {
            spec if *spec == BLPOP => Origin::Head,
            spec if *spec == BRPOP => Origin::Tail,
            spec if *spec == BLMPOP => {
                let (_, options) = counted_keys(&pop.args()[1..]).ok()?;
                if End::parse(options.first()?).ok()? == End::Left { Origin::Head } else { Origin::Tail }
            }
            spec if spec.has(BLOCKING) && spec.is_in(Categories::SORTEDSET) => Origin::SortedSet,
            _ => return None,
        };
        Some(Pop { database: pop.database(), origin })
    }

    /// Returns the write that puts the elements of the pop's reply back, and their number. `None`:
    /// the reply has no elements.
    pub(crate) fn inverse(self, reply: Reply) -> Option<(Command, usize)> {
        let mut taken = Vec::new();
        flatten(reply, &mut taken);
        let (key, taken) = taken.split_first()?;
        let (mut words, count) = match self.origin {
            Origin::Head => (vec!["LPUSH".into(), key.clone()], taken.len()),
            Origin::Tail => (vec!["RPUSH".into(), key.clone()], taken.len()),
            // A member that has been added again keeps its newer score.
            Origin::SortedSet => (vec!["ZADD".into(), key.clone(), "NX".into()], taken.len() / 2),
        };
        // Reversing restores a list's order, and puts each score in front of its member.
        words.extend(taken.iter().rev().cloned());
        Some((Command::parse(self.database, &words).ok()?, count))
    }

    pub(crate) fn write(pop: Option<Pop>, out: &mut Vec<u8>) {
        match pop {
            Some(Pop { database, origin }) => out.extend([origin as u8, database.number()]),
            None => out.push(0),
        }
    }

    pub(crate) fn read(from: &mut Decoder) -> Result<Option<Pop>, DecodeError> {
        let origin = match from.byte()? {
            0 => return Ok(None),
            1 => Origin::Head,
            2 => Origin::Tail,
            3 => Origin::SortedSet,
            tag => return Err(DecodeError::Tag { what: "origin of a pop", tag }),
        };
        Ok(Some(Pop { database: read_database(from)?, origin }))
    }
}

fn flatten(reply: Reply, words: &mut Vec<Bytes>) {
    match reply {
        Reply::Bytes(word) => words.push(word),
        Reply::Double(score) => words.push(format!("{:e}", f64::from(score)).into()),
        Reply::Array(parts) => parts.into_iter().for_each(|part| flatten(part, words)),
        _ => {}
    }
}
