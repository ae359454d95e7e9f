//! Exactly-once execution: sessions remember requests in order to detect duplicates. The design
//! builds on section 6.3 of Ongaro's dissertation, "Consensus: Bridging Theory and Practice".
//!
//! Only an [`Open`](crate::Proposal::Open) proposal creates a session. A request that names an
//! unknown session is refused. A session expires after it has been idle for
//! [`session_ttl_ms`](crate::Limits::session_ttl_ms) of cluster time. Keep-alives and accepted
//! requests count as use. A user can open only a [share](is_within_share) of
//! [`sessions_max`](crate::Limits::sessions_max), and no open session is evicted.
//!
//! **A client's session belongs to the user who opened it,** and ends when that user is deleted.
//! For anyone else, it doesn't exist. A proxy opens its sessions with a [`Grant`], and lends them
//! to its clients: a write then needs that grant, and may come from any user. The stored replies
//! belong to that **borrower**, so another user's write must acknowledge all of them.
//!
//! A session's id has 63 random bits, XORed with the log index and the position of the proposal
//! that opened the session. The random bits make the id unique among clusters, and hard to guess.
//! The position gives a delayed duplicate of the proposal its own session. Otherwise, the duplicate
//! could reopen a closed or expired session, whose requests could then be executed twice.
//!
//! **A client session** accepts requests in any order within a window. It keeps the replies to all
//! executed requests from `floor` on, which starts at 1. For a request (seq, ack):
//!
//! 1. seq < floor: `Stale`.
//! 2. seq is recorded: the recorded reply.
//! 3. seq >= max(floor, ack) + window: `OutsideWindow`.
//! 4. Otherwise, the request is executed, and its reply is recorded.
//!
//! Unless the request was refused, the floor then rises to ack, and the replies below it are
//! removed. A refused request changes nothing, and doesn't keep the session alive, because the
//! sender may not own the session. If the recorded replies of this session or of its user take
//! too much memory, new requests with seq > max(floor, ack) are refused as `OutsideWindow`.
//!
//! **A server session** accepts requests strictly in order, and keeps no replies. It keeps `next`,
//! which starts at 1. For a request (seq, ack):
//!
//! 1. ack > next: next = ack. The skipped requests are never executed.
//! 2. seq < next: `Stale`.
//! 3. seq > next: `Gap`.
//! 4. Otherwise, the request is executed, and next = seq + 1.
//!
//! **A write with a [`WriteId`]** belongs to two sessions. The proposing server's session
//! deduplicates that server's proposals and orders the write among its other writes. The client
//! session deduplicates the client's retries, whichever server they reach. Both `ONCE` and proxies
//! use client sessions only in this way.
//!
//! A proxy's writes are [ordered](WriteKind::Ordered). Unless seq is recorded, three more rules are
//! checked first, so that a connection's writes take effect in order or not at all:
//!
//! 1. A higher seq is recorded: `Stale`.
//! 2. `after` is neither recorded nor acknowledged: `OutsideWindow`.
//! 3. The last record is that of a [deferred](crate::Guard) read, and isn't acknowledged:
//!    `OutsideWindow`. That record also keeps a late copy of the read from succeeding.
//!
//! If the client's session refuses the write, the outcome is
//! [`IdRefused`](crate::Outcome::IdRefused). The server's session has accepted the write by
//! then, and continues with the next one.
//!
//! A write for a slot of another shard is refused as `Moved`, unless its reply is recorded. That
//! changes nothing in the client's session. For a `ONCE`, `Moved` takes precedence over
//! `SessionUnknown`, because a library may send it to a shard that has never had the session.
//!
//! **A new shard** starts with a copy of its parent's sessions, and closes those that nobody can use
//! there: the servers', and the proxies' unless they hold a pop that it may have to requeue. It
//! can't tell which of the others are still needed, so these **inherited** sessions don't count
//! toward its limit.
//!
//! A request for one kind of session that names a session of the other kind is refused, as if
//! there were no such session.

mod credentials;
mod record;
mod shares;
mod table;

use std::collections::VecDeque;

use bytes::Bytes;
pub use credentials::{Credentials, Grant, Principal, ProxyId};
pub use shares::{is_within_share, spare_for};
pub(crate) use table::{Sessions, Use};

use crate::{
    ClusterTime, Command, CommandError, FeatureLevel, Index, Proposals, Reader, Refusal, Reply, Seq,
    SessionId, SessionKind, StoreError, WriteId, WriteKind,
    codec::Encoding,
    commands::requeue::Pop,
    data::{overlay::Overlay, record::Chunked},
    store::layout::corrupt,
};

