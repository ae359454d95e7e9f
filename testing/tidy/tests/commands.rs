//! A command's spec describes it, so code asks the spec instead of comparing names. Only the places
//! in [`PLACES`] may spell a command's name at all, and no code may compare the name in a spec.

use std::collections::BTreeSet;

use pontoon_tidy::{read, sources};

/// The files and folders in `crates/` that may have a command's name as a string, with the reasons.
const PLACES: [(&str, &[&str]); 4] = [
    (
        "They define commands",
        &[
            "kv/src/commands/",
            "kv/src/exec/spec.rs",
            "kv/src/exec/spec/routing.rs",
            "server/src/client/command/",
            "connection/src/protocol.rs",
        ],
    ),
    (
        "They decide by names: of another server's commands, or of those that have no spec in `kv`",
        &["clerk/", "migrate/", "proxy/src/relay/", "server/src/diagnosis/slow_log.rs"],
    ),
    (
        "They send commands, or name them in replies and checks of rights",
        &[
            "archive/src/archiver",
            "archive/src/history/",
            "cli/",
            "cli-support/",
            "connection/src/pubsub.rs",
            "connection/src/tracking",
            "server/src/admin/",
            "server/src/client/access_log.rs",
            "server/src/client/moving.rs",
            "server/src/client/rights.rs",
            "server/src/client/state.rs",
        ],
    ),
    (
        "The word is something else there, such as an option, an event, a type or a function of Lua",
        &[
            "archive/src/args.rs",
            "kv/src/data/collection.rs",
            "kv/src/data/expiry.rs",
            "kv/src/exec/acl",
            "kv/src/exec/call/",
            "kv/src/exec/spec/value_counts.rs",
            "kv/src/redis/event_flags.rs",
            "lua/",
            "os/src/linux.rs",
            "proxy/src/router/report.rs",
            "resp/src/error_code.rs",
            "server/src/client/first_users.rs",
            "server/src/diagnosis/doctor.rs",
            "server/src/settings.rs",
        ],
    ),
];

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

/// The lines of the product without comments and tests, each with its path in `crates/`.
fn product_lines() -> Vec<(String, String)> {
    let mut lines = Vec::new();
    for (path, text) in sources() {
        let Some(path) = path.to_str().unwrap().strip_prefix("crates/") else { continue };
        // Models describe commands a second time on purpose.
        let is_test = ["/fuzz", "/tests"].iter().any(|part| path.contains(part));
        if path.contains("/src/") && !is_test {
            let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap().lines();
            let code = code.filter(|line| !line.trim_start().starts_with("//"));
            lines.extend(code.map(|line| (path.to_string(), line.to_string())));
        }
    }
    lines
}

/// The names of all commands, in upper case.
fn command_names() -> BTreeSet<String> {
    let page = read("docs/commands.md");
    let cells = page.lines().filter_map(|line| line.strip_prefix("| `")?.split(" |").next());
    cells.flat_map(|cell| cell.split('`').step_by(2)).map(String::from).collect()
}

#[test]
fn only_listed_places_spell_the_names_of_commands() {
    let names = command_names();
    assert!(names.len() > 250, "the names are found");
    let places = || PLACES.iter().flat_map(|(_, places)| places.iter());
    let (mut unused, mut found) = (places().collect::<BTreeSet<_>>(), Vec::new());
    for (path, line) in product_lines() {
        // A string such as `client|kill` names a subcommand.
        let is_name = |text: &str| names.contains(&text.split('|').next().unwrap().to_uppercase());
        if line.split('"').skip(1).any(is_name) {
            match places().find(|place| path.starts_with(**place)) {
                Some(place) => drop(unused.remove(place)),
                None => found.push(format!("{path}: {line}")),
            }
        }
    }
    assert!(found.is_empty(), "add a flag to the spec instead, or list the place: {found:#?}");
    assert!(unused.is_empty(), "remove these places from the list: {unused:#?}");
}

#[test]
fn no_code_compares_the_name_in_a_spec() {
    let found: Vec<_> = product_lines().into_iter().filter(|(_, line)| decides_by_name(line)).collect();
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
