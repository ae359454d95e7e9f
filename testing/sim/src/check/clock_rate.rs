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
    /// The greatest lag of an applied entry with a command, and that entry.
    greatest: Option<(i64, Index)>,
}

impl ClockRate {
    /// Ends the check, because too many clocks are wrong.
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
        if let Some((greatest_ms, earlier)) = self.greatest {
            let (gain_ms, index) = (greatest_ms - lag_ms, entry.index);
            ensure!(
                gain_ms <= GAIN_MS_MAX,
                "no lock expires early",
                "the clock has gained {gain_ms} ms from entry {earlier} to {index}"
            );
        }
        let is_command = |proposal: &Proposal| matches!(proposal, Proposal::Server { .. });
        if Proposals::decode(entry.data.clone()).is_ok_and(|proposals| proposals.iter().any(is_command)) {
            self.greatest = self.greatest.max(Some((lag_ms, entry.index)));
        }
        Ok(())
    }
}
