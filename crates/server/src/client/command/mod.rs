//! Interprets client requests, either as state machine commands or as server commands.
//!
//! Commands on data are defined in the `kv` crate's registry. This module implements the rest,
//! which concern the connection or the server. To add one, write its handler in the matching file
//! and list it in that file's `COMMANDS`.
//!
//! - `dispatch` turns a request into an action. Start reading there.
//! - `table` describes the server commands and looks them up by name.
//! - `blocking` starts blocking commands.
//! - `metadata` propagates cluster metadata changes to all shards.
//! - `words` parses arguments and builds replies.

mod acl;
pub(crate) mod admin;
mod blocking;
mod client;
mod cluster;
mod command_info;
mod config;
mod connection;
mod diagnosis;
mod dispatch;
mod info;
mod metadata;
mod mismatch;
mod modules;
mod monitor;
mod proxy;
mod pubsub;
mod replication;
mod sentinel;
mod server;
mod session;
mod slots;
mod table;
pub(crate) mod tracking;
mod transaction;
mod unsupported;
mod words;

use bytes::Bytes;
use pontoon_connection::reply::Outcome;
use pontoon_kv::{CommandError, Limit, LimitExceeded, acl::Denied};
use pontoon_resp::cluster::Moved;

pub use self::command_info::command_specs;
pub(crate) use self::{
    config::Adjustable,
    dispatch::{answer_member, interpret},
    pubsub::{is_subscriber, new_reporter, report_subscriptions, withdraw_subscriptions},
    sentinel::announce_leaders,
    slots::count_slots,
    table::check_permissions,
};
use super::state::ConnectionState;

pub(crate) type Action = pontoon_connection::Action<ConnectionState>;

/// Why a request wasn't executed. Errors that also exist in Redis use Redis's exact text.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Reject {
    #[error("ERR unknown command '{name}'{arguments}")]
    UnknownCommand { name: String, arguments: String },
    #[error(
        "ERR unknown command '{0}': for an RDB file, run `pontoon export`; for a backup, `pontoon backup`"
    )]
    NoSnapshot(String),
    #[error("ERR unknown command '{0}': write hashes with HSET, after DEL to replace an existing one")]
    NoTemplates(String),
    #[error(
        "ERR unknown command '{0}': Pontoon doesn't support this search command; query with FT.SEARCH or \
         FT.AGGREGATE"
    )]
    UnsupportedSearch(String),
    #[error("ERR wrong number of arguments for '{0}' command")]
    Arity(&'static str),
    #[error("ERR syntax error")]
    Syntax,
    #[error("ERR value is not an integer or out of range")]
    NotAnInteger,
    #[error("NOAUTH Authentication required.")]
    NoAuth,
    /// A login with this name was refused.
    #[error("WRONGPASS invalid username-password pair or user is disabled.")]
    WrongPassword(Bytes),
    #[error("ERR Command not allowed inside a transaction")]
    NotInTransaction,
    /// The request exceeds a cluster limit. The message says *by this attempt* because an earlier
    /// attempt of a `ONCE` may have been executed under different limits.
    #[error("OVERLIMIT not executed by this attempt: {0}")]
    Limit(#[from] LimitExceeded),
    #[error(
        "OVERLIMIT not executed: blocking on this many keys would exceed the client memory limit; use fewer \
         keys, or raise --memory-bytes"
    )]
    TooManyKeys,
    /// Error that the command registry finds in a request. The state machine would return the same
    /// text.
    #[error(transparent)]
    Command(#[from] CommandError),
    #[error(transparent)]
    Denied(#[from] Denied),
    #[error("NOTREADY not executed: {}", pontoon_connection::reply::REJOINING)]
    Rejoining,
    #[error("{0}")]
    Moved(Moved),
    #[error("{0}")]
    Other(String),
}

impl Reject {
    /// The request's outcome, for the counters. As in Redis, commands that failed are counted
    /// separately from commands that never began.
    pub(crate) fn outcome(&self) -> Outcome {
        match self {
            Reject::Syntax | Reject::NotAnInteger | Reject::Other(_) => Outcome::Failed,
            _ => Outcome::Rejected,
        }
    }

    /// The cluster limit that has refused the request.
    pub(crate) fn limit(&self) -> Option<Limit> {
        match self {
            Reject::Limit(exceeded) => exceeded.limit(),
            Reject::Command(error) => error.limit(),
            _ => None,
        }
    }

    /// Whether another server, or this one at another time, could have executed the request.
    pub(crate) fn depends_on_server(&self) -> bool {
        match self {
            Reject::NoAuth
            | Reject::Denied(_)
            | Reject::Limit(_)
            | Reject::TooManyKeys
            | Reject::Rejoining => true,
            Reject::Command(error) => [CommandError::DISK_FULL, CommandError::CROSS_SLOT].contains(error),
            _ => false,
        }
    }
}
