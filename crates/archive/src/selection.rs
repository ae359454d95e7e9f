//! The shards that a cluster had at one moment, for `pontoon restore`.
//!
//! A shard's archive begins with its first base, some time after its split. In between, its slots
//! are in no archive. So each restored shard must end exactly where the next one with a base
//! begins. If all pass that check, they have each slot once, even if they're restored on different
//! machines.

use std::{ops::Range, path::Path};

use pontoon_cli_support::terminal::failure::Failure;
use pontoon_kv::{Index, Members};
use pontoon_resp::cluster::{ShardId, Slot};
use pontoon_storage::new_cluster::Restoring;

use crate::{
    archive::{Archive, about},
    args::{EntryName, TargetArgs},
    restore,
    rules::{Kind, Refusal, Target, time},
};

/// The archives of all shards, each with its target.
pub struct Selection(Vec<Part>);

struct Part {
    archive: Archive,
    target: Target,
    /// Whether the shard is restored. If not, it has no base before the target.
    is_present: bool,
    /// Unix time of the oldest base, in milliseconds. `u64::MAX`: there is none.
    first_ms: u64,
}

impl Selection {
    /// Lists the archives, unless there's only one.
    pub fn new(archives: Vec<Archive>, args: &TargetArgs) -> Result<Selection, Failure> {
        let named =
            args.before_entry.map(|entry| find(&archives, entry).map(|at| (at, entry.index))).transpose()?;
        let is_alone = archives.len() == 1;
        let common = match (named, args.until) {
            (Some((at, index)), _) if !is_alone => Target::Until(time_before(&archives[at], index)?),
            (_, Some(unix_ms)) => Target::Until(unix_ms),
            _ => Target::Newest,
        };
        let part = |(at, archive): (usize, Archive)| {
            let own = named.filter(|(named, _)| *named == at).map(|(_, index)| Target::Before(index));
            let mut part = Part { archive, target: own.unwrap_or(common), is_present: true, first_ms: 0 };
            if !is_alone {
                let (catalog, _) = part.archive.catalog()?;
                let is_too_early =
                    matches!(catalog.plan(part.target), Err(Refusal::NoBase | Refusal::TooOld(_)));
                part.is_present = at == 0 || own.is_some() || !is_too_early;
                part.first_ms =
                    catalog.objects(Kind::Base).first().map_or(u64::MAX, |base| base.last.unix_ms);
            }
            Ok(part)
        };
        archives.into_iter().enumerate().map(part).collect::<Result<_, _>>().map(Selection)
    }

    /// The shards to restore, in the order of their slots.
    pub fn shards(&self) -> Vec<ShardId> {
        self.0.iter().filter(|part| part.is_present).map(|part| part.archive.shard.id).collect()
    }

    /// Writes a shard's state into the unfinished folder `data`. Returns it with a sentence that
    /// names the moment.
    pub fn load(&self, shard: ShardId, data: &Path) -> Result<(Restoring, String), Failure> {
        let part = self.part(shard).ok_or_else(|| no_shard(&self.0[0].archive, shard))?;
        let name = (self.0.len() > 1).then_some(shard);
        let loaded = restore::load(&part.archive, part.target, data);
        let (restoring, sentence) = loaded.map_err(|failure| Failure::new(about(name, failure)))?;
        self.check_end(restoring.machine.members())
            .map_err(|reason| part.archive.location.unusable(reason))?;
        Ok((restoring, sentence))
    }

    fn part(&self, shard: ShardId) -> Option<&Part> {
        self.0.iter().find(|part| part.archive.shard.id == shard)
    }

