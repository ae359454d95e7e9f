//! Multi-page collections. Each step checks the whole state, too. The `swarm` crate compares random
//! commands with a model.

use std::collections::BTreeSet;

use bytes::Bytes;
use pontoon_kv::{Command, MemStore, Reader, Reply, StoreError};

use crate::{common::*, rollbacks::at_level_1};

/// Builds a deep tree whose keys are all identical or nearly so.
#[test]
fn long_members_sort_in_byte_order() {
    for prefix_bytes in [230, 238, 240, 600] {
        let (mut group, mut model) = (Group::new(), BTreeSet::new());
        let member = |number: u64| format!("{}{}", "/".repeat(prefix_bytes), number * 7_919 % 601);
        for round in 0..12 {
            let adds = round % 6 < 3;
            let members: Vec<_> = (round * 170..round * 170 + 190).map(member).collect();
            let words = members.iter().map(|member| format!("{} {member}", if adds { " 0" } else { "" }));
            let name = if adds { "ZADD" } else { "ZREM" };
            group.run(&format!("{name} z{}", words.collect::<String>()));
            for member in members {
                if adds {
                    model.insert(member)
                } else {
                    model.remove(&member)
                };
            }
            let (from, to) = (member(round), format!("{}7", "/".repeat(prefix_bytes)));
            let range = |model: &BTreeSet<String>| {
                model.iter().filter(|member| from < **member && **member <= to).map(value).collect()
            };
            let read = group.read("ZRANGE z 0 -1");
            assert!(read == Reply::Array(model.iter().map(value).collect()), "round {round}");
            let read = group.run(&format!("ZRANGEBYLEX z ({from} [{to}"));
            assert!(read == Reply::Array(range(&model)), "round {round}");
            if round % 4 == 1 {
                group.run(&format!("ZREMRANGEBYLEX z ({from} [{to}"));
                model.retain(|member| *member <= from || to < *member);
            }
        }
    }
}

#[test]
fn a_failed_command_undoes_only_its_own_splices() {
    let limits = pontoon_kv::Limits { value_bytes_max: 1_000, ..Default::default() };
    let fields = |value: &str| (0..400).map(|number| format!(" {number} {value}")).collect::<String>();
    let states = [0, 1].map(|failures| {
        let mut group = at_level_1(limits);
        group.run(&format!("HSET h{}", fields("first")));
        let failing = command(&format!("HSET h{} last {}", fields(&"v".repeat(90)), "v".repeat(1_001)));
        let before = vec![command("HSET h 7 second 8 second")];
        group.execute(Command::batch([before, vec![failing; failures], vec![command("HDEL h 9")]].concat()));
        group.pairs(CHUNK)
    });
    assert!(states[0].len() > 4 && states[0] == states[1]);
}

/// Half-page entries used to leave an oversized page, which later became the root. The order of
/// fields depends on their names, so the test tries several.
#[test]
fn removing_a_missing_field_changes_no_page() {
    for number in 0..40 {
        let mut group = Group::new();
        let [a, b, c] = [('a', 230), ('b', 250), ('c', 250)]
            .map(|(letter, len)| format!("{:.<len$}", format!("{letter}{number}")));
        let [long, medium, short] = [300, 256, 240].map(|len| "v".repeat(len));
        group.run(&format!("HSET h note{number} {long} {a} {short} {b} {medium}"));
        group.run(&format!("HSET h {c} {medium}"));
        group.run(&format!("HDEL h {a}"));
        let pages = group.pairs(CHUNK);
        assert_eq!(group.run("HDEL h missing"), Reply::Integer(0));
        assert_eq!(group.pairs(CHUNK), pages);
        assert_eq!(group.run(&format!("HSET h more {long}")), Reply::Integer(1));
    }
}

#[test]
fn a_scan_finds_every_member_that_is_present_throughout() {
    let mut group = Group::new();
    for number in 0..2_000 {
        group.run(&format!("SADD s member-{number}"));
        group.run(&format!("ZADD z 1 member-{number}"));
    }
    for (scan, step) in [("SSCAN s", 1), ("ZSCAN z", 2)] {
        let (mut cursor, mut found, mut replies) = (value("0"), BTreeSet::new(), 0);
        loop {
            let mut reply = elements(group.read(&format!("{scan} {}", string(cursor).escape_ascii())));
            let members = elements(reply.pop().unwrap());
            found.extend(members.iter().step_by(step).map(|member| format!("{member:?}")));
            replies += 1;
            cursor = reply.pop().unwrap();
            if cursor == value("0") {
                break;
            }
            // Meanwhile, other members are added and removed.
            group.run(&format!("SADD s new-{replies}"));
        }
        assert!(found.len() >= 2_000 && replies > 100, "{} found in {replies} replies", found.len());
    }
}

