//! The victims that a leader picks, and their removal through the log.

use std::{
    collections::BTreeMap,
    ops::Range,
    sync::mpsc::{self, Sender},
};

use pontoon_kv::{
    Change, Command, Database, EventFlags,
    EvictionPolicy::{AllKeys, NoEviction, Volatile},
    Evictor, Index, Limits, Message, Observer, Outcome, Reply, Slot, SplitStep, Sweep, Touch, WriteBatch,
    state_hash,
};

use crate::{
    common::*,
    quotas::{command_in, is_oom, set_quota, size},
    slots::{self, SLOW, STRICT},
};

/// The size of each key that [`write`] stores.
const KEY_BYTES: u64 = 100;

fn key(number: u64) -> String {
    format!("k{number:07}")
}

fn write(number: u64) -> String {
    format!("SET {} {}", key(number), "v".repeat(28))
}

/// Executes commands in one entry, and returns their replies.
fn execute_all(group: &mut Group, commands: impl IntoIterator<Item = Command>) -> Vec<Reply> {
    let session = group.open_server();
    let proposals: Vec<_> = (1..).zip(commands).map(|(seq, command)| plain(session, seq, command)).collect();
    let reply = |outcome| match outcome {
        Outcome::Reply(reply) => reply,
        refusal => panic!("{refusal:?}"),
    };
    group.apply(&proposals).into_iter().map(reply).collect()
}

fn fill(group: &mut Group, numbers: Range<u64>, options: &str) {
    let replies = execute_all(group, numbers.map(|number| command(&(write(number) + options))));
    assert!(replies.iter().all(|reply| *reply == Reply::Ok), "{replies:?}");
}

fn count_existing(group: &Group, numbers: Range<u64>) -> usize {
    numbers.filter(|number| matches!(group.get(&key(*number)), Reply::Bytes(_))).count()
}

/// A group whose database 0 has the keys 0 to 199, but room for only `keys_max`.
fn overrun(limits: Limits, keys_max: u64) -> Group {
    let mut group = Group::with(limits);
    set_quota(&mut group, 0, keys_max * KEY_BYTES, AllKeys);
    fill(&mut group, 0..200, "");
    group
}

fn evictor() -> Evictor {
    Evictor::new(1 << 20)
}

fn sweep(evictor: &mut Evictor, group: &Group) -> Sweep {
    evictor.sweep(group.machine.store(), &group.machine.read_context()).unwrap()
}

/// Returns a new leader's first eviction, without executing it.
pub(crate) fn pick(group: &Group) -> Command {
    let mut evictor = evictor();
    // The first sweep may start after the last key.
    let found = (0..2).find_map(|_| match sweep(&mut evictor, group) {
        Sweep::Evict(mut commands) => commands.pop(),
        Sweep::Idle => None,
    });
    found.expect("there is a victim")
}

/// Evicts as a leader does, until there is nothing left to do.
fn settle(evictor: &mut Evictor, group: &mut Group) {
    for _ in 0..100 {
        let Sweep::Evict(commands) = sweep(evictor, group) else { return };
        execute_all(group, commands);
    }
    panic!("the evictor never pauses");
}

#[test]
fn old_keys_are_evicted_until_their_database_fits() {
    let mut group = overrun(Limits::DEFAULT, 400);
    set_quota(&mut group, 1, KEY_BYTES, NoEviction);
    set_quota(&mut group, 2, 0, AllKeys);
    execute_all(&mut group, [1, 2].map(|number| command_in(number, "MSET a 1 b 1 c 1")));
    fill(&mut group, 200..400, "");
    assert_eq!(sweep(&mut evictor(), &group), Sweep::Idle, "database 0 is exactly at its limit");
    fill(&mut group, 400..430, "");
    settle(&mut evictor(), &mut group);
    let (old, new) = (count_existing(&group, 0..200), count_existing(&group, 200..430));
    assert!((393..=400).contains(&(old + new)) && new >= 229, "{old} old and {new} new keys are left");
    assert_eq!(group.machine.evicted_keys()[..3], [(430 - old - new) as u64, 0, 0]);
    assert_eq!([size(&group, 1), size(&group, 2)], [198, 198]);
}

#[test]
fn above_its_hard_limit_a_cache_refuses_writes() {
    let mut group = overrun(Limits::DEFAULT, 200);
    set_quota(&mut group, 0, 2 * KEY_BYTES, AllKeys);
    assert!(is_oom(&group.run("SET new v")));
    settle(&mut evictor(), &mut group);
    assert_eq!(group.run("SET new v"), Reply::Ok);
}

