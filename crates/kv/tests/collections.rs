//! Collections of many pages against simple models. Each step checks the whole state, too.

mod common;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use common::*;
use pontoon_kv::{Command, Database, MemStore, Reader, Reply, StoreError};

fn run(group: &mut Group, words: &[&[u8]]) -> Reply {
    let words: Vec<_> = words.iter().map(|word| Bytes::copy_from_slice(word)).collect();
    let command = Command::parse(Database::default(), &words).unwrap();
    if command.is_read() { group.machine.read(&command).unwrap() } else { group.execute(command) }
}

/// A member or value: mostly short, sometimes with pages of its own.
fn text(random: &mut Random, kinds: u64) -> Vec<u8> {
    let number = random.below(kinds);
    let mut text = format!("text-{number}").into_bytes();
    match number % 16 {
        0 => text.resize(300, b'x'),
        1 => text.resize(9_000, b'y'),
        2 => text.resize(100, b'z'),
        _ => {}
    }
    text
}

#[test]
fn a_hash_is_a_map() {
    for_seeds(0..2, |seed| {
        let (mut random, mut group, mut model) = (Random(seed), Group::new(), BTreeMap::new());
        // It grows, and shrinks until it's gone.
        for step in 0..900 {
            let (field, value) = (text(&mut random, 300), text(&mut random, 1_000));
            if random.below(900) > step {
                let added = i64::from(model.insert(field.clone(), value.clone()).is_none());
                assert_eq!(run(&mut group, &[b"HSET", b"h", &field, &value]), Reply::Integer(added));
            } else {
                let removed = i64::from(model.remove(&field).is_some());
                assert_eq!(run(&mut group, &[b"HDEL", b"h", &field]), Reply::Integer(removed));
            }
            let field = text(&mut random, 300);
            let expected = model.get(&field).map_or(Reply::Nil, |found| value_of(found));
            assert_eq!(run(&mut group, &[b"HGET", b"h", &field]), expected);
            assert_eq!(run(&mut group, &[b"HLEN", b"h"]), Reply::Integer(model.len() as i64));
        }
        let Reply::Map(pairs) = run(&mut group, &[b"HGETALL", b"h"]) else { panic!("a hash is a map") };
        assert_eq!(pairs.len(), model.len());
        for (field, value) in pairs {
            let Reply::Bytes(field) = field else { panic!("{field:?}") };
            assert_eq!(value, value_of(&model[&field.to_vec()]));
        }
    });
}

/// Entries of half a page once left a page that was too large, which later became the root. The
/// order of fields depends on their names, so the test tries several.
#[test]
fn removing_a_missing_field_changes_no_page() {
    for number in 0..40 {
        let mut group = Group::new();
        let [a, b, c] = [('a', 230), ('b', 250), ('c', 250)]
            .map(|(letter, len)| format!("{:.<len$}", format!("{letter}{number}")));
        let [long, medium, short] = [300, 256, 240].map(|len| "v".repeat(len));
        group.execute(command(&format!("HSET h note{number} {long} {a} {short} {b} {medium}")));
        group.execute(command(&format!("HSET h {c} {medium}")));
        group.execute(command(&format!("HDEL h {a}")));
        let pages = group.pairs(3);
        assert_eq!(group.execute(command("HDEL h missing")), Reply::Integer(0));
        assert_eq!(group.pairs(3), pages);
        assert_eq!(group.execute(command(&format!("HSET h more {long}"))), Reply::Integer(1));
    }
}

fn value_of(text: &[u8]) -> Reply {
    Reply::Bytes(Bytes::copy_from_slice(text))
}

#[test]
fn a_list_is_a_sequence() {
    for_seeds(0..2, |seed| {
        let (mut random, mut group, mut model) = (Random(seed), Group::new(), Vec::<Vec<u8>>::new());
        for step in 0..900 {
            let element = text(&mut random, 1_000);
            let at = random.below(model.len() as u64 + 1) as usize;
            match random.below(10) {
                0..=2 if step < 600 => {
                    model.push(element.clone());
                    run(&mut group, &[b"RPUSH", b"l", &element]);
                }
                3 | 4 if step < 600 => {
                    model.insert(0, element.clone());
                    run(&mut group, &[b"LPUSH", b"l", &element]);
                }
                5 if at < model.len() => {
                    model[at] = element.clone();
                    run(&mut group, &[b"LSET", b"l", at.to_string().as_bytes(), &element]);
                }
                6 if at < model.len() => {
                    let pivot = model[at].clone();
                    let first = model.iter().position(|element| *element == pivot).unwrap();
                    model.insert(first, element.clone());
                    run(&mut group, &[b"LINSERT", b"l", b"BEFORE", &pivot, &element]);
                }
                7 if step % 50 == 0 => {
                    let end = model.len().saturating_sub(random.below(20) as usize);
                    let start = random.below(20).min(end as u64) as usize;
                    model = model[start..end].to_vec();
                    let last = end as i64 - 1;
                    let last = if last < 0 { -1000 } else { last };
                    run(
                        &mut group,
                        &[b"LTRIM", b"l", start.to_string().as_bytes(), last.to_string().as_bytes()],
                    );
                }
                8 => {
                    let expected = model.pop().map_or(Reply::Nil, |element| value_of(&element));
                    assert_eq!(run(&mut group, &[b"RPOP", b"l"]), expected);
                }
                _ => {
                    let expected = if model.is_empty() { Reply::Nil } else { value_of(&model.remove(0)) };
                    assert_eq!(run(&mut group, &[b"LPOP", b"l"]), expected);
                }
            }
            let all = Reply::Array(model.iter().map(|element| value_of(element)).collect());
            assert_eq!(run(&mut group, &[b"LRANGE", b"l", b"0", b"-1"]), all, "step {step}");
        }
    });
}

