//! Chunked values: their cost, and the detection of corrupt chunks.

use pontoon_kv::{Index, Reader, Reply, layout::CHUNK_BYTES, read_record, sole_key};

use crate::common::*;

/// Bytes that differ from chunk to chunk.
fn pattern(len: usize) -> Vec<u8> {
    (0..len).map(|at| (at / 7 + at / CHUNK_BYTES) as u8).collect()
}

#[test]
fn values_round_trip_at_all_sizes_near_a_chunk_boundary() {
    let mut group = Group::new();
    for len in
        [0, 1, CHUNK_BYTES - 1, CHUNK_BYTES, CHUNK_BYTES + 1, 2 * CHUNK_BYTES, 3 * CHUNK_BYTES + 5, 1 << 20]
    {
        group.execute(set("k", pattern(len)));
        assert_eq!(group.get("k"), value(pattern(len)), "{len}");
        let record = sole_key(&get("k")).map(|key| group.machine.store().get(&key).unwrap()).unwrap();
        assert_eq!(
            read_record(&get("k"), record, &group.machine.read_context()),
            (len <= CHUNK_BYTES).then(|| value(pattern(len))),
            "from its record alone, {len}"
        );
        let chunks = if len <= CHUNK_BYTES { 0 } else { len.div_ceil(CHUNK_BYTES) };
        assert_eq!((group.pairs(HEAD).len(), group.pairs(CHUNK).len()), (1, chunks), "{len}");
    }
}

#[test]
fn appends_of_any_size_join_seamlessly() {
    for step in [1, 100, CHUNK_BYTES - 1, CHUNK_BYTES, CHUNK_BYTES + 1, 10_000] {
        let mut group = Group::new();
        let whole = pattern((20 * step).min(40_000));
        let session = group.open();
        for (seq, part) in (1..).zip(whole.chunks(step)) {
            group.once(session, seq, seq, append("k", part));
        }
        assert_eq!(group.get("k"), value(&whole), "step {step}");
    }
}

#[test]
fn appends_in_a_batch_see_each_other_and_give_the_same_state() {
    let parts: Vec<_> = pattern(30_000).chunks(3000).map(<[u8]>::to_vec).collect();
    let mut apart = Group::new();
    let mut together = Group::new();
    let session = apart.open_server();
    together.open_server();
    let proposals: Vec<_> =
        (1..).zip(&parts).map(|(seq, part)| plain(session, seq, append("k", part))).collect();
    let entries: Vec<_> = (2..).zip(proposals).map(|(index, write)| entry_at(index, write)).collect();
    for entry in &entries {
        apart.machine.apply(std::slice::from_ref(entry)).unwrap();
    }
    together.machine.apply(&entries).unwrap();
    assert_eq!(apart.get("k"), value(pattern(30_000)));
    assert_eq!(apart.hash(), together.hash());
}

#[test]
fn overwriting_or_deleting_a_chunked_value_leaks_no_chunk() {
    let mut group = Group::new();
    group.execute(set("k", pattern(20_000)));
    group.execute(set("k", pattern(9_000)));
    assert_eq!(group.pairs(CHUNK).len(), 3);
    group.execute(set("k", "short"));
    assert_eq!(group.pairs(CHUNK).len(), 0);
    group.execute(append("k", pattern(9_000)));
    assert_eq!(group.pairs(CHUNK).len(), 3);
    group.execute(del(&["k"]));
    assert_eq!((group.pairs(HEAD).len(), group.pairs(CHUNK).len()), (0, 0));
}

#[test]
fn overwriting_a_chunked_value_after_a_restart_leaks_no_chunk() {
    let mut group = Group::new();
    group.execute(set("k", pattern(20_000)));
    group.restart();
    group.execute(set("k", "short"));
    assert_eq!(group.pairs(CHUNK).len(), 0);
}

#[test]
fn an_append_to_8_mib_costs_at_most_three_appends_to_8_kib() {
    let written = |len: usize| {
        let mut group = Group::new();
        let session = group.open_server();
        group.apply_one(plain(session, 1, set("k", pattern(len))));
        let mut machine = open(Spy::on(group.machine.store().clone()));
        let append_once = |seq| {
            machine.apply(&[entry_at(seq + 1, plain(session, seq, append("k", [b'a'; 64])))]).unwrap();
            machine.store().written()
        };
        (2..200).map(append_once).max().unwrap()
    };
    let (small, large) = (written(8 << 10), written(8 << 20));
    assert!(large <= 3 * small, "{large} bytes against {small}");
    assert!(large < 2 * CHUNK_BYTES, "{large} bytes for an append of 64");
}

