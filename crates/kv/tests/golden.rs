//! The formats of docs/internals/formats.md, byte for byte. Every version must stay readable, so a
//! failing test calls for a new version, not for new bytes in the test.

use std::collections::BTreeMap;

use pontoon_kv::{
    Addresses, ArchiveRecord, Change, ClockMode, ClockState, ClusterId, Command, Database, DirectoryId,
    EvictionPolicy, FeatureLevel, GroupId, Index, Levels, Limits, MemberPurpose, MetadataVersion, NodeId,
    Outcome, Principal, Proposal, Proposals, ProposalsBuilder, SessionId, SessionKind, Slot, SnapshotWriter,
    SplitStep,
    acl::{User, UserChange},
    consistency::{Digest, Step},
};

use crate::{common::*, eviction::pick, quotas::set_quota, requeues::write_all, step_limits::limited};

fn hex(bytes: impl AsRef<[u8]>) -> String {
    hex::encode(bytes)
}

/// Joins lines of hexadecimal digits, in which spaces separate the fields.
fn fields(lines: &[&str]) -> String {
    lines.concat().replace(' ', "")
}

/// A group with two entries: one opens both kinds of sessions, and the other uses them.
fn group() -> Group {
    let mut group = Group::at_level(FeatureLevel::FIRST);
    group.apply(&[opening(SessionKind::Client(Default::default())), opening(SessionKind::Server)]);
    let (client, server) = (SessionId(1 << 16), SessionId(1 << 16 | 1));
    let writes = [
        (write_id(client, 1, 1), set("k", "v")),
        (write_id(client, 2, 1), append("k", "w")),
        (write_id(client, 4, 1), Command::batch([get("k"), get("none")])),
        (write_id(client, 5, 1), set("big", vec![b'x'; 4097])),
        (write_id(client, 6, 1), command("MGET big")),
    ];
    group.apply(&[with_ids(2, writes), vec![plain(server, 1, increment("n", -1))]].concat());
    group
}

#[test]
fn the_log_entry_encoding_is_frozen() {
    let session = SessionId(1 << 16);
    let proposals = [
        Proposal::Open { call: CALL, kind: SessionKind::Server, random: 300 },
        keep_alive(session),
        close(session),
        with_id(session, 3, write_id(session, 300, 299), set("k", "v")),
        server_request(session, 2, 1, 5, Command::batch([increment("n", -2), del(&["a", "b"])])),
        admin(vec![(bytes("sessions-max"), bytes("9"))]),
    ];
    let expected = fields(&[
        // version, six proposals
        "02 0600",
        // open: node, nonce, server, random
        "01 01 0700000000000000 01 ac02",
        // keep-alive: node, nonce, client, session
        "02 01 0700000000000000 00 808004",
        // close: node, nonce, client, session
        "03 01 0700000000000000 00 808004",
        // server with an unordered write_id: session, seq, ack, attempt
        "09 808004 03 01 01",
        // write_id: session, seq, ack; command: number, database, two arguments
        "808004 ac02 ab02 02 00 02 016b 0176",
        // server: session, seq, ack, attempt; batch: number, database, two commands
        "05 808004 02 01 05 60 00 02",
        // incrby, del
        "09 00 02 016e 022d32 30 00 02 0161 0162",
        // admin: node, nonce, set; one setting: name, text
        "06 01 0700000000000000 05 01 0c73657373696f6e732d6d6178 0139",
    ]);
    assert_eq!(hex(Proposals::encode(&proposals)), expected);
}

#[test]
fn the_eviction_encoding_is_frozen() {
    let mut group = Group::at_level(FeatureLevel::FIRST);
    group.execute(set("k", "v"));
    set_quota(&mut group, 0, 1, EvictionPolicy::AllKeys);
    let expected = fields(&[
        // version, one proposal; server: session, seq, ack, attempt
        "02 0100 05 808004 01 01 01",
        // evict: number, database, two arguments, key, revision
        "48 00 02 016b 080000000000400001",
    ]);
    assert_eq!(hex(Proposals::encode(&[plain(SessionId(1 << 16), 1, pick(&group))])), expected);
}

