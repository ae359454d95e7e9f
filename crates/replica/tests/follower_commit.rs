//! A follower commits by itself, and reads wait for that. See [`script`](crate::script) for the
//! notation. The rules are numbered as in `docs/internals/decisions/follower-commit.md`.

use std::sync::Arc;

use pontoon_kv::{Change, ClusterTime, Entry, FeatureLevel, Index, Members, Term};
use pontoon_replica::{Input, Message, MessageKind, Request};

use crate::script::{NOTHING, Script, command, config, empty_entry, message};

/// The term of [`Script::follower`].
const TERM: u64 = 5;

fn with_level(mut member: Script, level: FeatureLevel) -> Script {
    let mut members = Members::default();
    members.limits.level = level;
    member.step(Input::Members(Arc::new(members)));
    member
}

fn leader(members: u64) -> Script {
    with_level(Script::leader(members), FeatureLevel::first_with(|rules| rules.follower_commit))
}

/// A leader of three that has announced entry 1 to n2. Nobody has acknowledged it.
fn announcing_leader() -> Script {
    let mut leader = leader(3);
    assert_eq!(announcements(leader.forward(2)), ["n2 < synced 1"]);
    leader
}

fn announcements(lines: Vec<String>) -> Vec<String> {
    lines.into_iter().filter(|line| line.contains("synced") || line.contains("floor")).collect()
}

/// Leaves out the appends with which a leader follows up heartbeat responses.
fn without_appends(lines: Vec<String>) -> Vec<String> {
    lines.into_iter().filter(|line| !line.contains("append")).collect()
}

fn announce(follower: &mut Script, term: u64, index: u64) -> Vec<String> {
    let index = follower.index(index);
    follower.step(Input::Message(Message { index, ..message(MessageKind::Synced, 2, term) }))
}

fn first_append_of_next_term(follower: &Script) -> Input {
    let entries = vec![empty_entry(follower.index(1).0, TERM + 1, ClusterTime(0))];
    let append = message(MessageKind::Append, 2, TERM + 1);
    Input::Message(Message { index: follower.index(0), log_term: Term(TERM), entries, ..append })
}

/// Adds a follower's report that its disk has n1's log up to `synced`.
fn with_report(leader: &Script, message: Message, synced: u64) -> Input {
    Input::Message(Message { index: leader.index(synced), log_term: Term(leader.term()), ..message })
}

/// A follower confirms the round with this letter, or answers an ordinary heartbeat.
fn report(leader: &mut Script, from: u64, round: Option<char>, synced: u64) -> Vec<String> {
    let context = round.map(|round| leader.round_name(round)).unwrap_or_default();
    let response = Message { context, ..message(MessageKind::HeartbeatResponse, from, leader.term()) };
    without_appends(leader.step(with_report(leader, response, synced)))
}

fn ask(leader: &mut Script, from: u64, synced: u64, stuck_at: Index) -> Vec<String> {
    let entries = vec![Entry { data: "x".into(), ..Entry::default() }];
    let request = message(MessageKind::ReadIndex, from, leader.term());
    leader.step(with_report(leader, Message { entries, read_floor: stuck_at, ..request }, synced))
}

/// The leader answers n1's request with the read index 0.
fn answer(follower: &mut Script, request: &Message, read_floor: Index) -> Vec<String> {
    let response = message(MessageKind::ReadIndexResponse, request.to.0, request.term.0);
    let (index, entries) = (follower.index(0), request.entries.clone());
    follower.step(Input::Message(Message { index, entries, read_floor, ..response }))
}

/// Reads on a follower, which gets the floor 1.
fn read_with_floor(follower: &mut Script) -> Vec<String> {
    follower.client(1, "GET k");
    let (request, floor) = (follower.latest(MessageKind::ReadIndex), follower.index(1));
    answer(follower, &request, floor)
}

#[test]
fn rule_1_a_leader_announces_only_what_it_has_synced() {
    let mut leader = leader(3);
    leader.disk_hangs = true;
    assert_eq!(announcements(leader.forward(2)), NOTHING);
    assert_eq!(leader.finish_writes(1), ["n2 < synced 1"]);
}

