//! An attempt of a waiting client leaves elements for earlier claims.

use pontoon_kv::{
    Command, CommandError, Reply,
    blocking::{HOLD_MS, Source},
};

use crate::common::{Group, bytes, command, value};

fn source() -> Source {
    command("BLMOVE k taken LEFT LEFT 0").blocking_call().unwrap().unwrap().sources.remove(0)
}

fn claim(group: &mut Group, waiter: &str, ms: u64) {
    group.execute(Command::claim(source().queue.unwrap(), bytes(waiter), ms));
}

fn attempt(group: &mut Group, waiter: &str) -> Reply {
    group.execute(source().attempt_in_turn(bytes(waiter), 0, source().queue.into_iter()))
}

/// Redis 8.8.0 serves the client that has waited longest (dragonflydb/dragonfly #278).
#[test]
fn claims_are_served_in_order_before_other_clients() {
    let mut group = Group::new();
    for waiter in ["a", "b", "a"] {
        claim(&mut group, waiter, 10_000);
    }
    assert_eq!(attempt(&mut group, "c"), Reply::NullArray);
    group.execute(command("RPUSH k 1"));
    assert_eq!(
        ["c", "b", "a"].map(|waiter| attempt(&mut group, waiter)),
        [Reply::Nil, Reply::Nil, value("1")]
    );
    // The claim of b outlasts the time for which the element was left for a.
    group.clock += 2 * HOLD_MS;
    group.execute(command("RPUSH k 2 3"));
    assert_eq!(
        ["c", "a", "b"].map(|waiter| attempt(&mut group, waiter)),
        [value("2"), Reply::Nil, value("3")]
    );
    assert!(group.pairs(6).iter().all(|(key, _)| key[1] != 0x12), "no claim is left");
}

#[test]
fn the_claim_of_a_client_that_is_gone_ends_soon() {
    for (claim_ms, held_ms) in [(10_000, HOLD_MS), (20, 20)] {
        let mut group = Group::new();
        for waiter in ["gone", "also gone"] {
            claim(&mut group, waiter, claim_ms);
        }
        group.execute(command("RPUSH k 1"));
        for (ms, reply) in [(0, Reply::Nil), (held_ms - 1, Reply::Nil), (1, value("1"))] {
            group.clock += ms;
            assert_eq!(attempt(&mut group, "other"), reply);
        }
    }
}

/// In Redis, a client goes on waiting if its source gets another type, unlike its destination.
#[test]
fn an_error_of_the_source_differs_from_one_of_the_destination() {
    let (mut group, error) = (Group::new(), Reply::Error(CommandError::WRONG_TYPE));
    group.execute(command("RPUSH k 1"));
    group.execute(command("SET taken x"));
    assert_eq!(attempt(&mut group, "a"), error);
    group.execute(command("SET k x"));
    assert_eq!(attempt(&mut group, "a"), Reply::Array(vec![error]));
}