#[test]
fn the_encoding_of_administrative_changes_is_frozen() {
    let (node, directory, at) = (NodeId(4), DirectoryId(5), Slot::LAST);
    let addresses = Addresses { peer: "p".to_string(), client: "c".to_string() };
    let levels = Levels { lowest: FeatureLevel(1), highest: FeatureLevel(2) };
    // directory, peer address, client address, levels
    let server = "05000000000000000000000000000000 0170 0163 01 02";
    let check = |change, expected: &str| {
        let proposals = [Proposal::Admin { call: CALL, change }];
        let payload = Proposals::encode(&proposals);
        assert_eq!(hex(&payload), fields(&["02 0100 06 01 0700000000000000", expected]));
        assert_eq!(Proposals::decode(payload).unwrap(), proposals);
    };
    for (purpose, expected) in [
        (MemberPurpose::Voter, "00"),
        (MemberPurpose::Split { at: None }, "01"),
        (MemberPurpose::Split { at: Some(at) }, "02 ff7f"),
        (MemberPurpose::Standby, "03"),
    ] {
        let join = Change::Join { directory, addresses: addresses.clone(), levels, purpose };
        check(join, &format!("01 {server} {expected}"));
    }
    check(Change::Announce { node, directory, addresses, levels }, &format!("02 04 {server}"));
    check(Change::Remove { node }, "03 04");
    check(Change::RaiseLevel { level: FeatureLevel(1) }, "07 01");
    check(Change::SetClock(ClockState { offset_ms: -2, mode: ClockMode::Holdover }), "0a 03 01");
    check(Change::ResetClock, "0b");
    check(Change::Initialize { id: ClusterId(9), settings: Vec::new() }, "0c 0900000000000000 00");
    check(Change::RecordBackup { unix_seconds: 300 }, "0d ac02");
    check(Change::Split(SplitStep::Begin { at, servers: 3 }), "14 01 ff7f 03");
    check(Change::Split(SplitStep::Cut(Index(9))), "14 02 09");
    check(Change::Split(SplitStep::Commit(Index(9))), "14 03 09");
    check(Change::Split(SplitStep::Abort(Index(9))), "14 04 09");
    check(Change::Split(SplitStep::Bootstrap(Index(9))), "14 05 09");
    check(Change::Split(SplitStep::Retry(Index(9))), "14 06 09");
    check(Change::Split(SplitStep::Check { at, servers: 3 }), "14 07 ff7f 03");
    check(Change::Adopt { version: MetadataVersion(2), copy: bytes("c") }, "18 02 0163");
    check(Change::Rejoin, "19");
    check(Change::Expire { keys: 300 }, "38 ac02");
    let record =
        ArchiveRecord { stored: Index(1), restorable: Index(2), restorable_unix_ms: 3, gap_unix_ms: 4 };
    check(Change::RecordArchive(record), "20 01 02 03 04");
    check(Change::ForgetArchive, "21");
    check(Change::Pin { database: Database::new(3).unwrap(), slot: Some(at) }, "28 03 01 ff7f");
}

