//! The state of a stopped server, read without changing its directory.

use std::{fs, io, os::unix::fs::symlink, path::Path, sync::Arc};

use pontoon_kv::GroupId;

use super::{
    OpenError, Resources, StateOptions, View, current::Current, directory, generation::Generation,
    trees::BLOB_DIRECTORY,
};

/// Opens a view of the state in `directory`. Returns `None` if the server has never had a state.
///
/// Opening a tree removes files that it doesn't need. So the tree is opened in `scratch`, a new
/// directory with copies of its manifest and with links to its tables. Keep that directory as long
/// as the view.
pub(crate) fn view_stopped(
    directory: &Path,
    group: GroupId,
    scratch: &Path,
) -> Result<Option<View>, OpenError> {
    let Some(current) = Current::read(directory, group)? else { return Ok(None) };
    let path = directory::generation_path(directory, current.generation);
    link(&path, scratch).map_err(OpenError::io(&path))?;
    let resources = Resources::new(StateOptions::default());
    let generation = Generation::open(scratch.to_owned(), group, &resources, Arc::new(|_notice| {}))?;
    current.check(&path, generation.applied())?;
    Ok(Some(View::new(Arc::new(generation))))
}

/// Copies the manifests of both trees, and creates links to their tables.
fn link(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if !entry.file_type()?.is_dir() {
            fs::copy(entry.path(), target)?;
            continue;
        }
        if entry.file_name() == BLOB_DIRECTORY {
            link(&entry.path(), &target)?;
            continue;
        }
        fs::create_dir(&target)?;
        for table in fs::read_dir(entry.path())? {
            let table = table?;
            symlink(fs::canonicalize(table.path())?, target.join(table.file_name()))?;
        }
    }
    Ok(())
}
