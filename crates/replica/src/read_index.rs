//! Linearizable reads without log entries (ReadIndex; Raft thesis, section 6.4).
//!
//! 1. A member with waiting reads starts a *round*: it asks the leader for a *read index*, the
//!    index up to which the log is committed.
//! 2. The leader confirms with a majority that it still leads. Without that, a newer leader might
//!    have committed writes that this one doesn't know. The leader's own reads and the requests of
//!    other members share the same heartbeats.
//! 3. The reads can be executed once the asking member has applied the log up to the read index.
//!
//! Two shortcuts save messages, which matter to a client that sends one read at a time:
//!
//! - If the leader and the asking member are a majority by themselves, as in a group of three, the
//!   request itself is the confirmation ([`ReadIndex::on_read_index_request`]).
//! - A single read asks only the followers that answered quickly a moment ago ([`ReadQuorum`]).

mod read_quorum;
mod reads;

use bytes::Bytes;
use pontoon_kv::{
    CallId, Index, NodeId,
    mutants::{Mutant, planted},
};
use raft::{RawNode, StateRole, eraftpb};

use self::{
    read_quorum::ReadQuorum,
    reads::{ReadIndexRequest, Reads},
};
use crate::{Message, convert, log::LogWindow};

type Raft = RawNode<LogWindow>;

/// The reads of this member and, on a leader, the read index requests of other members.
#[derive(Default)]
pub(crate) struct ReadIndex {
    pub(crate) reads: Reads,
    quorum: ReadQuorum,
}

impl ReadIndex {
    pub(crate) fn on_tick(&mut self, raft: &mut Raft, now: u64) {
        self.release_withheld(raft);
        self.reads.on_tick(now);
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
    pub(crate) fn start_round(&mut self, id: CallId, raft: &mut Raft, now: u64) {
        let round = Bytes::from([id.node.0.to_le_bytes(), id.nonce.to_le_bytes()].concat());
        let single = self.reads.is_single();
        raft.read_index(round.to_vec());
        self.quorum.on_asked(round.clone(), single, &mut raft.raft.msgs);
        self.reads.start_round(round, now);
    }

    /// Ends a round: a majority has confirmed this leader, or the leader has answered this
    /// follower. The round's reads now wait until `index` is applied. Returns the responses to
    /// members whose requests shared the round.
    pub(crate) fn on_confirmed(&mut self, round: &[u8], index: Index, raft: &Raft, now: u64) -> Vec<Message> {
        self.quorum.on_confirmed(round);
        let requests = self.reads.on_confirmed(round, index, now);
        if !leads(raft) {
            return Vec::new(); // The members ask the next leader.
        }
        requests.into_iter().map(|request| answer(request, index, raft)).collect()
    }

    /// Handles a follower's request for a read index.
    ///
    /// If the leader and the follower are a majority by themselves, and are in the same term, the
    /// request itself confirms the leader. The follower sent the request after its reads had
    /// arrived, and neither member was in a later term at that time. So no newer leader can have
    /// committed anything before the reads arrived.
    pub(crate) fn on_read_index_request(&mut self, message: Message, raft: &Raft) -> Vec<Message> {
        let Message { from, term, entries, .. } = message;
        let Some(entry) = entries.into_iter().next() else { return Vec::new() };
        let request = ReadIndexRequest { from, round: entry.data };
        let both = [raft.raft.id, from.0].into_iter().collect();
        let confirmed = term.0 == raft.raft.term && raft.raft.prs().has_quorum(&both);
        let learns = raft.raft.prs().conf().learners().contains(&from.0);
        let confirmed = confirmed || planted(Mutant::LearnerConfirms) && learns && term.0 == raft.raft.term;
        if confirmed && raft.raft.commit_to_current_term() {
            return vec![answer(request, Index(raft.raft.raft_log.committed), raft)];
        }
        self.reads.push_request(request);
        Vec::new()
    }

    pub(crate) fn on_heartbeat_response(&mut self, from: NodeId, round: &[u8]) {
        self.quorum.on_answer(from, round);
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

fn leads(raft: &Raft) -> bool {
    raft.raft.state == StateRole::Leader
}

fn answer(request: ReadIndexRequest, index: Index, raft: &Raft) -> Message {
    convert::message_from_raft(eraftpb::Message {
        msg_type: eraftpb::MessageType::MsgReadIndexResp,
        from: raft.raft.id,
        to: request.from.0,
        term: raft.raft.term,
        index: index.0,
        entries: vec![eraftpb::Entry { data: request.round, ..eraftpb::Entry::default() }].into(),
        ..eraftpb::Message::default()
    })
}
