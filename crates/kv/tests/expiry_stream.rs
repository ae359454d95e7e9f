//! `dbN-record-expired`: each key that expires is appended to `__expired__` exactly once.

use std::sync::mpsc::{Sender, channel};

use pontoon_kv::{
    Applied, Change, CommandError, Database, DiskSpace, Entry, EventFlags, ExpiryStream, FeatureLevel, Index,
    Limits, Machine, MemStore, Message, Observer, Outcome, Proposals, Proposer, Refusal, Reply,
    SettingConflict, Slot, SplitStep, Store, Touch, WriteBatch, expiry_streams,
};
use pontoon_resp::ErrorCode;

use crate::{common::*, slots::split};

const DATABASE: Database = Database::FIRST;

/// Changes settings, given as `name=value` with the values in decimal.
fn configure(group: &mut Group, line: &str) -> Outcome {
    let pairs = line.split(' ').map(|pair| pair.split_once('=').unwrap());
    group.apply_one(admin(pairs.map(|(name, value)| (bytes(name), bytes(value))).collect()))
}

fn pin(group: &mut Group, slot: Option<u16>) -> Outcome {
    group.apply_one(propose(Change::Pin { database: DATABASE, slot: slot.and_then(Slot::new) }))
}

/// A group at the time 1000, whose database 0 records its expired keys.
fn recording() -> Group {
    let mut group = Group::new();
    assert_eq!(configure(&mut group, "db0-bytes-max=1073741824 db0-record-expired=1"), Outcome::Done);
    group
}

/// Advances time, and executes requests in the very next entry, so that they precede the reaper.
fn run_after(group: &mut Group, ms: u64, lines: &[&str]) -> Vec<Outcome> {
    let session = group.open_server();
    group.clock += ms;
    let requests = (1..).zip(lines).map(|(seq, line)| plain(session, seq, command(line)));
    group.apply(&requests.collect::<Vec<_>>())
}

/// The stream's entries, each as its id and fields separated by spaces.
fn entries(group: &Group) -> Vec<String> {
    let describe = |entry| {
        let [id, fields] = <[Reply; 2]>::try_from(elements(entry)).unwrap();
        let words: Vec<_> = [id].into_iter().chain(elements(fields)).map(string).collect();
        String::from_utf8(words.join(&b' ')).unwrap()
    };
    elements(group.read("XRANGE __expired__ - +")).into_iter().map(describe).collect()
}

fn recorded_keys(group: &Group) -> Vec<String> {
    entries(group).iter().map(|entry| entry.split(' ').nth(2).unwrap().to_owned()).collect()
}

fn stream(group: &Group) -> Option<ExpiryStream> {
    expiry_streams(group.machine.store(), group.machine.limits()).unwrap().pop()
}

#[test]
fn an_entry_has_the_key_its_deadline_and_a_short_string() {
    let mut group = recording();
    let longest = "v".repeat(4096);
    group.run("SET a hello PX 1");
    group.run(&format!("SET b {longest} PX 2"));
    group.run(&format!("SET c {longest}v PX 3"));
    group.run("BATCH 2 3 RPUSH d x 3 PEXPIRE d 4");
    group.idle(100);
    group.restart();
    group.idle(100);
    assert_eq!(
        entries(&group),
        [
            "1100-0 key a deadline 1001 value hello",
            &format!("1100-1 key b deadline 1002 value {longest}"),
            "1100-2 key c deadline 1003",
            "1100-3 key d deadline 1004",
        ]
    );
}

#[test]
fn only_an_expiry_in_a_database_with_the_setting_is_recorded() {
    let mut group = recording();
    for line in [
        "BATCH 2 3 SET zero v 3 PEXPIRE zero 0",
        "BATCH 2 3 SET negative v 3 EXPIRE negative -1",
        "BATCH 2 5 SET deleted v PX 9 2 DEL deleted",
        "BATCH 2 5 SET extended v PX 9 3 PEXPIRE extended 9000",
        "BATCH 2 5 SET moved v PX 9 3 MOVE moved 1",
        "BATCH 2 8 HSETEX fields PX 5 FIELDS 1 f v 3 PEXPIRE fields 9",
    ] {
        assert!(!format!("{:?}", group.run(line)).contains("Error"), "{line}");
    }
    group.idle(100);
    assert_eq!(group.pairs(HEAD).len(), 1, "only the extended key is left, and no stream");
}

