//! The reply types of the admin API, in which servers report on themselves and their cluster.
//!
//! | request | reply, as JSON |
//! | --- | --- |
//! | `PONTOON STATUS` | [`ServerStatus`] |
//! | `PONTOON HEALTH JSON` | [`Health`] |
//! | `PONTOON DOCTOR` | [`Diagnosis`] |
//! | `PONTOON SLOW` | [`SlowReport`] |
//!
//! The CLI, the console, the metrics and `INFO raft` all present these values. Code should rely
//! only on the enums and numbers, because the human-readable text may change.
//!
//! # Compatibility
//!
//! Tools and servers of different versions read each other's replies:
//!
//! - Unknown fields are ignored. A field added after a release needs `#[serde(default)]`.
//! - Fields that are only displayed may be missing. Fields that decisions depend on are required,
//!   because a default could pass for good news.
//! - Every enum decodes a new variant as `Unknown`. Only enums tagged with `kind` may have variants
//!   with fields.

#![deny(missing_docs)]
#![forbid(unsafe_code)]

/// Implements `Display` for enums without fields, so that text and JSON have the same names.
macro_rules! display_as_in_json {
    ($($name:ty),+) => {$(
        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                serde::Serialize::serialize(self, f)
            }
        }
    )+};
}

mod health;
mod load;
mod problem;
mod slow;
mod status;

use pontoon_resp::Reply;
use serde::{Serialize, de::DeserializeOwned};

pub use self::{
    health::{Change, Fault, Health, Link, MemberHealth, Part, Slowness, StandbyHealth, Verdict},
    load::{Load, Usage},
    problem::{Cause, Diagnosis, Problem},
    slow::{SlowReport, SlowRequest},
    status::{
        Archiver, Consistency, CrossSlot, DatabaseStatus, Eviction, ExpiryStream, Member, MemberRole,
        OtherShard, Proxy, Role, Schedule, ServerStatus, Split, SplitPhase, Upgrade,
    },
};

/// Encodes a value as JSON in a bulk string reply.
pub fn to_reply(value: &impl Serialize) -> Reply {
    Reply::Bytes(to_json(value).into())
}

/// Encodes a value as JSON.
pub fn to_json(value: &impl Serialize) -> String {
    serde_json::to_string(value).expect("all keys of maps are texts or numbers")
}

/// Decodes the JSON in a bulk string reply.
///
/// # Errors
///
/// Fails if the reply isn't a bulk string, or if its JSON doesn't match `T`.
pub fn from_reply<T: DeserializeOwned>(reply: &Reply) -> Result<T, serde_json::Error> {
    match reply {
        Reply::Bytes(json) => serde_json::from_slice(json),
        _ => Err(serde::de::Error::custom("expected a bulk string")),
    }
}

/// Formats server ids for a sentence: `server 1`, `servers 1 and 2`, `servers 1, 2 and 3`.
pub fn name_servers(ids: &[u64]) -> String {
    name_all("server", ids)
}

/// Formats a list like [`name_servers`], for any singular `noun` with a regular plural.
pub fn name_all(noun: &str, ids: &[impl std::fmt::Display]) -> String {
    match ids {
        [] => format!("no {noun}s"),
        [only] => format!("{noun} {only}"),
        [others @ .., last] => {
            let others: Vec<String> = others.iter().map(ToString::to_string).collect();
            format!("{noun}s {} and {last}", others.join(", "))
        }
    }
}

/// Whether a character is a control character, a zero-width space or a text direction mark. Text
/// that a client has chosen must be displayed with these escaped.
pub fn is_invisible(letter: char) -> bool {
    letter.is_control()
        || matches!(letter, '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{2069}' | '\u{feff}')
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn decode<T: DeserializeOwned>(value: Value) -> T {
        from_reply(&to_reply(&value)).unwrap()
    }

    #[test]
    fn every_enum_accepts_the_variants_of_a_newer_version() {
        macro_rules! check {
            ($json:tt: $($name:ident),+) => { $(assert_eq!(decode::<$name>(json!($json)), $name::Unknown);)+ };
        }
        check!("new": Cause, Fault, MemberRole, Part, Role, Schedule, SplitPhase, Verdict);
        check!({ "kind": "new", "servers": "all" }: Change, Upgrade);
    }

    #[test]
    fn problems_with_different_unknown_causes_are_all_kept() {
        let problem = |cause| decode(json!({ "cause": cause, "sentence": cause, "is_past": false }));
        assert_eq!(Problem::distinct(["new", "newer", "new"].map(problem).into()).len(), 2);
    }

    #[test]
    fn a_display_only_field_may_be_missing() {
        let mut status = json!(ServerStatus::default());
        status.as_object_mut().unwrap().remove("sessions").unwrap();
        assert_eq!(decode::<ServerStatus>(status), ServerStatus::default());
    }
}
