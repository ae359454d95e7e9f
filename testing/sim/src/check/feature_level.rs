//! No proposal in the log, and no message, needs more than the cluster's feature level.
//!
//! A real server with an older binary would stop at such a proposal. The simulated ones all run the
//! newest code, which would only refuse it.

use pontoon_kv::{Change, Entry, FeatureLevel, Index, Proposal, Proposals};
use pontoon_replica::{Message, MessageKind, needed_level};

use super::{Violation, ensure};

/// Checks the entries that a state machine at `level` is about to apply. A raise among them is
/// assumed to succeed.
pub(crate) fn check_feature_level(mut level: FeatureLevel, entries: &[Entry]) -> Result<(), Violation> {
    for entry in entries {
        // Empty entries and memberships have no proposals.
        let (_, proposals) = Proposals::decode_with_users(entry.data.clone()).unwrap_or_default();
        for (proposal, user) in proposals {
            ensure!(
                needed_level(&proposal) <= level && (user.is_none() || level.rules().records_users),
                "the log stays within the feature level",
                "at level {level}, entry {} has {proposal:?} from {user:?}",
                entry.index
            );
            if let Proposal::Admin { change: Change::RaiseLevel { level: raised }, .. } = proposal {
                level = level.max(raised);
            }
        }
    }
    Ok(())
}

/// Checks a message in a group whose furthest member has applied `level`.
pub(crate) fn check_message_level(level: FeatureLevel, message: &Message) -> Result<(), Violation> {
    let announces = message.kind == MessageKind::Synced || message.read_floor > Index(0);
    ensure!(
        level.rules().follower_commit || !announces,
        "messages stay within the feature level",
        "at level {level}: {message:?}"
    );
    Ok(())
}
