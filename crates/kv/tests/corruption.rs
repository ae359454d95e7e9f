//! Corruption inside a value fails the commands on its key, and nothing else. A request that stops
//! the machine is reported, and can be skipped.

use std::slice;

use bytes::Bytes;
use pontoon_kv::{
    Command, Findings, Machine, MemStore, Outcome, Reader, Reply, SessionId, StoreError, find_corruption,
    sole_key, state_hash, verify,
};

use crate::common::*;

/// Two replicas. Only the first one has the client, so the second one skips building replies.
struct Pair {
    group: Group,
    other: Machine<MemStore>,
    session: SessionId,
    seq: u64,
}

impl Pair {
    fn new() -> Pair {
        let mut group = Group::new();
        let session = group.open_server();
        Pair { other: open(group.machine.store().clone()), group, session, seq: 0 }
    }

    /// Changes a record on both replicas, and restarts the second one.
    fn tamper(&mut self, key: Bytes, record: Option<Bytes>) {
        self.group.machine.store_mut().tamper(key, record);
        self.other = open(self.group.machine.store().clone());
    }

    fn execute(&mut self, command: Command) -> Reply {
        self.seq += 1;
        let entry = self.group.entry(&[server_request(self.session, self.seq, self.seq, 1, command.clone())]);
        let machine = &mut self.group.machine;
        let outcome = machine.apply_for(Some(self.session), slice::from_ref(&entry)).unwrap().remove(0).1;
        self.other.apply_for(None, &[entry]).unwrap();
        assert!(machine.store() == self.other.store(), "the replicas differ after {command:?}");
        let Outcome::Reply(reply) = outcome else { panic!("{outcome:?}") };
        reply
    }

    fn run(&mut self, line: &str) -> Reply {
        self.execute(command(line))
    }

    fn findings(&self) -> Findings {
        find_corruption(self.group.machine.store()).unwrap()
    }

    fn corrupt_keys(&self) -> Vec<Bytes> {
        self.findings().keys.into_iter().filter_map(|corruption| corruption.key).collect()
    }
}

fn is_corrupt(reply: &Reply) -> bool {
    matches!(reply, Reply::Error(error) if error.starts_with("CORRUPT"))
}

#[track_caller]
fn assert_names_bad(reply: &Reply) {
    let Reply::Error(error) = reply else { panic!("no error: {reply:?}") };
    assert!(error.starts_with("CORRUPT not executed: the key \"bad\" in database 0"), "{error}");
}

/// Replicas on which the long string `bad` lacks its last chunk.
fn with_corrupt_string() -> Pair {
    let mut pair = Pair::new();
    pair.execute(set("a", [b'a'; 10_000]));
    pair.execute(set("bad", [b'b'; 10_000]));
    pair.tamper(pair.group.pairs(CHUNK).pop().unwrap().0, None);
    pair
}

#[test]
fn replicas_that_skip_replies_reach_the_same_state() {
    let mut pair = with_corrupt_string();
    for line in [
        "GET bad",
        "MGET a bad",
        "GETDEL bad",
        "GETSET bad v",
        "GETEX bad EX 9",
        "SET bad v GET",
        "APPEND bad v",
    ] {
        assert_names_bad(&pair.run(line));
    }
    assert_eq!(pair.corrupt_keys(), ["bad"], "no failed write has changed the key");
    let [corruption] = &pair.group.machine.take_corruption()[..] else { panic!("one key is reported once") };
    assert!(corruption.is_present(pair.group.machine.store()).unwrap());
    assert_eq!(pair.run("SET bad v"), Reply::Ok);
    assert!(!corruption.is_present(pair.group.machine.store()).unwrap());
    verify(pair.group.machine.store()).unwrap();
}

#[test]
fn a_corruption_error_uses_the_same_reply_space_on_all_replicas() {
    let mut pair = with_corrupt_string();
    let limit =
        admin(vec![(bytes("reply-bytes-max"), bytes("16384")), (bytes("value-bytes-max"), bytes("16384"))]);
    let entry = pair.group.entry(&[limit]);
    assert_eq!(pair.group.machine.apply(slice::from_ref(&entry)).unwrap()[0].1, Outcome::Done);
    pair.other.apply(&[entry]).unwrap();
    let commands = [vec![get("bad"); 100], vec![command("GETDEL a")]].concat();
    assert_names_bad(&elements(pair.execute(Command::batch([get("bad")])))[0]);
    assert_eq!(
        pair.execute(Command::batch(commands)),
        Reply::from(pontoon_kv::CommandError::REPLY_TOO_LARGE)
    );
}

