//! Inside the large crates, a top-level module uses only the modules declared before it.

use std::{collections::BTreeMap, path::Path};

use pontoon_tidy::{read, sources};

const ROOTS: [&str; 8] = [
    "crates/kv/src/lib.rs",
    "crates/connection/src/lib.rs",
    "crates/server/src/lib.rs",
    "crates/cli-support/src/lib.rs",
    "crates/migrate/src/lib.rs",
    "crates/archive/src/lib.rs",
    "crates/proxy/src/lib.rs",
    "crates/cli/src/main.rs",
];
const MODULES_MAX: usize = 11;

#[test]
fn a_module_uses_only_earlier_modules() {
    let (sources, mut breaches) = (sources(), Vec::new());
    for root in ROOTS {
        let order = Order::of(&read(root));
        assert!((5..=MODULES_MAX).contains(&order.modules.len()), "{root} has {:?}", order.modules);
        let directory = Path::new(root).parent().unwrap();
        for (path, text) in sources.iter().filter(|(path, _)| path != Path::new(root)) {
            let Ok(inside) = path.strip_prefix(directory) else { continue };
            breaches.extend(
                order.breaches(inside, text).iter().map(|breach| format!("{}: {breach}", path.display())),
            );
        }
    }
    assert!(breaches.is_empty(), "imports against the order of the modules:\n{}", breaches.join("\n"));
}

#[test]
fn an_import_of_a_later_module_is_found_in_each_form() {
    let order = Order::of("mod low;\npub mod high;\npub use high::{inner::{One, Two}, three};\n");
    for (file, text, count) in [
        ("low.rs", "use crate::high::One;", 1),
        ("low.rs", "use super::high;", 1),
        ("low/mod.rs", "use crate::{low::{a, b}, Two, three::Three};", 2),
        ("low/a.rs", "fn f() { super::super::high::f(); super::high(); }", 1),
        ("low.rs", "/// See [`crate::high`].\n#[cfg(test)]\nmod tests { use crate::One; }", 0),
        ("high/inner.rs", "use crate::{low, three};", 0),
    ] {
        assert_eq!(order.breaches(Path::new(file), text).len(), count, "{file}: {text}");
    }
}

/// A crate's top-level modules.
struct Order {
    modules: Vec<String>,
    /// Position of the module behind each name in the crate's root, including re-exports.
    positions: BTreeMap<String, usize>,
}

impl Order {
    fn of(root: &str) -> Order {
        let declared = root.lines().filter_map(|line| line.trim_start_matches("pub ").strip_prefix("mod "));
        let modules: Vec<String> = declared.map(|name| name.trim_end_matches(';').to_string()).collect();
        let mut positions: BTreeMap<_, _> = modules.iter().cloned().zip(0..).collect();
        for export in root.split("\npub use ").skip(1).filter_map(|rest| rest.split(';').next()) {
            let Some(&position) = positions.get(first_word(export)) else { continue };
            for path in export
                .split([',', '{', '}'])
                .map(str::trim)
                .filter(|path| !path.is_empty() && !path.ends_with("::"))
            {
                positions.entry(path.rsplit("::").next().unwrap().to_string()).or_insert(position);
            }
        }
        Order { modules, positions }
    }

    /// Checks a file, whose path starts below `src`. Comments and unit tests may name any module.
    fn breaches(&self, file: &Path, text: &str) -> Vec<String> {
        let own = file.iter().next().and_then(|part| part.to_str()).unwrap().trim_end_matches(".rs");
        let lines = text.split("#[cfg(test)]\nmod tests {").next().unwrap().lines();
        let code: String = lines.filter(|line| !line.trim_start().starts_with("//")).collect();
        let depth = file.iter().filter(|part| *part != "mod.rs").count();
        let code = code.replace(&"super::".repeat(depth), "crate::");
        let names = code.split("crate::").skip(1).flat_map(first_names);
        let later = names.filter_map(|name| Some((name, *self.positions.get(name)?)));
        let later = later.filter(|(_, position)| *position > self.positions[own]);
        later
            .map(|(name, position)| format!("`{own}` uses `{name}` of `{}`", self.modules[position]))
            .collect()
    }
}

/// First name of each path in the text after a `crate::`, such as `{a::{b, c}, d}`.
fn first_names(text: &str) -> Vec<&str> {
    let (mut names, mut depth) = (vec![first_word(text)], 0);
    for (at, letter) in text.char_indices() {
        depth += i32::from(letter == '{') - i32::from(letter == '}');
        match (depth, letter) {
            (0, _) => break,
            (1, '{' | ',') => names.push(first_word(text[at + 1..].trim_start())),
            _ => {}
        }
    }
    names
}

fn first_word(text: &str) -> &str {
    text.split(|letter: char| !letter.is_alphanumeric() && letter != '_').next().unwrap()
}