#[test]
fn a_sorted_set_is_in_order() {
    for_seeds(0..2, |seed| {
        let (mut random, mut group) = (Random(seed), Group::new());
        let mut scores = BTreeMap::<Vec<u8>, i64>::new();
        for step in 0..900 {
            let member = text(&mut random, 300);
            let score = random.below(40) as i64 - 20;
            if random.below(900) > step {
                let added = i64::from(scores.insert(member.clone(), score).is_none());
                let reply = run(&mut group, &[b"ZADD", b"z", score.to_string().as_bytes(), &member]);
                assert_eq!(reply, Reply::Integer(added));
            } else {
                let removed = i64::from(scores.remove(&member).is_some());
                assert_eq!(run(&mut group, &[b"ZREM", b"z", &member]), Reply::Integer(removed));
            }
            let order: BTreeSet<_> = scores.iter().map(|(member, score)| (*score, member.clone())).collect();
            let member = text(&mut random, 300);
            let rank = order.iter().position(|(_, found)| *found == member);
            let expected = rank.map_or(Reply::Nil, |rank| Reply::Integer(rank as i64));
            assert_eq!(run(&mut group, &[b"ZRANK", b"z", &member]), expected);
            if step % 20 == 0 {
                let all = Reply::Array(order.iter().map(|(_, member)| value_of(member)).collect());
                assert_eq!(run(&mut group, &[b"ZRANGE", b"z", b"0", b"-1"]), all, "step {step}");
            }
            let count = order.iter().filter(|(score, _)| (-5..7).contains(score)).count();
            assert_eq!(run(&mut group, &[b"ZCOUNT", b"z", b"-5", b"(7"]), Reply::Integer(count as i64));
        }
    });
}

#[test]
fn a_scan_finds_each_member_that_stays() {
    let mut group = Group::new();
    for number in 0..2_000 {
        let member = format!("member-{number}");
        run(&mut group, &[b"SADD", b"s", member.as_bytes()]);
        run(&mut group, &[b"ZADD", b"z", b"1", member.as_bytes()]);
    }
    for (scan, key, step) in [(&b"SSCAN"[..], &b"s"[..], 1), (b"ZSCAN", b"z", 2)] {
        let (mut cursor, mut found, mut replies) = (value("0"), BTreeSet::new(), 0);
        loop {
            let Reply::Bytes(from) = &cursor else { panic!("{cursor:?}") };
            let Reply::Array(mut reply) = run(&mut group, &[scan, key, from]) else { panic!("no array") };
            let Some(Reply::Array(members)) = reply.pop() else { panic!("no members") };
            found.extend(members.iter().step_by(step).map(|member| format!("{member:?}")));
            replies += 1;
            cursor = reply.pop().unwrap();
            if cursor == value("0") {
                break;
            }
            // Others come and go meanwhile.
            run(&mut group, &[b"SADD", b"s", format!("new-{replies}").as_bytes()]);
        }
        assert!(found.len() >= 2_000 && replies > 100, "{} found in {replies} replies", found.len());
    }
}

#[test]
fn a_removed_collection_gives_its_pages_back() {
    let mut group = Group::new();
    for number in 0..3_000 {
        run(&mut group, &[b"RPUSH", b"l", format!("element-{number}").as_bytes()]);
    }
    assert!(group.pairs(3).len() > 40, "the list has pages");
    run(&mut group, &[b"RENAME", b"l", b"m"]);
    run(&mut group, &[b"COPY", b"m", b"copy"]);
    run(&mut group, &[b"DEL", b"m"]);
    assert_eq!(run(&mut group, &[b"LINDEX", b"copy", b"2999"]), value("element-2999"));
    run(&mut group, &[b"SET", b"copy", b"a string"]);
    group.pass(1_000);
    (0..10).for_each(|_| drop(group.apply(&[])));
    assert_eq!(group.pairs(3), []);
}

/// A state whose collections change while a read looks at them: heads are older than pages.
struct Torn {
    heads: MemStore,
    pages: MemStore,
}

impl Reader for Torn {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        if key[0] == 3 { self.pages.get(key) } else { self.heads.get(key) }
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

/// A server reads the present state on several threads, and repeats a read if an entry was applied
/// meanwhile.
#[test]
fn a_read_while_pages_change_may_fail_but_not_panic() {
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
    let (mut group, mut random, mut states) = (Group::new(), Random(1), Vec::new());
    run(&mut group, &[b"XGROUP", b"CREATE", b"x", b"g", b"0", b"MKSTREAM"]);
    for step in 0..24 {
        for _ in 0..60 {
            let number = random.below(400).to_string();
            let adds = step % 8 < 5;
            let words: [&[&str]; 6] = match adds {
                true => [
                    &["HSET", "h", &number, "v"],
                    &["RPUSH", "l", &number],
                    &["SADD", "s", &number],
                    &["ZADD", "z", &number, &number],
                    &["XADD", "x", "*", "f", &number],
                    &["XREADGROUP", "GROUP", "g", "c", "STREAMS", "x", ">"],
                ],
                false => [
                    &["HDEL", "h", &number],
                    &["LPOP", "l", "3"],
                    &["SREM", "s", &number],
                    &["ZREM", "z", &number],
                    &["XTRIM", "x", "MAXLEN", &number],
                    &["XAUTOCLAIM", "x", "g", "d", "0", "0", "COUNT", "2"],
                ],
            };
            for words in words {
                let words: Vec<&[u8]> = words.iter().map(|word| word.as_bytes()).collect();
                run(&mut group, &words);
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