/// Revision in the only head record: a varint after the form.
fn revision(group: &Group) -> u64 {
    let record = &group.pairs(HEAD)[0].1[1..];
    let len = 1 + record.iter().take_while(|byte| **byte >= 0x80).count();
    record[..len].iter().rev().fold(0, |number, byte| number << 7 | u64::from(byte & 0x7f))
}

#[test]
fn every_record_identifies_the_command_that_last_changed_it() {
    let (mut group, session) = Group::with_session();
    for (seq, command) in
        (1..).zip([set("k", "v"), append("k", "w"), append("k", pattern(5000)), append("k", "x")])
    {
        group.once(session, seq, 1, command);
        assert_eq!(revision(&group), group.machine.applied().index.0 << 21 | 1);
    }
    let changed = revision(&group);
    group.once(session, 5, 1, get("k"));
    group.once(session, 6, 1, increment("k", 1));
    assert_eq!(revision(&group), changed, "what does not change it does not count");
}

#[test]
fn a_value_with_a_missing_or_malformed_chunk_is_refused() {
    let mut group = Group::new();
    group.execute(set("k", pattern(10_000)));
    let valid = group.machine.store().clone();
    for (key, chunk) in group.pairs(CHUNK) {
        for corruption in [None, Some(chunk.slice(1..)), Some([&chunk[..], b"x"].concat().into())] {
            let mut store = valid.clone();
            store.tamper(key.clone(), corruption);
            assert!(pontoon_kv::verify(&store).is_err());
            let machine = open(store);
            let reply = machine.read(&get("k")).unwrap();
            assert!(matches!(&reply, Reply::Error(error) if error.starts_with("CORRUPT")), "{reply:?}");
            assert_eq!(machine.read(&command("STRLEN k")).unwrap(), Reply::Integer(10_000));
        }
    }
}

#[test]
fn a_corrupt_head_record_is_refused() {
    let mut group = Group::new();
    group.execute(set("k", pattern(100)));
    let (key, record) = group.pairs(HEAD).pop().unwrap();
    for corruption in [
        record.slice(..0),
        record.slice(..record.len() - 1),
        [&record[..], b"x"].concat().into(),
        bytes([9, 1, 0]),
    ] {
        group.machine.store_mut().tamper(key.clone(), Some(corruption));
        let reply = group.get("k");
        assert!(matches!(&reply, Reply::Error(error) if error.starts_with("CORRUPT")), "{reply:?}");
    }
}

#[test]
fn an_unreadable_entry_stops_the_machine_and_is_reported() {
    let mut group = Group::new();
    let session = group.open_server();
    let mut entry = group.entry(&[plain(session, 1, set("k", "v"))]);
    entry.data = entry.data.slice(..entry.data.len() - 1);
    let error = group.machine.apply(&[entry]).unwrap_err();
    assert!(error.to_string().contains("entry 2"), "{error}");
}

#[test]
#[should_panic(expected = "entry 7 came to be applied where 2 is next")]
fn an_out_of_order_entry_is_a_bug_in_the_caller() {
    let mut group = Group::new();
    group.open();
    let mut entry = group.entry(&[]);
    entry.index = Index(7);
    let _ = group.machine.apply(&[entry]);
}

#[test]
fn a_view_is_unaffected_by_later_writes() {
    let mut group = Group::new();
    group.execute(set("k", "old"));
    let view = group.machine.view();
    group.execute(set("k", "new"));
    assert_eq!(pontoon_kv::read(&view, &get("k"), &group.machine.read_context()).unwrap(), Ok(value("old")));
}

#[test]
fn a_record_does_not_retain_its_log_entry() {
    let (mut group, session) = Group::with_session();
    let commands = [set("short", "value"), set("long", pattern(10_000)), append("long", pattern(10_000))];
    let entry = group.entry(&with_ids(2, (1..).map(|seq| write_id(session, seq, 1)).zip(commands)));
    group.machine.apply(std::slice::from_ref(&entry)).unwrap();
    let records: Vec<_> = (0..=CHUNK).flat_map(|space| group.pairs(space)).collect();
    assert!(records.len() > 6, "heads, chunks, a session: {}", records.len());
    for (key, record) in records {
        let shared = entry.data.as_ptr_range().contains(&record.as_ptr());
        assert!(!shared, "the record at {key:?} is a part of the entry");
    }
}