#[test]
fn rule_2_a_follower_commits_only_what_both_have_synced() {
    let mut follower = Script::follower();
    follower.disk_hangs = true;
    (1..=3).for_each(|index| drop(follower.append(index, 1, 0)));
    assert_eq!(announce(&mut follower, TERM, 2), NOTHING);
    assert_eq!(follower.finish_writes(1), ["apply 1", "n2 < acknowledge 1"]);
    assert_eq!(follower.finish_writes(2), ["apply 2", "n2 < acknowledge 2", "n2 < acknowledge 3"]);
    assert_eq!(announce(&mut follower, TERM, 3), ["apply 3"]);
}

#[test]
fn rule_2_a_replaced_entry_does_not_vouch_for_its_replacement() {
    let mut follower = Script::follower();
    follower.append(1, 1, 0);
    follower.disk_hangs = true;
    follower.replica.step(first_append_of_next_term(&follower));
    assert_eq!(announce(&mut follower, TERM + 1, 1), ["write 0+1"]);
    assert_eq!(follower.finish_writes(1), ["apply 1", "n2 < acknowledge 1"]);
}

#[test]
fn rule_3_an_announcement_counts_only_in_its_term() {
    for term in [TERM - 1, TERM + 1] {
        let mut follower = Script::follower();
        follower.append(1, 1, 0);
        assert_eq!(announce(&mut follower, term, 1), NOTHING);
    }
    let mut follower = Script::follower();
    announce(&mut follower, TERM, 1);
    let append = first_append_of_next_term(&follower);
    assert_eq!(follower.step(append), ["write 0+1", "n2 < acknowledge 1"]);
}

#[test]
fn rule_3_a_follower_commits_no_entry_of_an_earlier_term() {
    let mut follower = Script::follower();
    follower.append(1, 1, 0);
    follower.heartbeat(2, TERM + 1);
    assert_eq!(announce(&mut follower, TERM + 1, 1), NOTHING);
}

#[test]
fn rule_4_a_leader_announces_only_to_a_follower_that_completes_a_quorum() {
    assert_eq!(announcements(leader(5).forward(2)), NOTHING);
    assert_eq!(announcements(leader(3).forward(4)), NOTHING, "n4 isn't a voter");
}

#[test]
fn rule_5_a_leaders_read_waits_for_an_announced_entry() {
    let mut leader = announcing_leader();
    leader.client(1, "GET k");
    assert_eq!(report(&mut leader, 3, Some('a'), 0), NOTHING);
    assert_eq!(without_appends(leader.acknowledge(3, 1)), ["apply 1", "1: Nil"]);
}

#[test]
fn rule_5_a_read_index_for_another_follower_has_a_floor() {
    let mut leader = announcing_leader();
    assert_eq!(ask(&mut leader, 2, 0, Index(0)), ["n2 < read index for x: 0"]);
    assert_eq!(ask(&mut leader, 3, 0, Index(0)), ["n3 < read index for x: 0, floor 1"]);
    assert_eq!(ask(&mut leader, 2, 0, Index(0)), ["n2 < read index for x: 0, floor 1"], "n3 may commit now");
}

#[test]
fn rule_5_a_followers_read_waits_for_its_floor() {
    let mut follower = Script::follower();
    follower.disk_hangs = true;
    follower.append(1, 1, 0);
    assert_eq!(read_with_floor(&mut follower), NOTHING);
    assert_eq!(follower.finish_writes(1), ["apply 1", "n2 < acknowledge 1", "1: Nil"]);
}

#[test]
fn rule_5_an_announcement_of_a_later_term_does_not_erase_a_leaders_floor() {
    let mut leader = announcing_leader();
    let next_term = leader.term() + 1;
    announce(&mut leader, next_term, 9);
    assert_eq!(ask(&mut leader, 3, 0, Index(0)), ["n3 < read index for x: 0, floor 1"]);
}

