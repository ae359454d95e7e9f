//! Finds the requests that are in the log but didn't run, because they were refused or deferred.
//!
//! Only a replay shows that, and a replay needs time and space for the whole data set. So a search
//! first looks for the signs that one of its writes may be affected.

use std::collections::{BTreeMap, BTreeSet};

use pontoon_cli_support::terminal::failure::Failure;
use pontoon_kv::{Entry, Guard, Index, Machine, Proposal, Proposals, Seq, SessionId, Store};

use crate::restore::not_applied;

/// What the requests so far say about the sessions of servers and clients.
#[derive(Default)]
pub(super) struct Signs {
    /// The highest number of each session.
    last: BTreeMap<SessionId, Seq>,
    /// The number of each client session's last read.
    last_read: BTreeMap<SessionId, Seq>,
}

/// The requests that didn't run, each as its entry and its position there.
#[derive(Default)]
pub(super) struct Refusals(BTreeSet<(Index, usize)>);

impl Signs {
    /// Notes the requests of the next entry. Returns the positions of those that repeat an earlier
    /// request, or that follow a read which may have been deferred.
    pub(super) fn doubts(&mut self, entry: &Entry) -> BTreeSet<usize> {
        let mut doubts = BTreeSet::new();
        for (position, proposal) in decode(entry).into_iter().enumerate() {
            let Proposal::Server { session, seq, guard, write_id, command, .. } = proposal else { continue };
            let mut is_doubtful = self.is_repeated(session, seq) || guard == Guard::Chained;
            if let Some(id) = write_id {
                is_doubtful |= self.is_repeated(id.session, id.seq);
                is_doubtful |= self.last_read.get(&id.session).is_some_and(|read| *read >= id.ack);
                if command.is_read() {
                    self.last_read.insert(id.session, id.seq);
                }
            }
            if is_doubtful {
                doubts.insert(position);
            }
        }
        doubts
    }

    fn is_repeated(&mut self, session: SessionId, seq: Seq) -> bool {
        let last = self.last.entry(session).or_insert(Seq(0));
        let is_repeated = seq <= *last;
        *last = seq.max(*last);
        is_repeated
    }
}

impl Refusals {
    /// Applies an entry, and notes its requests that don't run.
    pub(super) fn apply<S: Store>(&mut self, machine: &mut Machine<S>, entry: &Entry) -> Result<(), Failure> {
        let (_, steps) = machine.apply_traced(entry).map_err(not_applied)?;
        let executed: BTreeSet<usize> = steps.iter().filter_map(|step| step.position).collect();
        for (position, proposal) in decode(entry).iter().enumerate() {
            if matches!(proposal, Proposal::Server { .. }) && !executed.contains(&position) {
                self.0.insert((entry.index, position));
            }
        }
        Ok(())
    }

    pub(super) fn contains(&self, index: Index, position: usize) -> bool {
        self.0.contains(&(index, position))
    }
}

fn decode(entry: &Entry) -> Vec<Proposal> {
    Proposals::decode(entry.data.clone()).unwrap_or_default()
}
