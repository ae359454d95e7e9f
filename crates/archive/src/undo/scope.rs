//! Finds the part of a shard's log that an undo replays, and the part in which it selects writes.

use pontoon_archive_rules::{Moment, Object, Period, Plan, Refusal, Target, time};
use pontoon_cli_support::terminal::failure::Failure;
use pontoon_kv::{ClockState, Index};

use crate::{
    archive::{Archive, warn},
    args::FilterArgs,
};

pub(super) struct Scope {
    /// The replay from before `--since` to the end of the archive.
    pub(super) plan: Plan,
    /// The entries from `--since` to `--until`, or to the start of this run.
    pub(super) period: Period,
    /// The [barrier](super::tail) at the start of this run, unless the archive has failed to reach it.
    pub(super) present: Option<Moment>,
}

impl Scope {
    /// Plans the replay of the archive as it is now. A shard that was split off after `--since`
    /// starts at its split, up to which its parent has the writes to its keys.
    pub(super) fn new(
        archive: &Archive,
        filter: &FilterArgs,
        present: Option<Moment>,
    ) -> Result<Scope, Failure> {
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
        Ok(Scope { period: period.up_to(present.map_or(plan.last, |present| present.index)), plan, present })
    }

    /// An object of the plan's timeline, whose `last` is the plan's last entry.
    pub(super) fn end(&self) -> Object {
        let last =
            self.plan.segments.iter().map(|segment| segment.last).fold(self.plan.base.last, Moment::max);
        Object { last, ..self.plan.base }
    }

    /// The shard's clock at the end of the plan.
    pub(super) fn clock(&self) -> ClockState {
        ClockState { offset_ms: self.end().last.offset_ms, ..ClockState::default() }
    }

    /// The `--until` that selects the same entries in a later run. The end of a stalled archive
    /// won't do, because the mistake may have gone on after it.
    pub(super) fn until_ms(&self, filter: &FilterArgs) -> Option<u64> {
        match self.present {
            Some(last) if filter.until.is_none() || self.period.overlaps(last, last) => Some(last.unix_ms),
            _ => filter.until,
        }
    }
}

fn ambiguous(archive: &Archive, index: Index) -> Failure {
    Failure::new(archive.about(format_args!(
        "nothing was changed, because --since or --until occurred twice: the cluster clock was set back after \
         entry {}. Choose an earlier --since or a later --until, and narrow the selection with other filters",
        archive.qualify(index)
    )))
}
