//! Reads the users at the end of an archive, without restoring its data.

use std::sync::Arc;

use pontoon_archive_rules::{Chain, ChainError, Plan, Target};
use pontoon_cli_support::terminal::{
    failure::Failure,
    progress::{Progress, Unit},
};
use pontoon_kv::acl::Users;

use super::Archive;

impl Archive {
    /// Returns the newest users, which shard 0's archive has first. This streams the newest
    /// base backup and the log after it, in the newest timeline.
    ///
    /// # Errors
    ///
    /// Fails if the end of the archive is ambiguous, or an object that leads to it is unreadable.
    pub fn newest_users(&self) -> Result<Arc<Users>, Failure> {
        let archive = Archive { timeline: None, ..self.clone() };
        let timelines = archive.list(Target::Newest, |_| true)?.timelines(|_| true);
        let plan = timelines.plan(Target::Newest).map_err(|refusal| archive.refusal(&refusal))?;
        archive.replay_users(&plan, |_| {})
    }

    /// Visits the users at a plan's base and after each of its entries, and returns the last ones.
    pub(crate) fn replay_users(
        &self,
        plan: &Plan,
        mut visit: impl FnMut(&Arc<Users>),
    ) -> Result<Arc<Users>, Failure> {
        let progress = Progress::new("reading users", Some(plan.base.bytes), Unit::Bytes);
        let state = self.base(&plan.base, &progress)?.into_admin_state();
        let mut state = state.map_err(|error| self.refuse_base(&plan.base, error))?;
        drop(progress);
        let mut chain = Chain::new(plan);
        visit(state.machine().users());
        // Another archiver's copy may replace an unreadable segment.
        let mut skipped = None;
        self.for_each_segment("reading users", &plan.segments, |object, read, _| {
            match read {
                Ok((_, segment)) => match chain.add(&segment) {
                    Ok(entries) => {
                        for entry in entries.chunks(1) {
                            state.apply(entry).map_err(|error| self.cannot_read(object, error))?;
                            visit(state.machine().users());
                        }
                    }
                    Err(ChainError::Hole(_)) if skipped.is_some() => {}
                    Err(error) => return Err(self.refuse(object, error)),
                },
                Err(error) => skipped = Some(error),
            }
            Ok(())
        })?;
        match skipped {
            Some(error) if !chain.is_complete() => Err(error.into()),
            _ => Ok(state.machine().users().clone()),
        }
    }
}