#[test]
fn the_encoding_of_a_user_and_its_script_is_frozen() {
    let change = UserChange::Set { name: bytes("anna"), rules: vec![bytes("on")] };
    let change = propose(Change::Users { author: None, change });
    let author = Some(User::new(bytes("bob")).id().into());
    let removal = Change::Users { author, change: UserChange::Delete { names: vec![bytes("anna")] } };
    let removal = Proposals::encode(&[propose(removal)]);
    // Version, one proposal; admin: node, nonce, users by an author; name, creating entry; delete:
    // one name.
    assert_eq!(
        hex(removal),
        "0201000601070000000000000008".to_string() + "03626f62" + "00" + "030104616e6e61"
    );
    let mut anna = User::new(bytes("anna"));
    anna.change(b"+eval").unwrap();
    let script = anna.permit(command("EVAL x 0")).unwrap();
    let expected = fields(&[
        // version, two proposals
        "02 0200",
        // admin: node, nonce, users; set: name, one rule
        "06 01 0700000000000000 06 01 04616e6e61 01 026f6e",
        // server; eval: number, database and flag, two arguments, user, creating entry
        "05 808004 01 01 01 68 80 02 0178 0130 04616e6e61 00",
    ]);
    assert_eq!(hex(Proposals::encode(&[change.clone(), plain(SessionId(1 << 16), 1, script)])), expected);
    let mut group = Group::at_level(FeatureLevel::FIRST);
    assert_eq!(group.apply_one(change), Outcome::Done);
    let records: Vec<_> = group.pairs(6).iter().map(|(key, record)| (hex(key), hex(record))).collect();
    // Version, creating entry; three rules: on, resetchannels, -@all.
    let record = "010103026f6e0d72657365746368616e6e656c73052d40616c6c";
    assert_eq!(records, [("0602616e6e61".to_string(), record.to_string())]);
}

#[test]
fn the_store_record_encoding_is_frozen() {
    let group = group();
    let records = |space| -> Vec<(String, String)> {
        let shown =
            |value: &[u8]| if value.len() < 100 { hex(value) } else { format!("{} bytes", value.len()) };
        group.pairs(space).iter().map(|(key, value)| (hex(key), shown(value))).collect()
    };
    let expected = |pairs: &[(&str, &str)]| {
        pairs.iter().map(|(key, value)| (key.to_string(), value.to_string())).collect::<Vec<_>>()
    };
    // Version, index, term, clock, session time; voters 1, 2, 3; no learners and the like; not left
    // automatically; feature level 1.
    assert_eq!(records(0), expected(&[("00", "010201e807e80700030102030000000001")]));
    let client = fields(&[
        // version, client, active, window, floor
        "01 00 e807 8008 01",
        // seq 1: ok; seq 2: integer 2
        "00 01 01 0304",
        // seq 4: array of bytes and nil
        "02 0502 04027677 02",
        // seq 5: ok
        "01 01",
        // seq 6: value id, length of the reply's form
        "01 00 0000000000200001 8720",
    ]);
    let server = "0101e80702"; // version, server, active, next
    assert_eq!(records(1), expected(&[("010000000000010000", &client), ("010000000000010001", server)]));
    // Database, scan position, user key; then form, revision, length, and the value or its id.
    let heads = [
        ("02000d6824ae8b0a6e", concat!("01", "84808002", "02", "2d31")),
        ("020018f8dea13c66626967", concat!("02", "83808002", "8120", "0000000000200000")),
        ("02001dcd4fda881d6b", concat!("01", "82808002", "02", "7677")),
    ];
    assert_eq!(records(2), expected(&heads));
    let chunks = [
        ("03000000000020000000000000", "4096 bytes"), // the value
        ("03000000000020000000000001", "78"),
        ("03000000000020000100000000", "4096 bytes"), // the reply
        ("03000000000020000100000001", "78787878787878"),
    ];
    assert_eq!(records(3), expected(&chunks));
}

#[test]
fn the_setting_encoding_is_frozen() {
    let mut group = Group::at_level(FeatureLevel::FIRST);
    group.set_limits(Limits { sessions_max: 9, ..Limits::default() });
    let key = [&b"\x06\x03"[..], b"sessions-max"].concat();
    // Version, length, text.
    assert_eq!(
        group.pairs(6),
        [(key.into(), bytes(b"\x01\x019"))],
        "those with their defaults have no record"
    );
}

