//! No proposal in the log needs more than the cluster's feature level.
//!
//! A real server with an older binary would stop at such a proposal. The simulated ones all run the
//! newest code, which would only refuse it.

use pontoon_kv::{Change, Entry, FeatureLevel, Proposal, Proposals};
use pontoon_replica::needed_level;

use super::{Violation, ensure};

/// Checks the entries that a state machine at `level` is about to apply. A raise among them is
/// assumed to succeed.
pub(crate) fn check_feature_level(mut level: FeatureLevel, entries: &[Entry]) -> Result<(), Violation> {
    for entry in entries {
        // Empty entries and memberships have no proposals.
        for proposal in Proposals::decode(entry.data.clone()).unwrap_or_default() {
            ensure!(
                needed_level(&proposal) <= level,
                "the log stays within the feature level",
                "at level {level}, entry {} has {proposal:?}",
                entry.index
            );
            if let Proposal::Admin { change: Change::RaiseLevel { level: raised }, .. } = proposal {
                level = level.max(raised);
            }
        }
    }
    Ok(())
}