#[test]
fn a_victim_that_has_changed_is_spared() {
    for change in ["APPEND # !", "EXPIRE # 100", "BATCH 2 2 DEL # 3 SET # again"] {
        let mut group = overrun(Limits::DEFAULT, 50);
        let eviction = pick(&group);
        let victim = eviction.keys().next().unwrap().escape_ascii().to_string();
        group.run(&change.replace('#', &victim));
        assert_eq!(group.execute(eviction.clone()), Reply::length(eviction.keys().count() as u64 - 1));
        assert_ne!(group.get(&victim), Reply::Nil, "{change}");
        assert_eq!(group.execute(eviction), Reply::Integer(0));
    }
}

#[test]
fn a_late_eviction_obeys_the_current_settings() {
    for (keys_max, policy) in [(50, NoEviction), (50, Volatile), (0, AllKeys), (210, AllKeys)] {
        let mut group = overrun(Limits::DEFAULT, 50);
        let eviction = pick(&group);
        set_quota(&mut group, 0, keys_max * KEY_BYTES, policy);
        assert_eq!(group.execute(eviction), Reply::Integer(0), "{keys_max} keys, {policy:?}");
        assert_eq!(count_existing(&group, 0..200), 200);
    }
}

#[test]
fn no_client_can_send_an_eviction() {
    let mut group = overrun(Limits::DEFAULT, 50);
    assert!(Command::parse(Database::FIRST, &split("EVICT k 12345678")).is_err());
    assert!(matches!(group.run("EVAL \"return redis.call('EVICT', 'k', '12345678')\" 0"), Reply::Error(_)));
}

#[test]
fn keys_larger_than_the_limit_are_evicted_first() {
    let (mut group, mut evictor) = (overrun(Limits::DEFAULT, 210), evictor());
    settle(&mut evictor, &mut group);
    execute_all(&mut group, ["huge", "vast"].map(|key| set(key, [0; 22_000])));
    settle(&mut evictor, &mut group);
    assert_eq!((size(&group, 0), count_existing(&group, 0..200)), (200 * KEY_BYTES, 200));

    group.execute(set("busy", [0; 22_000]));
    let eviction = pick(&group);
    group.run("APPEND busy !");
    group.execute(eviction);
    assert_eq!(size(&group, 0), 200 * KEY_BYTES, "constant changes don't protect such a key");
}

#[test]
fn volatile_evicts_only_keys_with_a_ttl() {
    let (mut group, mut evictor) = (overrun(Limits::DEFAULT, 50), evictor());
    group.run("HSETEX hash EX 100 FIELDS 1 f v");
    group.execute(set("huge", [0; 6_000]));
    let persistent_bytes = size(&group, 0);
    fill(&mut group, 200..300, "");
    set_quota(&mut group, 0, 50 * KEY_BYTES, Volatile);
    settle(&mut evictor, &mut group);
    execute_all(&mut group, (200..300).map(|number| command(&format!("EXPIRE {} 100", key(number)))));
    assert_eq!(sweep(&mut evictor, &group), Sweep::Idle, "the evictor backs off after a fruitless search");
    group.idle(1_000);
    settle(&mut evictor, &mut group);
    assert_eq!((size(&group, 0), count_existing(&group, 0..200)), (persistent_bytes, 200));
    set_quota(&mut group, 0, KEY_BYTES, Volatile);
    assert!(is_oom(&group.run("SET new v")));
}

#[test]
fn flushed_keys_are_not_picked() {
    let mut group = overrun(SLOW, 10);
    group.run("FLUSHDB");
    fill(&mut group, 200..220, "");
    assert!(group.pairs(HEAD).len() > 200, "the reaper is behind");
    assert!(pick(&group).keys().all(|victim| *victim >= key(200)));
}

#[derive(Debug)]
struct Recorder(Sender<Vec<Touch>>, Sender<Vec<Message>>);

impl Observer for Recorder {
    fn on_entries(&self, _: Index, _: &WriteBatch, messages: Vec<Message>) {
        self.1.send(messages).unwrap();
    }

    fn wants_touches(&self) -> bool {
        true
    }

    fn on_touches(&self, touches: Vec<Touch>) {
        self.0.send(touches).unwrap();
    }

    fn on_snapshot(&self) {}
}

