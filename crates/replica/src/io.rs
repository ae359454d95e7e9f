//! The inputs and outputs of a [`Replica`](crate::Replica).

use std::{sync::Arc, time::Duration};

use pontoon_kv::{
    Applied, Change, ClusterTime, Command, CostlyFailure, Credentials, DiskSpace, Entry, Guard, Index,
    Members, NodeId, Outcome, Principal, Refusal, Reply, Seq, SessionId, Slot, Term, WaitKey, WriteId,
    WriteKind, registry::CHANGES_METADATA,
};
use pontoon_resp::cluster::SlotRange;

use crate::{
    Gossip, Overload,
    message::{HardState, Message, SnapshotMeta},
};

/// Identifies a waiting request. The driver chooses a new ticket for each request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket(pub u64);

impl Ticket {
    /// The ticket of the replica's own requests. The driver must not use it.
    pub const RESERVED: Ticket = Ticket(u64::MAX);
}

/// The source of a request. The log records its user, and its earlier failures decide the step
/// limit of a write.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Sender {
    /// Identifies the client's connection on this server.
    pub connection: u32,
    /// The user that the connection is authenticated as.
    pub user: Principal,
}

/// A client's request, for [`Input::Request`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Request {
    /// A command from an ordinary Redis client, which has no session. The replica proposes writes
    /// in the server's own session, in arrival order.
    Plain(Command),
    /// A read that must observe the same client's earlier, still unanswered writes. It goes through
    /// the log behind those writes, so the client doesn't have to wait for their answers.
    LoggedRead(Command),
    /// A logged read or a plain write that may be [deferred](Refusal::Deferred). A
    /// [chained](Guard::Chained) one must be the next input after its client's previous request.
    Guarded(Guard, Command),
    /// A possibly stale read that involves no other member. It observes every entry that this
    /// member knows to be committed. Without a leader, it waits like any other read.
    LocalRead(Command),
    /// Like [`Request::LocalRead`], but also observes every write that was acknowledged more than a
    /// second ago. A member without such a recent read index asks for one, as for any other read.
    RecentRead(Command),
    /// A blocked client's linearizable read, which doesn't [follow writes](Read::follows_writes).
    /// They wake the client anyway, and on a busy queue, each job would cost another commit.
    BlockedRead(Command),
    /// Waits like a linearizable read, but executes nothing. The answer is [`Answer::ReadIndex`].
    ReadIndex,
    /// A read that [may overtake](Read::may_overtake) others.
    UnorderedRead {
        /// The read-only command to execute.
        command: Command,
        /// Whether the read may be as stale as a [`Request::RecentRead`].
        is_recent: bool,
    },
    /// A write that consumes data for a blocking command such as `BLPOP`. The data would be lost if
    /// the client missed the reply, so once the write is proposed, its deadline is suspended until
    /// [`Input::ClientLeft`].
    Take(Command),
    /// A `ONCE` command, a proxy's write, or a read before a proxy's write. It's proposed like a
    /// plain write, but takes effect exactly once however often the client retries it on any
    /// server. The answer describes only this attempt, not other attempts with the same id.
    ///
    /// A read wrapped in `ONCE` runs outside the session, because reading twice is harmless. A
    /// proxy's read is a [trial](Guard::Trial), because its reply is stored.
    WithId(Box<WriteId>, Command),
    /// Opens a client session. On success, the answer is [`Answer::Opened`].
    OpenSession {
        /// 63 random bits from the driver, so that the session's id can't be guessed.
        random: u64,
        /// The credentials of the session's owner.
        owner: Credentials,
    },
    /// Keeps a session alive, if this user owns it.
    KeepAliveSession(SessionId, Principal),
    /// Closes a session, if this user owns it.
    CloseSession(SessionId, Principal),
    /// Changes the cluster's members or settings.
    Change(Change),
    /// Waits until every shard has this member's [cluster metadata](pontoon_kv::Metadata). The
    /// reply is an array of the shards that didn't confirm in time, so an empty array means
    /// success.
    AwaitShards {
        /// The longest time to wait in milliseconds, capped at the request timeout.
        patience_ms: u64,
    },
}

const _: () = assert!(size_of::<Request>() <= 128, "each move of a larger request calls memcpy");

