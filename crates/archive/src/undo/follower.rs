//! Replays one shard's archive from before `--since`, and keeps following it as it grows.

use std::time::{Duration, Instant};

use pontoon_archive_rules::{Moment, Period, Plan};
use pontoon_cli_support::terminal::failure::Failure;
use pontoon_kv::{Entry, Machine, SessionId};
use pontoon_storage::{StateStore, new_cluster::Restoring};

use super::{
    image::Clocks,
    scope::{Scope, closes, continuation, wait},
    tracker::{Applied, Tracker},
};
use crate::{
    archive::Archive,
    history::writer::proposals,
    restore::{OnCorruption, TemporaryDirectory, load_base, not_applied, replay, temporary_directory},
};

pub(super) struct Follower {
    pub(super) archive: Archive,
    pub(super) scope: Scope,
    clocks: Clocks,
    restoring: Restoring,
    pub(super) state: State,
    _directory: TemporaryDirectory,
}

/// How a replay relates to the latest [barrier](closes).
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    Reached,
    /// The barrier was set at this time.
    Awaiting(SessionId, Instant),
    /// The archive has failed to reach the barrier in time.
    Stalled,
}

impl Follower {
    /// Replays the scope's plan.
    pub(super) fn start(
        archive: Archive,
        scope: Scope,
        clocks: Clocks,
        tracker: &mut Tracker,
    ) -> Result<Follower, Failure> {
        let directory = temporary_directory()?;
        let plan = scope.plan.clone();
        let mut follower = Follower {
            restoring: load_base(&archive, &plan.base, directory.path())?,
            state: if scope.present.is_some() { State::Reached } else { State::Stalled },
            archive,
            scope,
            clocks,
            _directory: directory,
        };
        follower.replay(&plan, tracker)?;
        Ok(follower)
    }

    /// The state at the end of the replay.
    pub(super) fn machine(&self) -> &Machine<StateStore> {
        &self.restoring.machine
    }

    pub(super) fn moment(&self) -> Moment {
        Moment::of(self.machine())
    }

    /// Replays the log up to the barrier, unless the archive stalls.
    pub(super) fn catch_up(&mut self, patience: Duration, tracker: &mut Tracker) -> Result<(), Failure> {
        wait(Duration::MAX, || {
            self.poll(patience, tracker)?;
            Ok(!matches!(self.state, State::Awaiting(..)))
        })
    }

    /// Replays the segments that have been added to the archive. It has stalled if it still lacks
    /// a barrier that is older than `patience`.
    pub(super) fn poll(&mut self, patience: Duration, tracker: &mut Tracker) -> Result<(), Failure> {
        let is_overdue = matches!(self.state, State::Awaiting(_, since) if since.elapsed() >= patience);
        if let Some(plan) = continuation(&self.archive, self.scope.plan.base, self.moment())? {
            self.replay(&plan, tracker)?;
        }
        if is_overdue && self.state != State::Reached {
            self.state = State::Stalled;
        }
        Ok(())
    }

    fn replay(&mut self, plan: &Plan, tracker: &mut Tracker) -> Result<(), Failure> {
        let Follower { archive, scope, clocks, restoring, state, .. } = self;
        replay(archive, plan, OnCorruption::Warn, &mut restoring.machine, |machine, _, entries, progress| {
            for entry in skip(machine, entries, &scope.period)? {
                let proposals = &proposals(entry);
                let period = &scope.period;
                tracker.apply(machine, &Applied { archive, entry, proposals, period, clocks, progress })?;
            }
            if let State::Awaiting(barrier, _) = *state
                && entries.iter().any(|entry| closes(entry, barrier))
            {
                *state = State::Reached;
            }
            Ok(())
        })
    }
}

/// Applies the entries of a segment that precede the period without a trace, which is faster, and
/// returns the others. A correction of the clock begins a new segment.
fn skip<'a>(
    machine: &mut Machine<StateStore>,
    entries: &'a [Entry],
    period: &Period,
) -> Result<&'a [Entry], Failure> {
    let clock = entries.first().and_then(Entry::clock_correction).unwrap_or(machine.members().clock);
    let is_earlier =
        |entry: &Entry| period.follows(Moment::new(entry.index, entry.term, entry.clock, clock.offset_ms));
    let (earlier, rest) = entries.split_at(entries.partition_point(is_earlier));
    machine.apply_all(earlier).map_err(not_applied)?;
    Ok(rest)
}