#[test]
fn the_defaults_of_missing_settings_are_frozen() {
    let settings = [
        ("key-bytes-max", "65536"),
        ("value-bytes-max", "16777216"),
        ("sessions-max", "100000"),
        ("session-window", "1024"),
        ("session-ttl", "300000"),
        ("reply-bytes-max", "67108864"),
        ("chunks-freed-max", "4096"),
        ("write-steps-max", "4194304"),
        ("write-memory-max", "536870912"),
        ("cluster-mode", "0"),
        ("notify-keyspace-events", "0"),
    ];
    let mut settings = settings.map(|(name, text)| (bytes(name), bytes(text))).to_vec();
    for database in 0..16 {
        settings.extend(
            ["bytes-max", "eviction"].map(|name| (bytes(format!("db{database}-{name}")), bytes("0"))),
        );
    }
    assert_eq!(Group::at_level(FeatureLevel::FIRST).machine.limits().settings(), settings);
}

#[test]
fn the_orphan_record_encoding_is_frozen() {
    let mut group = Group::at_level(FeatureLevel::FIRST);
    group.set_limits(Limits { chunks_freed_max: 1, ..Limits::default() });
    let session = group.open();
    group.once(session, 1, 1, set("big", vec![b'x'; 3 * 4096]));
    group.once(session, 2, 1, del(&["big"]));
    let key = concat!("07", "0000000000000000"); // the oldest one
    let record = concat!("01", "0000000000300000", "01", "03"); // version, value id, next, end
    let records: Vec<_> = group.pairs(7).iter().map(|(key, record)| (hex(key), hex(record))).collect();
    assert_eq!(records, [(key.to_string(), record.to_string())]);
}

/// Replicas must divide collections into the same pages, whichever version they run.
#[test]
fn the_collection_page_encoding_is_frozen() {
    let (mut random, mut group, mut hashes) = (Rng::new(1), Group::at_level(FeatureLevel::FIRST), Vec::new());
    let growing = "HSET h @ @;SADD s @;LPUSH l @;RPUSH l @;LINSERT l BEFORE 0 @;ZADD z # @;XADD x * f @";
    let copying = "SUNIONSTORE s2 s;SORT l ALPHA STORE l2;ZRANGESTORE z2 z 0 #";
    let shrinking =
        "HDEL h @;SREM s @;LPOP l;RPOP l;LREM l 1 @;ZREM z @;ZREMRANGEBYRANK z # #;XTRIM x MAXLEN #";
    for (lines, steps) in [(growing, 3_000), (copying, 10), (shrinking, 2_000)] {
        let lines: Vec<&str> = lines.split(';').collect();
        for _ in 0..steps {
            let (line, number) = (lines[random.below(lines.len() as u64) as usize], random.below(300));
            let text = number.to_string().repeat([1, 1, 10, 40, 150][number as usize % 5]);
            group.run(&line.replace('@', &text).replace('#', &number.to_string()));
        }
        hashes.push(hex(group.hash().to_le_bytes()));
    }
    assert_eq!(
        hashes,
        [
            "3f93d324c7c0af925e37a9b171751ee8",
            "5e49ec7dc9f98b27e4ac28519270ed3d",
            "b22e08ca0fa6329e349b09daeee9294e"
        ]
    );
}

#[test]
fn the_snapshot_encoding_is_frozen() {
    let mut group = Group::at_level(FeatureLevel::FIRST);
    group.apply(&[]);
    let mut writer = SnapshotWriter::new(group.machine.view(), GroupId(1)).unwrap();
    let blocks: Vec<_> = std::iter::from_fn(|| writer.next_block().unwrap()).map(hex).collect();
    // Each: kind, number, length, payload, checksum.
    let applied = "0101e807e80700030102030000000001";
    let header = ["01", "00000000", "1a000000", "504f4e544f4f4e53", "01", "01", applied, "8ec7d0e17f23dc0c"];
    let pairs = ["02", "01000000", "14000000", "0100", "1101", applied, "e2f5d6019844ef58"];
    let hash = "2a98f995ec53386d7069e0d6c9a6de5b";
    let end = ["03", "02000000", "18000000", "0100000000000000", hash, "c0051f16e0eaf955"];
    assert_eq!(blocks, [header.concat(), pairs.concat(), end.concat()]);
    assert_eq!(hex(group.hash().to_le_bytes()), hash);
}

