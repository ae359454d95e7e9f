//! Replays one shard's archive from before `--since`, and keeps following it as it grows.

use std::time::{Duration, Instant};

use pontoon_archive_rules::{Moment, Object, Period, Plan};
use pontoon_cli_support::terminal::failure::Failure;
use pontoon_kv::{Entry, Machine};
use pontoon_storage::{StateStore, new_cluster::Restoring};

use super::{
    image::Clocks,
    request::Applied,
    scope::Scope,
    tail::{Continuation, Tail},
    tracker::Tracker,
};
use crate::{
    archive::Archive,
    history::writer::proposals,
    restore::{OnCorruption, TemporaryDirectory, load_base, not_applied, replay, temporary_directory},
};

/// A cluster can write faster than the replay, and then each pause to catch up would take longer
/// than the one before.
const FOLLOW_TIME_MAX: Duration = Duration::from_secs(2);

pub(super) struct Follower {
    pub(super) archive: Archive,
    pub(super) scope: Scope,
    clocks: Clocks,
    restoring: Restoring,
    pub(super) tail: Tail,
    _directory: TemporaryDirectory,
}

impl Follower {
    /// Replays the scope's plan.
    pub(super) fn start(
        archive: Archive,
        scope: Scope,
        tail: Tail,
        clocks: Clocks,
        tracker: &mut Tracker,
    ) -> Result<Follower, Failure> {
        let directory = temporary_directory()?;
        let plan = scope.plan.clone();
        let mut follower = Follower {
            restoring: load_base(&archive, &plan.base, directory.path())?,
            tail,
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

    /// Replays all segments that have been added to the archive.
    pub(super) fn catch_up(&mut self, tracker: &mut Tracker) -> Result<(), Failure> {
        let continuation = Continuation::list(&self.archive, &self.position())?;
        let Some(last) = continuation.ends(self.moment()).last() else { return Ok(()) };
        self.replay(&continuation.plan(&self.archive, &self.position(), last)?, tracker)
    }

    /// Like [`Follower::catch_up`], but starts no more segments after [`FOLLOW_TIME_MAX`].
    pub(super) fn follow(&mut self, tracker: &mut Tracker) -> Result<(), Failure> {
        let continuation = Continuation::list(&self.archive, &self.position())?;
        let start = Instant::now();
        for last in continuation.ends(self.moment()).take_while(|_| start.elapsed() < FOLLOW_TIME_MAX) {
            self.replay(&continuation.plan(&self.archive, &self.position(), last)?, tracker)?;
        }
        Ok(())
    }

    fn position(&self) -> Object {
        Object { last: self.moment(), ..self.scope.plan.base }
    }

    fn replay(&mut self, plan: &Plan, tracker: &mut Tracker) -> Result<(), Failure> {
        let Follower { archive, scope, clocks, restoring, .. } = self;
        replay(archive, plan, OnCorruption::Warn, &mut restoring.machine, |machine, _, entries, progress| {
            for entry in skip(machine, entries, &scope.period)? {
                let proposals = &proposals(entry);
                let period = &scope.period;
                tracker.apply(machine, &Applied { archive, entry, proposals, period, clocks, progress })?;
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
