//! The language of comments: name the thing, then say what it does (CONTRIBUTING.md).
//!
//! Programs can't judge prose, but three signs of unclear comments are easy to find.

use std::{collections::BTreeMap, path::Path};

use pontoon_tidy::sources;

const COLUMNS_MAX: usize = 100;
/// Limit per 1,000 words of a package's comments.
const WHATS_MAX: usize = 2;
/// A doc comment that opens like this makes no sense in an editor's hover text.
const VAGUE_OPENINGS: [&str; 4] = ["It", "They", "The same", "Of"];

#[test]
fn comments_name_the_thing() {
    let mut packages: BTreeMap<String, Package> = BTreeMap::new();
    for (path, text) in sources() {
        let package = packages.entry(package_of(&path)).or_default();
        package.add(&path, &text);
    }
    let breaches: Vec<String> = packages.into_values().flat_map(Package::breaches).collect();
    assert!(breaches.is_empty(), "{} comments break the rules:\n{}", breaches.len(), breaches.join("\n"));
}

#[test]
fn each_rule_detects_a_violation() {
    let long = " word".repeat(21);
    let comments = ["/ It runs.", "/ It may continue like this.", &long, " So what?"];
    let mut package = Package::default();
    package.add(Path::new("a.rs"), &comments.map(|comment| format!("//{comment}")).join("\n"));
    assert_eq!(package.whats.len(), 1);
    let lines: Vec<&str> = package.breaches.iter().map(|breach| &breach[..7]).collect();
    assert_eq!(lines, ["a.rs:1:", "a.rs:3:"]);
}

/// `crates/kv` or `fuzz`.
fn package_of(path: &Path) -> String {
    let depth = if path.starts_with("crates") || path.starts_with("testing") { 2 } else { 1 };
    path.iter().take(depth).map(|part| part.to_string_lossy()).collect::<Vec<_>>().join("/")
}

#[derive(Default)]
struct Package {
    words: usize,
    /// Lines with a *what*, which are breaches only if there are too many.
    whats: Vec<String>,
    breaches: Vec<String>,
}

impl Package {
    fn add(&mut self, path: &Path, text: &str) {
        let mut in_doc_comment = false;
        for (line, number) in text.lines().zip(1..) {
            let Some((is_doc, comment)) = comment_in(line) else {
                in_doc_comment = false;
                continue;
            };
            let place = format!("{}:{number}:", path.display());
            if line.chars().count() > COLUMNS_MAX {
                self.breaches
                    .push(format!("{place} a line with a comment has at most {COLUMNS_MAX} columns"));
            }
            let opening = VAGUE_OPENINGS.iter().find(|opening| starts_with_word(comment, opening));
            if let Some(opening) = opening.filter(|_| is_doc && !in_doc_comment) {
                self.breaches.push(format!(
                    "{place} a doc comment names its subject, and never opens with {opening:?}"
                ));
            }
            self.words += comment.split_whitespace().count();
            let words = comment.split(|letter: char| !letter.is_alphanumeric());
            let whats = words.filter(|word| word.eq_ignore_ascii_case("what")).count();
            let rule = format!("{place} at most {WHATS_MAX} \"what\" for each 1,000 words: find the noun");
            self.whats.extend(std::iter::repeat_n(rule, whats));
            in_doc_comment = is_doc;
        }
    }

    fn breaches(mut self) -> Vec<String> {
        if self.whats.len() > WHATS_MAX * self.words.div_ceil(1_000) {
            self.breaches.append(&mut self.whats);
        }
        self.breaches
    }
}

/// The text of a line's comment, and whether it is a doc comment.
fn comment_in(line: &str) -> Option<(bool, &str)> {
    let Some(comment) = line.trim_start().strip_prefix("//") else {
        return line.split_once(" // ").map(|(_, comment)| (false, comment));
    };
    match comment.strip_prefix(['/', '!']) {
        Some(text) => Some((true, text.trim_start())),
        None => Some((false, comment.trim_start())),
    }
}

fn starts_with_word(text: &str, word: &str) -> bool {
    text.strip_prefix(word).is_some_and(|rest| !rest.starts_with(|next: char| next.is_alphanumeric()))
}
