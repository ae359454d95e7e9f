//! Linearizable reads without log entries (ReadIndex; Raft thesis, section 6.4).
//!
//! 1. A member with waiting reads starts a *round*: it asks the leader for a *read index*, the
//!    index up to which the log is committed.
//! 2. The leader confirms with a majority that it still leads. Without that, a newer leader might
//!    have committed writes that this one doesn't know. The leader's own reads and the requests of
//!    other members share the same heartbeats.
//! 3. The reads can be executed once the asking member has applied the log up to the read index.
//!
//! A follower may have [committed further by itself](crate::follower_commit), so a round has a
//! [`Floor`] too, and doesn't end before that entry is committed. A hanging disk can't hold it up:
//! each follower's response reports its disk, which lowers its part of that round's floor.
//!
//! Two shortcuts save messages, which matter to a client that sends one read at a time:
//!
//! - If the leader and the asking member are a majority by themselves, as in a group of three, the
//!   request itself is the confirmation ([`ReadIndex::on_read_index_request`]).
//! - A single read asks only the followers that answered quickly a moment ago ([`ReadQuorum`]).
//!
//! A read also waits for the [pending writes](pending_writes) of its keys. A follower knows only
//! its own, so it names its keys in the request, and the leader's response has the others.

mod deferred_writes;
mod held_reads;
mod pending_writes;
mod read_quorum;
mod reads;

use bytes::Bytes;
use pontoon_kv::{
    CallId, ClusterTime, Command, Index,
    mutants::{Mutant, planted},
};
use raft::{RawNode, StateRole, eraftpb};

pub(crate) use self::pending_writes::Horizon;
pub use self::pending_writes::{KeyHash, key_hashes, written_key_hashes};
use self::{
    pending_writes::{KEYS_MAX, PendingWrites},
    read_quorum::ReadQuorum,
    reads::{ReadIndexRequest, Reads},
};
use crate::{
    Message, commit_notifier::CommitNotifier, convert, follower_commit::Floor, io::Read, log::LogWindow,
};

type Raft = RawNode<LogWindow>;

/// A follower asks the leader about the pending writes of at most this many keys per round.
const ASKED_KEYS_MAX: usize = 1_024;

/// The reads of this member and, on a leader, the read index requests of other members.
#[derive(Default)]
pub(crate) struct ReadIndex {
    pub(crate) reads: Reads,
    quorum: ReadQuorum,
    pending_writes: PendingWrites,
}

// Order of arrival.
impl ReadIndex {
    /// Adds a read that waits for the pending writes of its keys. They must be looked up now: any
    /// later, and the read would also wait for writes that arrived after it, and see them.
    #[inline]
    pub(crate) fn push_behind_writes(&mut self, read: Read) {
        self.reads.push_behind(self.pending_writes.horizon_for(&read.command), read);
    }

    /// Takes note of a client's command that has been queued for the log under this number.
    #[inline]
    pub(crate) fn on_own_write(&mut self, number: u64, command: &Command, raft: &Raft) {
        self.pending_writes.add_own(number, command, next_index(raft));
    }

    /// Returns the `context` of a proposal that this follower forwards. It saves the leader from
    /// decoding the proposal.
    pub(crate) fn announce_writes(&mut self) -> Bytes {
        encode_keys(self.pending_writes.announce().into_iter())
    }

    pub(crate) fn on_forwarded_writes(&mut self, proposal: &Message, raft: &Raft) {
        let keys = decode_keys(&proposal.context).take(KEYS_MAX);
        self.pending_writes.add_forwarded(proposal.from, keys, next_index(raft));
    }

    /// Whether this leader has yet to append a forwarded write of one of the read's keys.
    pub(crate) fn follows_forwarded_write(&self, read: &Command, raft: &Raft) -> bool {
        self.pending_writes.has_forwarded(read, next_index(raft))
    }

