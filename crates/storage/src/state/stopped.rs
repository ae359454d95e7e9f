//! The state of a stopped server, read without changing its folder.

use std::{fs, io, os::unix::fs::symlink, path::Path, sync::Arc};

use pontoon_kv::GroupId;

use super::{
    OpenError, Resources, StateOptions, View, current::Current, folder, generation::Generation,
    trees::BLOB_FOLDER,
};

/// Opens a view of the state in `folder`. Returns `None` if the server has never had a state.
///
/// Opening a tree removes files that it doesn't need. So the tree is opened in `scratch`, a new
/// folder with copies of its manifest and with links to its tables. Keep that folder as long as the
/// view.
pub(crate) fn view_stopped(folder: &Path, group: GroupId, scratch: &Path) -> Result<Option<View>, OpenError> {
    let Some(current) = Current::read(folder, group)? else { return Ok(None) };
    let path = folder::generation_path(folder, current.generation);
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
        if entry.file_name() == BLOB_FOLDER {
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
