//! The step limit in a proposal. `testing/swarm/tests/machine.rs` tries it with random commands.

use pontoon_kv::{
    CommandError, Database, EvictionPolicy, FailureCause, Limit, Outcome, Proposal, Quota, Reply,
};

use crate::common::{FEW_STEPS, Group, command, integer, plain, with_id, write_id};

/// Takes a little over 65,536 steps.
const LONG: &str = "BATCH 2 2 INCR n 2 SCRIPT FLUSH";

pub(crate) fn limited(mut proposal: Proposal, steps: u32) -> Proposal {
    let Proposal::Server { step_limit, .. } = &mut proposal else { panic!("{proposal:?} is no write") };
    *step_limit = Some(steps);
    proposal
}

fn throttled() -> Outcome {
    Outcome::Reply(CommandError::THROTTLED.into())
}

#[test]
fn a_throttled_write_is_undone_and_its_error_is_recorded() {
    let (mut group, client) = Group::with_session();
    let server = group.open_server();
    let copy = |seq| with_id(server, seq, write_id(client, 1, 1), command(LONG));
    assert_eq!(group.apply_one(limited(copy(1), 1_000)), throttled());
    assert_eq!(group.apply_one(copy(2)), throttled());
    assert_eq!(group.machine.costly_failures(), [], "a duplicate takes no time");
    assert_eq!(group.apply_one(limited(plain(server, 3, command("INCR n")), 1_000)), integer(1));
}

#[test]
fn a_script_cannot_catch_its_step_limit() {
    let script = "for i = 1, 20 do pcall(string.rep, 'x', 9000) pcall(collectgarbage) redis.pcall('INCR', 'm') end return 7";
    let batch = command(&format!("BATCH 2 2 INCR n 3 EVAL \"{script}\" 0"));
    let mut group = Group::new();
    let server = group.open_server();
    let attempt =
        |seq: u32| group.apply_one(limited(plain(server, seq.into(), batch.clone()), seq * seq / 8));
    let first = (1..2_000).map(attempt).find(|outcome| *outcome != throttled());
    assert_eq!(first, Some(Outcome::Reply(Reply::Array(vec![Reply::Integer(1), Reply::Integer(7)]))));
    assert_eq!(group.run("INCR m"), Reply::Integer(21));
}

#[test]
fn only_costly_failures_are_reported() {
    let mut group = Group::with(FEW_STEPS);
    let server = group.open_server();
    let excessive = format!("BATCH 5{}", " 2 SCRIPT FLUSH".repeat(5));
    let write = |seq, line| plain(server, seq, command(line));
    for (proposal, expected) in [
        (write(1, LONG), None),
        (write(2, "LPUSH n wrong-type"), None),
        (write(3, &excessive), Some((1 << 18, FailureCause::Failed(Some(Limit::WriteSteps))))),
        (limited(write(4, LONG), 100), Some((100, FailureCause::Throttled))),
    ] {
        group.apply_one(proposal);
        assert_eq!(
            group.machine.costly_failures().first().map(|failure| (failure.steps, failure.cause)),
            expected
        );
    }
}

#[test]
fn a_refusal_for_lack_of_space_is_not_reported() {
    let mut limits = FEW_STEPS;
    limits.quotas.set(Database::FIRST, Quota { bytes_max: 1, policy: EvictionPolicy::NoEviction });
    let mut group = Group::with(limits);
    group.run("SET first 1");
    let server = group.open_server();
    let outcome = group.apply_one(plain(server, 1, command(LONG)));
    assert!(format!("{outcome:?}").contains("OOM"), "{outcome:?}");
    assert_eq!(group.machine.costly_failures(), []);
}