impl Request {
    /// Creates the request for `ONCE session seq ack command`, as sent by `user`.
    pub fn once(user: Principal, session: SessionId, seq: Seq, ack: Seq, command: Command) -> Request {
        Request::WithId(
            WriteId { session, seq, ack, kind: WriteKind::Unordered, sender: user.into() }.into(),
            command,
        )
    }

    /// Whether this is a `ONCE` command.
    pub fn is_once(&self) -> bool {
        matches!(self, Request::WithId(write_id, _) if write_id.kind == WriteKind::Unordered)
    }

    /// Returns the request's command, or `None` if it has none.
    #[inline]
    pub fn command(&self) -> Option<&Command> {
        match self {
            Request::Plain(command)
            | Request::LoggedRead(command)
            | Request::Guarded(_, command)
            | Request::LocalRead(command)
            | Request::RecentRead(command)
            | Request::BlockedRead(command)
            | Request::UnorderedRead { command, .. }
            | Request::Take(command)
            | Request::WithId(_, command) => Some(command),
            _ => None,
        }
    }

    /// Whether the request changes the cluster metadata (users, functions or settings).
    #[inline]
    pub fn changes_metadata(&self) -> bool {
        match self {
            Request::Plain(command) | Request::WithId(_, command) => {
                command.parts().iter().any(|part| part.spec().has(CHANGES_METADATA))
            }
            Request::Change(change) => change.changes_metadata(),
            _ => false,
        }
    }

    /// Whether a server refuses the request while the disks are full, because it needs space for
    /// its data or for its stored reply. The state machine decides about one that may drain a
    /// queue.
    pub fn stores_data(&self) -> bool {
        let keeps_reply = self.is_once();
        self.command().is_some_and(|command| {
            let stores_reply = keeps_reply && !command.is_read() && command.values() > 0;
            (command.stores_data() || stores_reply) && !command.may_consume()
        })
    }
}

/// A read that can be executed now, because this member has applied the log up to the read index.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Read {
    /// The ticket of the client's request.
    pub ticket: Ticket,
    /// The read-only command to execute.
    pub command: Command,
    /// The tick at which the replica stops waiting and answers that the read was not executed.
    /// Return this tick in [`Input::ReadsBegun`].
    pub deadline: u64,
    /// Whether the read needn't wait for the earlier reads of its connection.
    pub may_overtake: bool,
    /// Whether the read waits for the writes of its keys that arrived before it.
    pub follows_writes: bool,
    /// See [`Sender::connection`].
    pub connection: u32,
}

impl Read {
    /// Creates a read that waits only for its read index.
    pub fn new(ticket: Ticket, command: Command, deadline: u64) -> Read {
        Read { ticket, command, deadline, may_overtake: false, follows_writes: false, connection: 0 }
    }
}

/// When a request got its read index. The request arrived at `clock` minus `delay` at the latest,
/// unless the cluster clock has run slow in between.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RoundTime {
    /// The leader's clock when the request's ReadIndex round reached it, or 0 if that is unknown.
    pub clock: ClusterTime,
    /// The time from the request's arrival to the start of that round. It's long in an election.
    pub delay: Duration,
}

