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
//! Readers ignore unknown fields, so newer versions can add fields. A missing field is an error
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

/// Encodes a value as JSON in a bulk string reply.
pub fn to_reply(value: &impl Serialize) -> Reply {
    Reply::Bytes(serde_json::to_vec(value).expect("all keys of maps are texts or numbers").into())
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