#[test]
fn a_deleted_collection_frees_its_pages() {
    let mut group = Group::new();
    for number in 0..3_000 {
        group.run(&format!("RPUSH l element-{number}"));
    }
    assert!(group.pairs(CHUNK).len() > 40, "the list has pages");
    group.run("RENAME l m");
    group.run("COPY m copy");
    group.run("DEL m");
    assert_eq!(group.read("LINDEX copy 2999"), value("element-2999"));
    group.execute(set("copy", "a string"));
    group.pass(1_000);
    (0..10).for_each(|_| drop(group.apply(&[])));
    assert_eq!(group.pairs(CHUNK), []);
}

/// Each case has the commands that add an element, remove one, and read all.
#[test]
fn a_drained_collection_frees_its_pages() {
    for (add, remove, read) in [
        ("RPUSH k @", "LPOP k", "LRANGE k 0 -1"),
        ("HSET k # @", "HDEL k #", "HGETALL k"),
        ("HSET k # @", "HPEXPIRE k 1 FIELDS 1 #", "HGETALL k"),
        ("HSETEX k EX 9999 FIELDS 1 # @", "HDEL k #", "HGETALL k"),
        ("SADD k @", "SREM k @", "SMEMBERS k"),
        ("ZADD k # @", "ZPOPMIN k", "ZRANGE k 0 -1"),
        ("XADD k # f @", "XDEL k #", "XRANGE k - +"),
        ("SETBIT k 2#0000 1", "SETBIT k 2#0000 0", "BITCOUNT k"),
    ] {
        let mut group = Group::new();
        let mut repeat = |line: &str, count: usize| {
            let text = |number: usize| {
                format!("{number:0>200}").repeat(if number.is_multiple_of(20) { 25 } else { 1 })
            };
            let one = |number| {
                command(&line.replace('@', &text(number)).replace('#', &(10_000 + number).to_string()))
            };
            group.execute(Command::batch((0..count).map(one).collect::<Vec<_>>()));
        };
        repeat(add, 2_000);
        repeat(remove, 1_970);
        for _ in 0..10 {
            group.idle(100);
        }
        let usage = group.run("MEMORY USAGE k");
        assert!(matches!(usage, Reply::Integer(4_000..60_000)), "{remove}: {usage:?}");
        assert!(group.pairs(CHUNK).len() < 300, "{remove}: {} pages", group.pairs(CHUNK).len());
        group.run("COPY k copy");
        assert_eq!(group.run(&read.replace(" k", " copy")), group.run(read));
    }
}

#[test]
fn free_pages_are_neither_counted_nor_copied() {
    let mut group = Group::new();
    group.run(&format!("RPUSH l{}", format!(" {}", "v".repeat(200)).repeat(1_000)));
    group.run("LPOP l 500");
    let (usage, pages) = (group.run("MEMORY USAGE l"), group.pairs(CHUNK).len());
    assert!(matches!(usage, Reply::Integer(100_000..120_000)), "{usage:?}");
    group.run("COPY l copy");
    assert!((100..110).contains(&(group.pairs(CHUNK).len() - pages)));
}

#[test]
fn a_read_skips_long_values_that_it_does_not_need() {
    let (mut group, long, field) = (Group::new(), "v".repeat(100_000), "f".repeat(5_000));
    group.run(&format!("HSET h a {long} {field} {long}"));
    group.run(&format!("RPUSH l {long} a"));
    for (line, part) in [
        ("HRANDFIELD h 2", value("a")),
        ("HKEYS h", value(&field)),
        ("HSCAN h 0 MATCH none", value("0")),
        ("HSCAN h 0 NOVALUES", value("0")),
        ("HSTRLEN h a", Reply::Integer(100_000)),
        (&format!("HSTRLEN h {field}"), Reply::Integer(100_000)),
        ("LPOS l a", Reply::Integer(1)),
    ] {
        let spy = Spy::on(group.machine.store().clone());
        let reply = pontoon_kv::read(&spy, &command(line), &group.machine.read_context()).unwrap().unwrap();
        assert!(
            reply == part || matches!(&reply, Reply::Array(parts) if parts.contains(&part)),
            "{line:.20}"
        );
        assert!(spy.asked.get() <= 3, "{line:.20} reads {} records", spy.asked.get());
    }
}

