//! The admin API: the types in which servers describe themselves and their cluster.
//!
//! | request | reply, as JSON |
//! | --- | --- |
//! | `PONTOON STATUS` | [`ServerStatus`] |
//! | `PONTOON HEALTH JSON` | [`Health`] |
//! | `PONTOON DOCTOR` | [`Diagnosis`] |
//! | `PONTOON SLOW` | [`SlowReport`] |
//!
//! The command line, the console, the metrics and `INFO raft` all show these values. Programs
//! decide by their enums and numbers. Their sentences are for people, and may change.
//!
//! Readers ignore unknown fields, so later versions may add some. A missing field is an error,
//! unless it's an `Option`.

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
mod problem;
mod slow;
mod status;

use pontoon_resp::Reply;
use serde::{Serialize, de::DeserializeOwned};

pub use self::{
    health::{Change, Fault, Health, Link, MemberHealth, Part, Slowness, Verdict},
    problem::{Cause, Diagnosis, Problem},
    slow::{SlowReport, SlowRequest},
    status::{CrossSlot, Member, MemberRole, Proxy, Role, ServerStatus, Split, SplitPhase, Upgrade},
};

/// Encodes a value as a bulk string with JSON.
pub fn to_reply(value: &impl Serialize) -> Reply {
    Reply::Bytes(serde_json::to_vec(value).expect("all keys of maps are texts or numbers").into())
}

/// Decodes a bulk string with JSON.
///
/// # Errors
///
/// The reply has another type, or its JSON has another shape.
pub fn from_reply<T: DeserializeOwned>(reply: &Reply) -> Result<T, serde_json::Error> {
    match reply {
        Reply::Bytes(json) => serde_json::from_slice(json),
        _ => Err(serde::de::Error::custom("expected a bulk string")),
    }
}

/// Formats the ids of servers for a sentence: `2, 3`.
pub fn list_ids(ids: &[u64]) -> String {
    ids.iter().map(u64::to_string).collect::<Vec<_>>().join(", ")
}