/// An event for [`Replica::step`](crate::Replica::step).
#[derive(Debug)]
pub enum Input {
    /// The server's clocks. If several inputs arrive together, step this one first.
    Clock {
        /// Unix time in milliseconds. It may be wrong, and may go back.
        unix_ms: u64,
        /// Monotonic time in microseconds, from an arbitrary origin.
        uptime_us: u64,
    },
    /// A tick of the driver's clock has passed ([`Config::tick_ms`](crate::Config)). Some ticks
    /// [may be deferred](crate::Replica::deferrable_ticks).
    Tick,
    /// A message has arrived from another member.
    Message(Message),
    /// More of a [bulk](crate::MessageKind::is_bulk) message has arrived, but not all of it. Report
    /// this a few times in each election timeout, so that a slow link doesn't count as broken.
    Receiving {
        /// The sender.
        from: NodeId,
        /// The number of bytes received so far.
        bytes: u64,
    },
    /// A latency sample for the state disk. Report this a few times per election timeout.
    StateDisk {
        /// The duration of the latest probe, or the age of a stuck operation, in microseconds.
        delay_us: u64,
    },
    /// The state machine has been working on one batch of entries for at least
    /// [`LONG_WRITE_MS_MIN`](crate::LONG_WRITE_MS_MIN), and is still making progress. Report this
    /// before each tick for as long as it's true, but never while the batch is blocked on a disk.
    LongWrite,
    /// Whether this server has clients that wait for other clients' writes, such as subscribers. If
    /// so, the leader tells this member of each commit at once, not with the next heartbeat.
    Listening(bool),
    /// A client's request. Within the request timeout, the replica answers it with
    /// [`Output::Answer`], or hands it to the driver as [`Output::Read`]. Only a proposed
    /// [`Request::Take`] may wait longer, or any proposed request during an [`Input::LongWrite`].
    Request(Ticket, Sender, Request),
    /// The client of this [`Request::Take`] is gone, so the request timeout applies again.
    ClientLeft(Ticket),
    /// All [`Persist`]s up to this number are durable.
    Persisted(u64),
    /// The [costly failures](pontoon_kv::Machine::costly_failures) in a batch of entries. Report
    /// them before that batch's [`Input::Applied`].
    CostlyFailures(Vec<CostlyFailure>),
    /// The [deferred writes](pontoon_kv::Machine::deferred_writes) after a batch of entries. Report
    /// them before that batch's [`Input::Applied`].
    DeferredWrites(Vec<Command>),
    /// The state machine has applied the entries of [`Output::Apply`] up to `index`.
    Applied {
        /// The last entry applied.
        index: Index,
        /// The outcomes of the applied proposals, in order.
        outcomes: Vec<(WaitKey, Outcome)>,
        /// Cluster time at which the state machine will have data to remove, such as an expired key
        /// ([`Machine::next_work`](pontoon_kv::Machine::next_work)). Data is removed only when an
        /// entry is applied, so an idle leader then appends an empty entry.
        next_work: Option<ClusterTime>,
        /// The value of [`Machine::has_overdue_keys`](pontoon_kv::Machine::has_overdue_keys).
        has_overdue_keys: bool,
        /// The value of [`Machine::slow_steps`](pontoon_kv::Machine::slow_steps).
        slow_steps: u64,
    },
    /// The driver has begun to execute reads in the background. These are their tickets and
    /// deadlines. The replica answers a read at its deadline, unless [`Input::ReadsDone`] comes
    /// first.
    ReadsBegun(Vec<(Ticket, u64)>),
    /// The answers of background reads. The replica drops answers that come too late.
    ReadsDone(Vec<(Ticket, Answer)>),
    /// Background reads that involve a key too close to its expiry for the local clock to judge.
    /// The replica has them repeated after a new log entry, whose timestamp decides.
    ReadsUndecided(Vec<(Ticket, Command)>),
    /// The member records. Report them after the start, and after each change.
    Members(Arc<Members>),
    /// Propose this change of the cluster's members. It needs no answer, because the member records
    /// show the result.
    Propose(Change),
    /// Gossip from another server: either a request, or a response to [`Output::Gossip`].
    Gossip(Box<Gossip>),
    /// Start gossiping with these peer addresses. A restored shard needs this because it doesn't
    /// know the other shards' servers.
    Meet(Vec<String>),
    /// Transfer leadership to this member, or to the best candidate if `None`. A follower forwards
    /// the request to its leader, but ignores `None`.
    Transfer(Option<NodeId>),
    /// The free space on this server's disks has changed.
    DiskSpace(DiskSpace),
    /// The response to [`Output::ReadLog`].
    LogRead(LogRead),
    /// The state is durable up to this index, so a restart doesn't need the log up to there.
    StateDurable(Index),
    /// The response to [`Output::BuildSnapshot`]: the driver has pinned a view of the state.
    SnapshotBuilt {
        /// The follower that the snapshot is for.
        to: NodeId,
        /// The position of the view.
        meta: SnapshotMeta,
    },
    /// The transfer of a snapshot has ended.
    SnapshotSent {
        /// The follower that the snapshot was sent to.
        to: NodeId,
        /// Whether the follower has received all of it.
        ok: bool,
    },
    /// A complete snapshot has arrived and is durable. The message is the one from
    /// [`Output::SendSnapshot`]. If the replica still needs the snapshot,
    /// [`Output::InstallSnapshot`] follows. Otherwise, the driver drops the snapshot when the next
    /// one arrives.
    SnapshotReceived(Message),
    /// The snapshot of [`Output::InstallSnapshot`] is now the state.
    SnapshotInstalled(SnapshotMeta),
    /// A member can't be reached at the moment.
    Unreachable(NodeId),
    /// A member has probably stopped: its peer port refuses connections, and it has no connection
    /// to this server. Repeat this while it's true.
    PortClosed(NodeId),
    /// The bulk connection to this member is up again, and earlier messages may have been lost.
    Reconnected(NodeId),
    /// Another member claims that this server was removed from the cluster. The claim may be
    /// forged, so it expires unless this input is repeated about once a second.
    Removed,
    /// A later recovery or restore has replaced this shard. The driver must have authenticated it,
    /// because this ends the member's service for good. After [`Outage::Superseded`], the driver
    /// must also repeat this input at every start.
    Superseded,
    /// The server is about to stop: hand over leadership, and refuse new requests, except for
    /// reports of its subscribers.
    Stop,
    /// The server is stopping immediately: answer all waiting requests.
    Abandon,
}

