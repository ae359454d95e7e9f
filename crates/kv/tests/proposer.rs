//! The state machine takes the state of a block's proposer into account.

use pontoon_kv::{
    CallId, Change, Command, CommandError, Database, DiskSpace, Entry, NodeId, Outcome, Proposal, Proposals,
    Proposer, Refusal, Reply, SessionId, Slot, SplitStep, acl::UserChange,
};
use pontoon_resp::ErrorCode;

use crate::common::*;

const FULL: Proposer = Proposer { slow_steps: 0, disk_space: DiskSpace::Low };
const ROOMY: Proposer = Proposer { slow_steps: 0, disk_space: DiskSpace::Enough };

fn execute(group: &mut Group, proposer: Proposer, command: Command) -> Outcome {
    let proposals = [plain(group.open_server(), 1, command)];
    let data = Proposals::encode_with_proposer(Some(proposer), &proposals);
    assert_eq!(Proposals::decode_with_proposer(data.clone()), Ok((Some(proposer), proposals.to_vec())));
    let entry = Entry { data, ..group.entry(&proposals) };
    group.machine.apply(&[entry]).unwrap().remove(0).1
}

/// Applies unacknowledged copies of a command, numbered from 1, while the disks are full.
fn record_on_full_disks(group: &mut Group, session: SessionId, line: &str, copies: u64) -> Vec<Outcome> {
    let server = group.open_server();
    let copy = |seq| with_id(server, seq, write_id(session, seq, 1), command(line));
    let proposals: Vec<_> = (1..=copies).map(copy).collect();
    let entry = Entry { data: Proposals::encode_with_proposer(Some(FULL), &proposals), ..group.entry(&[]) };
    group.machine.apply(&[entry]).unwrap().into_iter().map(|(_, outcome)| outcome).collect()
}

#[test]
fn with_full_disks_only_consumers_store_large_replies() {
    let (mut group, large) = (Group::new(), "x".repeat(10_000));
    group.execute(set("k", &large));
    group.execute(words(&["RPUSH", "jobs", &large]));
    let mut record = |line| {
        let session = group.open();
        record_on_full_disks(&mut group, session, line, 1).remove(0)
    };
    assert_eq!(record("GET k"), id_refused(Refusal::Deferred));
    for line in ["GETEX k EX 99", "EVAL \"return redis.call('GET', 'k')\" 0", "BATCH 2 2 GET k 2 DEL jobs"] {
        assert!(
            matches!(record(line), Outcome::Reply(Reply::Error(text)) if text.starts_with("DISKFULLSCRIPT ")),
            "{line}"
        );
    }
    assert_eq!(record("TTL k"), integer(-1));
    for line in ["RPOP jobs", "GETDEL k"] {
        assert!(record(line) == Outcome::Reply(value(&large)), "{line}");
    }
}

#[test]
fn stored_refusals_do_not_ask_for_a_retry() {
    let mut group = Group::new();
    group.execute(set("k", [b'x'; 10_000]));
    for line in ["GETEX k EX 99", "EVAL \"return redis.call('SET', 'new', 1)\" 0"] {
        let session = group.open();
        let refusal = record_on_full_disks(&mut group, session, line, 1).remove(0);
        let Outcome::Reply(Reply::Error(text)) = &refusal else { panic!("{line} was executed") };
        assert!(!ErrorCode::of(text).unwrap().is_retryable(), "{text}");
        // The disks have space again, but only a new sequence number benefits.
        assert_eq!(group.once(session, 1, 1, command(line)), refusal);
        let retried = group.once(session, 2, 2, command(line));
        assert!(matches!(retried, Outcome::Reply(reply) if !matches!(reply, Reply::Error(_))), "{line}");
    }
}

#[test]
fn with_full_disks_all_stored_replies_have_a_lower_limit() {
    let (mut group, session) = Group::with_session();
    group.execute(set("k", [b'x'; 200]));
    let outcomes = record_on_full_disks(&mut group, session, "GET k", 1_000);
    assert_eq!(outcomes[800], Outcome::Reply(value([b'x'; 200])));
    assert_eq!(outcomes[999], id_refused(Refusal::OutsideWindow));
    assert_eq!(group.once(session, 1_000, 1, get("k")), outcomes[0], "the disks have space again");
}