#[test]
fn a_command_with_several_keys_names_the_corrupt_one() {
    let mut pair = Pair::new();
    let members: String = (0..500).map(|number| format!(" {number}")).collect();
    for key in ["a", "z", "bad"] {
        pair.run(&format!("SADD {key}{members}"));
    }
    pair.tamper(pair.group.pairs(CHUNK).pop().unwrap().0, None);
    for line in
        ["SUNION a bad z", "SINTERSTORE a bad z", "ZUNIONSTORE to 3 z bad a", "SORT bad", "COPY bad to"]
    {
        assert_names_bad(&pair.run(line));
    }
    let script = pair.run(r#"EVAL "return redis.pcall('SMEMBERS', 'bad')" 1 a"#);
    assert_names_bad(&script);
    assert_eq!(pair.run("SCARD a"), Reply::Integer(500));
}

#[test]
fn an_intact_key_is_never_blamed() {
    let mut pair = with_corrupt_string();
    pair.run("RPUSH list ad");
    let reply = pair.run("SORT list BY nosort GET b*");
    assert!(is_corrupt(&reply) && !format!("{reply:?}").contains("list"), "{reply:?}");
}

#[test]
fn a_key_with_a_corrupt_head_is_listed_and_removed() {
    let key = sole_key(&get("bad")).unwrap();
    for removal in ["DEL bad", "UNLINK bad", "FLUSHALL", "SET bad v", "expiry"] {
        // A record truncated to one byte has lost its expiry.
        for is_cut in [false, true].into_iter().filter(|is_cut| !is_cut || removal != "expiry") {
            let mut pair = Pair::new();
            for line in ["FLUSHALL", "SET good v", "SET bad value EX 10"] {
                pair.run(line);
            }
            let record = pair.other.store().get(&key).unwrap().unwrap();
            pair.tamper(key.clone(), Some(record.slice(..if is_cut { 1 } else { record.len() - 1 })));
            for line in ["GET bad", "TYPE bad", "INCR bad", "RENAME bad other", "MGET good bad"] {
                assert_names_bad(&pair.run(line));
            }
            assert_eq!(pair.corrupt_keys(), ["bad"]);
            assert_eq!(pair.run("KEYS b*"), Reply::Array(vec![value("bad")]));
            assert_eq!(pair.run("DBSIZE"), Reply::Integer(2));
            assert!(matches!(pair.run("SCAN 0"), Reply::Array(_)));
            let machine = &pair.group.machine;
            assert_eq!(pontoon_kv::keyspaces(machine.store(), &machine.read_context()).unwrap()[0].keys, 2);
            if removal == "expiry" {
                pair.group.clock += 11_000;
            } else {
                pair.run(removal);
            }
            pair.run("SET good w");
            // The length of the lost value is unknown, so it counts until the database is empty.
            let own_bytes = if removal == "SET bad v" { 69 + 68 } else { 69 };
            let lost_bytes = if removal == "FLUSHALL" { 0 } else { "value".len() as u64 };
            assert_eq!(crate::quotas::size(&pair.group, 0), own_bytes + lost_bytes, "after {removal}");
            assert_eq!(pair.corrupt_keys().len(), 0, "after {removal}");
            pair.run("DEL good bad");
            // A head without its expiry leaves its expiry record behind.
            let Findings { keys, leftover, .. } = pair.findings();
            assert_eq!((keys, leftover.is_some()), (Vec::new(), is_cut), "after {removal}");
        }
    }
}

#[test]
fn a_request_with_a_corrupt_recorded_reply_is_not_rerun() {
    let mut group = Group::new();
    group.execute(set("k", [b'v'; 2000]));
    let session = group.open();
    group.once(session, 1, 1, command("GETSET k new"));
    let (chunk, _) = group.pairs(CHUNK).pop().unwrap();
    group.machine.store_mut().tamper(chunk, None);
    let copy =
        with_ids(group.machine.applied().index.0 + 1, [(write_id(session, 1, 1), command("GETSET k new"))]);
    let outcome = group.machine.apply(&[group.entry(&copy)]).unwrap().remove(1).1;
    assert!(format!("{outcome:?}").contains("REPLYLOST the request was executed"), "{outcome:?}");
}

/// For each type: a write that adds an element, and other commands. `#` stands for a number.
const TYPES: [&[&str]; 8] = [
    &[
        "SETBIT bad 2#0000000 1",
        "GETRANGE bad 26250000 26250999",
        "BITCOUNT bad",
        "BITPOS bad 1 #",
        "BITFIELD bad GET i64 2#0000000",
        "BITOP OR other bad none",
    ],
    &[
        "HSETEX bad PX #0 FIELDS 1 #@ #@",
        "HPEXPIRE bad # FIELDS 1 #@",
        "HPERSIST bad FIELDS 1 #@",
        "HDEL bad #@",
        "HLEN bad",
        "HRANDFIELD bad 9",
        "DUMP bad",
    ],
    &["HSET bad #@ #@", "HDEL bad #@", "HGETALL bad", "HSCAN bad 0", "HRANDFIELD bad 9", "DUMP bad"],
    &["SADD bad #@", "SREM bad #@", "SPOP bad 9", "SMEMBERS bad", "SMOVE bad other #@", "SINTER bad bad"],
    &[
        "RPUSH bad #@",
        "LPOP bad 9",
        "LRANGE bad 0 -1",
        "LINSERT bad BEFORE #@ x",
        "LTRIM bad 3 -9",
        "LSET bad # x",
        "LREM bad 0 #@",
        "RPOP bad",
    ],
    &[
        "ZADD bad # #@",
        "ZREM bad #@",
        "ZPOPMAX bad 9",
        "ZRANGE bad 0 -1",
        "ZRANK bad #@",
        "ZINCRBY bad 7 #@",
        "ZREMRANGEBYRANK bad 5 20",
        "ZCOUNT bad 9 #",
        "ZRANGESTORE other bad 0 -1",
        "ZUNIONSTORE other 2 bad none",
        "ZSCAN bad 0",
        "ZRANGEBYSCORE bad 9 #",
        "ZRANDMEMBER bad -9",
    ],
    &[
        "XADD bad * f #@",
        "XTRIM bad MAXLEN #",
        "XRANGE bad - +",
        "XGROUP CREATE bad g 0",
        "XREADGROUP GROUP g c STREAMS bad >",
        "XAUTOCLAIM bad g d 0 0",
        "XINFO STREAM bad FULL",
        "XPENDING bad g",
        "XREADGROUP GROUP g c STREAMS bad 0",
        "XGROUP DELCONSUMER bad g c",
        "XADD bad IDMP p # * f @",
        "XREADGROUP GROUP g d CLAIM 0 STREAMS bad >",
        "XTRIM bad DELREF MAXLEN #",
        "XTRIM bad ACKED MAXLEN #",
        "DUMP bad",
    ],
    &[
        r#"JSON.MERGE bad $ '{"o":{"k#":["@","@@","@@@"]}}'"#,
        r#"JSON.ARRAPPEND bad $.o.k# '"@@@@@@@@"'"#,
        r#"JSON.DEL bad '$.o["k#","k1"]'"#,
        "JSON.ARRTRIM bad $.o.k# 1 -1",
        "JSON.SET bad $.o.k# 1",
        "JSON.SET bad $..[0] #",
        "JSON.OBJKEYS bad $.o",
        "JSON.GET bad",
        "BATCH 2 3 COPY bad copy 2 DEL copy",
    ],
];

/// Simulates a bug by making a page or head missing, stale, misplaced, changed or truncated.
#[test]
fn a_corrupt_collection_never_stops_the_state_machine() {
    let found = std::cell::Cell::new(0);
    for_seeds(0..344, |seed| {
        let (mut random, mut pair) = (Rng::new(seed), Pair::new());
        let lines = TYPES[seed as usize % TYPES.len()];
        let padding = "p".repeat([20, 100, 400][random.below(3) as usize]);
        let run = |pair: &mut Pair, random: &mut Rng, adds: bool| {
            let line = lines[if adds { 0 } else { random.below(lines.len() as u64) as usize }];
            pair.run(&line.replace('#', &random.below(80).to_string()).replace('@', &padding))
        };
        let head = sole_key(&get("bad")).unwrap();
        let mut history = Vec::new();
        for step in 0..100 {
            run(&mut pair, &mut random, step < 50 || step % 4 > 0);
            history.push(pair.group.machine.store().clone());
        }
        pair.run("DEL other");
        let mut pages = pair.group.pairs(CHUNK);
        pages.push((head.clone(), pair.other.store().get(&head).unwrap().unwrap()));
        let [(key, record), (_, other)] =
            [(); 2].map(|()| pages[random.below(pages.len() as u64) as usize].clone());
        let record = match random.below(5) {
            0 => None,
            1 => history[random.below(100) as usize].get(&key).unwrap(),
            2 if key != head => Some(other),
            // A head's other bytes may say that the key has expired, or name another value.
            3 if key != head => {
                let (mut changed, at) = (record.to_vec(), random.below(record.len().min(40) as u64));
                changed[at as usize] ^= 1 << random.below(8);
                Some(changed.into())
            }
            _ => Some(record.slice(..record.len() - 1)),
        };
        pair.tamper(key, record);
        for _ in 0..40 {
            let reply = run(&mut pair, &mut random, false);
            if is_corrupt(&reply) {
                found.set(found.get() + 1);
                assert!(!format!("{reply:?}").contains("\"other"), "{reply:?}");
            }
        }
        pair.run("DEL bad");
        assert_eq!(pair.run("SET good v"), Reply::Ok);
        assert_eq!(pair.findings().keys, []);
    });
    assert!(found.get() > 300, "only {} commands met corruption", found.get());
}

#[test]
fn a_store_failure_stops_the_state_machine() {
    let mut group = Group::new();
    let session = group.open_server();
    let requests = [plain(session, 1, set("k", "v")), plain(session, 2, command("HSET bad field secret"))];
    let entries = [group.entry(&requests)];
    let mut machine = open(Spy::on(group.machine.store().clone()));
    machine.store_mut().failing_suffix = Some(b"bad");
    assert!(matches!(machine.apply(&entries), Err(StoreError::Failed(_))));
    let place = machine.store().failure_place.take().expect("an entry is being applied");
    assert!(place.starts_with("stopped in log entry 2, at HSET \"bad\" in database 0."), "{place}");
    assert!(place.ends_with("--skip 2:1"), "{place}");
    assert_eq!(pontoon_kv::applying(), None);
    assert!(machine.apply(&entries).is_err(), "and it stays stopped");
    assert_eq!(state_hash(&machine.view()).unwrap(), group.hash());
}

#[test]
fn skipping_a_request_keeps_all_others_exactly_once() {
    let mut group = Group::new();
    let (server, client) = (group.open_server(), group.open());
    let plain = |seq, key| server_request(server, seq, 1, 1, increment(key, 1));
    let own = |number, seq, key| with_id(server, number, write_id(client, seq, 1), increment(key, 1));
    let requests = [plain(1, "a"), plain(2, "bad"), plain(3, "a"), own(4, 1, "bad"), own(5, 2, "a")];
    let mut entry = group.entry(&requests);
    assert_eq!(entry.skip(1).unwrap(), "INCRBY \"bad\" in database 0");
    assert!(entry.skip(3).is_some() && entry.skip(5).is_none());
    group.machine.apply(&[entry]).unwrap();
    group.apply(&requests);
    group.apply(&[own(6, 1, "bad"), own(7, 2, "a"), plain(8, "a")]);
    assert_eq!((group.get("a"), group.get("bad")), (value("4"), Reply::Nil));
}

/// Only the dry run reads the key, because the last request's session is unknown.
#[test]
fn a_failure_while_reading_ahead_stops_nothing() {
    let mut group = Group::new();
    let session = group.open_server();
    let first = group.entry(&[plain(session, 1, set("k", "v")), plain(session, 2, set("l", "v"))]);
    let later = group.entry(&[plain(SessionId(7), 1, command("HSET bad field value"))]);
    let mut machine = open(Spy::on(group.machine.store().clone()));
    machine.store_mut().is_cold = true;
    machine.store_mut().failing_suffix = Some(b"bad");
    let outcomes =
        machine.apply(&[first, pontoon_kv::Entry { index: pontoon_kv::Index(3), ..later }]).unwrap();
    assert_eq!(outcomes[1].1, Outcome::Reply(Reply::Ok));
    assert!(machine.store().failure_place.take().is_some(), "the key was never read");
}