#[track_caller]
fn assert_encoding(proposal: Proposal, expected: &[&str]) {
    let proposals = [proposal];
    let payload = Proposals::encode(&proposals);
    assert_eq!(hex(&payload), "020100".to_owned() + &fields(expected));
    assert_eq!(Proposals::decode(payload).unwrap(), proposals);
}

#[test]
fn the_encoding_of_level_2_requests_is_frozen() {
    let request = |command| plain(SessionId(1 << 16), 1, command);
    // Server with a step limit: session, seq, ack, attempt, limit; set.
    assert_encoding(limited(request(set("k", "v")), 300), &["85 808004 01 01 01 ac02", "02 00 02 016b 0176"]);
    let mut anna = User::new(bytes("anna"));
    anna.change(b"+@search").unwrap();
    let search = request(anna.permit(command("FT.SEARCH i *")).unwrap());
    // Server; ft.search: number, database and flag, two arguments, user, creating entry.
    assert_encoding(search, &["05 808004 01 01 01", "f902 80 02 0169 012a 04616e6e61 00"]);
}

#[test]
fn the_encoding_of_consistency_checks_is_frozen() {
    let digest = Digest { node: NodeId(4), state_bytes: 300, hash: 5, next: bytes("k") };
    for (step, expected) in [
        (Step::End(Index(9)), "03 09"),
        (Step::Begin { after: Index(9), bytes: 300 }, "05 09 ac02"),
        (Step::Report(Index(9), digest.into()), "06 09 04 ac02 05000000000000000000000000000000 016b"),
        (Step::Copy { from: NodeId(4), to: NodeId(5) }, "07 04 05"),
        (Step::Compare, "08 00"),
        (Step::Dismiss, "09 00"),
        (Step::Trust(NodeId(4)), "0a 04"),
    ] {
        assert_encoding(propose(Change::Check(step)), &["06 01 0700000000000000 30", expected]);
    }
}

#[test]
fn the_defaults_of_level_2_settings_are_frozen() {
    let [old, mut added] = [FeatureLevel::FIRST, FeatureLevel::SECOND]
        .map(|level| Group::at_level(level).machine.limits().settings());
    added.retain(|setting| !old.contains(setting));
    let mut expected = vec![(bytes("consistency-check-rate"), bytes("4194304"))];
    expected.extend((0..16).map(|database| (bytes(format!("db{database}-reads")), bytes("0"))));
    assert_eq!(added, expected);
}

/// Asserts that the store has each record. Spaces separate the fields of keys and records.
#[track_caller]
fn assert_records(group: &Group, expected: &[(&str, &[&str])]) {
    let pairs = [HEAD, CHUNK, SYSTEM, 8].into_iter().flat_map(|space| group.pairs(space));
    let records = BTreeMap::from_iter(pairs.map(|(key, record)| (hex(key), hex(record))));
    for (key, record) in expected {
        assert_eq!(records.get(&fields(&[key])), Some(&fields(record)), "{key}");
    }
}