/// Entries from the log on disk.
#[derive(Debug)]
pub struct LogRead {
    /// The first index that [`Output::ReadLog`] asked for.
    pub low: Index,
    /// The entries from `low` on. Empty if they have been trimmed since.
    pub entries: Vec<Entry>,
}

/// An action for the driver, from [`Replica::outputs`](crate::Replica::outputs).
///
/// Outputs of different kinds can be performed in parallel and in any order.
#[derive(Debug)]
pub enum Output {
    /// Send these messages. Raft tolerates lost, late, repeated and reordered ones, but is fastest
    /// if a member gets them in order.
    Send(Vec<Message>),
    /// Make these writes durable **in order**, then report [`Input::Persisted`].
    Persist(Persist),
    /// Apply these entries **in order**, then report [`Input::Applied`].
    Apply(Vec<Entry>),
    /// Execute these reads on the current state or a later one. Either answer the clients at once,
    /// or report [`Input::ReadsBegun`] at once and [`Input::ReadsDone`] later.
    Read(Vec<Read>),
    /// Deliver these answers to the waiting clients.
    Answer(Vec<(Ticket, Answer)>),
    /// Read at least one entry from the log on disk, then report [`Input::LogRead`].
    ReadLog {
        /// The first entry.
        low: Index,
        /// The index after the last entry.
        high: Index,
        /// Approximate maximum size of the entries.
        bytes_max: u64,
    },
    /// Pin a view of the state, for a snapshot to this follower. Release an earlier view for the
    /// same follower. Then report [`Input::SnapshotBuilt`].
    BuildSnapshot {
        /// The follower that needs the snapshot.
        to: NodeId,
    },
    /// Release the view that was pinned for this follower.
    ReleaseSnapshot {
        /// The follower whose view is no longer needed.
        to: NodeId,
    },
    /// Send the follower this message and then the contents of its pinned view. Report
    /// [`Input::SnapshotSent`] at the end. The follower's driver reports
    /// [`Input::SnapshotReceived`].
    SendSnapshot(Message),
    /// Abort the transfer to this follower, if any, and release its view. No report is needed.
    CancelSnapshot {
        /// The follower whose snapshot is outdated.
        to: NodeId,
    },
    /// Durably replace the state with the received snapshot, after all earlier `Apply`s. Then
    /// report [`Input::SnapshotInstalled`].
    InstallSnapshot(SnapshotMeta),
    /// Make the state durable up to the last applied entry, then report [`Input::StateDurable`].
    FlushState,
    /// Send the gossip to these servers. Each answers with
    /// [`Replica::answer_to`](crate::Replica::answer_to). Gossip may be lost, late or repeated.
    Gossip {
        /// The recipients. Never empty.
        to: Vec<Recipient>,
        /// The message to send to each recipient.
        gossip: Box<Gossip>,
    },
}

/// A server that gets [`Gossip`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Recipient {
    /// A member of this shard, reached at the same address as its Raft messages. The address in its
    /// record may be stale, because a server that has stopped for a split applies no updates.
    Member(NodeId),
    /// The server at this peer address, of any shard.
    Address(String),
}

