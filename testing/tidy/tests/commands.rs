//! A command's spec is its only description, so no code decides by the command's name.

use pontoon_tidy::sources;

/// Expressions for the name of a command.
const NAMES: [&str; 6] =
    ["spec.name", "spec().name", "command.name", "part.name", "self.name()", "call.name"];
/// Ways to look at the spelling of the name in front.
const COMPARISONS: [&str; 8] = [
    " == \"",
    " != \"",
    ".starts_with(\"",
    ".ends_with(\"",
    ".contains(\"",
    ".eq_ignore_ascii_case(\"",
    ", \"",
    ".as_bytes() == b\"",
];

fn decides_by_name(line: &str) -> bool {
    NAMES.iter().filter_map(|name| line.split_once(name)).any(|(before, after)| {
        let after = after.trim_start_matches("()");
        let is_matched = before.contains("match ") && !before.contains('{') || before.contains("matches!(");
        is_matched || COMPARISONS.iter().any(|comparison| after.starts_with(comparison))
    })
}

#[test]
fn no_code_decides_by_the_name_of_a_command() {
    let mut found = Vec::new();
    for (path, text) in sources() {
        let path = path.to_str().unwrap();
        // Models describe commands a second time on purpose.
        let is_test = !path.contains("/src/") || path.contains("/fuzz");
        if path.starts_with("crates/") && !is_test {
            let code = text.split("#[cfg(test)]").next().unwrap().lines();
            found.extend(code.filter(|line| decides_by_name(line)).map(|line| format!("{path}: {line}")));
        }
    }
    assert!(found.is_empty(), "add a flag to the spec instead: {found:#?}");
}

#[test]
fn the_rule_about_names_finds_the_usual_ways() {
    for line in
        ["match spec.name {", "if command.name() == \"set\" {", "call.spec().name.ends_with(\"store\")"]
    {
        assert!(decides_by_name(line), "{line}");
    }
    assert!(!decides_by_name("let title = spec.name.to_uppercase();"));
}
