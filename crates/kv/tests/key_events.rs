//! Keyspace notifications have the same names and order as in Redis 8.8.0.

use std::sync::{Arc, Mutex};

use pontoon_kv::{EventFlags, Gap, Limits, Message, Observer, Reply, WriteBatch};

use crate::common::{Group, command, entry_at, plain, restore};

/// Commands, and the events that Redis publishes to `__keyspace@0__:*`.
const EVENTS: &str = "\
SET a 1 = a set
SET a 1 EX 100 = a set, a expire
SETEX a 100 1 = a set, a expire
GETEX a PERSIST = a persist
GETEX a EX 100 = a expire
GETEX a = -
GETSET a 2 = a set
APPEND a 3 = a append
SETRANGE a 1 x = a setrange
INCRBYFLOAT f 1.5 = f incrbyfloat
INCR i = i incrby
DECRBY i 3 = i incrby
MSET x 1 y 2 = x set, y set
MSETNX z 1 = z set
SETNX w 1 = w set
GETDEL w = w del
SETBIT bits 3 1 = bits setbit
BITFIELD bits SET u8 0 5 = bits setbit
BITOP AND b2 bits = b2 set
BITOP AND b2 none = b2 del
DEL x y = x del, y del
UNLINK z = z del
EXPIRE a 100 = a expire
EXPIRE a -1 = a del
SET a 1 = a set
PERSIST a = -
EXPIRE a 100 = a expire
PERSIST a = a persist
RENAME a aa = a rename_from, aa rename_to
RENAMENX aa a = aa rename_from, a rename_to
COPY a c = c copy_to
COPY a other DB 1 = -
EXPIRE a 100 = a expire
COPY a c REPLACE = c copy_to
MOVE c 1 = c move_from
RPUSH l a b c d e = l rpush
COPY l lc = lc copy_to
LPUSH l z = l lpush
LPUSHX l z = l lpush
LINSERT l BEFORE a q = l linsert
LSET l 0 r = l lset
LREM l 0 b = l lrem
LTRIM l 0 3 = l ltrim
LTRIM l 0 -1 = l ltrim
LTRIM l 5 4 = l ltrim, l del
RPUSH l a b c d e f = l rpush
LPOP l = l lpop
RPOP l 2 = l rpop
LMOVE l l2 LEFT RIGHT = l2 rpush, l lpop
RPOPLPUSH l l = l lpush, l rpop
LMPOP 1 l LEFT COUNT 2 = l lpop, l del
LMPOP 1 l LEFT COUNT 10 = -
RPUSH l a b = l rpush
LMOVEM l l LEFT RIGHT COUNT 9 OBO = l lpop, l rpush
LMOVEM l batch LEFT RIGHT EXACTLY 9 OBO = -
LMOVEM l batch LEFT RIGHT COUNT 9 OBO = batch rpush, l lpop, l del
SADD s a b c d = s sadd
SREM s a = s srem
SMOVE s s2 b = s srem, s2 sadd
SPOP s = s spop
SPOP s 10 = s spop, s del
SADD s a b c = s sadd
SADD t a = t sadd
SINTERSTORE u s t = u sinterstore
SINTERSTORE u s none = u del
SUNIONSTORE u s t = u sunionstore
SDIFFSTORE u s t = u sdiffstore
HSET h f 1 g 2 = h hset
HSETNX h k 1 = h hset
HINCRBY h f 2 = h hincrby
HINCRBYFLOAT h f 2 = h hincrbyfloat
HDEL h f g k = h hdel, h del
HSETEX h EX 0 FIELDS 1 a 1 = h hset, h hdel, h del
HSETEX h EX 100 FIELDS 3 a 1 b 2 c 3 = h hset, h hexpire
HSETEX h KEEPTTL FIELDS 1 a 1 = h hset
HSETEX h EX 0 FIELDS 1 c 1 = h hset, h hdel
HEXPIRE h 100 FIELDS 1 none = -
HEXPIRE h 200 FIELDS 2 a b = h hexpire
HPERSIST h FIELDS 1 a = h hpersist
HGETEX h PERSIST FIELDS 1 a = -
HGETEX h PERSIST FIELDS 1 b = h hpersist
HGETEX h EX 100 FIELDS 1 b = h hexpire
HEXPIRE h 0 FIELDS 2 a b = h hdel, h del
MSETEX 2 m 1 n 2 EX 100 = m expire, m set, n expire, n set
INCREX n EX 100 ENX = n incrby
INCREX n UBOUND 0 = -
INCREX n PERSIST = n incrby, n persist
INCREX n BYFLOAT 1 EX 100 = n incrbyfloat, n expire
INCREX n PXAT 1 = n del
DELEX m IFEQ 1 = m del
ZADD z 1 a 2 b 3 c 4 d = z zadd
ZADD z XX 1 a = -
ZADD z INCR 1 a = z zincr
ZINCRBY z 2 a = z zincr
ZREM z a = z zrem
ZPOPMIN z = z zpopmin
ZPOPMAX z = z zpopmax
ZREMRANGEBYRANK z 0 0 = z zremrangebyrank, z del
ZADD z 1 a 2 b 3 c 4 d = z zadd
ZREMRANGEBYSCORE z 1 1 = z zremrangebyscore
ZREMRANGEBYLEX z [b [b = z zremrangebylex
ZRANGESTORE zz z 0 -1 = zz zrangestore
ZUNIONSTORE zz 1 z = zz zunionstore
ZINTERSTORE zz 2 z none = zz del
ZMPOP 1 z MIN = z zpopmin
GEOADD geo 1 1 a = geo zadd
GEORADIUS geo 1 1 10 km STORE g2 = g2 georadiusstore
GEOSEARCHSTORE g3 geo FROMMEMBER a BYRADIUS 1 km = g3 geosearchstore
PFADD hll a b = hll pfadd
PFADD hll a b = -
PFMERGE hll2 hll = hll2 pfadd
SORT s ALPHA STORE sorted = sorted sortstore
SORT none STORE sorted = sorted del
XADD st 1-1 a b = st xadd
XADD st MAXLEN 1 2-1 a b = st xadd, st xtrim
XADD st 3-1 a b = st xadd
XADD st 4-1 a b = st xadd
XGROUP CREATE st g 0 = st xgroup-create
XGROUP CREATECONSUMER st g c = st xgroup-createconsumer
XGROUP CREATECONSUMER st g c = -
XREADGROUP GROUP g c COUNT 1 STREAMS st > = -
XREADGROUP GROUP g d COUNT 1 STREAMS st > = st xgroup-createconsumer
XCLAIM st g e 0 2-1 = st xgroup-createconsumer
XAUTOCLAIM st g e2 0 0 = st xgroup-createconsumer
XREADGROUP GROUP g f CLAIM 100000 COUNT 1 STREAMS st > = st xgroup-createconsumer
XCLAIM st g f2 0 9-9 = st xgroup-createconsumer
XNACK st g FAIL IDS 1 2-1 = -
XCFGSET st IDMP-MAXSIZE 5 = -
XACK st g 2-1 = -
XGROUP SETID st g 0 = st xgroup-setid
XGROUP DELCONSUMER st g c = st xgroup-delconsumer
XGROUP DELCONSUMER st g c = -
XGROUP DESTROY st g = st xgroup-destroy
XDEL st 2-1 = st xdel
XTRIM st MAXLEN 1 = st xtrim
XSETID st 9-9 = st xsetid
XADD st IDMP p i * a b = st xadd
XADD st IDMP p i * a b = -
XDELEX st IDS 1 4-1 = st xdel
XDELEX st IDS 1 4-1 = -
XADD queue 1 a b = queue xadd
XGROUP CREATE queue g 0 = queue xgroup-create
XACKDEL queue g IDS 1 1 = -
XREADGROUP GROUP g c STREAMS queue > = queue xgroup-createconsumer
XACKDEL queue g IDS 1 1 = queue xdel
XGROUP CREATE new g $ MKSTREAM = new xgroup-create";

fn limits(flags: &str) -> Limits {
    Limits { keyspace_events: EventFlags::parse(flags).unwrap().0, ..Limits::default() }
}

fn group_with(flags: &str) -> Group {
    Group::with(limits(flags))
}

/// Returns the events of all requests of [`EVENTS`] with these flags, as keys and names.
fn events_with(flags: &str) -> Vec<(String, String)> {
    let mut group = group_with(flags);
    let subscriber = Subscriber::of(&mut group);
    EVENTS.lines().for_each(|line| drop(group.run(line.split_once(" = ").unwrap().0)));
    let split = |event: &String| event.split_once(' ').map(|(key, name)| (key.into(), name.into()));
    subscriber.take().iter().map(|event| split(event).unwrap()).collect()
}

/// A subscriber to `__keyspace@0__:*`.
#[derive(Debug, Default, Clone)]
struct Subscriber(Arc<Mutex<Vec<String>>>);

impl Subscriber {
    /// Subscribes to the group's later events.
    fn of(group: &mut Group) -> Subscriber {
        let subscriber = Subscriber::default();
        group.machine.set_observer(Box::new(subscriber.clone()));
        subscriber
    }

    /// Returns the events since the last call.
    fn take(&self) -> Vec<String> {
        std::mem::take(&mut *self.0.lock().unwrap())
    }
}

impl Observer for Subscriber {
    fn on_entries(&self, _: pontoon_kv::Index, _: &WriteBatch, messages: Vec<Message>) {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let events = messages.iter().filter_map(|message| {
            let key = message.channel.strip_prefix(b"__keyspace@0__:")?;
            Some(format!("{} {}", text(key), text(&message.text)))
        });
        self.0.lock().unwrap().extend(events);
    }

    fn on_gaps(&self, _: pontoon_kv::Index, gaps: Vec<Gap>) {
        self.0.lock().unwrap().push(format!("{gaps:?}"));
    }

    fn on_snapshot(&self) {}
}

#[test]
fn subscribers_get_the_same_events_as_in_redis() {
    let mut group = group_with("KA");
    let subscriber = Subscriber::of(&mut group);
    for line in EVENTS.lines() {
        let (request, expected) = line.split_once(" = ").unwrap();
        group.run(request);
        let events = subscriber.take();
        let events = if events.is_empty() { "-".to_string() } else { events.join(", ") };
        assert_eq!(events, expected, "after {request}");
    }
}

#[test]
fn documents_emit_module_events() {
    let mut group = group_with("Kdg");
    let subscriber = Subscriber::of(&mut group);
    for (request, events) in [
        (r#"SET k $ '[1,true,"a",[]]'"#, "k json.set"),
        ("SET k $ 1 NX", ""),
        ("MSET k $[0] 2 j $ [1]", "k json.mset, j json.mset"),
        ("MERGE k $[0] 3", "k json.merge"),
        ("NUMINCRBY k $.* 0", "k json.numincrby"),
        ("NUMMULTBY k $[1] 2", ""),
        ("TOGGLE k $.*", "k json.toggle"),
        ("ARRPOP k $[3]", ""),
        ("CLEAR k $[3]", ""),
        ("ARRTRIM k $[3] 0 0", "k json.arrtrim"),
        ("DEL k $.none", ""),
        ("FORGET k $[0]", "k json.del"),
        ("DEL k", "k json.del"),
        ("DEL j $[0]", "j json.del"),
    ] {
        group.run(&format!("JSON.{request}"));
        assert_eq!(subscriber.take().join(", "), events, "after {request}");
    }
    group.set_limits(limits("Kg"));
    group.run("JSON.SET k $ 1");
    assert!(subscriber.take().is_empty());
}

#[test]
fn overwriting_an_expired_key_emits_one_expired_event() {
    let mut group = group_with("KA");
    let session = group.open();
    group.once(session, 1, 1, command("SET k old PX 100"));
    let subscriber = Subscriber::of(&mut group);
    group.clock += 100;
    group.once(session, 2, 2, command("SET k new"));
    group.apply(&[]);
    assert_eq!(subscriber.take(), ["k expired", "k set"]);
}

#[test]
fn expired_fields_are_reported_once() {
    let replaced: &[_] = &["h hexpired", "h hset"];
    let emptied: &[_] = &["h hexpired", "h hdel", "h del"];
    let cases = [
        ("a", "HLEN h", &["h hexpired"][..]),
        ("a", "HSET h a 2", replaced),
        ("a", "HDEL h b", emptied),
        ("a b", "HLEN h", &["h hexpired", "h del"]),
        ("a b", "SET h v", &["h hexpired", "h del", "h set"]),
    ];
    for (fields, request, events) in cases {
        let mut group = group_with("KA");
        let session = group.open();
        group.run("HSET h a 1 b 2");
        group.run(&format!("HPEXPIRE h 100 FIELDS {} {fields}", fields.split(' ').count()));
        let subscriber = Subscriber::of(&mut group);
        group.clock += 100;
        group.once(session, 1, 1, command(request));
        group.idle(100);
        assert_eq!(subscriber.take(), events, "{request} after the end of {fields}");
    }
}

#[test]
fn the_keys_of_a_flushed_database_emit_no_expired_events() {
    let mut group = Group::with(Limits { chunks_freed_max: 1, ..limits("KA") });
    for key in 0..20 {
        group.run(&format!("SET {key} v EX 1"));
    }
    let subscriber = Subscriber::of(&mut group);
    group.run("FLUSHALL");
    group.pass(2_000);
    group.run("SET 7 new");
    (0..20).for_each(|_| drop(group.apply(&[])));
    assert_eq!(subscriber.take(), ["7 set"]);
    assert_eq!(group.machine.expired_keys(), 0);
}

#[test]
fn restoring_a_stream_emits_no_consumer_events() {
    let mut group = group_with("KA");
    for request in ["XGROUP CREATE stream g 0 MKSTREAM", "XGROUP CREATECONSUMER stream g c"] {
        group.run(request);
    }
    let payload = group.dump("stream");
    let subscriber = Subscriber::of(&mut group);
    assert_eq!(group.execute(restore("copy", &payload)), Reply::Ok);
    assert_eq!(subscriber.take(), ["copy restore"]);
}

#[test]
fn the_events_of_an_entry_are_bounded_in_bytes() {
    let mut group = group_with("KA");
    let subscriber = Subscriber::of(&mut group);
    let script = "for i = 1, 1000 do redis.call('set', ARGV[1], '') end";
    group.run(&format!("EVAL \"{script}\" 0 {}", "k".repeat(1 << 16)));
    let events = subscriber.take();
    assert_eq!(events[0], format!("{:?}", [Gap::Prefix("__keyspace@0__:".into())]));
    assert_eq!(events[1..].len(), 257, "the 257th key exceeds 16 MiB");
}

#[test]
fn an_entry_has_the_same_events_in_any_batch() {
    let events = |batch_len: usize| {
        let mut group = group_with("KA");
        let (session, subscriber) = (group.open_server(), Subscriber::of(&mut group));
        let first = group.machine.applied().index.0;
        let entries = [(1, 10), (2, 300)].map(|(seq, sets)| {
            let script = format!("for i = 1, {sets} do redis.call('set', ARGV[1], '') end");
            let write = command(&format!("EVAL \"{script}\" 0 {}", "k".repeat(1 << 16)));
            entry_at(first + seq, plain(session, seq, write))
        });
        for batch in entries.chunks(batch_len) {
            group.machine.apply(batch).unwrap();
        }
        subscriber.take().iter().filter(|event| event.ends_with(" set")).count()
    };
    assert_eq!([events(1), events(2)], [267, 267]);
}

/// Listeners mistook every message for an expiry (redis/redis-rb #824, redis/redis #1855). The
/// classes match Redis 8.8.0.
#[test]
fn the_flags_select_which_events_are_emitted() {
    let classes = [
        ("", ""),
        ("A", ""),
        ("EA", ""),
        ("Kxeda", ""),
        ("Kg", "copy_to del expire move_from persist rename_from rename_to"),
        ("K$", "append incrby incrbyfloat pfadd set setbit setrange"),
        ("Kl", "linsert lpop lpush lrem lset ltrim rpop rpush sortstore"),
        ("Ks", "sadd sdiffstore sinterstore spop srem sunionstore"),
        ("Kh", "hdel hexpire hincrby hincrbyfloat hpersist hset"),
        (
            "Kz",
            "georadiusstore geosearchstore zadd zincr zpopmax zpopmin zrangestore zrem zremrangebylex \
             zremrangebyrank zremrangebyscore zunionstore",
        ),
        (
            "Kt",
            "xadd xdel xgroup-create xgroup-createconsumer xgroup-delconsumer xgroup-destroy xgroup-setid \
             xsetid xtrim",
        ),
    ];
    for (flags, expected) in classes {
        let names: std::collections::BTreeSet<_> =
            events_with(flags).into_iter().map(|(_, name)| name).collect();
        assert_eq!(Vec::from_iter(names).join(" "), expected, "with {flags}");
    }
}

#[test]
fn new_keys_are_reported_as_in_redis_8_8() {
    let keys: Vec<_> = events_with("Kn").into_iter().map(|(key, _)| key).collect();
    assert_eq!(
        keys.join(" "),
        "a f i x y z w bits b2 a aa a c c l lc l l2 l batch s s2 s t u u h h h m n z z zz geo g2 \
         g3 hll hll2 sorted st queue new"
    );
}

#[test]
fn a_bloom_filter_announces_only_its_creation() {
    let mut group = group_with("KAn");
    let subscriber = Subscriber::of(&mut group);
    for line in ["BF.ADD a x", "BF.ADD a y", "BF.RESERVE b 0.1 10", "BF.LOADCHUNK b 2 x"] {
        group.run(line);
    }
    assert_eq!(subscriber.take(), ["a new", "b new"]);
}