/// A corrupt state, whose heads and pages are from different times.
struct Torn {
    heads: MemStore,
    pages: MemStore,
}

impl Reader for Torn {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        if key[0] == CHUNK { self.pages.get(key) } else { self.heads.get(key) }
    }

    fn scan(
        &self,
        from: &[u8],
        to: &[u8],
        visit: &mut dyn FnMut(Bytes, Bytes) -> bool,
    ) -> Result<(), StoreError> {
        self.heads.scan(from, to, visit)
    }
}

#[test]
fn a_read_of_mismatched_pages_may_fail_but_not_panic() {
    let reads = [
        "HGETALL h",
        "HGET h 7",
        "HRANDFIELD h -500 WITHVALUES",
        "HSCAN h 0",
        "HVALS h",
        "LRANGE l 0 -1",
        "LRANGE l -400 -2",
        "LINDEX l -3",
        "LPOS l 7 RANK -1 COUNT 0",
        "LPOS l 7",
        "SMEMBERS s",
        "SRANDMEMBER s -500",
        "SINTER s s",
        "SDIFF s h2",
        "SUNION s s",
        "SSCAN s 0",
        "ZRANGE z 0 -1",
        "ZRANGE z 0 -1 REV",
        "ZREVRANK z 7",
        "ZRANK z 7",
        "ZRANDMEMBER z -500",
        "ZRANGE z +inf -inf BYSCORE REV",
        "ZRANGE z - + BYLEX",
        "ZREVRANGEBYLEX z + -",
        "ZCOUNT z 3 90",
        "ZSCAN z 0",
        "ZUNION 2 z s",
        "ZINTERCARD 2 z s",
        "SORT_RO l LIMIT 0 300 GET h GET #",
        "SORT_RO l BY nosort DESC LIMIT 50 300",
        "SORT_RO z ALPHA DESC",
        "SORT_RO s BY h->*",
        "GEOSEARCH z FROMMEMBER 7 BYRADIUS 20000 km COUNT 5",
        "GEOSEARCH z FROMLONLAT -179 -85 BYBOX 90 90 km ASC WITHCOORD",
        "GEOPOS z 7",
        "DUMP h",
        "DUMP l",
        "DUMP s",
        "DUMP z",
        "XRANGE x - +",
        "XREVRANGE x + - COUNT 5",
        "XREAD STREAMS x 7",
        "XINFO STREAM x",
        "XINFO STREAM x FULL COUNT 0",
        "XINFO GROUPS x",
        "XINFO CONSUMERS x g",
        "XPENDING x g",
        "XPENDING x g - + 500",
        "XPENDING x g - + 500 c",
    ];
    let adds = [
        "HSET h # v",
        "RPUSH l #",
        "SADD s #",
        "ZADD z # #",
        "XADD x * f #",
        "XREADGROUP GROUP g c STREAMS x >",
    ];
    let removals =
        ["HDEL h #", "LPOP l 3", "SREM s #", "ZREM z #", "XTRIM x MAXLEN #", "XAUTOCLAIM x g d 0 0 COUNT 2"];
    let (mut group, mut random, mut states) = (Group::new(), Rng::new(1), Vec::new());
    group.run("XGROUP CREATE x g 0 MKSTREAM");
    for step in 0..24 {
        for _ in 0..60 {
            let number = random.below(400).to_string();
            for line in if step % 8 < 5 { adds } else { removals } {
                group.run(&line.replace('#', &number));
            }
        }
        states.push(group.machine.store().clone());
    }
    let context = group.machine.read_context();
    for heads in &states {
        for pages in &states {
            let torn = Torn { heads: heads.clone(), pages: pages.clone() };
            for read in reads {
                let _either = pontoon_kv::read(&torn, &command(read), &context);
            }
        }
    }
}
