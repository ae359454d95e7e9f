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
//!    write take effect exactly once. A client that uses `ONCE` has a session of its own. Each
//!    server has one session for all of its plain Redis clients.
//! 3. Proposals travel in a [`Block`], the payload of one [`Entry`] of the Raft log. [`codec`]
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
//!            Command ── Proposal ── Block ── Entry
//!                                              │  Machine::apply
//!   Sessions ◄── executed? in the window? ─────┤
//!                                              │  new: Call::run, the command's function
//!       Overlay = changes of the batch ────────┤
//!          on top of the Store                 ▼
//!         one WriteBatch: Applied, sessions, heads, chunks   and one Outcome per proposal
//! ```
//!
//! A failure that is the same on all replicas is a reply ([`CommandError`]) or a [`Refusal`]. That
//! includes [`Damage`] inside a value. A failure of one server, such as a wrong checksum, is a
//! [`StoreError`] and stops its replica.
//! Equal states have the same [`state_hash()`], and [`verify()`] checks the records.
//!
//! The [users](acl) and the [`Limits`] on keys, values, sessions and replies are part of the state,
//! and log entries change them.

pub mod acl;
mod applying;
mod arena;
mod argv;
pub mod blocking;
mod call;
mod clock;
pub mod codec;
mod collection;
pub mod command;
mod commands;
mod damage;
mod databases;
mod decimal;
mod expiry;
pub mod feature_level;
#[cfg(feature = "fuzz")]
pub mod fuzz;
mod geohash;
pub mod glob;
mod hyperloglog;
mod ids;
mod keyspace;
pub mod layout;
pub mod limits;
mod machine;
pub mod mem;
mod members;
pub mod mutants;
pub mod numbers;
mod observer;
mod overlay;
mod prefetch;
pub mod proposal;
mod read;
pub mod reaper;
mod record;
pub mod registry;
mod reply;
pub mod session;
mod slot;
mod slow_steps;
pub mod snapshot;
mod state_hash;
pub mod store;
mod system;
mod verify;

pub use applying::{ProposalId, applying};
pub use call::{Call, Failure};
pub use clock::{ClockMode, ClockState};
pub use codec::{DecodeError, Encoding};
pub use collection::SIZE_THRESHOLDS;
pub use command::Command;
pub use damage::{DAMAGED_KEYS_MAX, Damage};
pub use feature_level::{FeatureLevel, Levels, UnknownLevel};
pub use ids::{ClusterTime, Database, FolderId, GroupId, Index, NodeId, Seq, SessionId, Term};
pub use keyspace::{Keyspace, keyspaces};
pub use limits::{LimitExceeded, Limits, Setting, Unit};
pub use machine::{BATCH_BYTES_MAX, Machine, members_after};
pub use mem::MemStore;
pub use members::{Addresses, MEMBERS_MAX, Member, Members};
pub use observer::{Audience, Message, Observer};
pub use prefetch::Prefetch;
pub use proposal::{
    Block, BlockBuilder, CallId, Change, Entry, Outcome, Proposal, Proposer, Refusal, SessionKind, WaitKey,
};
pub use read::{ReadContext, read, read_record, sole_key};
pub use reply::{CommandError, Double, Reply};
pub use snapshot::{SnapshotError, SnapshotReader, SnapshotWriter};
pub use state_hash::state_hash;
pub use store::{Applied, ConfState, Reader, Store, StoreError, WriteBatch};
pub use system::ClusterRecord;
pub use verify::{Findings, find_damage, verify};
