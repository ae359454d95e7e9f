//! The inputs in `fuzz/corpus/<target>`: examples from the tests, and inputs that once found a bug.

use std::{
    fs,
    path::{Path, PathBuf},
};

/// Reads all inputs of a target, ordered by name.
///
/// Panics if the stored examples differ from `examples`, so that the corpus follows the formats.
/// Set `PONTOON_WRITE_CORPUS=1` to write the examples again.
pub(crate) fn load(target: &str, examples: &[Vec<u8>]) -> Vec<Vec<u8>> {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../fuzz/corpus").join(target);
    let write = std::env::var_os("PONTOON_WRITE_CORPUS").is_some();
    for (number, example) in examples.iter().enumerate() {
        let path = directory.join(format!("example-{number}"));
        if write {
            fs::create_dir_all(&directory).expect("the corpus can be written");
            fs::write(&path, example).expect("the corpus can be written");
        }
        let matches = fs::read(&path).is_ok_and(|stored| stored == *example);
        assert!(matches, "{} is out of date: run this test once with PONTOON_WRITE_CORPUS=1", path.display());
    }
    let entries = fs::read_dir(&directory).unwrap_or_else(|error| panic!("{}: {error}", directory.display()));
    let mut paths: Vec<PathBuf> = entries.map(|entry| entry.expect("a readable directory").path()).collect();
    paths.sort();
    paths.iter().map(|path| fs::read(path).expect("a readable file")).collect()
}
