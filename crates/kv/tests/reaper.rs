//! Lazy free: removing large values is cheap, and later entries free their chunks.

use pontoon_kv::{
    Change, ClusterTime, Command, Entry, FeatureLevel, Index, Limits, Machine, Outcome, Proposal, Refusal,
    SessionId, SessionKind, layout::CHUNK_BYTES,
};

use crate::common::*;

const CHUNKS_FREED_MAX: usize = 10;

fn limits() -> Limits {
    Limits { chunks_freed_max: CHUNKS_FREED_MAX as u32, ..Limits::default() }
}

fn large(chunks: usize) -> Vec<u8> {
    vec![b'x'; chunks * CHUNK_BYTES]
}

#[test]
fn deleting_a_value_costs_the_same_at_any_size() {
    let read = || command("MGET k");
    let removals = [
        ("DEL", del(&["k"]), 2),
        ("SET", set("k", "short"), 2),
        ("SET of several", command("MSET k short"), 2),
        ("a forgotten reply", get("none"), 3),
    ];
    for (name, removal, ack) in removals {
        let written = |chunks| {
            let mut machine = open(Spy::default());
            let (client, server) = (SessionId(2 << 16), SessionId(3 << 16));
            let once = |seq, ack, command| with_id(server, seq, write_id(client, seq, ack), command);
            let log = [
                admin(limits().settings()),
                opening(SessionKind::Client(Default::default())),
                opening(SessionKind::Server),
                once(1, 1, set("k", large(chunks))),
                once(2, 2, read()),
                once(3, ack, removal.clone()),
            ];
            apply_all(&mut machine, log);
            machine.store().last.len()
        };
        let (small, large) = (written(CHUNKS_FREED_MAX + 1), written(1000));
        assert_eq!(small, large, "records written by {name}");
    }
}

/// Applies single-proposal entries, 1 ms apart.
fn apply_all(machine: &mut Machine<Spy>, log: impl IntoIterator<Item = Proposal>) {
    for proposal in log {
        let index = machine.applied().index.0 + 1;
        machine.apply(&[Entry { clock: ClusterTime(index), ..entry_at(index, proposal) }]).unwrap();
    }
}

/// `ZADD` of many members.
fn add_members(members: u64) -> Command {
    let pairs: Vec<String> = (0..members).map(|member| format!("1 member-{member}")).collect();
    command(&format!("ZADD k {}", pairs.join(" ")))
}

#[test]
fn a_whole_key_change_costs_the_same_at_any_size() {
    let changes = [
        "DEL k",
        "UNLINK k",
        "RENAME k l",
        "RENAME l k",
        "EXPIRE k 100",
        "EXPIRE k 0",
        "SET k v",
        "MOVE k 1",
    ];
    for change in changes {
        let cost = |members| {
            let mut machine = open(Spy::default());
            let session = SessionId(2 << 16);
            let limits = admin(limits().settings());
            let requests = [command("SET l v"), add_members(members), command("EXPIRE k 1000")];
            let requests = (1..).zip(requests).map(|(seq, command)| plain(session, seq, command));
            apply_all(&mut machine, [limits, opening(SessionKind::Server)].into_iter().chain(requests));
            let asked = machine.store().asked.get();
            apply_all(&mut machine, [plain(session, 4, command(change))]);
            (machine.store().asked.get() - asked, machine.store().last.len())
        };
        assert_eq!(cost(1_000), cost(8_000), "records read and written by {change}");
    }
}

/// The element count and the per-entry quota are both scaled down by 50. Each element has its own
/// page. An idle cluster has at least ten entries a second while there is work.
#[test]
fn a_million_elements_free_their_space_within_a_minute() {
    let limits = Limits::default();
    let mut group = Group::with(Limits { chunks_freed_max: limits.chunks_freed_max / 50, ..limits });
    let push = format!("RPUSH k{}", format!(" {}", "x".repeat(300)).repeat(2_000));
    for _ in 0..10 {
        group.run(&push);
    }
    assert!(group.pairs(CHUNK).len() > 20_000);
    group.execute(del(&["k"]));
    let mut entries = 0;
    while group.machine.has_work() {
        group.idle(100);
        entries += 1;
    }
    assert_eq!(group.pairs(CHUNK), []);
    assert!(entries < 60 * 10, "{entries} entries");
}

