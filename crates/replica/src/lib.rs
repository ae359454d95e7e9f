//! One member of a Raft group, implemented as a deterministic state machine.
//!
//! A group is a set of members that replicate the same data, and clients may connect to any of
//! them. The members elect a leader, which orders all writes in a replicated log. A write is
//! *committed* once a quorum (a majority of the voters) has stored its log entry. Each member then
//! applies the write to its own copy, so the data survives as long as a quorum does.
//!
//! This crate makes all of a member's decisions. Consensus comes from TiKV's raft-rs, an
//! implementation of the [Raft paper], whose types don't appear in our API. On top of raft-rs, the
//! crate tracks client requests until they have an outcome, serves linearizable reads, and bounds
//! the size of the log and of every queue.
//!
//! # Inputs and outputs
//!
//! The crate uses no clock, I/O, threads, randomness or `async`. A driver passes each event to
//! [`Replica::step`] as an [`Input`], and then performs the [`Output`]s that [`Replica::outputs`]
//! returns. The server's driver uses real threads and sockets. The simulator's driver uses virtual
//! time, so it can replay any run from its seed.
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
//! # The write path
//!
//! 1. A member queues the request and proposes it in the member's own session, so it takes effect
//!    exactly once however often it's proposed. A write that the client may retry, such as a
//!    `ONCE`, also carries an id from the client's session.
//! 2. A leader appends the proposal to its log, and any other member forwards it to the leader.
//!    Forwarded proposals can be lost, so the member resends a proposal if no outcome arrives in
//!    time or the leader reports that it had no room.
//! 3. The leader replicates the entry while writing it to its own disk ([`Output::Send`],
//!    [`Output::Persist`]). Each follower acknowledges the entry once it's durable.
//! 4. The entry is committed when a quorum has stored it. Followers learn this from the leader's
//!    next message. The follower that forwarded the proposal is notified immediately, or commits
//!    the entry by itself if it and the leader are a quorum and have both stored it.
//! 5. Every member applies the entry ([`Output::Apply`]). The outcome comes back as
//!    [`Input::Applied`], and the member that holds the request answers the client.
//!
//! A request that has no outcome at its deadline is answered as *unknown* if it was proposed, and
//! as *not executed* if it never was.
//!
//! # The read path
//!
//! Reads don't need a log entry. The member asks the leader for its commit index, and the leader
//! confirms its leadership with a quorum (ReadIndex, section 6.4 of the [thesis]). Once the member
//! has applied the log up to that index, it reads its local copy ([`Output::Read`]). There are no
//! leader leases, so correctness doesn't depend on clocks. The read index also covers the entries
//! that a follower may have committed by itself.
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
//! - A member that loses its leader first asks whether it could win an election (PreVote), and a
//!   leader that stops hearing from a quorum steps down (CheckQuorum; thesis, sections 9.6 and
//!   6.2). This keeps a poorly connected member from disrupting the group.
//! - A leader doesn't wait for its own disk. An entry is committed and applied as soon as any
//!   quorum has stored it.
//! - A follower may commit an entry before its leader does, once the leader has announced that its
//!   own disk has the entry.
//! - A leader resigns in favor of another voter if it can't replicate, if its disk stops
//!   responding, or if it stays several times slower than that voter ([`health`]).
//! - The leader stamps each entry with the cluster clock, which tracks a majority of the servers'
//!   clocks and never goes backward. Keys and sessions expire by this clock, so they expire at the
//!   same entry on every member.
//!
//! # Modules
//!
//! | module | contents |
//! | --- | --- |
//! | [`io`] | all inputs and outputs |
//! | `replica` | the input handlers and the raft-rs ready loop, which connect the modules below |
//! | `leadership` | election timeouts, and which members are responsive |
//! | `requests` | this member's pending writes and their step limits, and forwarded writes |
//! | `gate` | keeps proposals that need a later feature level out of the log |
//! | `read_index` | linearizable reads |
//! | [`reconciler`] | chooses the next membership change |
//! | [`health`] | probes of links and disks, the health of the group, and when a leader resigns |
//! | `log` | the newest log entries in memory, pending disk writes, and the rule for trimming |
//! | `clock` | the cluster clock |
//! | `apply_batch` | committed entries that a follower without clients applies together |
//! | `apply_lag` | how long committed entries wait to be applied |
//! | `empty_entries`, `expiry_pace` | when a leader appends entries that remove data |
//! | `commit_notifier` | notifies members of a commit at once if their clients wait for it |
//! | `follower_commit` | the leader's announcements, and the floor that they set for reads |
//! | `disk_space` | whether the cluster has disk space for more data |
//! | `standby` | the lag of a standby, and the pauses between its snapshots |
//! | `sharding` | a member's view of other shards, built from the next three rows |
//! | `split` | both sides of a split: the parent's leader and the new servers |
//! | [`gossip`], `gossiper`, `topology` | messages between shards, and the resulting shard map |
//! | `metadata` | propagates cluster metadata, and finds the shards that are missing a change |
//! | [`message`] | the messages between members |
//!
//! [Raft paper]: https://raft.github.io/raft.pdf
//! [thesis]: https://github.com/ongardie/dissertation

#![warn(missing_docs, clippy::missing_errors_doc)]

mod apply_batch;
mod apply_lag;
mod clock;
mod commit_notifier;
mod config;
mod convert;
mod disk_space;
mod empty_entries;
mod expiry_pace;
mod follower_commit;
mod gate;
pub mod gossip;
mod gossiper;
pub mod health;
pub mod io;
mod leadership;
mod log;
pub mod message;
mod metadata;
mod overload;
mod read_index;
pub mod reconciler;
mod replica;
mod requests;
mod seed;
mod sharding;
mod split;
mod standby;
mod status;
mod topology;

pub use apply_lag::LONG_WRITE_MS_MIN;
pub use config::{Config, Restored};
pub use gate::needed_level;
pub use gossip::{Gossip, MetadataGossip, Readiness, Transfer};
pub use health::{Condition, Fault, Health, MemberHealth, Part, Slowness, StepDownReason};
pub use io::{
    Answer, Input, LogRead, NotExecuted, Outage, Output, Persist, Read, Recipient, Request, RoundTime,
    Sender, Ticket, Unknown,
};
pub use log::flush_threshold;
pub use message::{HardState, Message, MessageKind, SnapshotMeta};
pub use overload::Overload;
pub use pontoon_kv::DiskSpace;
pub use read_index::{KeyHash, key_hashes, written_key_hashes};
pub use replica::Replica;
pub use status::{ApplyState, Role, Status};
pub use topology::{Masters, Topology, identify};
