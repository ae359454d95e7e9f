//! Replays the log of revision 3 of level 2. `crates/cli/tests/compatibility` has real samples.

use pontoon_kv::{FeatureLevel, Migration, Revisions};

use crate::common::*;

#[test]
fn a_write_is_doubtful_if_its_database_may_have_been_full_originally() {
    let document = format!("JSON.SET k $ [{}1]", "1,".repeat(10_000));
    for (bytes_max, is_exact) in [("0", true), ("1000000", true), ("50000", false)] {
        let mut group = Group::at_level(FeatureLevel::SECOND);
        let session = group.open_server();
        let mut migration = Migration::default();
        for proposal in [
            admin(vec![(bytes("db0-bytes-max"), bytes(bytes_max))]),
            plain(session, 1, command(&document)),
            plain(session, 2, command("INCR counter")),
        ] {
            let entry = group.entry(&[proposal]);
            migration.apply(&mut group.machine, &Revisions(vec![3]), &[entry]).unwrap();
        }
        assert_eq!(string(group.get("counter")), "1");
        assert_eq!(migration.check().is_ok(), is_exact, "{bytes_max}");
    }
}
