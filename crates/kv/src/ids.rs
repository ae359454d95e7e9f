//! Newtypes for ids, log positions and times.

use std::{fmt, str::FromStr};

macro_rules! number {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
        pub struct $name(pub u64);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

number! {
    /// Id of a Raft group. Every message between members and every log record contains the id of
    /// its group.
    GroupId
}
number! {
    /// Id of a server, never 0. A server that has lost its data gets a new id.
    NodeId
}
number! {
    /// A position in a group's log, from 1. 0 stands for "before the first entry".
    Index
}
number! {
    /// A Raft term. 0 stands for "before the first election".
    Term
}
number! {
    /// The rank of a shard's latest recovery or restore, or 0 if it has had none. The higher
    /// generation supersedes the lower.
    ///
    /// A generation is normally the Unix time of the recovery in milliseconds. Nothing in the data
    /// could rank two recoveries that start from different copies.
    Generation
}
number! {
    /// Id of a session: 63 bits that never repeat and can't be guessed
    /// ([`crate::machine::session`]).
    SessionId
}
number! {
    /// A request's number within its session, from 1.
    Seq
}
number! {
    /// The cluster clock, in milliseconds, which leaders write into log entries. It never goes
    /// back. It's Unix time plus the offset in [`ClockState`](crate::ClockState).
    ClusterTime
}

/// A random id assigned to a data directory when it is created, which distinguishes a member's
/// directory from a fresh one on the same server. 0 means unknown.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct DirectoryId(pub u128);

impl fmt::Display for DirectoryId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

/// A cluster's id: 64 random bits, written as 16 lowercase hexadecimal digits. The first leader
/// commits it and a restore or recovery replaces it, so clients can detect a different cluster that
/// has taken over the same addresses, name and users.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClusterId(pub u64);

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl FromStr for ClusterId {
    type Err = &'static str;

    /// Accepts only the form that `Display` writes, so two ids are equal only if their texts are.
    fn from_str(text: &str) -> Result<ClusterId, Self::Err> {
        match u64::from_str_radix(text, 16).map(ClusterId) {
            Ok(id) if id.to_string() == text => Ok(id),
            _ => Err("use the 16 lower-case hexadecimal digits that `pontoon status` shows"),
        }
    }
}

/// Number of a database, from 0 to 15. `SELECT` chooses one for a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Database(u8);

impl Database {
    /// Number of databases, as in the default configuration of Redis.
    pub const COUNT: u8 = 16;

    /// Database 0, which new connections use.
    pub const FIRST: Database = Database(0);

    /// Returns `None` unless the number is below [`Database::COUNT`].
    pub fn new(number: u8) -> Option<Database> {
        (number < Database::COUNT).then_some(Database(number))
    }

    /// All databases in ascending order.
    pub fn all() -> impl Iterator<Item = Database> {
        (0..Database::COUNT).map(Database)
    }

    /// The number used with `SELECT`.
    pub fn number(self) -> u8 {
        self.0
    }
}

impl fmt::Display for Database {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_id_has_exactly_one_text_form() {
        assert_eq!("00000000000000ab".parse(), Ok(ClusterId(0xab)));
        for text in ["", "ab", "00000000000000AB", "+0000000000000ab", "000000000000000ab"] {
            assert!(text.parse::<ClusterId>().is_err(), "{text}");
        }
    }
}