#[test]
fn later_entries_free_the_chunks_of_removed_values() {
    let mut group = Group::with(limits());
    let session = group.open();
    for (seq, key) in (1..).zip(["a", "b", "c"]) {
        group.once(session, seq, seq, set(key, large(25)));
    }
    group.once(session, 4, 4, del(&["a", "b", "c"]));
    // An entry frees at least one chunk, and more in proportion to the time since the last one. The
    // oldest go first.
    let mut seen = vec![(group.pairs(ORPHAN).len(), group.pairs(CHUNK).len())];
    while group.machine.has_work() {
        group.restart();
        group.idle(100);
        seen.push((group.pairs(ORPHAN).len(), group.pairs(CHUNK).len()));
    }
    assert_eq!(seen, [(3, 74), (3, 64), (3, 54), (2, 44), (2, 34), (1, 24), (1, 14), (1, 4), (0, 0)]);
}

/// A scan collects every unflushed key in its range, so each entry used to take time proportional
/// to all deleted values.
#[test]
fn chunks_are_freed_without_a_scan() {
    let mut machine = open(Spy::default());
    let session = SessionId(2 << 16);
    let log = [
        admin(limits().settings()),
        opening(SessionKind::Server),
        plain(session, 1, Command::mset(["a", "b"].map(|key| (bytes(key), large(25).into())))),
        plain(session, 2, del(&["a", "b"])),
        plain(session, 3, set("c", "short")),
    ];
    let scans = machine.store().scans.get();
    for (index, proposal) in (1..).zip(log) {
        machine.apply(&[Entry { clock: ClusterTime(100 * index), ..entry_at(index, proposal) }]).unwrap();
    }
    assert_eq!(machine.store().scans.get(), scans);
    assert_eq!(pairs(machine.store(), CHUNK).len(), 30);
}

/// Otherwise, clients that always overwrite large values would fill the disk.
#[test]
fn chunks_are_freed_faster_than_they_are_created() {
    let mut group = Group::with(limits());
    let session = group.open();
    group.once(session, 1, 1, set("k", large(50)));
    group.once(session, 2, 2, del(&["k"]));
    let mut before = group.pairs(CHUNK).len();
    for seq in 3..60 {
        group.once(session, seq, seq, set("k", large(100)));
        let chunks = group.pairs(CHUNK).len();
        assert!(chunks == 100 || seq == 3 || chunks < before, "{chunks} chunks after {before}");
        before = chunks;
    }
    assert_eq!(before, 100);
}

/// After a restart, thousands of entries are applied at once, and each may free a thousand chunks.
#[test]
fn a_batch_ends_when_it_has_many_records() {
    let mut group = Group::new();
    let session = group.open_server();
    let pairs = (0..1_u32 << 16).map(|key| (key.to_be_bytes().to_vec().into(), bytes("v")));
    let many = group.entry(&[plain(session, 1, Command::mset(pairs))]);
    let next = Entry { index: Index(many.index.0 + 1), ..group.entry(&[]) };
    group.machine.apply(&[many.clone(), next]).unwrap();
    assert_eq!(group.machine.applied().index, many.index);
}

#[test]
fn expired_keys_are_freed_however_many_expire_at_once() {
    let mut group = Group::with(limits());
    for key in 0..100 {
        group.run(&format!("SET k{key} v PXAT 50000"));
    }
    assert_eq!((group.pairs(HEAD).len(), group.pairs(EXPIRY).len()), (100, 100));
    group.clock = 60_000;
    group.apply(&[]);
    let mut entries = 1;
    while group.machine.has_work() {
        group.apply(&[]);
        entries += 1;
    }
    assert!(entries > 1, "one entry removes {CHUNKS_FREED_MAX} keys");
    assert_eq!((group.pairs(HEAD).len(), group.pairs(EXPIRY).len()), (0, 0));
}