#[test]
fn rule_5_a_local_read_waits_for_the_floor_of_the_round_that_it_reuses() {
    let mut leader = announcing_leader();
    leader.client(1, "GET k");
    leader.applies_nothing = true;
    report(&mut leader, 2, Some('a'), 1);
    assert_eq!(leader.request(2, Request::RecentRead(command("GET k"))), NOTHING);
    assert!(leader.catch_up().contains(&"2: Nil".to_string()));
}

#[test]
fn rule_6_nothing_is_announced_below_its_feature_level() {
    for level in FeatureLevel::all().filter(|level| !level.rules().follower_commit) {
        let mut leader = with_level(Script::leader(3), level);
        assert_eq!(announcements(leader.forward(2)), NOTHING);
        assert_eq!(ask(&mut leader, 3, 0, Index(0)), ["n3 < read index for x: 0"]);
    }
}

/// An older binary reports nothing, but its previous process may have committed the entry.
#[test]
fn rule_6_a_response_without_a_report_lowers_no_floor() {
    let mut leader = announcing_leader();
    leader.client(1, "GET k");
    assert_eq!(without_appends(leader.confirm(2, 'a')), NOTHING);
    assert_eq!(leader.ask_read_index(2, leader.term()), ["n2 < read index for x: 0, floor 1"]);
}

#[test]
fn a_leaders_own_write_is_announced_only_to_listeners() {
    let mut leader = leader(3);
    let response = message(MessageKind::HeartbeatResponse, 3, leader.term());
    leader.step(Input::Message(Message { listens: true, ..response }));
    assert_eq!(announcements(leader.client(1, "INCR n")), ["n3 < synced 1"]);
}

#[test]
fn nothing_is_announced_to_a_listener_that_has_fallen_silent() {
    let mut leader = leader(3);
    let response = message(MessageKind::HeartbeatResponse, 3, leader.term());
    leader.step(Input::Message(Message { listens: true, ..response }));
    for _ in 0..=2 * config().election_ticks {
        leader.step(Input::Tick);
        leader.acknowledge(2, leader.last());
    }
    let lines = leader.client(1, "INCR n");
    assert!(lines.iter().any(|line| line.starts_with("n2 < append")), "{lines:?}");
    assert_eq!(announcements(lines), NOTHING);
}

#[test]
fn a_follower_leaves_the_commit_of_its_own_settings_to_the_leader() {
    let mut follower = Script::follower();
    follower.request(1, Request::Change(Change::Set { settings: Vec::new() }));
    follower.append(1, 1, 0);
    assert_eq!(announce(&mut follower, TERM, 1), NOTHING);
    assert!(follower.append(2, 1, 1).contains(&"apply 1".to_string()));
}

#[test]
fn an_announcement_replaces_the_commit_notice_unless_the_follower_is_slow() {
    assert_eq!(announcing_leader().acknowledge(2, 1), ["apply 1"]);
    assert_eq!(announcing_leader().acknowledge(3, 1), ["apply 1", "n2 < append 1+0 commit 1"]);
}

#[test]
fn a_follower_reports_the_last_entry_on_its_disk() {
    let mut follower = Script::follower();
    follower.append(1, 1, 0);
    follower.disk_hangs = true;
    follower.append(2, 1, 2);
    follower.heartbeat(2, TERM);
    follower.client(1, "GET k");
    for kind in [MessageKind::HeartbeatResponse, MessageKind::ReadIndex] {
        let Message { index, log_term, .. } = follower.latest(kind);
        assert_eq!((index, log_term), (follower.index(1), Term(TERM)), "{kind:?}");
    }
}

#[test]
fn a_leader_reads_while_both_followers_disks_hang() {
    let mut leader = announcing_leader();
    for (ticket, round) in [(1, 'a'), (2, 'b')] {
        let asked = leader.client(ticket, "GET k");
        assert!(asked.contains(&format!("n2 < confirm {round}")), "only n2 can lower the floor: {asked:?}");
        assert_eq!(report(&mut leader, 3, Some(round), 0), NOTHING);
        assert_eq!(report(&mut leader, 2, Some(round), 0), [format!("{ticket}: Nil")]);
    }
}

