//! Replays a log that another [revision](Revisions) of its feature level has executed.
//!
//! A server refuses such a log, because replicas must agree. `pontoon recover` and `pontoon restore`
//! bootstrap a new cluster from a single copy, so they can migrate it by replaying it under the
//! level's final rules. The only revision that they migrate is revision 3 of level 2.
//!
//! That revision split JSON documents more eagerly, charged other steps for editing and querying
//! them, and ranked search results from other samples. A write that it acknowledged can therefore
//! exceed a limit in the replay, and one that a full database refused can succeed. The log has no
//! replies to compare with, so a [`Migration`] reports every write whose result may have changed.
//! It can't detect a write that exceeded its step budget originally and succeeds in the replay.

use std::{collections::BTreeMap, fmt, slice};

use super::applying::describe;
use crate::{
    Database, Entry, FeatureLevel, Machine, Outcome, Proposal, ProposalId, Proposals, Refusal, Reply,
    Revisions, Seq, SessionId, Store, StoreError,
    data::{counts::Counts, usage::Features},
    exec::{call::documents::GROWTH_MAX, spec::RUNS_SCRIPT},
};

/// Maximum number of writes that a [`DoubtfulWrites`] error lists.
const LISTED_MAX: usize = 100;

impl Revisions {
    /// Whether a log that these revisions have executed at `level` needs a [`Migration`].
    pub fn need_migration_at(&self, level: FeatureLevel) -> bool {
        matches!((level, self.of(level)), (FeatureLevel::SECOND, Some(3)))
    }
}

/// Applies logs outside a server, and tracks the writes that a change of revision may affect.
#[derive(Debug, Default)]
pub struct Migration {
    /// Whether the replay has reached work that the revisions do differently. Until then, it's exact.
    may_differ: bool,
    /// The doubtful writes, by the request that a later entry may repeat.
    doubts: BTreeMap<(SessionId, Seq), (ProposalId, String)>,
}

/// The error for a migration after which acknowledged writes may be missing.
#[derive(Debug, thiserror::Error)]
pub struct DoubtfulWrites(Vec<(ProposalId, String)>);

impl Migration {
    /// Applies all of `entries`, which a binary with these `revisions` has executed before.
    ///
    /// # Errors
    ///
    /// Like [`Machine::apply`].
    pub fn apply<S: Store>(
        &mut self,
        machine: &mut Machine<S>,
        revisions: &Revisions,
        entries: &[Entry],
    ) -> Result<(), StoreError> {
        if !FeatureLevel::all().any(|level| revisions.need_migration_at(level)) {
            return machine.apply_all(entries);
        }
        for entry in entries {
            let crowded = if self.may_differ { crowded_databases(machine)? } else { Vec::new() };
            let outcomes = machine.apply(slice::from_ref(entry))?;
            let Features { stores_json, queries } = machine.features;
            self.may_differ |= revisions.need_migration_at(machine.limits().level)
                && (stores_json || queries || !machine.indexes.is_empty());
            if self.may_differ {
                let crowded = [crowded, crowded_databases(machine)?].concat();
                self.review(entry, &outcomes, machine.features, &crowded);
            }
        }
        Ok(())
    }

    /// Whether the state may differ from the original one, if only in its layout.
    pub fn may_differ(&self) -> bool {
        self.may_differ
    }

    /// Checks that the replay has kept every acknowledged write.
    ///
    /// # Errors
    ///
    /// Returns the writes that may have had another result originally.
    pub fn check(&self) -> Result<(), DoubtfulWrites> {
        let mut writes = Vec::from_iter(self.doubts.values().cloned());
        writes.sort_by_key(|(id, _)| (id.index, id.position));
        if writes.is_empty() { Ok(()) } else { Err(DoubtfulWrites(writes)) }
    }

    fn review<K>(
        &mut self,
        entry: &Entry,
        outcomes: &[(K, Outcome)],
        features: Features,
        crowded: &[Database],
    ) {
        let proposals = Proposals::decode(entry.data.clone()).unwrap_or_default();
        for (position, (proposal, (_, outcome))) in proposals.iter().zip(outcomes).enumerate() {
            let Proposal::Server { session, seq, step_limit, command, .. } = proposal else { continue };
            if command.is_read() {
                continue;
            }
            let has_other_price = features.stores_json || features.queries;
            let is_script = command.parts().iter().any(|part| part.spec().has(RUNS_SCRIPT));
            let doubt = match outcome {
                // Steps decide whether a request must wait for a later entry.
                Outcome::Refused(Refusal::Gap { .. }) => Some("it was postponed, and never repeated"),
                Outcome::Refused(_) => continue,
                Outcome::IdRefused(Refusal::Deferred) if has_other_price => Some("it followed a long read"),
                Outcome::Reply(reply) if exceeds_limit(reply) => Some("it has exceeded a limit"),
                Outcome::Reply(_) if is_script && features.queries => Some("it may depend on search results"),
                Outcome::Reply(_) if step_limit.is_some() && has_other_price => {
                    Some("it may have been throttled originally")
                }
                // A script can select any database.
                Outcome::Reply(_) if crowded.iter().any(|full| is_script || *full == command.database()) => {
                    Some("its database may have been full originally")
                }
                _ => None,
            };
            let request = (*session, *seq);
            self.doubts.remove(&request);
            if let Some(reason) = doubt {
                let id = ProposalId { index: entry.index, position };
                self.doubts.insert(request, (id, format!("{}: {reason}", describe(proposal))));
            }
        }
    }
}

/// Returns the databases that would reach their size limit if all their documents were split.
fn crowded_databases<S: Store>(machine: &Machine<S>) -> Result<Vec<Database>, StoreError> {
    let mut crowded = Vec::new();
    for database in Database::all() {
        let bytes_max = machine.limits().quotas.of(database).bytes_max;
        if bytes_max > 0 && Counts::load(machine.store(), database)?.bytes * GROWTH_MAX >= bytes_max {
            crowded.push(database);
        }
    }
    Ok(crowded)
}

/// Whether a limit on work, memory or space has refused a request. Such errors have no common code,
/// but their wording is frozen with level 2.
fn exceeds_limit(reply: &Reply) -> bool {
    match reply {
        Reply::Error(text) => text.contains("not executed"),
        Reply::Array(replies) => replies.iter().any(exceeds_limit),
        _ => false,
    }
}

impl fmt::Display for DoubtfulWrites {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let count = self.0.len();
        writeln!(f, "the log is from an earlier build, in which these writes may have had another result:")?;
        for (id, write) in self.0.iter().take(LISTED_MAX) {
            writeln!(f, "  request {id}, {write}")?;
        }
        if count > LISTED_MAX {
            writeln!(f, "  and {} more", count - LISTED_MAX)?;
        }
        write!(f, "If you need an exact copy, {}", crate::EARLIER_BUILD_ADVICE)
    }
}
