//! Finds out whether a shard's archive is live, by looking for barriers in its newest segments.
//!
//! A **barrier** is the end of a session that this run has opened. An archive that has it also has
//! every earlier write, and is known to have the live shard's history. The search is separate from
//! the replay, which can fall behind a busy cluster.

use std::{
    thread,
    time::{Duration, Instant},
};

use pontoon_archive_rules::{Catalog, Kind, Moment, Object, Plan};
use pontoon_cli_support::terminal::{
    failure::Failure,
    progress::{Progress, Unit},
};
use pontoon_kv::{Entry, Index, Proposal, Proposals, SessionId};

use crate::archive::Archive;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(super) struct Tail {
    /// An object of the timeline, whose `last` is the last entry that has been searched.
    searched: Object,
    /// How long the archive may take to reach a barrier.
    patience: Duration,
    pub(super) state: State,
}

/// How the archive relates to the latest barrier.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    /// The barrier was set at this time.
    Awaiting(SessionId, Instant),
    Reached(Moment),
    /// The archive has failed to reach the barrier in time.
    Stalled,
}

/// The segments that follow an entry.
pub(super) struct Continuation(Catalog);

impl Tail {
    /// Starts to look for a barrier that was set after the entry `searched.last` was archived.
    pub(super) fn new(searched: Object, barrier: SessionId, patience: Duration) -> Tail {
        Tail { searched, patience, state: State::Awaiting(barrier, Instant::now()) }
    }

    /// Waits until the archive has reached the barrier, or has stalled.
    pub(super) fn wait(&mut self, archive: &Archive) -> Result<(), Failure> {
        let progress = Progress::new("waiting", None, Unit::Share);
        progress.note("for the archiver");
        loop {
            self.search(archive)?;
            if !matches!(self.state, State::Awaiting(..)) {
                return Ok(());
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Looks for the barrier in the segments that have been added to the archive.
    pub(super) fn search(&mut self, archive: &Archive) -> Result<(), Failure> {
        let State::Awaiting(barrier, since) = self.state else { return Ok(()) };
        if since.elapsed() >= self.patience {
            self.state = State::Stalled;
        }
        let continuation = Continuation::list(archive, &self.searched)?;
        let Some(last) = continuation.ends(self.searched.last).last() else { return Ok(()) };
        let plan = continuation.plan(archive, &self.searched, last)?;
        self.searched.last = last;
        archive.for_each_segment("searching", &plan.segments, |_, read, _| {
            // The replay reports unreadable segments, unless another archiver has a copy.
            if let Ok((_, segment)) = read
                && let Some(entry) = segment.entries().iter().find(|entry| closes(entry, barrier))
            {
                self.state = State::Reached(segment.moment(entry));
            }
            Ok(())
        })
    }
}

impl Continuation {
    /// Lists the segments after `from.last`, in the timeline of `from`.
    pub(super) fn list(archive: &Archive, from: &Object) -> Result<Continuation, Failure> {
        let segments = archive.objects(Kind::Log, Some((from.timeline, Index(from.last.index.0 + 1))))?;
        Ok(Continuation(Catalog::new(
            segments.into_iter().filter(|segment| segment.timeline == from.timeline),
        )))
    }

    /// Returns the last entry of each segment that continues the log after `from` without a gap.
    pub(super) fn ends(&self, from: Moment) -> impl Iterator<Item = Moment> {
        self.0.chain(from.index).map(|segment| segment.last)
    }

    /// Plans the replay of the entries after `from.last`, up to one of the [ends](Self::ends).
    pub(super) fn plan(&self, archive: &Archive, from: &Object, last: Moment) -> Result<Plan, Failure> {
        self.0.plan_from(from, last.index).map_err(|refusal| archive.refusal(&refusal))
    }
}

fn closes(entry: &Entry, barrier: SessionId) -> bool {
    let is_close =
        |proposal: &Proposal| matches!(proposal, Proposal::Close { session, .. } if *session == barrier);
    Proposals::decode(entry.data.clone()).is_ok_and(|proposals| proposals.iter().any(is_close))
}