/// An atomic write to the log and the hard state.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Persist {
    /// Number of this write, counted from 1. Return it in [`Input::Persisted`].
    pub number: u64,
    /// Whether the replica waits for this write. If not, the driver may delay the write until the
    /// next write with `sync`.
    pub sync: bool,
    /// If set, empty the log before making the other changes. The next entry follows this position,
    /// which is the last entry included in the state.
    pub reset_to: Option<(Index, Term)>,
    /// The new hard state, or `None` if it's unchanged.
    pub hard_state: Option<HardState>,
    /// Entries to append. They replace all existing entries from the first new index on.
    pub entries: Vec<Entry>,
    /// After the other changes, remove the entries up to this position.
    pub trim_to: Option<(Index, Term)>,
}

impl Persist {
    /// Whether this write changes nothing, and only tests that the disk of an idle log works.
    pub fn is_probe(&self) -> bool {
        *self == Persist { number: self.number, sync: true, ..Persist::default() }
    }

    /// Returns the write that resets a log which ends before the last applied entry. A crash can
    /// leave such a log: during the installation of a snapshot, or after a flush of the state with
    /// entries that weren't in the log yet.
    ///
    /// The last applied entry may have a later term than the hard state in `known`. This member
    /// can't have voted in that term, because a vote is durable before it's sent.
    pub fn continue_state(applied: &Applied, known: HardState) -> Persist {
        let vote = if applied.term > known.term { NodeId(0) } else { known.vote };
        let term = known.term.max(applied.term);
        let commit = known.commit.max(applied.index);
        Persist {
            sync: true,
            reset_to: Some((applied.index, applied.term)),
            hard_state: Some(HardState { term, vote, commit }),
            ..Persist::default()
        }
    }
}

/// The replica's result for a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer {
    /// The command was executed exactly once, with this reply.
    Reply(Reply),
    /// This member has applied the log up to the read index of a [`Request::ReadIndex`].
    ReadIndex {
        /// Every write that was acknowledged before the request is at or below this index.
        index: Index,
        /// When the index was taken.
        time: RoundTime,
        /// The slots that the shard owns now.
        slots: SlotRange,
    },
    /// A session was opened with this id.
    Opened(SessionId),
    /// The session was kept alive or closed, or the change was made.
    Done,
    /// The request wasn't executed, and never will be.
    NotExecuted(NotExecuted),
    /// The request may have been executed, or may still be. Repeating the request is safe only in a
    /// client's session.
    Unknown(Unknown),
}

impl Answer {
    /// Creates the answer to a request whose slot belongs to another shard.
    pub fn moved(slot: Slot) -> Answer {
        Answer::NotExecuted(NotExecuted::Refused(Refusal::Moved(slot)))
    }
}

/// The reason why a request certainly had no effect.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NotExecuted {
    /// The request has timed out on a member without a leader.
    NoMajority,
    /// The request timed out for some other reason, such as a slow disk or link.
    TimedOut,
    /// The server is overloaded.
    Busy(Overload),
    /// The replies to the client's earlier reads take too much memory. The driver repeats the read
    /// once the client has received some of those replies. Clients never see this reason.
    Postponed,
    /// The server is shutting down.
    Stopping,
    /// This member can't serve clients, but another member might.
    OutOfService(Outage),
    /// The shard was restored and hasn't received the current cluster metadata yet.
    Rejoining,
    /// No server in shard 0 accepted the cluster metadata change.
    NoOwner,
    /// The state machine refused the request, or would have because of the feature level.
    Refused(Refusal),
}

/// The reason why a member is [out of service](crate::Replica::outage).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outage {
    /// The member has had no leader for a request timeout.
    CutOff,
    /// The member was removed from the cluster.
    Removed,
    /// The member drops entries, because its disk is full.
    DiskFull,
    /// The member's data differs from that of a working quorum. It still takes admin requests.
    Outvoted,
    /// A later recovery or restore has replaced the member's shard.
    Superseded,
}

/// The reason why the outcome of a request is unknown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unknown {
    /// There was no outcome within the request timeout.
    TimedOut,
    /// The request may have been executed in entries that a snapshot replaced. Snapshots contain no
    /// replies.
    Missed,
    /// The server stopped before there was an outcome.
    Stopping,
}