#[test]
fn with_full_disks_scripts_remove_data_but_store_none() {
    const REMOVES: &str = "return redis.call('DEL', 'lock')";
    const STORES: &str = "redis.call('DEL', 'lock') redis.pcall('SET', 'new', 1)";
    let library = format!(
        "#!lua name=l\nredis.register_function('removes', function() {REMOVES} end)\n\
         redis.register_function('stores', function() {STORES} end)"
    );
    let mut group = Group::new();
    group.execute(words(&["FUNCTION", "LOAD", &library]));
    for [name, removes, stores] in [["EVAL", REMOVES, STORES], ["FCALL", "removes", "stores"]] {
        let [removes, stores] = [removes, stores].map(|script| words(&[name, script, "0"]));
        assert!(!removes.stores_data(), "a server lets it pass");
        group.run("SET lock me");
        for refused in [stores.clone(), Command::batch([removes.clone(), stores])] {
            assert_eq!(
                execute(&mut group, FULL, refused),
                Outcome::Reply(Reply::from(CommandError::DISK_FULL_IN_SCRIPT))
            );
            assert_eq!((group.get("lock"), group.get("new")), (value("me"), Reply::Nil));
        }
        let removed = execute(&mut group, FULL, Command::batch([removes.clone(), removes]));
        assert_eq!(removed, Outcome::Reply(Reply::Array(vec![Reply::Integer(1), Reply::Integer(0)])));
    }
    execute(&mut group, ROOMY, words(&["EVAL", STORES, "0"]));
    assert_eq!(group.get("new"), value("1"));
}

/// BullMQ renews the lock of a running job this way, and can't complete the job without the lock.
#[test]
fn with_full_disks_a_script_may_renew_a_lock() {
    let mut group = Group::new();
    group.run("SET lock me EX 10");
    let mut call = |arguments| {
        execute(&mut group, FULL, words(&["EVAL", &format!("redis.call({arguments}) return 1"), "0"]))
    };
    assert_eq!(call("'SET', 'lock', 'me', 'EX', 30"), integer(1));
    for stores in ["'SET', 'lock', 'you', 'EX', 50", "'MSETEX', 2, 'lock', 'me', 'new', 1, 'EX', 50"] {
        assert_eq!(call(stores), Outcome::Reply(CommandError::DISK_FULL_IN_SCRIPT.into()), "{stores}");
    }
    assert_eq!(group.run("TTL lock"), Reply::Integer(30));
}

#[test]
fn with_full_disks_eval_stores_only_short_scripts() {
    let mut group = Group::new();
    let long = format!("return 1 --{}", "-".repeat(100_000));
    for (proposer, text, is_stored) in [(FULL, "return 1", 1), (FULL, &long, 0), (ROOMY, &long, 1)] {
        assert_eq!(execute(&mut group, proposer, words(&["EVAL", text, "0"])), integer(1));
        let exists = group.execute(words(&["SCRIPT", "EXISTS", &pontoon_lua::sha1_hex(text.as_bytes())]));
        assert_eq!(exists, Reply::Array(vec![Reply::Integer(is_stored)]));
    }
}

#[test]
fn behind_slow_writes_only_slow_requests_are_refused() {
    let mut group = Group::new();
    for _ in 0..5 {
        group.run("SCRIPT FLUSH");
    }
    group.restart();
    let script = |text| words(&["EVAL", text, "0"]);
    let flushes = Command::batch([command("INCR n"), command("SCRIPT FLUSH")]);
    let computes = script("redis.call('INCR', 'n') for _ = 1, 1e7 do end return 0");
    for slow in [flushes, computes.clone()] {
        assert_eq!(execute(&mut group, ROOMY, slow), Outcome::Refused(Refusal::Gap { attempt: 1 }));
    }
    assert_eq!(execute(&mut group, ROOMY, command("INCR n")), integer(1));
    assert_eq!(execute(&mut group, ROOMY, script("return redis.call('INCR', 'n')")), integer(2));
    let caught_up = Proposer { slow_steps: group.machine.slow_steps(), ..ROOMY };
    assert_eq!(execute(&mut group, caught_up, computes), integer(0));
    assert_eq!(group.get("n"), value("3"));
}