#[test]
fn the_index_record_encoding_is_frozen() {
    let mut group = Group::at_level(FeatureLevel::SECOND);
    for line in ["FT.CREATE i SCHEMA t TEXT n NUMERIC", "HSET a t x n 1", "HSET b n x"] {
        group.run(line);
    }
    let arguments = hex("\x07\x02ON\x04HASH\x06SCHEMA\x01t\x04TEXT\x01n\x07NUMERIC");
    let reason = hex("Invalid numeric value: 'x' (field `n`)");
    // The key, and for each field: sample, digest, words, span, entries.
    let row = "0161 0c 020478 00 01 01 03000078 0101 12 020431 00 00 00 0a000abff0000000000000 00";
    let records: &[(&str, &[&str])] = &[
        // counts: version, keys, expiring keys, their times, expiring hashes, size, persistent size
        ("0605 00", &["01 02 00 00000000000000000000000000000000 00 db02 9f01"]),
        // definition: version, id, database, name, aliases, revival time, arguments
        ("0620 0000000000200000", &["02 0000000000200000 00 0169 00 00", &arguments]),
        ("0621 00 69", &["01 0000000000200000"]),
        // state: version, corrupt, last id, documents, failures, words, size, removed, visited,
        // backfill
        ("08 0000000000200000 00", &["01 00 02 01 01 01 bc01 00 00 00"]),
        ("08 0000000000200000 01", &["01 0162 26", &reason]),
        // documents: version, status, id, fields, words, size, expiry of the key and of a field
        ("08 0000000000200000 02 0ce444d8843f 62", &["01 01 02 02 00 41 00 00"]),
        ("08 0000000000200000 02 3c871e964e1f 61", &["01 00 01 02 01 7b 00 00"]),
        // rows: version, indexed, vectors, row; version, failed, key
        ("08 0000000000200000 03 0000000000000001", &["01 00 00 22", row]),
        ("08 0000000000200000 03 0000000000000002", &["01 01 0162"]),
        // lists of the word, the numbers, the dictionary and all documents: version, pages, leaf
        ("08 0000000000200000 04 0000 78", &["01 00 00 03 0100 00 0101 01"]),
        ("08 0000000000200000 04 000a", &["01 00 00 0b 0000 08bff0000000000000 0101"]),
        ("08 0000000000200000 04 fffe", &["01 00 00 03 0000 000078"]),
        ("08 0000000000200000 04 ffff", &["01 00 00 03 0100 00 0101 01"]),
    ];
    assert_records(&group, records);
}

