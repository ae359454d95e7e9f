//! The rate of the cluster clock: while at most one server's clock is wrong, the cluster clock
//! never gains on real time after a command was executed. Otherwise, a lock that the command has
//! set would expire early.

use std::collections::BTreeMap;

use pontoon_kv::{Entry, Index, Proposal, Proposals, Term};

use super::{Violation, ensure};

/// The gain that small corrections and slow reports of the servers' clocks can cause.
const GAIN_MS_MAX: i64 = 600;

#[derive(Debug, Default)]
pub(crate) struct ClockRate {
    is_disabled: bool,
    /// Real time minus cluster time, for each stamped entry that isn't applied yet.
    lags_ms: BTreeMap<(Index, Term), i64>,
    /// The applied entries with a command whose lag was the greatest so far, with that lag.
    greatest: Vec<(i64, Index)>,
}

impl ClockRate {
    pub(super) fn until(&self, last: Index) -> ClockRate {
        let greatest = self.greatest.iter().filter(|(_, index)| *index <= last).copied().collect();
        ClockRate { is_disabled: self.is_disabled, lags_ms: BTreeMap::new(), greatest }
    }

    /// Disables the check, because too many clocks are wrong.
    pub(crate) fn disable(&mut self) {
        self.is_disabled = true;
    }

    pub(crate) fn on_stamp(&mut self, entry: &Entry, real_ms: u64) {
        if !self.is_disabled && entry.clock.0 > 0 {
            let lag_ms = real_ms.cast_signed() - entry.clock.0.cast_signed();
            self.lags_ms.insert((entry.index, entry.term), lag_ms);
        }
    }

    pub(super) fn on_apply(&mut self, entry: &Entry) -> Result<(), Violation> {
        let Some(lag_ms) = self.lags_ms.remove(&(entry.index, entry.term)) else { return Ok(()) };
        let greatest = self.greatest.last().copied();
        if let Some((greatest_ms, earlier)) = greatest {
            let (gain_ms, index) = (greatest_ms - lag_ms, entry.index);
            ensure!(
                gain_ms <= GAIN_MS_MAX,
                "no lock expires early",
                "the clock has gained {gain_ms} ms from entry {earlier} to {index}"
            );
        }
        let is_command = |proposal: &Proposal| matches!(proposal, Proposal::Server { .. });
        if greatest < Some((lag_ms, entry.index))
            && Proposals::decode(entry.data.clone()).is_ok_and(|proposals| proposals.iter().any(is_command))
        {
            self.greatest.push((lag_ms, entry.index));
        }
        Ok(())
    }
}
