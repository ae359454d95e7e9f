//! Checks file conventions, and that documents match the code.

use std::path::{Path, PathBuf};

use pontoon_tidy::{read, root, sources};

#[test]
fn every_system_test_is_run_by_a_check() {
    let checks = [".ci/run", ".ci/release", ".github/workflows/ci.yaml"].map(read).concat();
    let mut modules = 0;
    for entry in root().join("testing/system").read_dir().unwrap().map(Result::unwrap) {
        if !entry.path().is_file() {
            continue;
        }
        let (name, text) = (entry.file_name().into_string().unwrap(), read(entry.path()));
        let is_run = !text.starts_with("#!") || checks.contains(&format!("testing/system/{name}"));
        assert!(is_run, "{name} never runs: make it a pytest module, or add it to .ci/release");
        let has_tests = text.contains("\ndef test_");
        assert_eq!(has_tests, name.starts_with("test_"), "pytest collects nothing from {name}");
        modules += usize::from(has_tests);
    }
    assert!(modules > 15, "only {modules} test modules were found");
}

#[test]
fn every_test_file_belongs_to_a_test_binary() {
    let sources = sources();
    for (path, _) in sources.iter().filter(|(path, _)| path.parent().unwrap().ends_with("tests")) {
        let (directory, name) = (path.parent().unwrap(), path.file_stem().unwrap().to_str().unwrap());
        let manifest = read(directory.with_file_name("Cargo.toml"));
        let mut siblings = sources.iter().filter(|(other, _)| other.parent() == Some(directory));
        let is_run = name == "main"
            || manifest.contains(&format!("[[test]]\nname = \"{name}\" #"))
            || siblings.any(|(_, text)| text.contains(&format!("\nmod {name};")));
        assert!(is_run, "{} never runs: add it to the main.rs next to it", path.display());
    }
}

#[test]
fn nothing_is_left_unfinished() {
    let marks =
        [concat!("FIX", "ME"), concat!("XX", "X:"), concat!("todo", "!("), concat!("unimplemented", "!(")];
    for (path, text) in sources() {
        for mark in marks {
            assert!(!text.contains(mark), "{} still has {mark}", path.display());
        }
    }
}

#[test]
fn every_function_that_the_architecture_names_exists() {
    let pages = root().join("docs/internals/design").read_dir().unwrap().map(|page| page.unwrap().path());
    let sources = sources();
    for document in pages.chain([root().join("ARCHITECTURE.md")]) {
        for (file, function) in functions_named_in(&read(&document)) {
            let name = function.rsplit("::").next().unwrap().trim_end_matches("()");
            let defines =
                |text: &str| ["(", "<"].iter().any(|next| text.contains(&format!("fn {name}{next}")));
            let exists = sources.iter().any(|(path, text)| path.ends_with(file) && defines(text));
            assert!(exists, "{} names {function} in {file}, which has none", document.display());
        }
    }
    let named = functions_named_in(&read("ARCHITECTURE.md")).count();
    assert!(named >= 12, "the paths of a SET and of a GET are named step by step, found {named}");
}

#[test]
fn every_test_cited_for_a_limit_or_guarantee_exists() {
    let sources = sources();
    for page in ["docs/limits.md", "docs/guarantees.md"] {
        for (file, test) in functions_named_in(&read(page)) {
            let start = format!("fn {test}(");
            let exists = sources.iter().any(|(path, text)| path.ends_with(file) && text.contains(&start));
            assert!(exists, "{page} names the test {test} in {file}, which has none");
        }
    }
}

#[test]
fn every_test_cited_in_a_doc_comment_exists() {
    let sources = sources();
    for (source, text) in sources.iter().filter(|(path, _)| path.starts_with("crates")) {
        let comments = text.lines().filter_map(|line| line.trim_start().strip_prefix("///"));
        for (file, test) in comments.flat_map(functions_named_in) {
            let start = format!("fn {test}(");
            let exists = sources.iter().any(|(path, text)| path.ends_with(file) && text.contains(&start));
            assert!(exists, "{} names the test {test} in {file}, which has none", source.display());
        }
    }
}

#[test]
fn every_guarantee_names_its_limitations_and_a_test() {
    for section in read("docs/guarantees.md").split("\n## ").skip(1) {
        assert!(section.contains("**Limitations.**"), "{section}");
        assert!(functions_named_in(section).next().is_some(), "{section}");
    }
}

/// Functions that a document names, with their files: `core.rs: Core::turn`.
fn functions_named_in(document: &str) -> impl Iterator<Item = (&str, &str)> {
    let quoted = document.split('`').skip(1).step_by(2);
    quoted.filter_map(|text| text.split_once(": ")).filter(|(file, _)| file.ends_with(".rs"))
}

#[test]
fn links_lead_to_files_and_headings_that_exist() {
    let mut broken = Vec::new();
    for document in documents(&root()) {
        let text = read(&document);
        let links = text.split("](").skip(1).filter_map(|rest| rest.split(')').next());
        for link in links.filter(|link| !link.contains("://")) {
            let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
            let target = if file.is_empty() { document.clone() } else { document.with_file_name(file) };
            let has_anchor = || anchors(&read(&target)).iter().any(|known| known == anchor);
            if !(target.exists() && (anchor.is_empty() || has_anchor())) {
                broken.push(format!("{}: {link}", document.display()));
            }
        }
    }
    assert!(broken.is_empty(), "these links lead nowhere: {broken:#?}");
}

#[test]
fn documents_in_all_directories_are_found() {
    let documents = documents(&root());
    for path in ["README.md", "bench/README.md", "examples/README.md", "docs/operations/start.md"] {
        assert!(documents.contains(&root().join(path)), "{path}");
    }
}

#[test]
fn only_headings_have_anchors() {
    let document = "# A `SET`, step-by-step\ntext\n```sh\n# a comment\n```\n## What's new?\n";
    assert_eq!(anchors(document), ["a-set-step-by-step", "whats-new"]);
}

/// The Markdown files in a directory and below it, excluding hidden and build directories.
fn documents(directory: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in directory.read_dir().unwrap().map(Result::unwrap) {
        let name = entry.file_name().into_string().unwrap();
        let is_skipped = name.starts_with('.') || ["target", "node_modules"].contains(&&*name);
        if entry.file_type().unwrap().is_dir() && !is_skipped {
            found.extend(documents(&entry.path()));
        } else if name.ends_with(".md") {
            found.push(entry.path());
        }
    }
    found
}

/// The anchors that GitHub gives the headings of a document.
fn anchors(document: &str) -> Vec<String> {
    let prose = document.split("\n```").step_by(2).flat_map(str::lines);
    let headings = prose.filter_map(|line| line.strip_prefix('#')?.trim_start_matches('#').strip_prefix(' '));
    let is_dropped = |letter: char| !letter.is_alphanumeric() && !"-_".contains(letter);
    headings.map(|heading| heading.to_lowercase().replace(' ', "-").replace(is_dropped, "")).collect()
}