#[test]
fn late_writes_of_moderate_size_get_a_bounded_share() {
    let mut group = Group::new();
    let moderate = words(&["EVAL", "for _ = 1, 2000 do redis.call('INCR', 'n') end return 0", "0"]);
    for (flushes, share) in [(5, 5 << 14), (20, 1 << 17)] {
        for _ in 0..flushes {
            group.run("SCRIPT FLUSH");
        }
        group.restart();
        let before = group.machine.slow_steps();
        let executed =
            (0..100).take_while(|_| execute(&mut group, ROOMY, moderate.clone()) == integer(0)).count();
        let steps = group.machine.slow_steps() - before;
        assert!(executed >= 4 && steps <= share + 1024, "{executed} writes have taken {steps} steps");
    }
}

#[test]
fn large_writes_do_not_count_as_slow() {
    let mut group = Group::new();
    let members: String = (0..5_000).map(|number| format!(" {number} member:{number}")).collect();
    group.run(&format!("ZADD z{members}"));
    group.execute(Command::set("k", vec![0; 1 << 20]));
    assert_eq!(group.machine.slow_steps(), 0);
}

fn apply_call(group: &mut Group, node: u64, nonce: u64, change: &Change) -> Outcome {
    let proposals = [Proposal::Admin { call: CallId { node: NodeId(node), nonce }, change: change.clone() }];
    let data = Proposals::encode_with_proposer(Some(ROOMY), &proposals);
    let entry = Entry { data, ..group.entry(&proposals) };
    group.machine.apply(&[entry]).unwrap().remove(0).1
}

#[test]
fn a_delayed_duplicate_change_does_not_revive_a_deleted_user() {
    let users = |change| Change::Users { author: None, change };
    let create = users(UserChange::Set { name: "shop".into(), rules: Vec::new() });
    let delete = users(UserChange::Delete { names: vec!["shop".into()] });
    // The deletion comes from the same process, another server, or the same one after a restart.
    for (node, nonce) in [(1, 0), (2, u64::MAX), (1, 3 << 62)] {
        let mut group = Group::new();
        assert_eq!(apply_call(&mut group, 1, u64::MAX, &create), Outcome::Done);
        assert_eq!(apply_call(&mut group, node, nonce, &delete), Outcome::Reply(Reply::Integer(1)));
        group.restart();
        apply_call(&mut group, 1, u64::MAX, &create);
        assert!(group.machine.users().get(b"shop").is_none());
        assert_eq!(apply_call(&mut group, 1, 1, &create), Outcome::Done);
    }
}

#[test]
fn duplicates_are_refused_for_the_latest_256_processes() {
    for change in [
        Change::Set { settings: Vec::new() },
        Change::Pin { database: Database::FIRST, slot: None },
        Change::Split(SplitStep::Begin { at: Slot::LAST, servers: 1 }),
        Change::ForgetArchive,
        Change::ResetClock,
    ] {
        let mut group = Group::new();
        let mut is_copy = |process: u64| {
            apply_call(&mut group, 1, process << 50, &change) == Outcome::Refused(Refusal::Overtaken)
        };
        assert!(!(0..=256).any(&mut is_copy));
        assert!((1..=256).all(&mut is_copy));
        assert!(!is_copy(0));
    }
}

#[test]
fn with_full_disks_rereading_a_stream_stores_little() {
    let mut group = Group::new();
    group.execute(words(&["XADD", "s", "1", "job", &"x".repeat(1 << 20)]));
    group.execute(command("XGROUP CREATE s g 0"));
    group.execute(command("XREADGROUP GROUP g c STREAMS s >"));
    let is_stored = |_: &u32| {
        let session = group.open();
        let outcomes = record_on_full_disks(&mut group, session, "XREADGROUP GROUP g c STREAMS s 0", 1);
        !matches!(outcomes[0], Outcome::Reply(Reply::Error(_)))
    };
    assert!((50..=64).contains(&(0..70).filter(is_stored).count()));
}
