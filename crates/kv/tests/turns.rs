//! A blocked client's attempt leaves elements for earlier claims.

use pontoon_kv::{
    Command, CommandError, Guard, NodeId, Outcome, Proposal, Reader, Reply, Seq, WriteId, WriteKind,
    blocking::{GRACE_MS, Miss, Source, Waiter},
    read_record, sole_key,
};

use crate::common::*;

fn source() -> Source {
    command("BLMOVE k taken LEFT LEFT 0").blocking_call().unwrap().unwrap().sources.remove(0)
}

fn waiter(name: char) -> Waiter {
    Waiter { node: NodeId(1), client: name.into() }
}

fn claim(group: &mut Group, name: char, ms: u64) {
    group.execute(Command::claim(source().queue.unwrap(), waiter(name), ms));
}

fn turn(name: char) -> Command {
    source().attempt_in_turn(waiter(name), 0, source().queue.into_iter().collect())
}

fn attempt(group: &mut Group, name: char) -> Result<Reply, Miss> {
    let reply = group.execute(turn(name));
    Miss::of(&reply).map_or(Ok(reply), Err)
}

#[test]
fn pushes_are_found_in_transactions_scripts_and_moves() {
    let store_key = |key| sole_key(&get(key)).unwrap();
    for (line, expected) in [
        ("LPUSH a x y", vec![("a", true)]),
        ("ZADD a 1 x", vec![("a", true)]),
        ("XADD a * f v", vec![("a", true)]),
        ("BATCH 3 3 SET c v 3 RPUSH a x 3 RPUSH b x", vec![("a", true), ("b", true)]),
        ("EVAL return(0) 2 a b c", vec![("a", false), ("b", false)]),
        ("FCALL f 1 a", vec![("a", false)]),
        ("LMOVE a b LEFT LEFT", vec![("b", false)]),
        ("EVAL_RO return(0) 1 a", vec![]),
        ("XACK a g 1-1", vec![]),
        ("LREM a 0 x", vec![]),
    ] {
        let found: Vec<_> = command(line).pushes().map(|push| (push.store_key, push.is_certain)).collect();
        let expected: Vec<_> = expected.into_iter().map(|(key, certain)| (store_key(key), certain)).collect();
        assert_eq!(found, expected, "{line}");
    }
}

#[test]
fn the_count_of_a_single_source_needs_only_its_record() {
    let mut group = Group::new();
    let count = Command::batch([source().available.unwrap()]);
    for write in ["DEL k", "RPUSH k a b", "SET k text"] {
        group.run(write);
        let record = group.machine.store().get(&sole_key(&count).unwrap()).unwrap();
        let quick = read_record(&count, record, &group.machine.read_context());
        assert_eq!(quick, Some(group.machine.read(&count).unwrap()), "after {write}");
    }
}

/// The leader's client wins every race.
#[test]
fn a_slower_client_starves_unless_it_claims() {
    for (claims, expected) in [(false, 0), (true, 10)] {
        let (mut group, mut taken) = (Group::new(), 0);
        for _ in 0..10 {
            if claims {
                claim(&mut group, 's', 10_000);
            }
            group.run("RPUSH k 1");
            let [fast, slow] = ['f', 's'].map(|name| attempt(&mut group, name).is_ok());
            assert_ne!(fast, slow);
            taken += u32::from(slow);
        }
        assert_eq!(taken, expected);
    }
}

/// Redis 8.8.0 serves the client that has waited longest (dragonflydb/dragonfly #278).
#[test]
fn claims_are_served_in_order_before_other_clients() {
    let mut group = Group::new();
    for waiter in ['a', 'b', 'a'] {
        claim(&mut group, waiter, 10_000);
    }
    assert_eq!(attempt(&mut group, 'c'), Err(Miss::Empty));
    group.run("RPUSH k 1");
    assert_eq!(
        ['c', 'b', 'a'].map(|waiter| attempt(&mut group, waiter)),
        [Err(Miss::LeftForOthers), Err(Miss::LeftForOthers), Ok(value("1"))]
    );
    // Client b's claim outlasts the period for which the element was reserved for a.
    group.clock += 2 * GRACE_MS;
    group.run("RPUSH k 2 3");
    assert_eq!(
        ['c', 'a', 'b'].map(|waiter| attempt(&mut group, waiter)),
        [Ok(value("2")), Err(Miss::LeftForOthers), Ok(value("3"))]
    );
    assert!(group.pairs(SYSTEM).iter().all(|(key, _)| key[1] != 0x12), "no claim is left");
}

#[test]
fn the_claim_of_a_disconnected_client_expires_soon() {
    for (claim_ms, held_ms) in [(10_000, GRACE_MS), (20, 20)] {
        let mut group = Group::new();
        for waiter in ['a', 'b'] {
            claim(&mut group, waiter, claim_ms);
        }
        group.run("RPUSH k 1");
        for (ms, reply) in
            [(0, Err(Miss::LeftForOthers)), (held_ms - 1, Err(Miss::LeftForOthers)), (1, Ok(value("1")))]
        {
            group.clock += ms;
            assert_eq!(attempt(&mut group, 'c'), reply);
        }
    }
}

/// In Redis, a client stays blocked if its source changes type, but not if its destination does.
#[test]
fn source_and_destination_errors_are_distinguishable() {
    let (mut group, error) = (Group::new(), CommandError::WRONG_TYPE);
    group.run("RPUSH k 1");
    group.run("SET taken x");
    assert_eq!(attempt(&mut group, 'a'), Ok(error.clone().into()));
    group.run("SET k x");
    assert_eq!(attempt(&mut group, 'a'), Err(Miss::SourceFailed(error)));
}

/// All attempts of a proxied pop share one sequence number.
#[test]
fn a_session_never_records_a_miss() {
    let mut group = Group::new();
    let (server, client) = (group.open_server(), group.open());
    let write_id = WriteId { kind: WriteKind::Attempt { after: Seq(0) }, ..write_id(client, 1, 1) };
    claim(&mut group, 'b', 10_000);
    let steps = [
        ("DEL k", Miss::Empty.into()),
        ("SET k text", Miss::SourceFailed(CommandError::WRONG_TYPE).into()),
        ("BATCH 2 2 DEL k 3 RPUSH k 1", Miss::LeftForOthers.into()),
        ("RPUSH k 2", value("1")),
        ("RPUSH k 3", value("1")),
    ];
    for (seq, (write, reply)) in (1..).map(Seq).zip(steps) {
        group.run(write);
        let (write_id, command) = (Some(write_id), turn('a'));
        let proposal = Proposal::Server {
            session: server,
            seq,
            ack: seq,
            attempt: 0,
            guard: Guard::None,
            step_limit: None,
            write_id,
            command,
        };
        assert_eq!(group.apply_one(proposal), Outcome::Reply(reply), "after {write}");
    }
}

#[test]
fn a_pop_that_exceeds_a_limit_gives_up_its_claim() {
    let mut group = Group::new();
    claim(&mut group, 'a', 10_000);
    group.run("RPUSH k job");
    let limits = group.limits;
    group.set_limits(pontoon_kv::Limits { key_bytes_max: 3, ..limits });
    assert_eq!(attempt(&mut group, 'a'), Ok(CommandError::KEY_TOO_LARGE.into()));
    group.set_limits(limits);
    assert_eq!(attempt(&mut group, 'b'), Ok(value("job")));
}
