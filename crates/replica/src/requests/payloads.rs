//! Packs proposals into log entries.

use pontoon_kv::{Guard, Principal, Proposal, Proposals, ProposalsBuilder, Proposer};
use raft::eraftpb;

/// Log entries that are being filled with proposals, up to about `payload_bytes_max` in each.
pub(crate) struct Payloads {
    payload_bytes_max: usize,
    bytes_left: usize,
    proposer: Proposer,
    payload: ProposalsBuilder,
    entries: Vec<eraftpb::Entry>,
}

impl Payloads {
    pub(crate) fn new(payload_bytes_max: usize, bytes_max: usize, proposer: Proposer) -> Payloads {
        let payload = ProposalsBuilder::with_proposer(proposer);
        Payloads { payload_bytes_max, bytes_left: bytes_max, proposer, payload, entries: Vec::new() }
    }

    /// Adds a proposal, or returns false if the entries have reached `bytes_max`. The last proposal
    /// may exceed that limit by any amount. So may a chain, which works only within an entry.
    pub(crate) fn push(&mut self, proposal: &Proposal, user: Option<Principal>) -> bool {
        let is_chained = matches!(proposal, Proposal::Server { guard: Guard::Chained, step_limit: None, .. });
        if self.bytes_left == 0 && !is_chained {
            return false;
        }
        let is_full = self.payload.bytes() >= self.payload_bytes_max && !is_chained;
        if is_full || self.payload.len() == Proposals::PROPOSALS_MAX {
            self.seal();
        }
        let before = self.payload.bytes();
        self.payload.push_from(proposal, user);
        self.bytes_left = self.bytes_left.saturating_sub(self.payload.bytes() - before);
        true
    }

    /// Begins a [priority entry](Proposer::with_priority). The entries after it are ordinary ones.
    pub(crate) fn begin_priority_entry(&mut self) {
        self.seal();
        self.payload = ProposalsBuilder::with_proposer(self.proposer.with_priority());
    }

    fn seal(&mut self) {
        let payload = std::mem::replace(&mut self.payload, ProposalsBuilder::with_proposer(self.proposer));
        if !payload.is_empty() {
            self.entries.push(eraftpb::Entry { data: payload.finish(), ..eraftpb::Entry::default() });
        }
    }

    pub(crate) fn finish(mut self) -> Vec<eraftpb::Entry> {
        self.seal();
        self.entries
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pontoon_kv::{Command, Seq, SessionId};

    #[test]
    fn an_entry_ends_with_the_request_that_fills_it() {
        let mut payloads = Payloads::new(
            1_000,
            usize::MAX,
            Proposer { slow_steps: 0, disk_space: crate::DiskSpace::Enough },
        );
        let command = Command::append("k", vec![0; 100]);
        let request = Proposal::Server {
            session: SessionId(1),
            seq: Seq(1),
            ack: Seq(1),
            attempt: 0,
            guard: Guard::None,
            step_limit: None,
            write_id: None,
            command,
        };
        (0..100).for_each(|_| assert!(payloads.push(&request, None)));
        let sizes: Vec<_> = payloads.finish().iter().map(|entry| entry.data.len()).collect();
        let (last, full) = sizes.split_last().expect("there are entries");
        assert!(full.iter().all(|size| (1_000..1_200).contains(size)) && *last < 1_200, "{sizes:?}");
    }
}
