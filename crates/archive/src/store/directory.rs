//! An object store backed by a local directory, with one file per object.

use std::{
    fs::{self, DirEntry, File},
    io::{self, ErrorKind, Read, Seek},
    path::{Path, PathBuf},
    time::Duration,
};

use pontoon_cli_support::backup::{PARTIAL, PartialFile};

use super::Store;

/// A partial file that hasn't changed for this long is assumed to be left over from a crash.
const ABANDONED_AFTER: Duration = Duration::from_secs(24 * 3600);

#[derive(Debug)]
pub(super) struct Directory(pub(super) PathBuf);

impl Directory {
    fn path(&self, name: &str) -> PathBuf {
        if name.is_empty() { self.0.clone() } else { self.0.join(name) }
    }
}

impl Store for Directory {
    fn put(&self, name: &str, mut contents: &File) -> io::Result<()> {
        let path = self.path(name);
        create_parents(&path)?;
        let mut partial = PartialFile::create(&path)?;
        contents.rewind()?;
        io::copy(&mut contents, &mut partial.file)?;
        partial.complete()
    }

    fn size(&self, name: &str) -> io::Result<Option<u64>> {
        Ok(unless_missing(self.path(name).metadata())?.filter(|found| found.is_file()).map(|file| file.len()))
    }

    fn get(&self, name: &str, _: u64) -> io::Result<Box<dyn Read + '_>> {
        Ok(Box::new(File::open(self.path(name))?))
    }

    fn list(&self, directory: &str, _: Option<&str>, visit: &mut dyn FnMut(&str, u64)) -> io::Result<()> {
        for entry in unless_missing(fs::read_dir(self.path(directory)))?.into_iter().flatten() {
            let entry = entry?;
            let name = format!("{directory}/{}", entry.file_name().display());
            // An archiver may rename or delete the file meanwhile.
            if let Some(file) = unless_missing(entry.path().metadata())?.filter(|_| !name.ends_with(PARTIAL))
            {
                visit(&name, file.len());
            }
        }
        Ok(())
    }

    fn directories(&self, directory: &str) -> io::Result<Vec<String>> {
        let entries = unless_missing(fs::read_dir(self.path(directory)))?.into_iter().flatten();
        entries.map(|entry| Ok(entry?.file_name().display().to_string())).collect()
    }

    /// Bulk deletions also clean up abandoned partial files in the first object's directory.
    fn delete(&self, names: Vec<String>) -> io::Result<()> {
        for name in &names {
            unless_missing(fs::remove_file(self.path(name)))?;
        }
        let [first, _, ..] = &names[..] else { return Ok(()) };
        for entry in fs::read_dir(self.path(first).with_file_name(""))? {
            let entry = entry?;
            if is_abandoned(&entry) {
                unless_missing(fs::remove_file(entry.path()))?;
            }
        }
        Ok(())
    }
}

fn is_abandoned(entry: &DirEntry) -> bool {
    let age = || entry.metadata().ok()?.modified().ok()?.elapsed().ok();
    entry.file_name().as_encoded_bytes().ends_with(PARTIAL.as_bytes()) && age() > Some(ABANDONED_AFTER)
}

/// Durably creates the directories above a path.
fn create_parents(path: &Path) -> io::Result<()> {
    let path = std::path::absolute(path)?;
    let Some(directory) = path.parent().filter(|directory| !directory.exists()) else { return Ok(()) };
    create_parents(directory)?;
    fs::create_dir_all(directory)?;
    File::open(directory.join(".."))?.sync_all()
}

fn unless_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}
