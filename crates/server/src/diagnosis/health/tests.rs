use std::time::Instant;

use pontoon_kv::{Index, NodeId};

use super::*;

pub(crate) fn voters(count: u64) -> Vec<Member> {
    let voter = |id| Member {
        id,
        client: format!("10.0.0.{id}:7001"),
        peer: format!("10.0.0.{id}:8001"),
        ..Member::default()
    };
    (1..=count).map(voter).collect()
}

fn healthy(members: &[Member]) -> replica::Health {
    let member = |member: &Member| replica::MemberHealth {
        node: NodeId(member.id),
        fault: None,
        slowness: None,
        stored: Index(9),
        applied: Some(Index(9)),
        round_trips_us: Vec::new(),
        is_awaited: false,
    };
    replica::Health {
        leader: NodeId(1),
        commit: Index(9),
        failures_survived: (count(members, MemberRole::Voter) - 1) / 2,
        has_quorum: true,
        members: members.iter().map(member).collect(),
        standbys: Vec::new(),
        broken_links: Vec::new(),
    }
}

/// The health report after applying a change to healthy members, the first of which is the leader.
pub(crate) fn health(members: &[Member], change: impl FnOnce(&mut replica::Health)) -> Health {
    let mut judged = healthy(members);
    change(&mut judged);
    convert(&judged, 1, members, &Concerns::default())
}

#[test]
fn a_lone_voter_is_healthy_but_promises_nothing() {
    let text = "healthy: all servers are up, but the cluster needs three voters to survive a failure";
    assert_eq!(health(&voters(1), |_| {}).to_string(), text);
}

#[test]
fn only_a_cluster_that_is_known_to_work_is_healthy() {
    let verdict = |change: fn(&mut replica::Health)| health(&voters(5), change).verdict;
    assert_eq!(verdict(|_| {}), Verdict::Healthy);
    assert_eq!(verdict(|judged| judged.members[4].fault = Some(replica::Fault::Behind)), Verdict::Degraded);
    assert_eq!(verdict(|judged| judged.broken_links.push((NodeId(2), NodeId(3)))), Verdict::Degraded);
    assert_eq!(verdict(|judged| judged.failures_survived = 1), Verdict::Degraded);
    assert_eq!(verdict(|judged| judged.has_quorum = false), Verdict::Unhealthy);
}

#[test]
fn a_slow_server_is_reported_but_does_not_block_restarts() {
    let slowness = replica::Slowness { part: replica::Part::Log, own_us: 90_000, others_us: 900 };
    let health = health(&voters(3), |judged| judged.members[1].slowness = Some(slowness));
    assert!(health.is_healthy() && health.reason.ends_with("; server 2 is slow"), "{health}");
}

#[test]
fn two_learners_are_a_change_and_one_is_a_spare() {
    let verdict = |count| {
        let mut members = voters(count);
        members[3..].iter_mut().for_each(|member| member.role = MemberRole::Learner);
        health(&members, |_| {}).verdict
    };
    assert_eq!([4, 5].map(verdict), [Verdict::Healthy, Verdict::Changing]);
}

#[test]
fn a_lagging_standby_is_reported_but_does_not_block_restarts() {
    for (is_responsive, lag_ms, end) in [
        (true, Some(300), "one more failure"),
        (true, Some(7_000), "; standby 4 is 7 s behind"),
        (true, None, "; standby 4 hasn't caught up yet"),
        (false, Some(0), "; standby 4 is not responding"),
    ] {
        let standby = replica::health::StandbyHealth { node: NodeId(4), is_responsive, lag_ms };
        let health = health(&voters(3), |judged| judged.standbys.push(standby));
        assert!(health.is_healthy() && health.reason.ends_with(end), "{health}");
    }
}

#[test]
fn a_pending_vote_return_is_shown_but_blocks_no_restart() {
    let mut members = voters(4);
    members[2].role = MemberRole::Learner;
    members[2].replaced_by = Some(4);
    let back = health(&members, |_| {});
    assert!(back.reason.ends_with("; server 3 will get its vote back from server 4"), "{back}");
    assert_eq!(
        (back.verdict, back.change),
        (Verdict::Healthy, Some(Change::VoteReturn { server: 3, spare: 4 }))
    );
    let away = health(&members, |judged| judged.members[2].fault = Some(replica::Fault::Silent));
    assert_eq!((away.verdict, away.change), (Verdict::Degraded, None));
}

#[test]
fn a_removal_does_not_list_healthy_voters_as_awaited() {
    let mut members = voters(4);
    members[2].role = MemberRole::Leaving;
    members[3].role = MemberRole::Learner;
    let health = health(&members, |judged| judged.members.iter_mut().for_each(|one| one.is_awaited = true));
    assert_eq!(health.change, Some(Change::Removal { server: 3, awaited: vec![4] }));
}

#[test]
fn a_hung_leader_does_not_report_stale_health() {
    let with = |leader, due| {
        let replica = replica::Status { leader: Some(NodeId(leader)), ..Default::default() };
        is_current(
            &healthy(&voters(3)),
            &crate::Status { replica, core_due: Some(due), ..Default::default() },
        )
    };
    let overdue = Instant::now() - CORE_DELAY_MAX;
    let later = Instant::now() + Duration::from_secs(3600);
    assert_eq!([with(1, later), with(1, overdue), with(2, later)], [true, false, false]);
}

#[test]
fn a_mismatch_never_hides_that_a_stop_is_unsafe() {
    let members = voters(3);
    let concerns = Concerns { suspects: vec![3], ..Concerns::default() };
    let mut judged = healthy(&members);
    assert!(convert(&judged, 1, &members, &concerns).allows_stops());
    judged.members[1].fault = Some(replica::Fault::Silent);
    let health = convert(&judged, 1, &members, &concerns);
    assert!(!health.allows_stops() && health.reason.contains("server 3 differs"), "{health}");
}