/// The follower's write may complete right after its report, and it may then reply to a client.
#[test]
fn a_report_lowers_the_floor_only_for_the_reads_of_its_round() {
    let mut leader = announcing_leader();
    leader.client(1, "GET k");
    assert_eq!(report(&mut leader, 2, Some('a'), 0), ["1: Nil"]);
    leader.step(Input::Tick);
    leader.client(2, "GET k");
    assert_eq!(report(&mut leader, 3, Some('b'), 0), NOTHING);
    assert_eq!(report(&mut leader, 2, Some('a'), 0), NOTHING);
    assert_eq!(report(&mut leader, 2, None, 0), NOTHING);
    assert_eq!(report(&mut leader, 2, Some('b'), 1), ["apply 1", "2: Nil"]);
}

#[test]
fn a_report_replaces_a_lost_acknowledgement_only_for_an_entry_of_this_term() {
    let mut leader = announcing_leader();
    let response = message(MessageKind::HeartbeatResponse, 2, leader.term());
    let stale = Message { index: leader.index(1), log_term: Term(leader.term() - 1), ..response };
    assert_eq!(without_appends(leader.step(Input::Message(stale))), NOTHING);
    assert_eq!(ask(&mut leader, 2, 1, Index(0)), ["apply 1", "n2 < read index for x: 1"]);
}

#[test]
fn a_lowered_floor_lets_no_read_overtake_an_earlier_one() {
    let mut leader = announcing_leader();
    leader.client(1, "GET k");
    leader.client(2, "GET k");
    assert_eq!(report(&mut leader, 2, Some('b'), 0), ["1: Nil", "2: Nil"]);

    let mut leader = announcing_leader();
    leader.applies_nothing = true;
    leader.client(1, "GET k");
    leader.client(2, "GET k");
    report(&mut leader, 3, Some('a'), 0);
    leader.acknowledge(3, 1);
    assert_eq!(report(&mut leader, 2, Some('b'), 0), NOTHING, "the first read waits for entry 1");
    let answers: Vec<_> = leader.catch_up().into_iter().filter(|line| line.contains("Nil")).collect();
    assert_eq!(answers, ["1: Nil", "2: Nil"]);
}

#[test]
fn a_follower_that_is_stuck_at_a_floor_asks_for_a_read_index_without_one() {
    let mut follower = Script::follower();
    follower.disk_hangs = true;
    follower.append(1, 1, 0);
    read_with_floor(&mut follower);
    assert_eq!(follower.step(Input::Tick), NOTHING);
    assert_eq!(follower.step(Input::Tick), ["n2 < read index for b in term 5?, floor 1"]);
    let request = follower.latest(MessageKind::ReadIndex);
    assert_eq!(follower.client(2, "GET k"), NOTHING, "its answer could overtake the first");
    assert_eq!(
        answer(&mut follower, &request, Index(0)),
        ["1: Nil", "n2 < read index for c in term 5?, floor 1"]
    );
}

#[test]
fn a_leader_lowers_the_floor_for_a_follower_that_is_stuck() {
    let mut leader = announcing_leader();
    let stuck_at = leader.index(1);
    assert_eq!(ask(&mut leader, 3, 0, stuck_at), ["n2 < confirm a", "n3 < confirm a"]);
    assert_eq!(report(&mut leader, 3, Some('a'), 0), NOTHING);
    assert_eq!(report(&mut leader, 2, Some('a'), 0), ["n3 < read index for x: 0"]);
}

#[test]
fn reads_ask_the_next_leader_if_its_log_may_end_before_their_floor() {
    let mut follower = Script::follower();
    // This read also waits for a write of its key, so it's held once it has a read index.
    follower.client(9, "SET k v");
    read_with_floor(&mut follower);
    follower.heartbeat(3, TERM + 1);
    let request = follower.latest(MessageKind::ReadIndex);
    assert_eq!((request.to.0, request.read_floor), (3, Index(0)));
    answer(&mut follower, &request, Index(0));
    assert!(follower.wait(250).contains(&"1: Nil".to_string()));
}
