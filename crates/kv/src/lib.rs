//! Pontoon's state machine: executes every request with the same result on all replicas.
//!
//! This crate has no clock, I/O, threads, randomness, `async`, or iteration over a `HashMap`. The
//! same log entries give the same bytes on every replica.
//!
//! The path of a write:
//!
//! 1. A client's request is a [`Command`]: a spec, a database and arguments. The [`registry`]
//!    contains the specs of all commands, and says how to add a command. [`read()`] executes
//!    commands that only read data. These need a log entry only if a key may have just expired.
//! 2. A server wraps each write in a [`Proposal`]. The proposal names a [session], which makes the
//!    write take effect exactly once. Each server has one session for all of its writes. A client
//!    that uses `ONCE` also has a session of its own, in which each write has a [`WriteId`].
//! 3. Encoded [`Proposals`] are the payload of one [`Entry`] of the Raft log. [`codec`]
//!    defines the bytes.
//! 4. The [`Machine`] applies committed entries to a [`Store`]. Data, sessions and the [`Applied`]
//!    record change in one atomic [`WriteBatch`], and each proposal gets an [`Outcome`].
//! 5. The function of a command reads and changes the state through a [`Call`]. If the function
//!    fails, its changes are undone.
//! 6. In the store, a key's head record contains its value. A long value is in chunks instead
//!    ([`layout`]), so an append costs only as much as the appended bytes. The [reaper] removes the
//!    chunks of deleted values, a bounded number in each entry.
//! 7. A [snapshot] contains the whole store, sorted by key, in checksummed blocks.
//!
//! ```text
//!        Command ── Proposal ── Proposals ── Entry
//!                                              │  Machine::apply
//!   Sessions ◄── executed? in the window? ─────┤
//!                                              │  new: Call::run, the command's function
//!       Overlay = changes of the batch ────────┤
//!          on top of the Store                 ▼
//!         one WriteBatch: Applied, sessions, heads, chunks   and one Outcome per proposal
//! ```
//!
//! A failure that is the same on all replicas is a reply ([`CommandError`]) or a [`Refusal`]. That
//! includes [`Corruption`] inside a value. A failure of one server, such as a wrong checksum, is a
//! [`StoreError`] and stops its replica.
//! Equal states have the same [`state_hash()`], and [`verify()`] checks the records.
//!
//! The [users](acl) and the [`Limits`] on keys, values, sessions and replies are part of the state,
//! and log entries change them.

#![warn(clippy::missing_errors_doc)]

// Each module uses only those above it. `tidy` checks that.
mod ids;

pub mod codec;

pub mod mutants;

mod redis;

pub mod store;

mod data;

mod exec;

mod commands;

mod machine;

#[cfg(feature = "fuzz")]
pub mod fuzz;

pub use codec::{DecodeError, Encoding};
pub use commands::{dump::export, registry, scripts::interpreter_bytes};
pub use data::{
    audits::Audit,
    clock::{ClockMode, ClockState},
    collection::SIZE_THRESHOLDS,
    failure::Failure,
    observer::{Audience, Message, Observer},
    subscriptions::{SUBSCRIPTION_LEASE_MS, Topic},
    touches::Touch,
};
pub use exec::{
    acl, blocking,
    call::Call,
    command::{self, Command},
    key_counts::{Keyspace, keyspaces},
    read::{ReadContext, Unanswered, read, read_record, read_record_counting, sole_key},
};
pub use ids::{ClusterId, ClusterTime, Database, DirectoryId, GroupId, Index, NodeId, Seq, SessionId, Term};
pub use machine::{
    BATCH_BYTES_MAX, Machine,
    applying::{ApplyCursor, ProposalId, applying},
    archive::{ArchiveRecord, Entries},
    guard::Guard,
    members::{Addresses, MEMBERS_MAX, Member, Members},
    members_after,
    metadata::{Metadata, MetadataVersion},
    prefetch::Prefetch,
    proposal::{
        self, CallId, Change, Entry, Outcome, Proposal, Proposals, ProposalsBuilder, Proposer, Refusal,
        SessionKind, WaitKey, WriteId, WriteKind,
    },
    session::{self, Credentials, Grant, Principal},
    shard_of,
    shards::{Origin, Shard, ShardServer},
    split::{ForSplit, Split, SplitRefusal, SplitStep},
    system::ClusterRecord,
    verify::{Findings, find_corruption, verify},
};
pub use pontoon_lua::REDIS_VERSION;
pub use pontoon_resp::{Reply, cluster::Slot};
pub use redis::{
    event_flags::EventFlags, glob, hyperloglog::hyperloglog_registers, json, limit::Limit, numbers, rdb,
    reply::CommandError,
};
pub use store::{
    Applied, ConfState, Reader, Store, StoreError, WriteBatch,
    corruption::Corruption,
    feature_level::{self, FeatureLevel, Levels, UnknownLevel},
    layout,
    limits::{self, ClusterMode, LimitExceeded, Limits, Setting, Unit},
    long_string::{CachedStrings, LongString},
    lookups::Lookups,
    memory::MemStore,
    snapshot::{self, SnapshotError, SnapshotReader, SnapshotWriter},
    state_hash::state_hash,
};