    /// Takes note of the time, the floor and the pending writes in a leader's response, before
    /// raft-rs confirms the round.
    pub(crate) fn on_read_index_response(&mut self, response: &Message) {
        let decode = |&[a, b, c, d, index @ ..]: &[u8; 12]| {
            (KeyHash::from_le_bytes([a, b, c, d]), Index(u64::from_le_bytes(index)))
        };
        if let Some(round) = response.entries.first() {
            let writes = response.context.as_chunks().0.iter().take(ASKED_KEYS_MAX).map(decode).collect();
            // During a rolling upgrade, the leader may only tell when it answered.
            let at = if response.origin_ms == 0 { response.clock } else { ClusterTime(response.origin_ms) };
            self.reads.on_reached(&round.data, at, &writes);
            if let Some(floor) = self.reads.floor_of(&round.data)
                && !planted(Mutant::FollowerIgnoresFloor)
            {
                floor.raise(response.from, response.read_floor);
            }
        }
    }

    /// Ends the waits for the writes that have ended, or that take too long.
    pub(crate) fn on_progress(&mut self, reached: Horizon, raft: &Raft) {
        self.pending_writes.on_progress(reached);
        self.reads.release_held(reached, Index(raft.raft.raft_log.committed));
    }

    pub(crate) fn on_leader_changed(&mut self, now: u64) {
        self.pending_writes.on_leader_changed();
        self.reads.on_leader_changed(now);
    }

    /// Encodes the uncommitted writes of the keys in a follower's request.
    fn writes_for(&self, request: &Message, raft: &Raft, notifier: &mut CommitNotifier) -> Bytes {
        let mut writes = Vec::new();
        for key in decode_keys(&request.context).take(ASKED_KEYS_MAX) {
            if let Some(index) = self.pending_writes.index_for(request.from, key)
                && index.0 > raft.raft.raft_log.committed
                && !planted(Mutant::LeaderHidesWrites)
            {
                writes.extend(key.to_le_bytes().into_iter().chain(index.0.to_le_bytes()));
                // Otherwise, the follower would hear of the commit only with the next heartbeat.
                notifier.notify_at(index, request.from);
            }
        }
        writes.into()
    }
}

// Rounds.
impl ReadIndex {
    pub(crate) fn on_tick(&mut self, raft: &mut Raft, now: u64) {
        self.release_withheld(raft);
        self.reads.on_tick(now);
        if !leads(raft) {
            self.reads.abandon_stuck_rounds(now);
        }
    }

    /// Whether to start a ReadIndex round now. Without a leader, or before the leader has committed
    /// an entry of its term, raft-rs would silently drop the round.
    pub(crate) fn wants_round(&self, raft: &Raft) -> bool {
        let answerable = match leads(raft) {
            true => raft.raft.commit_to_current_term(),
            false => raft.raft.leader_id != raft::INVALID_ID,
        };
        answerable && self.reads.wants_round()
    }

    /// Starts a round for all waiting reads and requests. `id` becomes the round's name, and must
    /// be new, so that an answer to an earlier round never counts for this one.
    pub(crate) fn start_round(
        &mut self,
        id: CallId,
        clock: ClusterTime,
        floor: Floor,
        raft: &mut Raft,
        now: u64,
    ) {
        let floor = if planted(Mutant::LeaderIgnoresFloor) { Floor::default() } else { floor };
        let round = Bytes::from([id.node.0.to_le_bytes(), id.nonce.to_le_bytes()].concat());
        let single = self.reads.is_single();
        raft.read_index(round.to_vec());
        if let Some(request) = raft.raft.msgs.last_mut()
            && request.msg_type == eraftpb::MessageType::MsgReadIndex
        {
            request.context = encode_keys(self.reads.waiting_keys().take(ASKED_KEYS_MAX));
        }
        self.quorum.on_asked(round.clone(), single, &floor, &mut raft.raft.msgs);
        self.reads.start_round(round, clock, floor, now);
    }

    /// Records that a majority has confirmed this leader, or that the leader has answered this
    /// follower.
    pub(crate) fn on_confirmed(&mut self, round: &[u8], index: Index, now: u64) {
        self.quorum.on_confirmed(round);
        self.reads.on_confirmed(round, index, now);
    }

    /// Ends the confirmed rounds whose floor is committed. Their reads now wait until their read
    /// index is applied. Returns the responses to members whose requests shared these rounds.
    #[inline]
    pub(crate) fn end_rounds(&mut self, raft: &Raft, now: u64) -> Vec<Message> {
        let requests = self.reads.end_rounds(Index(raft.raft.raft_log.committed), now);
        if !leads(raft) {
            return Vec::new(); // The members ask the next leader.
        }
        requests.into_iter().map(|(request, index)| answer(request, index, raft)).collect()
    }

