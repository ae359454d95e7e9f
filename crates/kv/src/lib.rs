//! Pontoon's state machine: executes requests deterministically on every replica.
//!
//! This crate uses no clock, I/O, threads, randomness, `async` or `HashMap` iteration, so the same
//! log entries produce a byte-identical state on every replica.
//!
//! The path of a write:
//!
//! 1. A client's request is a [`Command`]: a spec, a database and arguments. The [`registry`]
//!    holds the specs and explains how to add a command. Read-only commands go through [`read()`]
//!    instead, and need a log entry only if a key may have just expired.
//! 2. A server wraps each write in a [`Proposal`]. The proposal belongs to a [session], which
//!    guarantees exactly-once execution. Each server has one session for all of its writes. A
//!    client that uses `ONCE` also has a session of its own, in which each write has a [`WriteId`].
//! 3. Encoded [`Proposals`] are the payload of one [`Entry`] of the Raft log. [`codec`]
//!    defines the encoding.
//! 4. The [`Machine`] applies committed entries to a [`Store`]. Data, sessions and the [`Applied`]
//!    record change in one atomic [`WriteBatch`], and each proposal gets an [`Outcome`].
//! 5. A command's function reads and changes the state through a [`Call`]. If the function
//!    fails, its changes are undone.
//! 6. In the store, a key's head record contains its value. A long value is split into chunks
//!    ([`layout`]), so an append costs only as much as the appended bytes. The *reaper* frees the
//!    chunks of deleted values lazily, a bounded number per entry.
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
//! Deterministic failures, including [`Corruption`] inside a value, become an error reply
//! ([`CommandError`]) or a [`Refusal`]. A local failure, such as a checksum mismatch, is a
//! [`StoreError`] and stops the replica. Use [`state_hash()`] to compare replicas and [`verify()`]
//! to check a state's integrity.
//!
//! The [users](acl) and the [`Limits`] on keys, values, sessions and replies are part of the
//! replicated state, and change only through the log.

#![warn(missing_docs, clippy::missing_errors_doc)]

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

pub use codec::{DecodeError, EARLIER_BUILD_ADVICE, Encoding};
pub use commands::{
    dump::export,
    registry,
    scripts::interpreter::{CompiledScripts, interpreter_bytes},
};
pub use data::{
    audits::Audit,
    clock::{ClockMode, ClockState},
    collection::SIZE_THRESHOLDS,
    expiry::stream::{EXPIRY_STREAM, ExpiryStream, expiry_streams},
    failure::Failure,
    observer::{Audience, Gap, Message, Observer},
    read_ahead::ReadAhead,
    subscriptions::{SUBSCRIPTION_LEASE_MS, Topic},
    touches::Touch,
};
pub use exec::{
    acl, blocking,
    call::{
        Call,
        index::summary::{IndexSummary, indexes},
    },
    command::{self, Command},
    key_counts::{Keyspace, keyspaces},
    read::{ReadContext, Unanswered, read, read_record, read_record_counting, sole_key},
};
pub use ids::{
    ClusterId, ClusterTime, Database, DirectoryId, Generation, GroupId, Index, NodeId, Seq, SessionId, Term,
};
pub use machine::{
    AdminState, BATCH_BYTES_MAX, Machine, RecoveryTime,
    applying::{ApplyCursor, ProposalId, applying},
    archive::{ArchiveRecord, Entries},
    consistency,
    evictor::{Evictor, Sweep},
    guard::Guard,
    lineage::Lineage,
    members::{Addresses, MEMBERS_MAX, Member, MemberPurpose, Members, Replacement},
    members_after,
    metadata::{Metadata, MetadataVersion},
    migration::{DoubtfulWrites, Migration},
    proposal::{
        self, CallId, Change, Entry, Outcome, Proposal, Proposals, ProposalsBuilder, Proposer, Refusal,
        SessionKind, WaitKey, WriteId, WriteKind,
    },
    session::{self, Credentials, Grant, Principal, ProxyId},
    shard_of,
    shards::{Origin, Shard, ShardServer},
    split::{Split, SplitRefusal, SplitStep},
    step_limit::{CostlyFailure, FailureCause},
    system::ClusterRecord,
    trace,
    verify::{Findings, find_corruption, verify},
    write_cost::WriteCost,
};
pub use pontoon_lua::REDIS_VERSION;
pub use pontoon_resp::{Reply, cluster::Slot};
pub use redis::{
    bloom,
    event_flags::EventFlags,
    glob,
    hyperloglog::hyperloglog_registers,
    json,
    limit::{FixedLimit, Limit},
    numbers, rdb,
    reply::CommandError,
    value_type::ValueType,
};
pub use store::{
    Applied, ConfState, Reader, Store, StoreError, Wanted, WriteBatch,
    corruption::Corruption,
    feature_level::{self, FeatureLevel, Levels, Prices, Revisions, UnknownLevel},
    layout,
    limits::{self, ClusterMode, LimitExceeded, Limits, Setting, SettingConflict, Unit},
    long_string::{CachedStrings, LongString},
    lookups::Lookups,
    memory::MemStore,
    quota::{DiskSpace, EvictionPolicy, Quota, Quotas},
    snapshot::{self, SnapshotError, SnapshotReader, SnapshotWriter},
    state_hash::state_hash,
    vector::{Sketch, VectorFormat, VisitSketch, read_vector},
};
