//! The reasons why a moment can't be restored, with advice.

use std::fmt;

use pontoon_kv::Index;
use pontoon_resp::cluster::ShardId;

use super::{Kind, Moment, Object, Timeline, Window, time};

/// The reason why a target can't be restored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Refusal {
    NoBase,
    /// The target is before this moment, the oldest base.
    TooOld(Moment),
    /// The target needs entries that its timeline has lost.
    Gap {
        before: Moment,
        /// `None`: no later moment can be restored.
        after: Option<Moment>,
        /// The first object after the missing entries.
        next: Box<Object>,
    },
    /// The target is after the last moment of a timeline, and before the first base of the next.
    Break {
        before: (Timeline, Moment),
        after: Option<(Timeline, Moment)>,
    },
    /// The cluster's time was set back, so the target came after this entry, and again later.
    Ambiguous(Index),
    /// Two copies of a cluster have written to one timeline. They differ at about this entry.
    Forked(Index),
    /// Each of these timelines has the target.
    Timelines(Vec<(Timeline, Window)>),
}

impl Refusal {
    /// Describes the refusal. `shard` is `None` if the cluster has only one.
    pub fn describe(&self, shard: Option<ShardId>) -> String {
        let shard = shard.map(|shard| format!("{shard}:")).unwrap_or_default();
        let choice = |moment: &Moment| {
            format!("--before-entry {shard}{} ({})", moment.index.0 + 1, time(moment.unix_ms))
        };
        let choice_in = |(timeline, moment): &(Timeline, Moment)| {
            format!("{} with --timeline {shard}{timeline}", choice(moment))
        };
        let and = |choice: Option<String>| choice.map(|choice| format!(" and {choice}")).unwrap_or_default();
        match self {
            Refusal::NoBase => {
                "the archive has no base backup: wait for the archiver's first one, or copy the directory `base`, too"
                    .into()
            }
            Refusal::TooOld(oldest) => {
                format!("that moment is before the oldest base backup: the nearest that works is {}", choice(oldest))
            }
            Refusal::Gap { before, after, next } => format!(
                "the archive has a gap: the log entries {} to {} are missing, because objects are lost, \
                 corrupt or unlisted. The nearest moments that work: {}{}",
                before.index.0 + 1,
                next.first.index.0 - u64::from(next.kind == Kind::Log),
                choice(before),
                and(after.as_ref().map(choice))
            ),
            Refusal::Break { before, after } => format!(
                "the archive has a gap after timeline {}: the servers' data went back, a shard was recovered, \
                 or the archiver was too late. The nearest moments that work: {}{}",
                before.0,
                choice_in(before),
                and(after.as_ref().map(choice_in))
            ),
            Refusal::Ambiguous(index) => format!(
                "that time has occurred twice, because the cluster's time was set back after log entry \
                 {shard}{index}: find the entry with `pontoon history`, and give --before-entry for each shard"
            ),
            Refusal::Forked(index) => format!(
                "two copies of the cluster have written to one timeline, and differ at about log entry \
                 {shard}{index}: restore an earlier entry, or a later timeline"
            ),
            Refusal::Timelines(choices) => {
                let line = |(timeline, window): &(Timeline, Window)| {
                    format!("\n  --timeline {shard}{timeline}  from {} to {}", window.first, window.last)
                };
                format!(
                    "the history has forked, so choose one of:{}",
                    choices.iter().map(line).collect::<String>()
                )
            }
        }
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.describe(None))
    }
}