/// Maximum size of a reply in the session's record. Longer replies are stored in chunks, so they're
/// written only once, and not each time the record changes.
const REPLY_INLINE_BYTES_MAX: usize = 128;
/// Like [`REPLY_INLINE_BYTES_MAX`], if the session has no other unacknowledged reply. Such a reply,
/// typically a popped job, is usually gone when the record changes next. In chunks, every replica
/// would have to write it separately and reap it later.
const SOLE_REPLY_INLINE_BYTES_MAX: usize = 1024;

/// Cost of removing a long reply, in addition to the number of its chunks.
const LARGE_REPLY_COST: u32 = 16;
/// Maximum size of a session's recorded replies: 64 MiB. A client that exceeds this limit has to
/// acknowledge some replies before it can continue. The window bounds their number.
const REPLY_CHUNKS_MAX: u32 = 16 << 10;

/// A session. It takes [`SESSION_BYTES`] of memory, and [`RECORD_BYTES`] for each recorded reply.
/// Replies other than nil and numbers take their own size in addition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Session {
    /// Time of the last use.
    active: ClusterTime,
    /// Whether the session differs from its stored record.
    dirty: bool,
    /// Whether this is a client's session that was opened in an ancestor of this shard.
    is_inherited: bool,
    kind: Kind,
}

impl SessionId {
    const POSITION_BITS: u32 = 16;

    /// Id of the session that is opened by the proposal at this position in the log.
    pub(crate) fn new(random: u64, index: Index, position: usize) -> SessionId {
        const { assert!(Proposals::PROPOSALS_MAX <= 1 << SessionId::POSITION_BITS) };
        let place = index.0 << SessionId::POSITION_BITS | position as u64;
        SessionId((random ^ place) & i64::MAX.cast_unsigned())
    }
}

impl Session {
    /// Whether the session has this kind and this owner. Owners need no grant to manage a session.
    fn is(&self, kind: SessionKind) -> bool {
        match (&self.kind, kind) {
            (Kind::Client(client), SessionKind::Client(sender)) => client.owner == sender.user,
            (own, kind) => matches!((own, kind), (Kind::Server(_), SessionKind::Server)),
        }
    }
}

const SESSION_BYTES: usize = size_of::<Session>();
const RECORD_BYTES: usize = size_of::<Record>();
const _: () = assert!(SESSION_BYTES <= 80 && RECORD_BYTES <= 24, "100 000 idle sessions are to fit 20 MB");

#[derive(Debug, Clone, PartialEq, Eq)]
enum Kind {
    Client(Client),
    Server(Server),
}

