//! Restricts users to databases, with the rules `db=`, `alldbs` and `resetdbs` of Valkey 9.1.

use bytes::Bytes;

use super::{Denied, RuleError};
use crate::{
    Database,
    exec::spec::{ADMIN, ALL_DATABASES, NAMES_DATABASES, NO_DATABASE, PUBSUB, Spec},
};

/// A set of databases, with one bit for each.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Databases(u16);

const _: () = assert!(Database::COUNT as u32 == u16::BITS);

/// The databases that a request uses, besides those that its arguments name.
enum Scope {
    None,
    Selected,
    All,
}

impl Databases {
    pub(super) const ALL: Databases = Databases(u16::MAX);

    /// Parses a rule, or returns `None` if it isn't about databases. Each rule replaces the set.
    pub(super) fn parse(rule: &[u8]) -> Option<Result<Databases, RuleError>> {
        let add = |all: Databases, word: &[u8]| {
            let database = database(number(word).ok_or(RuleError::Syntax)?);
            Ok(Databases(all.0 | 1 << database.ok_or(RuleError::UnknownDatabase)?.number()))
        };
        Some(match &rule.to_ascii_lowercase()[..] {
            b"alldbs" => Ok(Databases::ALL),
            b"resetdbs" => Ok(Databases(0)),
            rule => rule.strip_prefix(b"db=")?.split(|byte| *byte == b',').try_fold(Databases(0), add),
        })
    }

    /// The rule that gives a new user this set. There is none for all databases, so that the record
    /// of an unrestricted user is the same at every feature level.
    pub(super) fn rule(self) -> Option<Bytes> {
        let numbers = Database::all().filter(|own| self.contains(*own)).map(|own| own.to_string());
        match self {
            Databases::ALL => None,
            Databases(0) => Some("resetdbs".into()),
            _ => Some(format!("db={}", numbers.collect::<Vec<_>>().join(",")).into()),
        }
    }

    /// Checks a request from a connection or a script that has selected a database.
    pub(super) fn check(self, spec: &Spec, selected: Database, args: &[Bytes]) -> Result<(), Denied> {
        if self == Databases::ALL {
            return Ok(());
        }
        // An invalid number is left for the command to refuse.
        let mut named = naming_arguments(spec, args).iter().filter_map(|word| database(number(word)?));
        if let Some(denied) = named.find(|named| !self.contains(*named)) {
            return Err(Denied::Database(denied.to_string().into()));
        }
        match scope(spec, args) {
            Scope::None => Ok(()),
            Scope::Selected if self.contains(selected) => Ok(()),
            Scope::Selected | Scope::All => Err(Denied::Database(spec.name.into())),
        }
    }

    pub(super) fn contains(self, database: Database) -> bool {
        self.0 & 1 << database.number() != 0
    }
}

/// Classifies a command. The defaults are the safe ones: a new data command needs its database, and
/// a new admin command needs all of them, because such commands tend to expose data (`MONITOR`),
/// destroy it (`CONFIG SET`) or lift the restriction (`ACL SETUSER`).
fn scope(spec: &Spec, args: &[Bytes]) -> Scope {
    if spec.has(NO_DATABASE | PUBSUB) {
        Scope::None
    } else if spec.has(ADMIN | ALL_DATABASES) {
        Scope::All
    } else if spec.number != 0 || spec.keys_of(args).next().is_some() {
        Scope::Selected
    } else {
        Scope::None
    }
}

/// The arguments among which every number is a database.
fn naming_arguments<'a>(spec: &Spec, args: &'a [Bytes]) -> &'a [Bytes] {
    if spec.has(NAMES_DATABASES) { &args[spec.keys_of(args).count()..] } else { &[] }
}

/// Accepts every spelling of a number that a command accepts, and some more.
fn number(word: &[u8]) -> Option<i64> {
    str::from_utf8(word).ok()?.parse().ok()
}

fn database(number: i64) -> Option<Database> {
    Database::new(number.try_into().ok()?)
}
