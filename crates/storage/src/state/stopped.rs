//! The state of a stopped server, read without changing its directory.

use std::{
    fs, io,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    sync::Arc,
};

use pontoon_kv::GroupId;

use super::{
    OpenError, Resources, StateOptions, View, current::Current, directory, generation::Generation,
    table_file, trees::BLOB_DIRECTORY,
};

/// Opens a view of the state in `directory`, and lists its tables. Returns `None` if the server has
/// never had a state.
///
/// Opening a tree removes files that it doesn't need. So the tree is opened in `scratch`, a new
/// directory with copies of its manifest and with links to its tables. Keep that directory as long
/// as the view.
pub(crate) fn view_stopped(
    directory: &Path,
    group: GroupId,
    scratch: &Path,
) -> Result<Option<(View, Vec<PathBuf>)>, OpenError> {
    let Some(current) = Current::read(directory, group)? else { return Ok(None) };
    let path = directory::generation_path(directory, current.generation);
    link(&path, scratch).map_err(OpenError::io(&path))?;
    let resources = Resources::new(StateOptions::default());
    let original = |copy: &Path| path.join(copy.strip_prefix(scratch).unwrap_or(copy));
    let opened = Generation::open(scratch.to_owned(), group, &resources, Arc::new(|_notice| {}));
    let mut generation = opened.map_err(|error| match error {
        OpenError::Corrupt { path: copy, reason } if copy == scratch => locate_corruption(&path, reason),
        OpenError::Corrupt { path: copy, reason } => OpenError::Corrupt { path: original(&copy), reason },
        error => error,
    })?;
    current.check(&path, generation.applied())?;
    let tables = generation.scrub().paths().map(original).collect();
    generation.original = Some(path);
    Ok(Some((View::new(Arc::new(generation)), tables)))
}

/// Finds the table behind an error of the tree, which names none.
pub(super) fn locate_corruption(generation: &Path, reason: String) -> OpenError {
    let directories = [generation.join("tables"), generation.join(BLOB_DIRECTORY).join("tables")];
    let mut tables: Vec<_> = directories.iter().flat_map(fs::read_dir).flatten().flatten().collect();
    // The newest files may be unfinished tables that a crash has left behind.
    tables.sort_by_cached_key(|table| table.metadata().and_then(|file| file.modified()).ok());
    let found = tables.iter().find_map(|table| table_file::verify(&table.path()).err());
    found.unwrap_or_else(|| OpenError::Corrupt { path: generation.to_owned(), reason })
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