/// A client's session. Invariant: `records` ascend by seq and none is below `floor`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Client {
    window: u32,
    /// Cost of the recorded replies that are stored in chunks.
    reply_cost: u32,
    floor: Seq,
    records: VecDeque<Record>,
    owner: Principal,
    /// Set for a proxy's session.
    loan: Option<Box<Loan>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Loan {
    grant: Grant,
    /// The user whose replies are recorded.
    borrower: Principal,
    /// Set if the last record is the reply to a pop that can be [requeued](WriteKind::Requeue).
    pop: Option<Pop>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Server {
    next: Seq,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Record {
    seq: Seq,
    reply: Recorded,
}

/// A recorded reply. The most common ones need no allocation.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Recorded {
    Ok,
    Nil,
    Integer(i64),
    /// An encoded reply. Decoded, it could take 40 times as much memory.
    Small(Box<Bytes>),
    Chunked(Box<Chunked>),
    /// The request was a trial read that has exceeded its budget.
    Deferred,
}

/// A session's decision about a request.
#[derive(Debug, PartialEq, Eq)]
enum Decision<'a> {
    Execute,
    Recorded(&'a Recorded),
    Refused(Refusal),
}

impl Client {
    fn new(Credentials { user, grant }: Credentials, window: u32) -> Client {
        let loan = grant.map(|grant| Box::new(Loan { grant, borrower: user, pop: None }));
        Client { window, reply_cost: 0, floor: Seq(1), records: VecDeque::new(), owner: user, loan }
    }

    fn kind(&self) -> SessionKind {
        SessionKind::Client(Credentials {
            user: self.owner,
            grant: self.loan.as_ref().map(|loan| loan.grant),
        })
    }

    /// The user to whom the recorded replies belong.
    fn user(&self) -> Principal {
        self.loan.as_ref().map_or(self.owner, |loan| loan.borrower)
    }

    /// Whether a new shard may get a request in this session. `owns` tells if it has a command's keys.
    ///
    /// A proxy retries a write in the shard that numbered it, and opens other sessions in the new
    /// shard. Only a requeue follows its key there.
    fn is_needed_after_split(&self, owns: impl Fn(&Command) -> bool) -> bool {
        let Some(loan) = &self.loan else { return true };
        match (&loan.pop, self.records.back().map(|last| &last.reply)) {
            (Some(pop), Some(Recorded::Small(form))) => {
                let requeue = decode(form).ok().and_then(|reply| pop.clone().inverse(reply));
                requeue.is_some_and(|(push, _)| owns(&push))
            }
            // Reading all long replies to find their keys could take seconds.
            (Some(_), Some(Recorded::Chunked(_))) => true,
            // No other reply has elements.
            _ => false,
        }
    }

    /// Refuses a write whose sender may not use the session, or could see another user's reply.
    fn authorize(&self, WriteId { sender, seq, ack, .. }: WriteId) -> Result<(), Refusal> {
        let is_allowed = match &self.loan {
            Some(loan) => sender.grant == Some(loan.grant),
            None => sender.user == self.owner,
        };
        match self.records.back() {
            _ if !is_allowed => Err(Refusal::SessionUnknown),
            _ if sender.user == self.user() => Ok(()),
            Some(last) if seq <= last.seq => Err(Refusal::OtherUser),
            Some(last) if ack <= last.seq => Err(Refusal::OutsideWindow),
            _ => Ok(()),
        }
    }

    fn judge(&self, seq: Seq, ack: Seq) -> Decision<'_> {
        if seq < self.floor {
            return Decision::Refused(Refusal::Stale);
        }
        if let Ok(at) = self.position(seq) {
            return match &self.records[at].reply {
                Recorded::Deferred => Decision::Refused(Refusal::Deferred),
                reply => Decision::Recorded(reply),
            };
        }
        if seq.0 >= self.floor.max(ack).0.saturating_add(u64::from(self.window)) {
            return Decision::Refused(Refusal::OutsideWindow);
        }
        // Always execute the request with the lowest number. Otherwise, the client could never
        // acknowledge it and the requests after it.
        if self.reply_cost > REPLY_CHUNKS_MAX
            && seq > self.floor.max(ack)
            && self.sum_from(ack, Recorded::chunks) > REPLY_CHUNKS_MAX
        {
            return Decision::Refused(Refusal::OutsideWindow);
        }
        Decision::Execute
    }

    /// Refuses a proxy's write that would take effect out of order.
    fn check_order(&self, write_id: WriteId) -> Result<(), Refusal> {
        let (WriteKind::Ordered { after } | WriteKind::Attempt { after }) = write_id.kind else {
            return Ok(());
        };
        let holds = |last: &Record| matches!(last.reply, Recorded::Deferred) && last.seq >= write_id.ack;
        match self.position(write_id.seq) {
            Ok(_) => Ok(()),
            Err(at) if at < self.records.len() => Err(Refusal::Stale),
            Err(_) if self.records.back().is_some_and(holds) => Err(Refusal::OutsideWindow),
            Err(_) if after < self.floor.max(write_id.ack) || self.position(after).is_ok() => Ok(()),
            Err(_) => Err(Refusal::OutsideWindow),
        }
    }

    /// Sums a measure of the replies that remain after this acknowledgement.
    fn sum_from(&self, ack: Seq, measure: impl Fn(&Recorded) -> u32) -> u32 {
        let left = self.records.iter().filter(|record| record.seq >= ack);
        left.fold(0, |sum, record| sum.saturating_add(measure(&record.reply)))
    }

    /// Maximum size of a new reply that stays in the record, for a request with this `ack`.
    fn inline_bytes_max(&self, ack: Seq, level: FeatureLevel) -> usize {
        let is_sole = self.records.back().is_none_or(|last| last.seq < ack);
        match is_sole && level.rules().inlines_sole_replies {
            true => SOLE_REPLY_INLINE_BYTES_MAX,
            false => REPLY_INLINE_BYTES_MAX,
        }
    }

    fn record(&mut self, seq: Seq, reply: Recorded) {
        let at = self.position(seq).expect_err("a recorded request is not executed again");
        if self.records.capacity() == 0 {
            // Most sessions never record a second reply. By default, the list would allocate room
            // for four.
            self.records.reserve_exact(1);
        }
        self.reply_cost = self.reply_cost.saturating_add(reply.cost());
        self.records.insert(at, Record { seq, reply });
    }

    /// Raises the floor to `ack`, and removes the replies to lower requests. Returns whether the
    /// floor rose.
    fn acknowledge(&mut self, ack: Seq, state: &mut Overlay<'_>) -> bool {
        if ack <= self.floor {
            return false;
        }
        self.floor = ack;
        while self.records.front().is_some_and(|record| record.seq < ack) {
            if let Some(Record { reply: Recorded::Chunked(chunked), .. }) = self.records.pop_front() {
                self.reply_cost = self.reply_cost.saturating_sub(chunked.count() + LARGE_REPLY_COST);
                state.discard_chunks(&chunked);
            }
        }
        true
    }

    /// Frees memory that the recorded replies no longer need.
    fn shrink(&mut self) {
        self.records.shrink_to_fit();
    }

    /// Finds the position of a request among the recorded requests. New requests almost always come
    /// last.
    fn position(&self, seq: Seq) -> Result<usize, usize> {
        match self.records.back() {
            Some(last) if seq <= last.seq => self.records.binary_search_by_key(&seq, |record| record.seq),
            _ => Err(self.records.len()),
        }
    }
}