#[test]
fn an_empty_entry_removes_more_expired_keys() {
    let mut group = Group::with(Limits { chunks_freed_max: 80, ..Limits::default() });
    group.execute(Command::batch(
        (0..100).map(|key| command(&format!("SET {key} v PX 50"))).collect::<Vec<_>>(),
    ));
    group.clock += 100;
    group.open();
    assert_eq!(group.machine.expired_keys(), 8);
    group.idle(100);
    assert_eq!(group.machine.expired_keys(), 88);
}

/// A group in which 1,000 keys are about to expire.
fn before_mass_expiry(mut group: Group) -> Group {
    let keys = (0..1000).map(|key| command(&format!("SET {key} v PX 50")));
    group.execute(Command::batch(keys.collect::<Vec<_>>()));
    assert!(!group.machine.has_overdue_keys());
    group.clock += 100;
    group
}

#[test]
fn the_log_sets_the_pace_of_expiry_for_one_entry() {
    let mut group = before_mass_expiry(Group::new());
    for (keys, total) in [(600, 600), (3, 603)] {
        assert_eq!(group.apply_one(propose(Change::Expire { keys })), Outcome::Done);
        assert_eq!((group.machine.expired_keys(), group.machine.has_overdue_keys()), (total, true));
    }
    group.idle(100);
    assert_eq!(group.machine.expired_keys(), 603 + 256);
    group.apply_one(propose(Change::Expire { keys: u32::MAX }));
    assert_eq!((group.machine.expired_keys(), group.machine.has_overdue_keys()), (1000, false));
}

#[test]
fn a_frozen_level_keeps_its_pace_of_expiry() {
    let mut group = before_mass_expiry(Group::at_level(FeatureLevel::THIRD));
    assert_eq!(group.apply_one(propose(Change::Expire { keys: 600 })), refused(Refusal::NotUpgraded));
    assert_eq!(group.machine.expired_keys(), 25);
}

#[test]
fn a_newly_expired_key_does_not_wait_for_the_expiry_backlog() {
    let mut group = Group::with(Limits { chunks_freed_max: 80, ..Limits::default() });
    let keys = (0..1000).map(|key| command(&format!("SET {key} v PX 50")));
    group.execute(Command::batch(keys.chain([command("SET timer v PX 150")]).collect::<Vec<_>>()));
    let has_timer = |group: &Group| group.pairs(EXPIRY).iter().any(|(key, _)| key.ends_with(b"timer"));
    for is_due in [false, true] {
        group.idle(100);
        assert_eq!(has_timer(&group), !is_due);
    }
    assert_eq!(group.machine.expired_keys(), 160);
}

#[test]
fn an_expiry_record_is_removed_along_with_its_expiry() {
    for change in
        ["DEL k", "PERSIST k", "SET k v", "LPOP k", "RENAME other k", "FLUSHALL", "SORT none STORE k"]
    {
        let mut group = Group::new();
        for line in ["SET other v", "RPUSH k v", "EXPIRE k 900", "EXPIRE k 600", "EXPIRE k 2000"] {
            group.run(line);
        }
        assert_eq!(group.pairs(EXPIRY).len(), 1);
        group.run(change);
        assert_eq!(group.pairs(EXPIRY), [], "after {change}");
    }
}

/// The machine asks for an entry at each expiry, however far away it was, even after a restart or a
/// TTL change.
#[test]
fn a_key_is_removed_exactly_at_its_expiry() {
    for_seeds(0..20, |seed| {
        let (mut group, mut expiries) = (Group::new(), std::collections::BTreeMap::new());
        let mut random = Rng::new(seed);
        for _ in 0..60 {
            let (key, bits) = (random.below(8), random.below(18));
            let expiry = group.clock + 1 + random.below(1 << bits);
            group.run(&format!("SET {key} v PXAT {expiry}"));
            expiries.insert(key, expiry);
            if random.below(8) == 0 {
                group.restart();
            }
            let end = group.clock + random.below(30_000);
            while let Some(next) = group.machine.next_work().filter(|next| next.0 <= end) {
                assert!(expiries.values().all(|expiry| next.0 <= *expiry));
                group.clock = next.0;
                group.apply(&[]);
                expiries.retain(|_, expiry| *expiry > next.0);
                assert_eq!(group.pairs(HEAD).len(), expiries.len());
            }
            assert!(expiries.values().all(|expiry| end < *expiry));
            group.clock = end;
        }
    });
}
