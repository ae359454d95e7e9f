//! Crates turn off their empty test targets to save time, which must never hide a test.

use std::path::PathBuf;

use pontoon_tidy::{read, sources};

#[test]
fn no_test_or_example_is_in_a_disabled_target() {
    for (path, text) in sources() {
        let package: PathBuf = path.components().take(2).collect();
        if !path.starts_with(package.join("src")) {
            continue;
        }
        let manifest = read(package.join("Cargo.toml"));
        let target = if path.ends_with("src/main.rs") { "[[bin]]" } else { "[lib]" };
        let Some(table) = manifest.split("\n\n").find(|table| table.starts_with(target)) else { continue };
        let has_test = text.contains("#[test]") || text.contains("#[tokio::test");
        let mut opening_fences = text.lines().filter_map(|line| line.split_once(" ```")).step_by(2);
        let has_example = opening_fences.any(|(_, language)| !["text", "sh", "toml"].contains(&language));
        for (is_needed, setting) in [(has_test, "test = false"), (has_example, "doctest = false")] {
            let is_disabled = table.lines().any(|line| line.starts_with(setting));
            assert!(!(is_needed && is_disabled), "remove `{setting}`, which hides {}", path.display());
        }
    }
}