#[test]
fn a_deadline_that_has_already_passed_is_recorded() {
    let mut group = recording();
    group.run("RPUSH list x");
    let (list, mut expected) = (group.dump("list"), Vec::new());
    for (line, entry) in [
        ("SET k new PXAT 1000", "deadline 1000 value new"),
        ("SET k new XX GET EXAT 1", "deadline 1000 value new"),
        ("MSETEX 1 k new PXAT 5", "deadline 5 value new"),
        ("INCREX k PXAT 6", "deadline 6 value 2"),
        ("GETEX k PXAT 7", "deadline 7 value 1"),
        ("PEXPIREAT k 8", "deadline 8 value 1"),
        ("EXPIREAT k -1", "deadline 0 value 1"),
    ] {
        group.run("SET k 1 PX 9000");
        group.run(line);
        assert_eq!(group.read("EXISTS k"), Reply::Integer(0), "{line}");
        expected.push(format!("1000-{} key k {entry}", expected.len()));
    }
    group.run("SET k 1");
    for (payload, entry) in [(group.dump("k"), "deadline 9 value 1"), (list, "deadline 9")] {
        group.execute(words(&[&b"RESTORE"[..], b"k", b"9", &payload, b"REPLACE", b"ABSTTL"]));
        expected.push(format!("1000-{} key k {entry}", expected.len()));
    }
    assert_eq!(entries(&group), expected);
    assert_eq!(configure(&mut group, "db0-bytes-max=1"), Outcome::Done);
    let reply = group.run("SET k v PXAT 5");
    assert!(matches!(&reply, Reply::Error(text) if ErrorCode::OutOfMemory.begins(text)), "{reply:?}");
}

#[test]
fn an_import_records_overdue_keys_when_it_finishes() {
    let mut group = recording();
    for line in [
        "IMPORT BEGIN 0 id source",
        "IMPORT APPLY 1 0 0 position 0 5 SET k v PXAT 5",
        "IMPORT CUTOVER 1 1",
        "IMPORT FINISH 1",
    ] {
        group.run(line);
    }
    group.idle(100);
    assert_eq!(recorded_keys(&group), ["k"]);
}