#[test]
fn clients_see_an_eviction_but_not_a_refused_write() {
    for (flags, is_published) in [("Ee", true), ("EA", true), ("Eg$x", false)] {
        let keyspace_events = EventFlags::parse(flags).unwrap().0;
        let mut group = Group::with(Limits { keyspace_events, ..Limits::DEFAULT });
        group.run("SET k v");
        set_quota(&mut group, 0, 1, AllKeys);
        let Reply::Integer(revision) = group.read("REVISION k") else { panic!("no revision") };
        let watch = format!("BATCH 1 3 UNCHANGED k {revision}");
        let (touches, messages) = (mpsc::channel(), mpsc::channel());
        group.machine.set_observer(Box::new(Recorder(touches.0, messages.0)));

        assert!(is_oom(&group.run("BATCH 2 3 APPEND k ! 3 PUBLISH news text")));
        assert_ne!(group.run(&watch), Reply::NullArray);
        settle(&mut evictor(), &mut group);
        assert_eq!(group.run(&watch), Reply::NullArray);
        let touches = touches.1.try_iter().flatten().filter(|touch| !matches!(touch, Touch::Request(_)));
        assert_eq!(touches.collect::<Vec<_>>(), [Touch::Write(bytes("k"))]);
        let events: Vec<_> =
            messages.1.try_iter().flatten().map(|event| [event.channel, event.text]).collect();
        assert_eq!(events, is_published.then(|| ["__keyevent@0__:evicted", "k"].map(bytes)).as_slice());
    }
}

#[test]
fn nothing_is_evicted_during_an_import() {
    let mut group = Group::new();
    set_quota(&mut group, 0, 1, AllKeys);
    group.run("SET k v");
    let late = pick(&group);
    for line in ["DEL k", "IMPORT BEGIN 0 id source", "IMPORT APPLY 1 0 0 a 0 3 SET k v"] {
        group.run(line);
    }
    assert_eq!(
        (sweep(&mut evictor(), &group), group.execute(late.clone())),
        (Sweep::Idle, Reply::Integer(0))
    );
    group.run("BATCH 2 4 IMPORT CUTOVER 1 1 3 IMPORT FINISH 1");
    assert_eq!(group.execute(late), Reply::Integer(1));
}

#[test]
fn a_shard_evicts_only_its_own_keys_after_recounting() {
    let mut foreign_victims = 0;
    for side in [SplitStep::Commit, SplitStep::Bootstrap] {
        let mut group = overrun(SLOW, 30);
        let late = pick(&group);
        slots::split(&mut group, 8192, side);
        assert_eq!(sweep(&mut evictor(), &group), Sweep::Idle);
        assert_eq!(group.execute(late.clone()), Reply::Integer(0));
        while sweep(&mut evictor(), &group) == Sweep::Idle {
            assert!(group.machine.has_work());
            group.apply(&[]);
        }
        assert!(group.pairs(HEAD).len() > 190, "the other shard's keys still have records");
        let slots = group.machine.members().slots;
        assert!(pick(&group).keys().all(|key| slots.contains(Slot::of(key))));
        let own = late.keys().filter(|key| slots.contains(Slot::of(key))).count();
        foreign_victims += late.keys().count() - own;
        assert_eq!(group.execute(late), Reply::length(own as u64));
        settle(&mut evictor(), &mut group);
        assert!((29..=30).contains(&count_existing(&group, 0..200)));
    }
    assert!(foreign_victims > 0);
}

#[test]
fn a_pinned_database_evicts_keys_of_all_slots() {
    for (side, kept) in [(SplitStep::Commit as fn(_) -> _, 0..=0), (SplitStep::Bootstrap, 19..=20)] {
        let mut group = overrun(STRICT, 20);
        group.apply_one(propose(Change::Pin { database: Database::FIRST, slot: Slot::new(9000) }));
        slots::split(&mut group, 8192, side);
        settle(&mut evictor(), &mut group);
        assert!(kept.contains(&(size(&group, 0) / KEY_BYTES)), "{}", size(&group, 0));
    }
}

