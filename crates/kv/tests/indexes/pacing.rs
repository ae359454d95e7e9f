//! Background indexing leaves most of the time to requests, however costly its documents are.

use super::*;

const DOCUMENTS: u64 = 100;

/// Stores documents that each take about as many steps to index as they have `bytes`.
fn costly_documents(bytes: usize) -> Group {
    let mut group = Group::new();
    let text = "x".repeat(bytes);
    apply(&mut group, (0..DOCUMENTS).map(|number| words(&["HSET", &format!("d{number}"), "t", &text])));
    group
}

fn create(group: &mut Group, name: &str) {
    let fields: String = (0..50).map(|number| format!(" t AS f{number} TEXT NOINDEX")).collect();
    assert_eq!(run(group, &format!("FT.CREATE {name} PREFIX 1 d SCHEMA{fields}")), Reply::Ok);
}

/// Sends writes with 2 ms between them, while each step takes a microsecond. Returns the percentage
/// of the time that was spent applying them. A restarted replica must reach the same state.
fn busy_percent(group: &mut Group, duration_ms: u64) -> u64 {
    let (start_ms, first_steps) = (group.clock, group.machine.steps());
    let (mut replica, mut entries) = (open(group.machine.store().clone()), Vec::new());
    while group.clock < start_ms + duration_ms {
        let steps = group.machine.steps();
        let entry = entry_of(group, [command("INCR visits")]);
        entries.push(entry.clone());
        last_reply(group, entry);
        group.clock += 2 + (group.machine.steps() - steps) / 1000;
    }
    while !entries.is_empty() {
        replica.apply_for(None, &entries).unwrap();
        entries.retain(|entry| entry.index > replica.applied().index);
    }
    assert_eq!(pontoon_kv::state_hash(replica.store()).unwrap(), group.hash());
    (group.machine.steps() - first_steps) / 10 / (group.clock - start_ms)
}

fn progress(group: &Group) -> Vec<u64> {
    indexes(group.machine.store()).unwrap().iter().map(|index| index.documents).collect()
}

#[test]
fn costly_backfills_share_a_bounded_part_of_the_time() {
    for (bytes, count) in [(10_000, 1), (80_000, 1), (10_000, 6)] {
        let mut group = costly_documents(bytes);
        (0..count).for_each(|number| create(&mut group, &format!("i{number}")));
        busy_percent(&mut group, 1_000);
        let before = progress(&group);
        let percent = busy_percent(&mut group, 3_000);
        assert!(percent <= 20, "{percent}% for {count} indexes and {bytes} bytes");
        for (before, after) in before.into_iter().zip(progress(&group)) {
            assert!(before < after && after < DOCUMENTS, "from {before} to {after} documents");
        }
    }
}

#[test]
fn moved_documents_get_a_bounded_part_of_the_time() {
    let mut group = costly_documents(132_000);
    run(&mut group, "SWAPDB 0 1");
    create(&mut group, "i");
    assert_eq!(run(&mut group, "SWAPDB 0 1"), Reply::Ok);
    let percent = busy_percent(&mut group, 3_000);
    assert!(percent <= 20 && summary(&group).documents > 1, "{percent}%");
}

#[test]
fn a_pause_survives_a_restart_and_holds_up_no_other_index() {
    let mut group = costly_documents(100_000);
    create(&mut group, "i");
    let pause_end = group.machine.next_work().unwrap().0;
    group.restart();
    group.clock = pause_end - 1;
    run(&mut group, "FT.CREATE cheap SCHEMA other TAG");
    assert_eq!(progress(&group), [1, DOCUMENTS]);
    assert_eq!(group.machine.next_work().unwrap().0, pause_end);
    group.idle(1);
    assert_eq!(progress(&group), [2, DOCUMENTS]);
}

#[test]
fn dropping_an_index_pauses_its_backfill_but_not_its_writes() {
    let mut group = slow_group();
    fill(&mut group, 120);
    run(&mut group, CREATE);
    run(&mut group, "FT.DROPINDEX i");
    let records = group.pairs(INDEX);
    group.idle(10_000);
    assert!(!group.machine.has_work() && group.pairs(INDEX) == records);
    apply(&mut group, (0..120).step_by(2).map(|number| command(&format!("HSET d{number} t changed"))));
    run(&mut group, CREATE);
    assert!((60..=61).contains(&summary(&group).documents));
    settle(&mut group);
    assert_eq!((summary(&group).documents, total(&group, "changed")), (120, 60));
}
