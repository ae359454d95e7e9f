//! Corner cases of throttling. `testing/sim/tests/aggressors.rs` tests its guarantees.

use std::sync::Arc;

use pontoon_kv::{FailureCause, FeatureLevel, Levels, Limits, Members};
use pontoon_replica::Input;

use crate::script::{Script, config};

fn configure(leader: &mut Script, change: impl FnOnce(&mut Limits)) {
    let mut members = Members::clone(leader.machine.members());
    change(&mut members.limits);
    leader.step(Input::Members(Arc::new(members)));
}

/// Sends a write that exceeds the default budget.
fn poll(leader: &mut Script, ticket: u64) -> Vec<String> {
    leader.client(ticket, &format!("BATCH 70{}", " 2 SCRIPT FLUSH".repeat(70)))
}

fn is_throttled(leader: &mut Script, ticket: u64) -> bool {
    poll(leader, ticket);
    leader.machine.costly_failures()[0].cause == FailureCause::Throttled
}

fn after_two_failures(level: FeatureLevel) -> Script {
    let mut leader = Script::leader(1);
    configure(&mut leader, |limits| limits.level = level);
    assert!(!is_throttled(&mut leader, 1) && !is_throttled(&mut leader, 2));
    leader
}

#[test]
fn level_1_proposals_have_no_step_limit() {
    assert!(!is_throttled(&mut after_two_failures(FeatureLevel::FIRST), 3));
}

#[test]
fn only_a_change_of_settings_lifts_the_limits() {
    let mut leader = after_two_failures(Levels::KNOWN.highest);
    configure(&mut leader, |_| {});
    assert!(is_throttled(&mut leader, 3));
    configure(&mut leader, |limits| limits.value_bytes_max += 1);
    assert!(!is_throttled(&mut leader, 4));
}

#[test]
fn a_delayed_error_is_delivered_when_the_server_stops() {
    let has_error = |lines: Vec<String>| lines.iter().any(|line| line.contains("THROTTLED"));
    let mut leader = after_two_failures(Levels::KNOWN.highest);
    assert!(!has_error(poll(&mut leader, 3)));
    assert!(has_error(leader.step(Input::Abandon)));
}

#[test]
fn a_write_that_fails_after_its_timeout_still_counts() {
    let mut leader = Script::leader(1);
    configure(&mut leader, |_| {});
    for ticket in [1, 2] {
        leader.applies_nothing = true;
        poll(&mut leader, ticket);
        assert!(leader.pass(config().request_timeout_ticks).iter().any(|line| line.contains("unknown")));
        leader.catch_up();
    }
    assert!(is_throttled(&mut leader, 3));
}
