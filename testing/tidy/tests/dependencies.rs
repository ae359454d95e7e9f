//! Applications compile everything that the Clerk depends on, so its dependencies must stay few.

use std::{collections::BTreeSet, process::Command};

use pontoon_tidy::root;

/// Maximum number of crates that an application compiles for the Clerk, the Clerk included.
const CRATES_MAX: usize = 40;

#[test]
fn the_clerk_depends_on_resp_and_few_external_crates() {
    let tree = Command::new(env!("CARGO"))
        .args(["tree", "--locked", "--package=pontoon-clerk", "--edges=normal", "--prefix=none"])
        .current_dir(root())
        .output()
        .unwrap();
    assert!(tree.status.success(), "{}", String::from_utf8_lossy(&tree.stderr));
    let tree = String::from_utf8(tree.stdout).unwrap();
    let crates: BTreeSet<&str> = tree.lines().map(|line| line.trim_end_matches(" (*)")).collect();
    assert!(crates.len() <= CRATES_MAX, "{} crates: {crates:#?}", crates.len());

    let named = |part| {
        crates.iter().filter_map(|line| line.split(' ').next()).filter(move |name| name.contains(part))
    };
    assert_eq!(named("pontoon").collect::<Vec<_>>(), ["pontoon-clerk", "pontoon-resp"]);
    for part in ["raft", "protobuf", "lua"] {
        assert_eq!(named(part).next(), None);
    }
}