impl Server {
    fn new() -> Server {
        Server { next: Seq(1) }
    }

    /// Raises `next` to `ack`, and decides about a request. If the request is the next one, counts
    /// it as executed. Also returns whether `next` rose.
    fn judge(&mut self, seq: Seq, ack: Seq, attempt: u32) -> (Result<(), Refusal>, bool) {
        let rose = ack > self.next;
        self.next = self.next.max(ack);
        // A request with the highest possible number is never executed, because `next` couldn't
        // rise above it.
        if seq < self.next || seq.0 == u64::MAX {
            (Err(Refusal::Stale), rose)
        } else if seq > self.next {
            (Err(Refusal::Gap { attempt }), rose)
        } else {
            self.next = Seq(seq.0 + 1);
            (Ok(()), true)
        }
    }
}

impl Recorded {
    /// Keeps a reply: in the session's record if it is small, else in chunks.
    fn keep(reply: &Reply, inline_bytes_max: usize, state: &mut Overlay<'_>) -> Recorded {
        match reply {
            Reply::Ok => return Recorded::Ok,
            Reply::Nil => return Recorded::Nil,
            Reply::Integer(n) => return Recorded::Integer(*n),
            _ => (),
        }
        let form = reply.encode();
        if form.len() > 1 + inline_bytes_max {
            return Recorded::Chunked(Box::new(state.store_chunks(&form)));
        }
        Recorded::small(&form)
    }

    fn small(form: &Bytes) -> Recorded {
        // Copy the bytes, because a slice would keep a larger allocation in memory.
        Recorded::Small(Box::new(Bytes::copy_from_slice(form)))
    }

    fn chunks(&self) -> u32 {
        if let Recorded::Chunked(chunked) = self { chunked.count() } else { 0 }
    }

    fn cost(&self) -> u32 {
        if let Recorded::Chunked(chunked) = self { chunked.count() + LARGE_REPLY_COST } else { 0 }
    }

    /// Returns the recorded reply for a duplicate request. Corruption becomes an error reply,
    /// because it would otherwise stop every replica.
    fn reply(&self, reader: &dyn Reader) -> Result<Reply, StoreError> {
        const LOST: CommandError =
            CommandError::new("REPLYLOST the request was executed, but its recorded reply is corrupt");
        match self.load(reader) {
            Err(StoreError::Corrupt(_)) => Ok(LOST.into()),
            result => result,
        }
    }

    fn load(&self, reader: &dyn Reader) -> Result<Reply, StoreError> {
        match self {
            Recorded::Ok => Ok(Reply::Ok),
            Recorded::Nil => Ok(Reply::Nil),
            Recorded::Integer(n) => Ok(Reply::Integer(*n)),
            Recorded::Deferred => unreachable!("a copy of a deferred read is refused"),
            Recorded::Small(form) => decode(form),
            Recorded::Chunked(chunked) => {
                let form = chunked.read(reader, 0..chunked.len)?;
                decode(&form)
            }
        }
    }
}

fn decode(form: &Bytes) -> Result<Reply, StoreError> {
    Reply::decode(form.clone()).map_err(|error| corrupt("a recorded reply", error))
}