#[test]
fn refusals_and_evictions_do_not_depend_on_batching() {
    let lines = [
        "SET k# value",
        "APPEND k# more",
        "SET k# v PX 20",
        "DEL k#",
        "MOVE k# 1",
        "RPUSH jobs # #",
        "BATCH 2 2 LPOP jobs 3 APPEND k# result",
        "BATCH 4 3 SET k# v 5 COPY k# k# DB 1 2 INCR k# 5 COPY k# k# DB 2",
    ];
    for_seeds(0..5, |seed| {
        let (mut random, mut group, mut evictor) = (Rng::new(seed), Group::new(), evictor());
        set_quota(&mut group, 0, 500, AllKeys);
        set_quota(&mut group, 1, 700, NoEviction);
        let session = group.open_server();
        let (mut replica, mut log, mut refusals) = (open(group.machine.store().clone()), Vec::new(), 0);
        for seq in 1..=400 {
            let line = random.pick(&lines).replace('#', &random.below(30).to_string());
            let command = match sweep(&mut evictor, &group) {
                Sweep::Evict(mut commands) if !commands.is_empty() && random.one_in(3) => commands.remove(0),
                _ => command_in(random.below(2) as u8, if random.one_in(100) { "FLUSHDB" } else { &line }),
            };
            group.clock += 1;
            let proposals = [plain(session, seq, command)];
            log.push(group.entry(&proposals));
            refusals +=
                u64::from(matches!(&group.apply(&proposals)[0], Outcome::Reply(reply) if is_oom(reply)));
            if random.one_in(30) || seq == 400 {
                replica.apply_for(None, &std::mem::take(&mut log)).unwrap();
                assert_eq!(state_hash(replica.store()).unwrap(), group.hash());
            }
        }
        assert_eq!(replica.evicted_keys(), group.machine.evicted_keys());
        assert!(refusals > 0 && replica.evicted_keys()[0] > 0);
    });
}

/// Replays key numbers against a cache that stores each key after a miss. Returns the number of
/// hits, and the average number of cached keys once the cache is full.
fn replay(trace: &[u64], keys_max: u64) -> (usize, usize) {
    let (mut group, mut evictor) = (Group::new(), evictor());
    set_quota(&mut group, 0, keys_max * KEY_BYTES, AllKeys);
    let (session, mut seqs, mut sizes) = (group.open_server(), 1.., Vec::new());
    // `Group::apply` would verify the whole state each time.
    let mut execute = |group: &mut Group, command| {
        let entry = group.entry(&[plain(session, seqs.next().unwrap(), command)]);
        group.machine.apply(&[entry]).unwrap();
    };
    for number in trace {
        if group.get(&key(*number)) == Reply::Nil {
            execute(&mut group, command(&write(*number)));
            while let Sweep::Evict(commands) = sweep(&mut evictor, &group) {
                for command in commands {
                    execute(&mut group, command);
                }
            }
            sizes.push((size(&group, 0) / KEY_BYTES) as usize);
        }
    }
    let when_full = &sizes[keys_max as usize..];
    (trace.len() - sizes.len(), when_full.iter().sum::<usize>() / when_full.len())
}

fn lru_hits(trace: &[u64], keys_max: usize) -> usize {
    let (mut by_key, mut by_time, mut hits) = (BTreeMap::new(), BTreeMap::new(), 0);
    for (time, key) in trace.iter().enumerate() {
        by_time.insert(time, key);
        if let Some(used_at) = by_key.insert(key, time) {
            by_time.remove(&used_at);
            hits += 1;
        } else if by_key.len() > keys_max {
            by_key.remove(by_time.pop_first().unwrap().1);
        }
    }
    hits
}

#[test]
#[expect(clippy::disallowed_methods, reason = "the workload needn't be identical on all platforms")]
fn the_hit_ratio_is_close_to_that_of_exact_lru() {
    let (mut random, mut total, mut bounds) = (Rng::new(1), 0, Vec::new());
    for rank in 1..=5_000 {
        total += (1e9 / f64::from(rank).powf(0.9)) as u64;
        bounds.push(total);
    }
    let mut trace = |change: fn(u64, u64) -> u64| -> Vec<u64> {
        let draw = |time| {
            let point = random.below(total);
            change(time, bounds.partition_point(|bound| *bound <= point) as u64)
        };
        (0..40_000).map(draw).collect()
    };
    for (name, trace) in [
        ("Zipf", trace(|_, rank| rank)),
        ("scans", trace(|time, rank| if time % 5_000 < 4_000 { rank } else { 5_000 + time })),
        ("changing hot keys", trace(|time, rank| (rank + time / 10_000 * 1_250) % 5_000)),
    ] {
        let (hits, keys) = replay(&trace, 500);
        let expected = lru_hits(&trace, keys);
        assert!(keys <= 500 && 100 * hits >= 95 * expected, "{name}: {hits} hits, but LRU has {expected}");
    }
}