#[test]
fn the_nested_json_encoding_is_frozen() {
    let mut group = Group::at_level(FeatureLevel::SECOND);
    let text = format!(r#""{}""#, "x".repeat(1_500));
    group.execute(words(&["JSON.SET", "k", "$", &format!(r#"{{"a":1,"b":[{text},{text},{text}]}}"#)]));
    let head = [
        // form, revision; used pages, value id, free page, free pages, length of the pages
        "09 81808002 02 0000000000200000 00 00 a523",
        // the root is a leaf; an item with the key 0 and the text `"a":1`
        "34 00 01 0500 00 2261223a31",
        // an item with the key 1 and a nested container: label, length of the children
        "02 2500 0101 00 042262223a 9a23",
        // its root is an inner page, with two children: page, entries; the marker `[`
        "1b 01 000a00 01000000 020000000000 000a00 02000000 010000000000 5b",
        // the marker `:`, and the leaf of the name index: hashes and keys
        "3a 00 06 0000 48c64770 0101 05 0000 e5503fd6 00",
    ];
    let item = format!("00 de05 {}", hex(text));
    let records: &[(&str, &[&str])] = &[
        ("02 00 1dcd4fda881d 6b", &head),
        ("03 0000000000200000 00000001", &["00", &item, &item]),
        ("03 0000000000200000 00000002", &["00", &item]),
    ];
    assert_records(&group, records);
}

#[test]
fn the_status_of_an_invalid_document_is_frozen() {
    let mut group = Group::at_level(FeatureLevel::FOURTH);
    for line in ["FT.CREATE i SCHEMA t TEXT n NUMERIC", "HSET a t x n 1", "HSET b n x"] {
        group.run(line);
    }
    // Version, status, id, fields, words, size, expiry of the key and of a field.
    assert_records(&group, &[("08 0000000000200000 02 0ce444d8843f 62", &["01 03 02 02 00 41 00 00"])]);
}

#[test]
fn the_import_record_encoding_is_frozen() {
    let mut group = Group::at_level(FeatureLevel::FOURTH);
    // Version, state, epoch, operations, offset, id, source, position; its databases, finished ones.
    for (line, record) in [
        ("IMPORT BEGIN 0 i s", "01 00 01 00 00 0169 0173 00"),
        ("IMPORT ABORT 1", "01 03 02 00 00 0169 0173 00"),
        ("IMPORT BEGIN 2@0,7 i s", "01 00 03 00 00 0169 0173 00 8101"),
        ("IMPORT APPLY 3 0 300 p 7 0", "01 00 03 01 ac02 0169 0173 0170 8101"),
        ("IMPORT CUTOVER 3 1", "01 01 03 01 ac02 0169 0173 0170 8101"),
        ("IMPORT FINISH 3", "01 02 04 01 ac02 0169 0173 0170 8101 8101"),
        ("IMPORT BEGIN 4 i s", "01 00 05 00 00 0169 0173 00 00 8101"),
    ] {
        group.run(line);
        assert_records(&group, &[("060e", &[record])]);
    }
}

#[test]
fn the_encoding_of_level_4_sessions_is_frozen() {
    // Version, kind, user, grant, active, window, floor, borrower.
    let start = "01 02 01 abf0b698b5afc7d1e301 e807 8008 01 02";
    let [fits, exceeds] = [1021, 1022].map(|length| format!("SET k {}", "x".repeat(length)));
    let inline = format!("00 04 fd07 {}", "78".repeat(1021));
    // The origin with its database and key; the distance of the seq from the floor, and the reply.
    for (setup, write, origin, reply) in [
        ("RPUSH k a", "LPOP k", "81 00 016b", "00 04 0161"),
        ("RPUSH k a", "RPOP k", "82 00 016b", "00 04 0161"),
        ("SADD k a", "SPOP k", "84 00 016b", "00 04 0161"),
        ("RPUSH k a", "LMPOP 1 k LEFT", "01 00", "00 0502 04016b 0501 040161"),
        (fits.as_str(), "GETDEL k", "00", inline.as_str()),
        (exceeds.as_str(), "GETDEL k", "00", "00 00 0000000000500000 8208"),
    ] {
        let mut group = Group::at_level(FeatureLevel::FOURTH);
        group.run(setup);
        write_all(&mut group, &[command(write)]);
        let records: Vec<_> = group.pairs(1).iter().map(|(_, record)| hex(record)).collect();
        assert_eq!(records, [fields(&[start, origin, reply])], "{write}");
    }
}

#[test]
fn a_user_is_encoded_once_per_run_of_writes() {
    let session = SessionId(1 << 16);
    let write = |seq| plain(session, seq, Command::get("k"));
    let once = with_id(session, 3, write_id(session, 1, 1), Command::get("k"));
    let sent = [(write(1), 0), (write(2), 300), (once, 7), (write(4), 300), (write(5), 0)];
    let mut builder = ProposalsBuilder::new();
    for (proposal, user) in &sent {
        builder.push_from(proposal, Some(Principal(*user)));
    }
    let payload = builder.finish();
    let [first, second, once, fourth, fifth] =
        sent.each_ref().map(|(proposal, _)| hex(&Proposals::encode(std::slice::from_ref(proposal))[3..]));
    let expected = ["02 0500", "0b 00", &first, "0b ac02", &second, &once, &fourth, "0b 00", &fifth];
    assert_eq!(hex(&payload), fields(&expected));

    let users = |data| {
        let (_, proposals) = Proposals::decode_with_users(data).unwrap();
        Vec::from_iter(proposals.into_iter().map(|(_, user)| user.map(|user| user.0)))
    };
    assert_eq!(users(payload.clone()), [Some(0), Some(300), None, Some(300), Some(0)]);
    let proposals = sent.map(|(proposal, _)| proposal);
    assert_eq!(users(Proposals::encode(&proposals)), [None; 5]);
    assert_eq!(Proposals::decode(payload).unwrap(), proposals);
}
