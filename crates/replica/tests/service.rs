//! A member that can't serve clients says so. See [`script`] for the notation.

use pontoon_replica::{Config, DiskSpace, Input, Request};

use crate::script::{Script, command, config};

/// Lets ticks pass without a message from any other member. Returns the answers to clients.
fn silence(member: &mut Script, ticks: u64) -> Vec<String> {
    let lines = member.pass_in_silence(ticks).into_iter();
    lines.filter(|line| line.starts_with(|first: char| first.is_ascii_digit())).collect()
}

#[test]
fn a_member_without_a_leader_goes_out_of_service() {
    let (timeout, election) = (config().request_timeout_ticks, u64::from(config().election_ticks));
    for mut member in [Script::follower(), Script::leader(3)] {
        silence(&mut member, timeout - election);
        assert!(!member.replica.is_out_of_service());
        silence(&mut member, 4 * election);
        assert!(member.replica.is_out_of_service());
        member.heartbeat(2, 100);
        silence(&mut member, 1);
        assert!(!member.replica.is_out_of_service());
    }
}

#[test]
fn an_election_is_not_an_outage_at_any_request_timeout() {
    let mut member = Script::follower_with(Config { request_timeout_ticks: 5, ..config() });
    silence(&mut member, 4 * u64::from(config().election_ticks));
    assert!(!member.replica.is_out_of_service());
}

#[test]
fn a_member_needed_for_every_majority_stays_in_service() {
    let mut member = Script::follower_among(config(), 2);
    silence(&mut member, 2 * config().request_timeout_ticks);
    assert!(!member.replica.is_out_of_service());
}

#[test]
fn a_partitioned_member_answers_all_requests_except_pops() {
    let mut member = Script::follower();
    member.request(1, Request::Take(command("LPOP jobs")));
    silence(&mut member, config().request_timeout_ticks - 10);
    member.client(2, "INCR n");
    assert_eq!(silence(&mut member, 11), ["2: not executed (NoMajority)"]);
    member.client(3, "GET n");
    let answers = silence(&mut member, 2 * u64::from(config().election_ticks));
    assert_eq!(answers, ["3: not executed (NoMajority)"]);
}

#[test]
fn a_member_that_drops_entries_is_out_of_service() {
    let mut member = Script::follower();
    for (space, is_out) in [(DiskSpace::Low, false), (DiskSpace::Exhausted, true), (DiskSpace::Enough, false)]
    {
        member.step(Input::DiskSpace(space));
        assert_eq!(member.replica.is_out_of_service(), is_out, "{space:?}");
    }
}
