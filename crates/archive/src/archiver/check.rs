//! The archiver's self-check, which plans a restore of the latest state from a fresh listing.

use pontoon_archive_rules::{Kind, Moment, Object, Refusal, Target, Timeline};
use pontoon_cli_support::terminal::failure::Failure;
use pontoon_kv::Index;

use super::{Shared, tail::Tail};

/// The status of an archive's newest timeline. The default value describes an empty archive.
#[derive(Debug, Default)]
pub(super) struct ArchiveCheck {
    pub(super) timeline: Timeline,
    /// The last entry of any base or segment.
    pub(super) last: Option<Moment>,
    /// The restorable range, or `None` if no base backup uses the archiver's keys or a restore
    /// wouldn't find the shard.
    pub(super) restorable: Option<Restorable>,
    pub(super) ends: Vec<Object>,
    pub(super) condition: Condition,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Condition {
    #[default]
    Intact,
    /// The newest base backup uses different encryption keys than the archiver.
    OtherKeys,
    /// The newest base backup or a later object is truncated, or a segment is missing.
    Corrupt,
    /// Another copy of the cluster has written to the timeline, too.
    Forked,
}

/// A base backup and the contiguous log that follows it.
#[derive(Debug, Clone, Copy)]
pub(super) struct Restorable {
    pub(super) base: Object,
    pub(super) last: Moment,
    pub(super) tail: Tail,
}

impl ArchiveCheck {
    pub(super) fn take(shared: &Shared) -> Result<ArchiveCheck, Failure> {
        // A reference depends on the objects of another shard, which this archiver doesn't watch.
        let is_own = |object: &Object| object.recipients == shared.recipients && object.parent.is_none();
        let listing = shared.archive.list(Target::Newest, is_own)?;
        let all = listing.timelines(|_| true);
        let own = listing.timelines(is_own);
        let Some(((timeline, all), (_, own))) = all.newest().zip(own.newest()) else {
            return Ok(ArchiveCheck::default());
        };
        let restorable = match own.objects(Kind::Base).last() {
            Some(&base) if shared.archive.is_listed()? => {
                let tail = own.chain(base.last.index).fold(Tail::default(), Tail::with);
                Some(Restorable { base, last: own.reach(base.last), tail })
            }
            _ => None,
        };
        let base = all.objects(Kind::Base).last();
        let start = base.map_or((timeline, Index(0)), Object::position);
        let condition = match all.plan(Target::Newest) {
            _ if all.fork().is_some() => Condition::Forked,
            Err(Refusal::Gap { .. }) => Condition::Corrupt,
            _ if listing.resized.iter().any(|object| object.position() > start) => Condition::Corrupt,
            _ if base.is_some_and(|base| base.parent.is_none() && !is_own(base)) => Condition::OtherKeys,
            _ => Condition::Intact,
        };
        Ok(ArchiveCheck {
            timeline,
            last: all.last(),
            restorable,
            ends: all.objects(Kind::End).to_vec(),
            condition,
        })
    }

    /// The last entry that can be restored.
    pub(super) fn reach(&self) -> Option<(Timeline, Index)> {
        self.restorable.map(|restorable| (self.timeline, restorable.last.index))
    }
}
