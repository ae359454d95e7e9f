//! Replays one shard's archive from before `--since`, and keeps following it as it grows.

use std::{
    thread,
    time::{Duration, Instant},
};

use pontoon_archive_rules::{Catalog, Kind, Moment, Object, Plan, Refusal, Target, time};
use pontoon_cli_support::terminal::{
    failure::Failure,
    progress::{Progress, Unit},
};
use pontoon_kv::{Entry, Index, Machine, Proposal, SessionId};
use pontoon_storage::{StateStore, new_cluster::Restoring};

use super::tracker::{Applied, Tracker};
use crate::{
    archive::{Archive, warn},
    history::writer::proposals,
    restore::{OnCorruption, TemporaryDirectory, load_base, not_applied, replay, temporary_directory},
};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(super) struct Follower {
    archive: Archive,
    base: Object,
    restoring: Restoring,
    /// A session that was closed in the live shard. Once the replay has reached its end, it has seen
    /// every write before that moment, and the archive is known to have the shard's history.
    barrier: Option<SessionId>,
    /// The Unix time of the first barrier, or of the archive's end if that never arrived. Later
    /// writes are never selected.
    pub(super) selected_until_ms: Option<u64>,
    /// Whether the archive has failed to reach a barrier in time.
    pub(super) is_stalled: bool,
    _directory: TemporaryDirectory,
}

/// Plans the replay of a shard from before `since_ms` to the end of its archive. A shard that was
/// split off later starts at its split, up to which its parent has the writes to its keys.
pub(super) fn plan(archive: &Archive, since_ms: u64) -> Result<Plan, Failure> {
    let refuse = |reason: String| {
        let text = "nothing was changed, because the archive doesn't have every write since --since";
        Failure::new(archive.about(format_args!("{text}: {reason}")))
    };
    let gap = |refusal: &Refusal| refuse(refusal.describe(archive.label));
    let target = Target::Until(since_ms.saturating_sub(1));
    let listing = archive.list(target, |_| true)?;
    listing.corruption(archive).for_each(warn);
    let timelines = listing.timelines(|_| true);
    let base = match (timelines.plan(target), listing.oldest) {
        (Ok(plan), _) => plan.base,
        (Err(Refusal::TooOld(_)), Some(oldest)) if oldest.parent.is_some() => oldest,
        (Err(Refusal::TooOld(oldest)), _) => {
            return Err(refuse(format!("the earliest possible --since is {}", time(oldest.unix_ms + 1))));
        }
        (Err(refusal), _) => return Err(gap(&refusal)),
    };
    let is_later = |refusal: &&Refusal| match refusal {
        Refusal::Gap { before, next, .. } => {
            next.timeline == base.timeline && before.index >= base.last.index
        }
        Refusal::Break { before: (timeline, _), .. } => *timeline >= base.timeline,
        _ => false,
    };
    if let Some(refusal) = timelines.gaps().iter().find(is_later) {
        return Err(gap(refusal));
    }
    let (_, catalog) = timelines.newest().expect("the archive has a base");
    catalog.plan_from(&base, catalog.reach(base.last).index).map_err(|refusal| gap(&refusal))
}

impl Follower {
    /// Replays a plan, and then the log up to `barrier`, which must have been set after the plan
    /// was made. Waits up to `patience` for it.
    pub(super) fn start(
        archive: Archive,
        plan: &Plan,
        since_ms: u64,
        barrier: SessionId,
        patience: Duration,
        tracker: &mut Tracker,
    ) -> Result<Follower, Failure> {
        let directory = temporary_directory()?;
        let mut follower = Follower {
            restoring: load_base(&archive, &plan.base, directory.path())?,
            archive,
            base: plan.base,
            barrier: None,
            selected_until_ms: None,
            is_stalled: false,
            _directory: directory,
        };
        follower.replay(plan, Some(since_ms), tracker)?;
        follower.catch_up(barrier, patience, tracker)?;
        let end_ms = follower.moment().unix_ms.max(plan.end_ms);
        follower.selected_until_ms.get_or_insert(end_ms);
        Ok(follower)
    }

    pub(super) fn archive(&self) -> &Archive {
        &self.archive
    }

    /// The state at the end of the replay.
    pub(super) fn machine(&self) -> &Machine<StateStore> {
        &self.restoring.machine
    }

    pub(super) fn moment(&self) -> Moment {
        Moment::of(self.machine())
    }

    /// Replays the log up to `barrier`, or gives up after `patience`.
    pub(super) fn catch_up(
        &mut self,
        barrier: SessionId,
        patience: Duration,
        tracker: &mut Tracker,
    ) -> Result<(), Failure> {
        self.barrier = Some(barrier);
        let start = Instant::now();
        let progress = Progress::new("waiting", None, Unit::Share);
        progress.note("for the archiver");
        loop {
            let is_last = start.elapsed() >= patience;
            self.poll(tracker)?;
            if self.barrier.is_none() || is_last {
                self.is_stalled = self.barrier.take().is_some();
                return Ok(());
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Replays the segments that have been added to the archive.
    pub(super) fn poll(&mut self, tracker: &mut Tracker) -> Result<(), Failure> {
        let last = self.moment();
        let timeline = self.base.timeline;
        let segments = self.archive.objects(Kind::Log, Some((timeline, Index(last.index.0 + 1))))?;
        let catalog = Catalog::new(segments.into_iter().filter(|segment| segment.timeline == timeline));
        let end = catalog.reach(last);
        if end == last {
            return Ok(());
        }
        let plan = catalog.plan_from(&Object { last, ..self.base }, end.index);
        self.replay(&plan.map_err(|refusal| self.archive.refusal(&refusal))?, None, tracker)
    }

    /// Entries before `since_ms` are applied without a trace, which is faster.
    fn replay(
        &mut self,
        plan: &Plan,
        mut since_ms: Option<u64>,
        tracker: &mut Tracker,
    ) -> Result<(), Failure> {
        let Follower { archive, restoring, barrier, selected_until_ms, .. } = self;
        replay(
            archive,
            plan,
            OnCorruption::Warn,
            &mut restoring.machine,
            |machine, _, mut entries, progress| {
                if let Some(unix_ms) = since_ms {
                    entries = skip(machine, entries, unix_ms)?;
                    since_ms = entries.is_empty().then_some(unix_ms);
                }
                for entry in entries {
                    let proposals = &proposals(entry);
                    let is_early = selected_until_ms.is_none();
                    tracker.apply(machine, &Applied { archive, entry, proposals, is_early, progress })?;
                    let closes = |barrier: &mut SessionId| {
                        proposals.iter().any(|(proposal, _)| matches!(proposal, Proposal::Close { session, .. } if session == barrier))
                    };
                    if barrier.take_if(closes).is_some() {
                        selected_until_ms.get_or_insert(Moment::of(machine).unix_ms);
                    }
                }
                Ok(())
            },
        )
    }
}

/// Applies the entries of a segment that precede a time, and returns the others. A correction of the
/// clock begins a new segment.
fn skip<'a>(
    machine: &mut Machine<StateStore>,
    entries: &'a [Entry],
    unix_ms: u64,
) -> Result<&'a [Entry], Failure> {
    let clock = entries.first().and_then(Entry::clock_correction).unwrap_or(machine.members().clock);
    let (earlier, rest) =
        entries.split_at(entries.partition_point(|entry| clock.unix_ms(entry.clock) < unix_ms));
    machine.apply_all(earlier).map_err(not_applied)?;
    Ok(rest)
}
