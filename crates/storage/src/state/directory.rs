//! Manages a group's state directory: a lock file, `CURRENT`, and one subdirectory per generation.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use lsm_tree::SequenceNumberCounter;
use pontoon_kv::{GroupId, Index};

use super::{OpenError, Resources, current::Current, trees};
use crate::disk;

/// Name prefix of generation directories.
const GENERATION_PREFIX: &str = "gen-";

/// Creates the directory if it's missing, and makes it durable with its `CURRENT` file.
///
/// A process that was killed before a sync leaves names that a power cut can still undo. The caller
/// must not delete the generation that they have replaced until then.
pub(super) fn prepare(directory: &Path) -> Result<(), OpenError> {
    fs::create_dir_all(directory).map_err(OpenError::io(directory))?;
    for path in directory.ancestors().take(3).filter(|path| !path.as_os_str().is_empty()) {
        disk::sync_directory(path).map_err(OpenError::io(path))?;
    }
    Ok(())
}

pub(super) fn generation_path(directory: &Path, generation: u64) -> PathBuf {
    directory.join(format!("{GENERATION_PREFIX}{generation}"))
}

fn generations(directory: &Path) -> io::Result<Vec<u64>> {
    let mut generations = Vec::new();
    for entry in fs::read_dir(directory)? {
        let name = entry?.file_name();
        let number = name.to_str().and_then(|name| name.strip_prefix(GENERATION_PREFIX)?.parse::<u64>().ok());
        generations.extend(number);
    }
    Ok(generations)
}

/// Creates the first, empty generation. Fails if a generation with tables exists, because then the
/// file `CURRENT` is lost.
pub(super) fn create_first_generation(
    directory: &Path,
    group: GroupId,
    resources: &Resources,
) -> Result<Current, OpenError> {
    for generation in generations(directory).map_err(OpenError::io(directory))? {
        let path = generation_path(directory, generation);
        let tables = path.join("tables");
        if tables.is_dir() && fs::read_dir(&tables).map_err(OpenError::io(&tables))?.next().is_some() {
            let reason = "it is missing, although there are tables".to_owned();
            return Err(OpenError::Corrupt { path: directory.join("CURRENT"), reason });
        }
        fs::remove_dir_all(&path).map_err(OpenError::io(&path))?;
    }
    let current = Current { generation: 1, base: Index(0) };
    let path = generation_path(directory, current.generation);
    let opened = trees::open(&path, &SequenceNumberCounter::default(), resources);
    drop(opened.map_err(OpenError::tree(&path))?);
    disk::sync_directory(directory).map_err(OpenError::io(directory))?;
    current.write(directory, group).map_err(OpenError::io(directory))?;
    Ok(current)
}

/// Removes all generations except the current one: snapshots that weren't installed, and
/// generations that an installed snapshot replaced.
pub(super) fn remove_other_generations(directory: &Path, current: u64) -> Result<(), OpenError> {
    for generation in generations(directory).map_err(OpenError::io(directory))? {
        if generation != current {
            let path = generation_path(directory, generation);
            fs::remove_dir_all(&path).map_err(OpenError::io(&path))?;
        }
    }
    Ok(())
}
