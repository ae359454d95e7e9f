//! Packs proposals into log entries.

use pontoon_kv::{Block, BlockBuilder, Proposal, Proposer};
use raft::eraftpb;

/// Log entries that are being filled with proposals, up to about `block_bytes_max` in each.
pub(crate) struct Blocks {
    block_bytes_max: usize,
    bytes_left: usize,
    proposer: Proposer,
    block: BlockBuilder,
    entries: Vec<eraftpb::Entry>,
}

impl Blocks {
    pub(crate) fn new(block_bytes_max: usize, bytes_max: usize, proposer: Proposer) -> Blocks {
        let block = BlockBuilder::with_proposer(proposer);
        Blocks { block_bytes_max, bytes_left: bytes_max, proposer, block, entries: Vec::new() }
    }

    /// Adds a proposal, or returns false if the entries have reached `bytes_max`. The last proposal
    /// may exceed that limit by any amount.
    pub(crate) fn push(&mut self, proposal: &Proposal) -> bool {
        if self.bytes_left == 0 {
            return false;
        }
        if self.block.bytes() >= self.block_bytes_max || self.block.len() == Block::PROPOSALS_MAX {
            self.seal();
        }
        let before = self.block.bytes();
        self.block.push(proposal);
        self.bytes_left = self.bytes_left.saturating_sub(self.block.bytes() - before);
        true
    }

    fn seal(&mut self) {
        let block = std::mem::replace(&mut self.block, BlockBuilder::with_proposer(self.proposer));
        if !block.is_empty() {
            self.entries.push(eraftpb::Entry { data: block.finish(), ..eraftpb::Entry::default() });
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
        let mut blocks = Blocks::new(1_000, usize::MAX, Proposer { slow_steps: 0, disks_full: false });
        let command = Command::append("k", vec![0; 100]);
        let request = Proposal::Once { session: SessionId(1), seq: Seq(1), ack: Seq(1), command };
        (0..100).for_each(|_| assert!(blocks.push(&request)));
        let sizes: Vec<_> = blocks.finish().iter().map(|entry| entry.data.len()).collect();
        let (last, full) = sizes.split_last().expect("there are entries");
        assert!(full.iter().all(|size| (1_000..1_200).contains(size)) && *last < 1_200, "{sizes:?}");
    }
}