#[test]
fn nothing_gives_the_stream_another_type() {
    let mut group = recording();
    group.run("SET string v");
    group.run("SADD set 1");
    group.run(r#"EVAL "redis.call('SELECT', 1) redis.call('SET', '__expired__', 'v')" 0"#);
    let payload = group.dump("set");
    let lines = [
        "SET __expired__ v",
        "SET __expired__ v PXAT 5",
        "MSET other v __expired__ v",
        "RENAME string __expired__",
        "COPY set __expired__ REPLACE",
        "SUNIONSTORE __expired__ set",
        "SORT set STORE __expired__",
        r#"EVAL "redis.call('SELECT', 1) return redis.pcall('COPY', '__expired__', '__expired__', 'DB', 0, 'REPLACE')" 0"#,
    ];
    let restore = words(&[&b"RESTORE"[..], b"__expired__", b"0", &payload, b"REPLACE"]);
    let is_refused = |reply: Reply| matches!(reply, Reply::Error(text) if text.contains("must be a stream"));
    let move_in = r#"EVAL "redis.call('SELECT', 1) return redis.pcall('MOVE', '__expired__', 0)" 0"#;
    assert!(is_refused(group.run(move_in)) && is_refused(group.run("LPUSH __expired__ x")));
    for _ in ["without the stream", "with it"] {
        let before = group.pairs(HEAD);
        for request in lines.map(command).into_iter().chain([restore.clone()]) {
            assert!(is_refused(group.execute(request.clone())), "{request:?}");
        }
        assert_eq!(group.pairs(HEAD), before);
        group.run("XADD __expired__ * f v");
    }
    let taken = SettingConflict::NameTaken(Database::new(1).unwrap());
    let enable = "db1-bytes-max=99999 db1-record-expired=1";
    assert_eq!(configure(&mut group, enable), refused(Refusal::Conflict(taken)));
}

#[test]
fn a_key_that_a_write_finds_expired_is_recorded_in_the_same_entry() {
    let mut group = recording();
    group.run("SET k first PX 5");
    run_after(&mut group, 5, &["SET k second PX 5"]);
    assert_eq!(entries(&group), ["1005-0 key k deadline 1005 value first"]);
    group.idle(100);
    assert_eq!(entries(&group)[1..], ["1105-0 key k deadline 1010 value second"]);
}

#[test]
fn a_key_that_an_undone_request_has_removed_is_recorded_once() {
    let endless = r#"EVAL "redis.call('DEL', 'k') while true do end" 0"#;
    for undone in ["LSET k 0 x", endless] {
        let mut group = recording();
        configure(&mut group, "write-steps-max=131072");
        group.run("SET k v PX 5");
        for outcome in run_after(&mut group, 5, &[undone, undone]) {
            assert!(matches!(outcome, Outcome::Reply(Reply::Error(_))), "{outcome:?}");
        }
        group.idle(100);
        assert_eq!(recorded_keys(&group), ["k"], "{undone}");
    }
}

#[test]
fn flushdb_deletes_the_stream_and_records_nothing() {
    let mut group = recording();
    for line in ["SET recorded v PX 1", "SET found v PX 200", "SET due v PX 200", "SET later v PX 300"] {
        group.run(line);
    }
    group.idle(100);
    run_after(&mut group, 100, &["DEL found", "FLUSHDB", "SET new v PX 500"]);
    group.idle(200);
    assert_eq!(group.read("EXISTS __expired__"), Reply::Integer(0));
    group.idle(300);
    assert_eq!(recorded_keys(&group), ["new"]);
}

#[test]
fn a_flushed_stream_does_not_come_back() {
    let mut group = recording();
    configure(&mut group, "chunks-freed-max=1");
    group.run("XADD __expired__ 1 old entry");
    // The reaper needs an entry for each of these keys, and most of them precede the stream.
    group.run(&format!("MSET{}", (0..200).map(|number| format!(" k{number} v")).collect::<String>()));
    run_after(&mut group, 0, &["FLUSHDB", "SET k v PX 1"]);
    assert_eq!(stream(&group), None);
    run_after(&mut group, 1, &["DEL k"]);
    assert_eq!(recorded_keys(&group), ["k"]);
}

#[test]
fn a_stream_that_expires_is_recorded_in_its_successor() {
    let mut group = recording();
    for line in ["XADD __expired__ 1 old entry", "PEXPIRE __expired__ 9", "SET first v PX 1", "SET k v PX 8"]
    {
        group.run(line);
    }
    group.idle(1);
    assert_eq!(group.read("PTTL __expired__"), Reply::Integer(8));
    // The reaper then has time for only one key, so it leaves the stream.
    configure(&mut group, "chunks-freed-max=1");
    run_after(&mut group, 8, &["DEL other"]);
    assert_eq!(recorded_keys(&group), ["k", "__expired__"]);
    assert_eq!(group.read("PTTL __expired__"), Reply::Integer(-1));
}

#[test]
fn a_full_database_records_keys_but_accepts_no_new_ones() {
    let mut group = recording();
    group.run("SET a v PX 5");
    group.run("SET b v PX 5");
    assert_eq!(configure(&mut group, "db0-bytes-max=1"), Outcome::Done);
    // Replacing an expired key doesn't change the size, until that key is recorded.
    let outcomes = run_after(&mut group, 5, &["SET a v PX 5"]);
    assert!(
        matches!(&outcomes[0], Outcome::Reply(Reply::Error(text)) if ErrorCode::OutOfMemory.begins(text))
    );
    group.idle(100);
    assert_eq!(entries(&group).len(), 2);
}

#[test]
fn full_disks_and_low_limits_do_not_prevent_recording() {
    let mut group = recording();
    group.run("SET k 0123456789 PX 5");
    assert_eq!(configure(&mut group, "key-bytes-max=1 value-bytes-max=1"), Outcome::Done);
    group.clock += 5;
    let proposer = Proposer { slow_steps: 0, disk_space: DiskSpace::Exhausted };
    let data = Proposals::encode_with_proposer(Some(proposer), &[admin(Vec::new())]);
    group.machine.apply(&[Entry { data, ..group.entry(&[]) }]).unwrap();
    assert_eq!(configure(&mut group, "key-bytes-max=100"), Outcome::Done);
    assert_eq!(entries(&group), ["1005-0 key k deadline 1005 value 0123456789"]);
}

#[test]
fn one_request_cannot_queue_more_than_its_memory_budget() {
    const KEYS: usize = 2_500;
    let mut group = recording();
    configure(&mut group, "write-memory-max=16777216");
    let each = |call: &str| format!(r#"EVAL "for i = 1, {KEYS} do redis.call({call}) end" 0"#);
    assert_eq!(group.run(&each("'SET', i, string.rep('v', 4096), 'PX', 5")), Reply::Nil);
    let outcomes = run_after(&mut group, 5, &[&each("'DEL', i")]);
    let Outcome::Reply(Reply::Error(error)) = &outcomes[0] else { panic!("{outcomes:?}") };
    assert!(error.starts_with(CommandError::TOO_MUCH_MEMORY.text()), "{error}");
    while group.machine.has_work() {
        group.idle(100);
    }
    assert_eq!(group.read("XLEN __expired__"), Reply::length(KEYS as u64));
}

#[test]
fn keys_expire_unrecorded_while_the_stream_is_blocked() {
    let last_but_one = format!("XADD __expired__ {}-{} f v", u64::MAX, u64::MAX - 1);
    for (line, unrecorded) in [("SET __expired__ mine", 2), (&last_but_one[..], 1)] {
        // Only an older level lets the name have another type.
        let mut group = Group::at_level(FeatureLevel::THIRD);
        configure(&mut group, "db0-bytes-max=1073741824 db0-record-expired=1");
        for line in [line, "SET a v PX 5", "SET b v PX 5", "SET later v PX 200"] {
            group.run(line);
        }
        assert_eq!(group.upgrade(), Outcome::Done);
        group.idle(100);
        assert_eq!((group.machine.unrecorded_keys(), group.read("DBSIZE")), (unrecorded, Reply::Integer(2)));
        assert!(stream(&group).unwrap().is_blocked);
        group.run("DEL __expired__");
        group.idle(100);
        assert_eq!(recorded_keys(&group), ["later"]);
        assert!(matches!(stream(&group), Some(ExpiryStream { entries: 1, is_blocked: false, .. })));
    }
}

#[test]
fn a_corrupt_stream_does_not_stop_the_replica() {
    let mut group = recording();
    group.run(r#"EVAL "for i = 1, 200 do redis.call('XADD', '__expired__', '*', 'f', i) end" 0"#);
    group.run("SET k v PX 5");
    let store = group.machine.store();
    let without_pages = (0..u8::MAX).filter(|space| *space != CHUNK).flat_map(|space| pairs(store, space));
    group.machine = Machine::open(MemStore::from_pairs(without_pages).unwrap(), Applied::default()).unwrap();
    group.clock += 5;
    group.machine.apply(&[group.entry(&[])]).unwrap();
    assert_eq!((group.machine.unrecorded_keys(), group.get("k")), (1, Reply::Nil));
    assert_eq!(group.machine.take_corruption()[0].key, Some(bytes("__expired__")));
}

#[derive(Debug)]
struct Listener {
    touches: Sender<Vec<Touch>>,
    events: Sender<Vec<Message>>,
}

impl Observer for Listener {
    fn on_entries(&self, _: Index, _: &WriteBatch, messages: Vec<Message>) {
        self.events.send(messages).unwrap();
    }

    fn wants_touches(&self) -> bool {
        true
    }

    fn on_touches(&self, touches: Vec<Touch>) {
        self.touches.send(touches).unwrap();
    }

    fn on_snapshot(&self) {}
}

#[test]
fn watchers_caches_and_subscribers_notice_an_append() {
    let mut group = recording();
    configure(&mut group, &format!("notify-keyspace-events={}", EventFlags::parse("KA").unwrap().0));
    group.run("XGROUP CREATE __expired__ workers 0 MKSTREAM");
    group.run("SET k v PX 5");
    let revision = group.read("REVISION __expired__");
    let (touches, touched) = channel();
    let (events, published) = channel();
    group.machine.set_observer(Box::new(Listener { touches, events }));
    group.idle(5);
    assert_ne!(group.read("REVISION __expired__"), revision);
    assert!(touched.try_recv().unwrap().contains(&Touch::Recording(bytes("__expired__"))));
    let events = published.try_recv().unwrap().into_iter().map(|message| message.text);
    assert_eq!(events.collect::<Vec<_>>(), ["expired", "xadd"]);
}

#[test]
fn the_result_does_not_depend_on_the_batches() {
    let mut group = Group::new();
    let session = group.open_server();
    let mut replica = open(group.machine.store().view());
    let switch = |value| admin(vec![(bytes("db0-record-expired"), bytes(value))]);
    let mut log = Vec::new();
    for (seq, change) in (1..).zip([
        admin(vec![(bytes("db0-bytes-max"), bytes("99999"))]),
        switch("1"),
        switch("1"),
        switch("0"),
        switch("0"),
    ]) {
        group.clock += 5;
        log.push(group.entry(&[change, plain(session, seq, command(&format!("SET k {seq} PX 5")))]));
        group.machine.apply(&log[log.len() - 1..]).unwrap();
    }
    replica.apply(&log).unwrap();
    assert_eq!(pontoon_kv::state_hash(replica.store()).unwrap(), group.hash());
    assert_eq!(entries(&group), ["1010-0 key k deadline 1010 value 1", "1015-0 key k deadline 1015 value 2"]);
}

#[test]
fn the_setting_needs_level_3_a_size_limit_and_noeviction() {
    let enable = "db0-record-expired=1";
    let mut group = Group::at_level(FeatureLevel::SECOND);
    assert_eq!(configure(&mut group, &format!("db0-bytes-max=9 {enable}")), refused(Refusal::Setting));
    for (bad, conflict) in [
        ("db0-bytes-max=0", SettingConflict::Unlimited(DATABASE)),
        ("db0-bytes-max=9 db0-eviction=2", SettingConflict::Evicting(DATABASE)),
        ("db0-bytes-max=9 cluster-mode=2", SettingConflict::Spread(DATABASE)),
    ] {
        assert_eq!(configure(&mut recording(), bad), refused(Refusal::Conflict(conflict)));
        let mut group = Group::new();
        assert_eq!(configure(&mut group, bad), Outcome::Done);
        assert_eq!(configure(&mut group, enable), refused(Refusal::Conflict(conflict)));
        assert_eq!(group.machine.limits().recording_databases, Limits::DEFAULT.recording_databases);
    }
}

#[test]
fn only_the_shard_with_the_pin_records_a_key() {
    for (side, recorded) in [(SplitStep::Commit as fn(Index) -> SplitStep, 0), (SplitStep::Bootstrap, 2)] {
        let mut group = recording();
        assert_eq!(pin(&mut group, Some(9000)), Outcome::Done);
        assert_eq!(configure(&mut group, "cluster-mode=2"), Outcome::Done);
        assert_eq!(pin(&mut group, None), refused(Refusal::Conflict(SettingConflict::Spread(DATABASE))));
        group.run("SET a v PX 5");
        group.run("SET b v PX 5");
        group.clock += 5;
        split(&mut group, 8192, side);
        group.idle(100);
        assert_eq!(stream(&group).map_or(0, |stream| stream.entries), recorded);
        assert_eq!(group.machine.unrecorded_keys(), 0);
    }
}

#[test]
fn swapdb_needs_the_same_setting_in_both_databases() {
    let mut group = recording();
    assert!(matches!(group.run("SWAPDB 0 1"), Reply::Error(text) if text.contains("dbN-record-expired")));
    configure(&mut group, "db1-bytes-max=99999 db1-record-expired=1");
    assert_eq!(group.run("SWAPDB 0 1"), Reply::Ok);
}
