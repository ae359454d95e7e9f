//! Resolves command-line paths to RDB files and append-only files.

use std::{
    fs,
    path::{Path, PathBuf},
};

use pontoon_cli_support::terminal::failure::Failure;
use pontoon_net::input;

/// The files of one server, in the order in which Redis loads them.
pub(crate) type Shard = Vec<PathBuf>;

/// Returns a shard for each path: a file, or the parts of an append-only file in a directory.
pub(crate) fn list(paths: &[PathBuf]) -> Result<Vec<Shard>, Failure> {
    paths
        .iter()
        .map(|path| shard(path).map_err(|reason| Failure::new(format_args!("{}: {reason}", path.display()))))
        .collect()
}

fn shard(path: &Path) -> Result<Shard, String> {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let missing = |error| format!("{error}. Specify a file, a directory, or a server as redis://HOST:PORT");
    let manifest = if path.metadata().map_err(missing)?.is_dir() {
        // Redis leaves the subdirectory behind after `appendonly no`.
        let nested = find_manifest(&path.join("appendonlydir"));
        if let Some(snapshot) = nested.as_ref().and_then(|_| files_ending_in(path, "rdb").next()) {
            return Err(format!(
                "the directory has both appendonlydir and {}, and either may be out of date: specify \
                 appendonlydir if Redis ran with `appendonly yes`, and the RDB file otherwise",
                snapshot.file_name().unwrap_or_default().display()
            ));
        }
        let manifest = find_manifest(path).or(nested);
        manifest.ok_or("the directory must contain exactly one AOF manifest: specify an RDB file instead")?
    } else if name.ends_with(".manifest") {
        path.to_path_buf()
    } else if [".base.rdb", ".base.aof", ".incr.aof"].iter().any(|ending| name.ends_with(ending)) {
        return Err("this is only one part of an append-only file: specify its directory".into());
    } else {
        return Ok(vec![path.to_path_buf()]);
    };
    let text = input::read_text(&manifest).map_err(|error| error.to_string())?;
    let names =
        parse_manifest(&text).ok_or("the manifest is corrupt: have Redis save an RDB file instead")?;
    Ok(names.into_iter().map(|name| manifest.with_file_name(name)).collect())
}

fn find_manifest(directory: &Path) -> Option<PathBuf> {
    let mut manifests = files_ending_in(directory, "manifest");
    manifests.next().filter(|_| manifests.next().is_none())
}

fn files_ending_in(directory: &Path, extension: &'static str) -> impl Iterator<Item = PathBuf> + use<> {
    let paths = fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
    paths
        .filter(move |path| path.extension().is_some_and(|own| own == extension))
        // macOS keeps the attributes of a copied file in `._NAME`.
        .filter(|path| !path.file_name().unwrap_or_default().to_string_lossy().starts_with("._"))
}

/// Parses lines such as `file NAME seq 1 type b`. Returns the name of the base (`b`), and then
/// those of the increments (`i`). Files of the type `h` are about to be deleted.
fn parse_manifest(text: &str) -> Option<Vec<&str>> {
    let mut names = Vec::new();
    for line in text.lines().filter(|line| !line.starts_with('#')) {
        let (name, rest) = line.strip_prefix("file ")?.rsplit_once(" seq ")?;
        let name = Some(name.trim_matches('"')).filter(|name| !name.contains('/'))?;
        match rest.split(' ').skip_while(|word| *word != "type").nth(1)? {
            "b" => names.insert(0, name),
            "i" => names.push(name),
            "h" => {}
            _ => return None,
        }
    }
    (text.ends_with('\n') && !names.is_empty()).then_some(names)
}