    /// Checks that the next shard to restore begins right after the slots of a restored one.
    fn check_end(&self, members: &Members) -> Result<(), String> {
        let own = members.slots.shard();
        let expected = Slot::new(members.slots.last.number() + 1).map(ShardId);
        let found = self.shards().into_iter().find(|shard| *shard > own);
        let first_ms = |shard| self.part(shard).map_or(u64::MAX, |part| part.first_ms);
        // The times from the beginning of each shard until its first base.
        let origins = members.shards().map(|shard| (shard.id, shard.origin)).chain([(own, members.origin())]);
        let holes: Vec<(ShardId, Range<u64>)> = origins
            .map(|(shard, origin)| (shard, members.clock.unix_ms(origin.clock)..first_ms(shard)))
            .collect();
        let (problem, hole) = match (found, expected) {
            (Some(found), _) if members.slots.contains(found.0) => (
                format!(
                    "the slots of shard {found} would be there twice: the archive of shard {own} lacks that split"
                ),
                first_ms(found)..u64::MAX,
            ),
            (_, Some(missing)) if found != expected => (
                format!(
                    "the slots of shard {missing} would be missing: its archive has no base before that moment"
                ),
                holes
                    .iter()
                    .find(|(shard, _)| *shard == missing)
                    .map_or(0..u64::MAX, |(_, hole)| hole.clone()),
            ),
            _ => return Ok(()),
        };
        let mut holes: Vec<Range<u64>> = holes.into_iter().map(|(_, hole)| hole).collect();
        holes.push(0..first_ms(ShardId::default()));
        let choices: Vec<String> =
            nearest(hole, &holes).map(|unix_ms| format!("--until {}", time(unix_ms))).collect();
        Err(match choices.is_empty() {
            true => format!("{problem}. Let the archiver catch up"),
            false => format!("{problem}. The nearest moments that work: {}", choices.join(" and ")),
        })
    }
}

/// Returns the last time before a hole and the first time after it that are in no other hole.
fn nearest(mut hole: Range<u64>, holes: &[Range<u64>]) -> impl Iterator<Item = u64> + use<> {
    while let Some(earlier) = holes.iter().find(|other| hole.start > 0 && other.contains(&(hole.start - 1))) {
        hole.start = earlier.start;
    }
    while let Some(later) = holes.iter().find(|other| other.contains(&hole.end)) {
        hole.end = later.end;
    }
    hole.start.checked_sub(1).into_iter().chain((hole.end < u64::MAX).then_some(hole.end))
}

/// Returns the place of the archive that has an entry.
fn find(archives: &[Archive], entry: EntryName) -> Result<usize, Failure> {
    match entry.shard {
        None if archives.len() == 1 => Ok(0),
        None => Err(archives[0].location.unusable(format_args!(
            "it has several shards, so name the entry with its shard, as `pontoon history` does: SHARD:{}",
            entry.index
        ))),
        Some(shard) => archives
            .iter()
            .position(|archive| archive.shard.id == shard)
            .ok_or_else(|| no_shard(&archives[0], shard)),
    }
}

fn no_shard(archive: &Archive, shard: ShardId) -> Failure {
    archive.location.unusable(format_args!("it has no shard {shard}: `pontoon history` lists them"))
}

/// Returns the last Unix time before that of an entry. If the archive lacks the entry, returns the
/// time of the last earlier one.
fn time_before(archive: &Archive, index: Index) -> Result<u64, Failure> {
    let (catalog, _) = archive.catalog()?;
    let segments = catalog.objects(Kind::Log);
    let earlier = segments.iter().chain(catalog.objects(Kind::Base)).map(|object| object.last);
    let mut unix_ms = earlier.filter(|last| last.index < index).max().map_or(0, |last| last.unix_ms);
    let holder = segments.iter().find(|segment| (segment.first.index..=segment.last.index).contains(&index));
    archive.for_each_segment(holder.copied().as_slice(), |_, _, segment| {
        if let Some(entry) = segment.entries().iter().find(|entry| entry.index == index) {
            unix_ms = segment.moment(entry).unix_ms.saturating_sub(1);
        }
        Ok(())
    })?;
    Ok(unix_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_nearest_moments_are_in_no_hole() {
        let around = |hole, holes: &[Range<u64>]| nearest(hole, holes).collect::<Vec<_>>();
        assert_eq!(around(20..30, &[0..5, 20..30]), [19, 30]);
        assert_eq!(around(20..30, &[0..5, 15..22, 10..15, 28..40]), [9, 40]);
        assert!(around(20..30, &[0..25, 30..u64::MAX]).is_empty());
    }
}
