//! Names and prunes the backups of `pontoon backup --keep`.
//!
//! A cluster's name doesn't identify it: the default is the same everywhere, and a restored or
//! empty replacement has the name of its predecessor. So a backup's name includes the cluster id,
//! as in `orders-2026-12-24-03-06-09-4f2a09c1d37be856.backup`.

use std::{
    fs, io,
    path::{Path, PathBuf},
    time::UNIX_EPOCH,
};

use pontoon_cli_support::{
    backup::{PARTIAL, shard_files},
    terminal::{failure::Failure, units::utc},
};
use pontoon_kv::{ClusterId, shard_of};
use pontoon_server::GROUP;
use pontoon_storage::backup;

const EXTENSION: &str = ".backup";
const TIME_FORM: &str = "0000-00-00-00-00-00";

/// The backups of one cluster in a directory that other clusters may share.
pub struct Series<'a> {
    pub directory: &'a Path,
    /// The cluster's name, encoded for use in file names.
    name: String,
    id: ClusterId,
    keep: usize,
}

impl<'a> Series<'a> {
    /// Takes the cluster's name and id as a server reports them.
    pub fn new(directory: &'a Path, name: &str, id: Option<&str>, keep: u16) -> Result<Series<'a>, Failure> {
        let id = id.and_then(|id| id.parse().ok()).ok_or_else(|| {
            Failure::new("no backup was written, because the cluster has no id yet: run `pontoon wait` first")
        })?;
        Ok(Series { directory, name: encode(name), id, keep: keep.into() })
    }

    /// Returns the path of a backup that begins now.
    pub fn new_path(&self) -> PathBuf {
        let time = utc(UNIX_EPOCH.elapsed().unwrap_or_default().as_secs());
        let time = time.trim_end_matches('Z').replace(['T', ':'], "-");
        self.directory.join(format!("{}-{time}-{}{EXTENSION}", self.name, self.id))
    }

    /// Returns a path that belongs to this cluster, but isn't part of the series.
    pub fn undated_path(&self) -> PathBuf {
        self.directory.join(format!("{}-{}", self.name, self.id))
    }

    /// Removes all but the newest backups, and unfinished files that aren't newer than the removed
    /// backups. Always keeps `latest`. Returns the backups that have only the cluster's name in
    /// common with the series, oldest first.
    pub fn remove_old(&self, latest: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(self.directory)? {
            names.extend(entry?.file_name().into_string().ok());
        }
        // The name of `latest` may not be the newest, if the clock was wrong for an earlier backup.
        names.retain(|name| !latest.ends_with(name));
        names.sort();
        let mut own = Vec::new();
        let mut others = Vec::new();
        for name in names {
            match self.owns(&name) {
                Some(true) => own.push(name),
                Some(false) if !name.ends_with(PARTIAL) => others.push(name),
                Some(false) | None => {}
            }
        }
        let complete = own.iter().filter(|name| !name.ends_with(PARTIAL));
        let Some(newest_removed) = complete.rev().nth(self.keep - 1) else { return Ok(others) };
        for path in own.iter().filter(|name| *name <= newest_removed).map(|name| self.directory.join(name)) {
            if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) }?;
        }
        Ok(others)
    }

    /// Whether a file comes from this cluster. Returns `None` unless it's named like a complete or
    /// unfinished backup of a cluster with this name.
    fn owns(&self, file: &str) -> Option<bool> {
        let unfinished = file.strip_suffix(PARTIAL).and_then(|name| name.rsplit_once('.'));
        let complete = unfinished.map_or(file, |(complete, _)| complete);
        let rest = complete.strip_prefix(&self.name)?.strip_prefix('-')?.strip_suffix(EXTENSION)?;
        let (time, suffix) = rest.split_at_checked(TIME_FORM.len())?;
        if time.replace(|letter: char| letter.is_ascii_digit(), "0") != TIME_FORM {
            return None;
        }
        // The names of earlier versions have no id.
        if suffix.is_empty() {
            return Some(self.has_written(&self.directory.join(file)));
        }
        Some(suffix.strip_prefix('-')?.parse::<ClusterId>().ok()? == self.id)
    }

    /// Whether a file, or every file of a sharded backup, is intact and contains this cluster's id.
    fn has_written(&self, path: &Path) -> bool {
        let id_in = |file: &Path| shard_of(&backup::open(file, GROUP, &|_| ()).ok()?).ok()?.0;
        let is_own = |file: &Path| file.is_file() && id_in(file) == Some(self.id);
        match shard_files(path) {
            Ok(Some(files)) => files.iter().all(|file| is_own(file)),
            Ok(None) | Err(_) => is_own(path),
        }
    }
}

/// Encodes the name of a cluster for use in file names. Different names have different encodings.
///
/// The `percent-encoding` crate writes uppercase digits, which wouldn't match existing files.
fn encode(cluster: &str) -> String {
    let part = |byte: u8| match byte {
        b'-' | b'_' | b'.' | b'0'..=b'9' | b'A'..=b'Z' | b'a'..=b'z' => char::from(byte).to_string(),
        _ => format!("%{byte:02x}"),
    };
    cluster.bytes().map(part).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clusters_with_different_names_have_different_files() {
        assert_eq!(encode("orders-eu_2.a"), "orders-eu_2.a");
        assert_eq!(encode("shop eu/é"), "shop%20eu%2f%c3%a9");
        assert_ne!(encode("shop eu"), encode("shop_eu"));
    }

    #[test]
    fn only_old_backups_of_the_same_cluster_are_removed() {
        let directory = tempfile::tempdir().unwrap();
        let names = || {
            let names = fs::read_dir(directory.path()).unwrap().map(|entry| entry.unwrap().file_name());
            let mut names: Vec<String> = names.map(|name| name.into_string().unwrap()).collect();
            names.sort();
            names
        };
        let remove_old = |latest: &str, keep| {
            let series =
                Series { directory: directory.path(), name: encode("orders"), id: ClusterId(1), keep };
            series.remove_old(&directory.path().join(latest)).unwrap()
        };
        let backup =
            |name: &str, id, day: u32| format!("{name}-2026-12-{day:02}-03-00-00-{}.backup", ClusterId(id));
        let others = [
            backup("orders", 2, 1),
            "orders-2026-12-01-03-00-00.backup".to_string(),
            backup("orders", 2, 1) + ".0a1b2c3d" + PARTIAL,
            backup("orders-eu", 1, 1),
            backup("shop", 1, 1),
            backup("orders", 1, 1) + ".zst",
            "orders-2026.backup".to_string(),
            "notes".to_string(),
        ];
        let interrupted = [1, 4].map(|day| backup("orders", 1, day) + ".0a1b2c3d" + PARTIAL);
        let backups = [1, 2, 3, 4, 5].map(|day| backup("orders", 1, day));
        for name in others.iter().chain(&interrupted).chain(&backups) {
            fs::write(directory.path().join(name), "").unwrap();
        }
        assert_eq!(remove_old(&backups[4], 3), others[..2]);
        let mut left = [&others[..], &interrupted[1..], &backups[2..]].concat();
        left.sort();
        assert_eq!(names(), left);

        // The clock used to be wrong, so the latest backup appears to be the oldest.
        remove_old(&backups[2], 1);
        assert!(names().contains(&backups[2]) && !names().contains(&backups[4]));
    }
}
