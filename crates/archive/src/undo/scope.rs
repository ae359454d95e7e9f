//! Finds the part of a shard's log that an undo replays, and the part in which it selects writes.

use std::{
    thread,
    time::{Duration, Instant},
};

use pontoon_archive_rules::{Catalog, Kind, Moment, Object, Period, Plan, Refusal, Target, time};
use pontoon_cli_support::terminal::{
    failure::Failure,
    progress::{Progress, Unit},
};
use pontoon_kv::{ClockState, Entry, Index, Proposal, Proposals, SessionId};

use crate::{
    archive::{Archive, warn},
    args::FilterArgs,
};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(super) struct Scope {
    /// The replay from before `--since` to the end of the archive.
    pub(super) plan: Plan,
    /// The entries from `--since` to `--until`, or to the start of this run.
    pub(super) period: Period,
    /// The entry that marks the start of this run, unless the archive has failed to reach it.
    pub(super) present: Option<Moment>,
}

impl Scope {
    /// Plans the replay of the archive as it is now. A shard that was split off after `--since`
    /// starts at its split, up to which its parent has the writes to its keys.
    pub(super) fn new(archive: &Archive, filter: &FilterArgs) -> Result<Scope, Failure> {
        let refuse = |reason: String| {
            let text = "nothing was changed, because the archive doesn't have every write since --since";
            Failure::new(archive.about(format_args!("{text}: {reason}")))
        };
        let gap = |refusal: &Refusal| refuse(refusal.describe(archive.label));
        let target = Target::Until(filter.since.expect("clap requires --since").saturating_sub(1));
        let listing = archive.list(target, |_| true)?;
        listing.corruption(archive).for_each(warn);
        let timelines = listing.timelines(|_| true);
        let base = match (timelines.plan(target), listing.oldest) {
            (Ok(plan), _) => plan.base,
            (Err(Refusal::TooOld(_)), Some(oldest)) if oldest.parent.is_some() => oldest,
            (Err(Refusal::TooOld(oldest)), _) => {
                return Err(refuse(format!("the earliest possible --since is {}", time(oldest.unix_ms + 1))));
            }
            (Err(Refusal::Ambiguous(index)), _) => return Err(ambiguous(archive, index)),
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
        let period = catalog.period(filter.since, filter.until);
        if let Some(index) = period.ambiguity {
            return Err(ambiguous(archive, index));
        }
        let plan =
            catalog.plan_from(&base, catalog.reach(base.last).index).map_err(|refusal| gap(&refusal))?;
        Ok(Scope { period: period.up_to(plan.last), plan, present: None })
    }

    /// Waits up to `patience` for a later barrier, and then plans again. Until the archive has
    /// reached the present, it may lack `--since` itself, or a correction of the clock.
    pub(super) fn extend(
        self,
        archive: &Archive,
        filter: &FilterArgs,
        barrier: SessionId,
        patience: Duration,
    ) -> Result<Scope, Failure> {
        let mut last = end_of(&self.plan);
        let mut present = None;
        wait(patience, || {
            let Some(plan) = continuation(archive, self.plan.base, last)? else { return Ok(false) };
            last = end_of(&plan);
            archive.for_each_segment("searching", &plan.segments, |_, read, _| {
                // The replay reports unreadable segments, unless another archiver has a copy.
                if let Ok((_, segment)) = read
                    && let Some(entry) = segment.entries().iter().find(|entry| closes(entry, barrier))
                {
                    present = Some(segment.moment(entry));
                }
                Ok(())
            })?;
            Ok(present.is_some())
        })?;
        let Scope { plan, period, .. } = Scope::new(archive, filter)?;
        Ok(Scope { period: period.up_to(present.map_or(plan.last, |present| present.index)), plan, present })
    }

    /// The shard's clock at the end of the plan.
    pub(super) fn clock(&self) -> ClockState {
        ClockState { offset_ms: end_of(&self.plan).offset_ms, ..ClockState::default() }
    }

    /// The `--until` that selects the same entries in a later run.
    pub(super) fn until_ms(&self, filter: &FilterArgs) -> u64 {
        let last = self.present.unwrap_or_else(|| end_of(&self.plan));
        match filter.until {
            Some(until_ms) if !self.period.overlaps(last, last) => until_ms,
            _ => self.present.map_or(self.plan.end_ms, |present| present.unix_ms),
        }
    }
}

/// Plans the replay of the segments that have been added to the timeline of `base` after `last`.
pub(super) fn continuation(archive: &Archive, base: Object, last: Moment) -> Result<Option<Plan>, Failure> {
    let segments = archive.objects(Kind::Log, Some((base.timeline, Index(last.index.0 + 1))))?;
    let catalog = Catalog::new(segments.into_iter().filter(|segment| segment.timeline == base.timeline));
    let end = catalog.reach(last);
    let plan = (end != last).then(|| catalog.plan_from(&Object { last, ..base }, end.index));
    plan.transpose().map_err(|refusal| archive.refusal(&refusal))
}

/// Whether an entry is a **barrier**: the end of a session that this run has opened. An archive
/// that has it also has every earlier write, and is known to have the live shard's history.
pub(super) fn closes(entry: &Entry, barrier: SessionId) -> bool {
    let is_close =
        |proposal: &Proposal| matches!(proposal, Proposal::Close { session, .. } if *session == barrier);
    Proposals::decode(entry.data.clone()).is_ok_and(|proposals| proposals.iter().any(is_close))
}

/// Calls `poll` until it returns true, or has once been called after `patience`.
pub(super) fn wait(
    patience: Duration,
    mut poll: impl FnMut() -> Result<bool, Failure>,
) -> Result<(), Failure> {
    let start = Instant::now();
    let progress = Progress::new("waiting", None, Unit::Share);
    progress.note("for the archiver");
    loop {
        let is_last = start.elapsed() >= patience;
        if poll()? || is_last {
            return Ok(());
        }
        thread::sleep(POLL_INTERVAL);
    }
}

fn end_of(plan: &Plan) -> Moment {
    plan.segments.iter().map(|segment| segment.last).fold(plan.base.last, Moment::max)
}

fn ambiguous(archive: &Archive, index: Index) -> Failure {
    Failure::new(archive.about(format_args!(
        "nothing was changed, because --since or --until occurred twice: the cluster clock was set back after \
         entry {}. Choose an earlier --since or a later --until, and narrow the selection with other filters",
        archive.qualify(index)
    )))
}
