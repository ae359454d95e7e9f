//! `pontoon restore` of an archive: loads a base, and replays the log after it.

use std::{collections::BTreeSet, path::Path};

use pontoon_cli_support::terminal::{
    failure::Failure,
    progress::{Progress, Unit},
};
use pontoon_storage::new_cluster::{self, Restoring};

use crate::{
    archive::{Archive, warn},
    rules::{Moment, Object, Plan, ReplayError, Target, time},
};

/// Writes the state at a target into the unfinished folder `data`. Returns it with a sentence that
/// names the moment.
///
/// Reads each object twice, so that a bad one is refused before the folder changes.
pub(crate) fn load(archive: &Archive, target: Target, data: &Path) -> Result<(Restoring, String), Failure> {
    let (catalog, strangers) = {
        let _progress = Progress::new("listing", None, Unit::Share);
        archive.catalog()?
    };
    for name in strangers {
        warn(format_args!("ignoring {name}: no archiver writes an object with this name"));
    }
    let plan = catalog.plan(target).map_err(|refusal| archive.location.unusable(refusal))?;
    archive.check_base(&plan.base)?;
    check_segments(archive, &plan.segments)?;
    let mut restoring = load_base(archive, &plan.base, data)?;
    replay(archive, &plan, &mut restoring)?;

    let (applied, clock) = (restoring.machine.applied(), restoring.machine.members().clock);
    let moment = Moment::new(applied.index, applied.clock, clock.offset_ms);
    let end = time(catalog.end_ms().unwrap_or(moment.unix_ms));
    if plan.is_after_end {
        warn(format_args!("the archive ends at {end}, before that moment: later writes may be missing"));
    }
    let mut sentence = format!("restored the cluster {} as of {moment}", archive.shard.cluster);
    if target == Target::Newest {
        sentence += &format!(". The archive has all writes until {end}");
    }
    Ok((restoring, sentence))
}

/// Reads and checks segments, and warns if another version has executed their entries.
pub(crate) fn check_segments(archive: &Archive, segments: &[Object]) -> Result<(), Failure> {
    const OWN: &str = env!("CARGO_PKG_VERSION");
    let progress = Progress::new("checking", Some(bytes(segments)), Unit::Bytes);
    let (mut done, mut programs) = (0, BTreeSet::new());
    archive.for_each_segment(segments, |object, origin, _| {
        programs.insert(origin.program);
        done += object.bytes;
        progress.set(done);
        Ok(())
    })?;
    drop(progress);
    for program in programs.iter().filter(|program| *program != OWN) {
        warn(format_args!(
            "Pontoon {program} has executed log entries that version {OWN} replays: if a command was \
             corrected in between, the result may differ"
        ));
    }
    Ok(())
}

pub(crate) fn load_base(archive: &Archive, base: &Object, data: &Path) -> Result<Restoring, Failure> {
    let progress = Progress::new("loading", Some(base.bytes), Unit::Bytes);
    Restoring::load(archive.base(base, &progress)?, data, archive.group).map_err(|error| match error {
        new_cluster::Error::Backup(error) => archive.refuse_base(base, error),
        error => Failure::new(error),
    })
}

pub(crate) fn replay(archive: &Archive, plan: &Plan, restoring: &mut Restoring) -> Result<(), Failure> {
    let progress = Progress::new("replaying", Some(bytes(&plan.segments)), Unit::Bytes);
    let mut done = 0;
    archive.for_each_segment(&plan.segments, |object, _, segment| {
        plan.replay(&mut restoring.machine, &segment).map_err(|error| match error {
            ReplayError::Foreign(_) => archive.refuse(object, error),
            ReplayError::Store(_) => {
                Failure::new(format_args!("cannot replay {}: {error}", archive.name(object)))
            }
        })?;
        done += object.bytes;
        progress.set(done);
        progress.note(time(object.last.unix_ms));
        Ok(())
    })
}

pub(crate) fn bytes(objects: &[Object]) -> u64 {
    objects.iter().map(|object| object.bytes).sum()
}
