//! A command's spec describes it, so code asks the spec instead of comparing names.
//!
//! The rule looks for the literal name, regardless of where the other operand comes from. Code may
//! send any command.

use std::collections::{BTreeMap, BTreeSet};

use pontoon_tidy::{read, sources};

/// For each crate, the lines that compare a word with the name of a command. Others have none.
const COMPARISONS: [(&str, usize); 11] = [
    // These crates see commands that have no spec in `kv`: connection commands, or another
    // server's.
    ("clerk", 10),
    ("connection", 6),
    ("migrate", 50),
    ("proxy", 26),
    ("server", 21),
    // In these crates, the word means something else, such as an option, an event or a type.
    ("archive", 1),
    ("cli", 4),
    ("kv", 38),
    ("lua", 1),
    ("os", 1),
    ("search", 4),
];

/// Code fragments that precede a string in a comparison.
const BEFORE: [&str; 8] = ["== ", "!= ", "matches!(", "_case(", "_with(", "is(", "is_", "contains("];

fn compares(line: &str, names: &BTreeSet<String>) -> bool {
    // A string such as `client|kill` names a subcommand, and `get set` is a list.
    let is_name = |word: &str| names.contains(&word.split('|').next().unwrap().to_uppercase());
    let pieces: Vec<_> = line.split('"').collect();
    let mut strings = (1..pieces.len() - 1).step_by(2).filter(|at| pieces[*at].split(' ').all(is_name));
    let count = strings.clone().count();
    strings.any(|at| {
        let (before, after) = (pieces[..at].concat(), pieces[at + 1..].concat());
        // Commands that are being sent are written in uppercase.
        let is_in_list = (count > 1 || before.contains("const ")) && pieces[at] == pieces[at].to_lowercase();
        let is_pattern = after.contains("=>") || after.starts_with(" | ") || before.trim() == "|";
        let condition = before.rsplit(['{', '>']).next().unwrap();
        is_in_list || is_pattern || BEFORE.iter().any(|text| condition.contains(text))
    })
}

/// The lines of production code, excluding comments and tests, each with its path in `crates/`.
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
fn no_new_code_compares_command_names() {
    let (names, mut found) = (command_names(), BTreeMap::<_, Vec<_>>::new());
    for (path, line) in product_lines().into_iter().filter(|(_, line)| compares(line, &names)) {
        let defines = line.trim_start().starts_with("spec(") || line.contains("Spec::of_server(");
        if !defines && path != "kv/src/exec/spec/routing.rs" {
            let name = path.split('/').next().unwrap().to_string();
            found.entry(name).or_default().push(format!("{path}: {}", line.trim()));
        }
    }
    for (name, count) in COMPARISONS {
        let lines = found.remove(name).unwrap_or_default();
        assert_eq!(lines.len(), count, "add a flag to the spec instead, or correct the count: {lines:#?}");
    }
    assert!(found.is_empty(), "add a flag to the spec instead: {found:#?}");
}

#[test]
fn the_command_name_rule_detects_the_usual_patterns() {
    let names = command_names();
    for line in [
        r#""mget" => Merge::Values,"#,
        r#"if command.name() == "set" {"#,
        r#"words[0].eq_ignore_ascii_case(b"CLIENT|KILL")"#,
        r#"["del", "unlink"].contains(&name)"#,
        r#"part.is_one_of("set append")"#,
    ] {
        assert!(compares(line, &names), "{line}");
    }
    assert!(!compares(r#"connection.call(&["CONFIG", "GET", name])"#, &names));
}
