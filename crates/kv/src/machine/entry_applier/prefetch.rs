//! Fetches the records of upcoming proposals early, which never changes a result.

use bytes::Bytes;

use crate::{
    Database, Entry, Limits, Proposal, Proposals, ReadAhead, data::overlay::Overlay, exec::call::DryRun,
    machine::applying::Applying,
};

/// Number of proposals whose head records are loaded into the CPU's cache together.
const PRELOADED_PROPOSALS: usize = 32;

/// Loads the head records of an entry's proposals into the CPU's cache, a group at a time.
#[derive(Debug, Default)]
pub(super) struct Preloader {
    /// The store key of each proposal in the current group, if it has exactly one key.
    store_keys: Vec<Option<Bytes>>,
}

impl Preloader {
    /// Call this before each of the entry's proposals, in order.
    #[inline]
    pub(super) fn prepare(&mut self, state: &mut Overlay<'_>, proposals: &[Proposal], position: usize) {
        let in_group = position % PRELOADED_PROPOSALS;
        if in_group == 0 && position + 1 < proposals.len() {
            let next = proposals[position..].iter().take(PRELOADED_PROPOSALS);
            self.store_keys = state.preload_heads(next.map(only_key));
        }
        state.expected_key = self.store_keys.get_mut(in_group).and_then(Option::take);
    }
}

fn only_key(proposal: &Proposal) -> Option<(Database, &[u8])> {
    let Proposal::Server { command, .. } = proposal else { return None };
    Some((command.database(), command.only_key()?))
}

/// Reads ahead for the proposals of an entry from position `first` on, and of later entries.
#[cold]
pub(super) fn read_from_disk(
    read_ahead: &mut ReadAhead,
    state: &mut Overlay<'_>,
    limits: &Limits,
    entry: &Entry,
    proposals: &[Proposal],
    first: usize,
    later: &[Entry],
) {
    let own = (first..proposals.len()).map(|position| (entry, position, proposals[position].clone()));
    let of_later = later.iter().flat_map(|entry| {
        let proposals = Proposals::decode(entry.data.clone()).unwrap_or_default();
        proposals.into_iter().enumerate().map(move |(position, proposal)| (entry, position, proposal))
    });
    let dry_run = DryRun::in_log(state, limits);
    read_ahead.read_window(state, own.chain(of_later), |probe, (entry, position, proposal)| {
        if let Proposal::Server { command, .. } = proposal {
            // A command that panics does so in its dry run first.
            Applying::move_to(entry, Some(position));
            dry_run.request(probe, &command);
        }
    });
    Applying::move_to(entry, None);
}
