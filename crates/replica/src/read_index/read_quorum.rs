//! Chooses which followers a leader asks to confirm its leadership.

use std::collections::BTreeSet;

use bytes::Bytes;
use pontoon_kv::NodeId;
use raft::eraftpb;

use crate::follower_commit::Floor;

/// Withholds heartbeats that a leader doesn't need for a ReadIndex round.
///
/// Any majority can confirm a round. In a group of three, one follower is enough. Asking only that
/// follower saves a message, its answer and two context switches. If all members share a machine,
/// that's a quarter of the cost of a single `GET`. So a round for a single read asks only the
/// followers that confirmed another round in the same tick, and those that can lower its floor.
#[derive(Default)]
pub(crate) struct ReadQuorum {
    /// The latest round, until it's confirmed.
    round: Option<Bytes>,
    /// Followers that have answered `round`.
    answered: BTreeSet<NodeId>,
    /// Followers that confirmed a round in this tick. With the leader, they are a majority.
    responsive: BTreeSet<NodeId>,
    /// The latest round's heartbeats to followers that aren't `responsive`. They haven't been sent.
    withheld: Vec<eraftpb::Message>,
}

impl ReadQuorum {
    /// Begins a round. If it's for a single read, withholds needless heartbeats.
    pub(crate) fn on_asked(
        &mut self,
        round: Bytes,
        single: bool,
        floor: &Floor,
        messages: &mut Vec<eraftpb::Message>,
    ) {
        self.answered.clear();
        self.withheld.clear();
        if single && !self.responsive.is_empty() {
            let needless = |message: &mut eraftpb::Message| {
                let to = NodeId(message.to);
                message.context == round && !self.responsive.contains(&to) && !floor.depends_on(to)
            };
            self.withheld.extend(messages.extract_if(.., needless));
        }
        self.round = Some(round);
    }

    pub(crate) fn on_answer(&mut self, from: NodeId, round: &[u8]) {
        if self.round.as_deref() == Some(round) {
            self.answered.insert(from);
        }
    }

    pub(crate) fn on_confirmed(&mut self, round: &[u8]) {
        if self.round.take_if(|latest| latest == round).is_some() {
            self.responsive = std::mem::take(&mut self.answered);
            self.withheld.clear();
        }
    }

    /// Forgets which followers are responsive, and returns the withheld heartbeats to be sent now.
    pub(crate) fn release_withheld(&mut self) -> Vec<eraftpb::Message> {
        self.responsive.clear();
        std::mem::take(&mut self.withheld)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_answers_to_the_open_round_count() {
        let mut quorum = ReadQuorum::default();
        quorum.on_answer(NodeId(2), b""); // to an ordinary heartbeat
        quorum.on_asked("round".into(), true, &Floor::default(), &mut Vec::new());
        quorum.on_answer(NodeId(2), b"");
        quorum.on_answer(NodeId(2), b"another");
        assert_eq!(quorum.answered, [].into());
        quorum.on_answer(NodeId(3), b"round");
        quorum.on_confirmed(b"round");
        quorum.on_answer(NodeId(2), b"round");
        assert_eq!((quorum.answered, quorum.responsive), ([].into(), [NodeId(3)].into()));
    }
}
