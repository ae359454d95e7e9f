//! The gate in front of the log, which keeps out proposals that need a later feature level.
//!
//! Until `pontoon upgrade`, some members may run an older binary, which stops at an entry that it
//! can't decode, and again after each restart. A refusal by the state machine comes too late for
//! them, so the proposing member refuses first.
//!
//! The gate doesn't replace the state machine's checks, because it can't see a command's options,
//! the commands in a script or an import, or the records in another shard's metadata. Every version
//! can decode those, and refuses them alike.

use bytes::Bytes;
use pontoon_kv::{
    Change, Command, FeatureLevel, Generation, Proposal, Refusal, Setting,
    acl::{UserChange, rule_level},
    registry::Categories,
};

/// Admits proposals up to the feature level that this member has applied.
///
/// A cluster's level never falls, so an admitted proposal can be repeated at any time. A lagging
/// member refuses too much until it has caught up, but never too little.
#[derive(Default)]
pub(crate) struct Gate {
    pub(crate) level: FeatureLevel,
}

impl Gate {
    #[inline]
    pub(crate) fn admit(&self, needed: FeatureLevel) -> Result<(), Refusal> {
        if needed <= self.level { Ok(()) } else { Err(Refusal::NotUpgraded) }
    }
}

/// Returns the lowest feature level at which a log may contain this proposal.
pub fn needed_level(proposal: &Proposal) -> FeatureLevel {
    // These matches have no wildcards, so that a new variant or field has to state its level.
    match proposal {
        Proposal::Open { call: _, kind: _, random: _ }
        | Proposal::KeepAlive { call: _, kind: _, session: _ }
        | Proposal::Close { call: _, kind: _, session: _ } => FeatureLevel::FIRST,
        Proposal::Server {
            session: _,
            seq: _,
            ack: _,
            attempt: _,
            guard: _,
            step_limit,
            write_id: _,
            command,
        } => {
            let limit_level = if step_limit.is_some() { FeatureLevel::SECOND } else { FeatureLevel::FIRST };
            command_level(command).max(limit_level)
        }
        Proposal::Admin { call: _, change } => change_level(change),
    }
}

#[inline]
pub(crate) fn command_level(command: &Command) -> FeatureLevel {
    highest(command.parts().iter().map(|part| part.spec().since))
}

fn change_level(change: &Change) -> FeatureLevel {
    match change {
        Change::Join { directory: _, addresses: _, levels: _, purpose: _ }
        | Change::Announce { node: _, directory: _, addresses: _, levels: _ }
        | Change::Remove { node: _ }
        | Change::RecordBackup { unix_seconds: _ }
        | Change::RecordArchive(_)
        | Change::Pin { database: _, slot: _ }
        | Change::ForgetArchive
        | Change::RaiseLevel { level: _ }
        | Change::SetClock(_)
        | Change::ResetClock
        | Change::Split(_)
        | Change::Adopt { version: _, copy: _ }
        | Change::Rejoin => FeatureLevel::FIRST,
        Change::Set { settings } | Change::Initialize { id: _, settings } => {
            highest(settings.iter().filter_map(|(name, _)| Setting::find(name)).map(Setting::since))
        }
        Change::Users { author: _, change } => match change {
            UserChange::Set { name: _, rules } | UserChange::Create { name: _, rules } => {
                highest(rules.iter().map(|rule| rule_level(rule).max(category_level(rule))))
            }
            UserChange::Delete { names: _ } => FeatureLevel::FIRST,
        },
        Change::RecordShard(shard) if shard.generation > Generation(0) => {
            FeatureLevel::first_with(|rules| rules.records_generations)
        }
        Change::RecordShard(_) => FeatureLevel::FIRST,
        Change::Check(_) => FeatureLevel::SECOND,
        Change::Expire { keys: _ } => FeatureLevel::first_with(|rules| rules.paced_expiry),
    }
}

/// Returns the level that introduced the category in an ACL rule such as `+@search`.
fn category_level(rule: &Bytes) -> FeatureLevel {
    let [b'+' | b'-', b'@', name @ ..] = &rule[..] else { return FeatureLevel::FIRST };
    let Some(category) = Categories::find(name) else { return FeatureLevel::FIRST };
    FeatureLevel::all()
        .find(|level| Categories::at_level(*level).contains(category))
        .expect("some level has each category")
}

fn highest(levels: impl Iterator<Item = FeatureLevel>) -> FeatureLevel {
    levels.fold(FeatureLevel::FIRST, Ord::max)
}