    /// Handles a follower's request for a read index.
    ///
    /// If the leader and the follower are a majority by themselves, and are in the same term, the
    /// request itself confirms the leader. The follower sent the request after its reads had
    /// arrived, and neither member was in a later term at that time. So no newer leader can have
    /// committed anything before the reads arrived.
    ///
    /// For the same reason, the request's report lowers the follower's own part of the floor. Only
    /// a round can lower the other parts, so a follower that is stuck at a floor gets one.
    pub(crate) fn on_read_index_request(
        &mut self,
        message: Message,
        clock: ClusterTime,
        mut floor: Floor,
        raft: &Raft,
        notifier: &mut CommitNotifier,
    ) -> Vec<Message> {
        let writes = self.writes_for(&message, raft, notifier);
        let Message { from, term, entries, index: synced, read_floor: stuck_at, .. } = message;
        let Some(entry) = entries.into_iter().next() else { return Vec::new() };
        let request = ReadIndexRequest { from, round: entry.data, writes, arrived_at: clock };
        let both = [raft.raft.id, from.0].into_iter().collect();
        let confirmed = term.0 == raft.raft.term && raft.raft.prs().has_quorum(&both);
        let learns = raft.raft.prs().conf().learners().contains(&from.0);
        let confirmed = confirmed || planted(Mutant::LearnerConfirms) && learns && term.0 == raft.raft.term;
        let committed = Index(raft.raft.raft_log.committed);
        floor.lower(from, synced);
        let read_floor = if floor.index() > committed { floor.index() } else { Index(0) };
        let needs_reports = read_floor > Index(0) && stuck_at > Index(0);
        if confirmed && raft.raft.commit_to_current_term() && !needs_reports {
            return vec![Message { read_floor, ..answer(request, committed, raft) }];
        }
        self.reads.push_request(request);
        Vec::new()
    }

    pub(crate) fn on_heartbeat_response(&mut self, response: &Message) {
        self.quorum.on_answer(response.from, &response.context);
        // Only the round's name proves that the report is newer than the round's reads.
        if let Some(floor) = self.reads.floor_of(&response.context) {
            floor.lower(response.from, response.index);
        }
    }

    /// Sends the heartbeats that were withheld during a round for a single read. The few followers
    /// that got a heartbeat may have become slow, or may no longer be a majority with the leader.
    pub(crate) fn release_withheld(&mut self, raft: &mut Raft) {
        let heartbeats = self.quorum.release_withheld();
        if leads(raft) {
            raft.raft.msgs.extend(heartbeats);
        }
    }
}

/// Whether a follower's request for a read index names no key other than that of a barrier.
pub(crate) fn is_for_barriers(request: &Message) -> bool {
    let barrier = key_hashes(&Command::barrier()).next();
    decode_keys(&request.context).all(|key| Some(key) == barrier)
}

fn leads(raft: &Raft) -> bool {
    raft.raft.state == StateRole::Leader
}

fn next_index(raft: &Raft) -> Index {
    Index(raft.raft.raft_log.last_index() + 1)
}

fn encode_keys(keys: impl Iterator<Item = KeyHash>) -> Bytes {
    keys.flat_map(KeyHash::to_le_bytes).collect()
}

fn decode_keys(context: &[u8]) -> impl Iterator<Item = KeyHash> {
    context.as_chunks().0.iter().map(|key| KeyHash::from_le_bytes(*key))
}

fn answer(request: ReadIndexRequest, index: Index, raft: &Raft) -> Message {
    let response = convert::message_from_raft(eraftpb::Message {
        msg_type: eraftpb::MessageType::MsgReadIndexResp,
        from: raft.raft.id,
        to: request.from.0,
        term: raft.raft.term,
        index: index.0,
        context: request.writes,
        entries: vec![eraftpb::Entry { data: request.round, ..eraftpb::Entry::default() }].into(),
        ..eraftpb::Message::default()
    });
    Message { origin_ms: request.arrived_at.0, ..response }
}
