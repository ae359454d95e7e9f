//! A member of a Raft group, as a function of its inputs.
//!
//! A group is a set of members that keep copies of the same data. Clients may ask any member. The
//! members elect a leader, which orders all writes in a replicated log. A write is *committed* once
//! a majority has its log entry on disk. Each member then applies it to its own copy, so the data
//! survives as long as a majority of the members does.
//!
//! This crate decides everything that one member does. The consensus itself is TiKV's raft-rs,
//! which follows the [Raft paper] and is hidden here: no other crate sees its types. Around it,
//! this crate keeps the clients' requests until they have an outcome, answers linearizable reads,
//! and bounds the log and all queues.
//!
//! # Inputs and outputs
//!
//! The crate has no clock, I/O, threads, randomness or `async`. A driver calls [`Replica::step`]
//! with each [`Input`], named for an event, and then performs the [`Output`]s of
//! [`Replica::outputs`], named for an action. The server's driver has threads and sockets. The
//! simulator's has virtual time, and replays a run from its seed.
//!
//! ```text
//!  Tick, Message, Request, Persisted, Applied               Send, Persist, Apply, Read, Answer
//!       driver ──────────────► Replica::step ──► Replica::outputs ──────────────► driver
//!                                      │  ▲
//!                       raft-rs, the end of the log, waiting requests
//! ```
//!
//! **Durability is an input.** A member that votes, or acknowledges an append, promises never to
//! forget the vote or the entries. So the replica withholds such a message until
//! [`Input::Persisted`] reports that the matching write is durable.
//!
//! # A write
//!
//! 1. A request arrives at some member and waits there. The member proposes it in its own
//!    session, so that it takes effect once, however often it's proposed. A write that the client
//!    may repeat, such as a `ONCE`, also has an id in the client's session.
//! 2. If the member is the leader, it appends the proposal to its log. Otherwise, it forwards the
//!    proposal to the leader. A forwarded proposal can get lost, so the member forwards it again if
//!    there's no outcome in time, or if the leader says that it had no room.
//! 3. The leader sends the entry to its followers while its own disk writes it ([`Output::Send`],
//!    [`Output::Persist`]). Each follower acknowledges the entry once its own disk has it.
//! 4. Once a majority has the entry on disk, it's committed. Followers learn that from the leader's
//!    next message. The follower that forwarded the proposal gets such a message at once.
//! 5. Each member applies the entry ([`Output::Apply`]). The outcome comes back as
//!    [`Input::Applied`], and the member with the waiting request answers it.
//!
//! A request that has no outcome at its deadline is answered as *unknown* if it was proposed, and
//! as *not executed* if it never was.
//!
//! # A read
//!
//! Reads need no log entry. The member asks the leader for its commit index, and the leader
//! confirms with a majority that it still leads (ReadIndex, section 6.4 of the [thesis]). Once the
//! member has applied the log up to that index, it reads its own copy ([`Output::Read`]). There are
//! no leases, so no clock has to be right.
//!
//! # The log and snapshots
//!
//! A log that exceeds its size limit is trimmed to half the limit. While a follower needs older
//! entries, the leader keeps them until the log exceeds four times its limit. After that, the
//! follower gets a snapshot of the state instead ([`Output::SendSnapshot`]). Only the newest
//! entries are in memory. Older ones are read from disk for followers that need them
//! ([`Output::ReadLog`]).
//!
//! # Differences from the paper
//!
//! - A member that lost its leader first asks whether it could win an election (PreVote), and a
//!   leader that hears from no majority steps down (CheckQuorum; thesis, sections 9.6 and 6.2). So
//!   a member with a bad connection doesn't disturb the others.
//! - A leader needn't wait for its own disk. An entry is committed and applied once the disks of
//!   any majority have it.
//! - A leader makes way for another voter if it can't replicate, if its disk hangs, or if it stays
//!   several times slower than that voter would be ([`health`]).
//! - The leader stamps each entry with the cluster clock, which follows a majority of the
//!   servers' clocks, and never goes back. Keys and sessions expire by this clock, so they
//!   expire at the same entry on every member.
//!
//! # Modules
//!
//! | module | contents |
//! | --- | --- |
//! | [`io`] | all inputs and outputs |
//! | `replica` | the state of a member, a handler for each input, the ready loop of raft-rs |
//! | `requests` | this member's writes without an outcome, and writes forwarded by other members |
//! | `read_index` | linearizable reads |
//! | [`reconciler`] | chooses the next change of the membership |
//! | [`health`] | probes of links and disks, the health of the group, and when a leader resigns |
//! | `log` | the newest log entries in memory, pending disk writes, and the rule for trimming |
//! | `clock` | the cluster clock |
//! | `apply_lag` | how long committed entries wait to be applied |
//! | `commit_notifier` | notifies members of a commit at once if their clients wait for it |
//! | `disk_space` | whether the cluster has disk space for more data |
//! | `split` | the leader's steps of a split, and a new server's way into the child |
//! | [`gossip`], `gossiper`, `topology` | messages between shards; the resulting map |
//! | `metadata` | copies users, functions and settings, and finds the shards that lack them |
//! | [`message`] | the messages between members |
//!
//! [Raft paper]: https://raft.github.io/raft.pdf
//! [thesis]: https://github.com/ongardie/dissertation

#![warn(clippy::missing_errors_doc)]

mod apply_lag;
mod clock;
mod commit_notifier;
mod config;
mod convert;
mod disk_space;
mod empty_entries;
pub mod gossip;
mod gossiper;
pub mod health;
pub mod io;
mod leadership;
mod log;
pub mod message;
mod metadata;
mod read_index;
pub mod reconciler;
mod replica;
mod requests;
mod seed;
mod sharding;
mod split;
mod status;
mod topology;

pub use apply_lag::LONG_WRITE_MS_MIN;
pub use config::{Config, Restored};
pub use gossip::{Gossip, MetadataGossip, Readiness, Transfer};
pub use health::{Condition, Fault, Health, MemberHealth, Part, Slowness, StepDownReason};
pub use io::{
    Answer, DiskSpace, Input, LogRead, NotExecuted, Outage, Output, Persist, Read, Recipient, Request,
    Ticket, Unknown,
};
pub use log::flush_threshold;
pub use message::{HardState, Message, MessageKind, SnapshotMeta};
pub use replica::Replica;
pub use status::{ApplyState, Role, Status};
pub use topology::{Masters, Topology};
