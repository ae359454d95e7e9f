//! Estimates how long a segment takes to replay. The archiver holds no state, so it can't measure
//! this.

use pontoon_kv::{
    Command, Proposal, Proposals,
    registry::{RUNS_SCRIPT, TAKES_DUMP},
};

use super::Segment;

/// Amortized download time per segment, given parallel downloads.
const SEGMENT_US: u64 = 1_000;
/// Cost of a command with up to two arguments.
const COMMAND_US: u64 = 10;
/// Cost of each further argument. Bulk writes and imports have thousands, but don't count as slow.
const ARGUMENT_US: u64 = 2;
/// Cost of a script, which typically runs several commands.
const SCRIPT_US: u64 = 100;
/// Cost per step of a slow write. Servers record their step counts in log entries.
const SLOW_STEP_US: u64 = 2;
const BYTES_PER_US: u64 = 100;
/// Rate at which a serialized collection is unpacked into its elements.
const DUMP_BYTES_PER_US: u64 = 10;
/// The first byte of a serialized string, which has no elements.
const DUMP_OF_STRING: u8 = 0;

/// Approximate number of entries sampled per segment.
const SAMPLES: usize = 32;

/// Estimates replay times for consecutive segments of one log.
#[derive(Debug, Default)]
pub struct ReplayCost {
    /// The highest count of slow steps in any entry so far.
    slow_steps: Option<u64>,
}

impl ReplayCost {
    /// Returns the estimated replay time of `segment`. Segments must be passed in log order.
    pub fn estimate_ms(&mut self, segment: &Segment) -> u32 {
        let stride = segment.entries.len().div_ceil(SAMPLES);
        let bytes: u64 = segment.entries.iter().map(|entry| entry.data.len() as u64).sum();
        let mut total_us = SEGMENT_US + bytes / BYTES_PER_US;
        for entry in segment.entries.iter().step_by(stride) {
            let (proposer, proposals) =
                Proposals::decode_with_proposer(entry.data.clone()).unwrap_or_default();
            total_us += stride as u64 * proposals.iter().map(proposal_us).sum::<u64>();
            // A priority entry has no count.
            if let Some(proposer) = proposer.filter(|proposer| *proposer != proposer.with_priority()) {
                let known = self.slow_steps.unwrap_or(proposer.slow_steps);
                total_us += SLOW_STEP_US * proposer.slow_steps.saturating_sub(known);
                self.slow_steps = Some(known.max(proposer.slow_steps));
            }
        }
        (total_us / 1_000).try_into().unwrap_or(u32::MAX)
    }
}

fn proposal_us(proposal: &Proposal) -> u64 {
    let Proposal::Server { command, .. } = proposal else { return COMMAND_US };
    command.parts().iter().map(command_us).sum()
}

fn command_us(command: &Command) -> u64 {
    let args = command.args();
    let mut total_us = if command.spec().has(RUNS_SCRIPT) { SCRIPT_US } else { COMMAND_US };
    total_us += ARGUMENT_US * args.len().saturating_sub(2) as u64;
    if command.spec().has(TAKES_DUMP) {
        let packed = args.iter().filter(|arg| arg.first() != Some(&DUMP_OF_STRING));
        total_us += packed.map(|arg| arg.len() as u64).sum::<u64>() / DUMP_BYTES_PER_US;
    }
    total_us
}
