//! Linearizable reads (ReadIndex) as transcripts. See [`script`] for the notation.

use pontoon_kv::{Entry, NodeId, Term};
use pontoon_replica::{Answer, Input, Message, MessageKind, Output, Request, Role, Ticket};

use crate::script::{NOTHING, Script, command, config, message};

#[test]
fn a_leader_reads_after_a_majority_has_confirmed_it() {
    let mut leader = Script::leader(3);
    assert_eq!(leader.client(1, "GET k"), ["n2 < confirm a", "n3 < confirm a"]);
    assert_eq!(leader.confirm(2, 'a'), ["1: Nil"]);
}

#[test]
fn a_request_for_the_read_index_waits_like_a_read() {
    let mut leader = Script::leader(3);
    assert_eq!(leader.request(1, Request::ReadIndex), ["n2 < confirm a", "n3 < confirm a"]);
    let committed = leader.replica.status().commit;
    assert_eq!(leader.confirm(2, 'a'), [format!("1: read index {}", committed.0)]);
}

#[test]
fn a_follower_asks_for_a_read_index_in_its_term() {
    let mut follower = Script::follower();
    assert_eq!(follower.client(1, "GET k"), ["n2 < read index for a in term 5?"]);
}

#[test]
fn a_read_index_request_counts_toward_the_read_quorum() {
    let mut leader = Script::leader(3);
    assert_eq!(leader.ask_read_index(2, leader.term()), ["n2 < read index for x: 0"]);
    let mut leader = Script::leader(5);
    let round = [2, 3, 4, 5].map(|member| format!("n{member} < confirm a"));
    assert_eq!(leader.ask_read_index(2, leader.term()), round);
    assert_eq!(leader.confirm(4, 'a'), NOTHING);
    assert_eq!(leader.confirm(5, 'a'), ["n2 < read index for x: 0"]);
}

#[test]
fn a_read_index_request_from_another_term_confirms_nothing() {
    for offset in [-1, 1] {
        let mut leader = Script::leader(3);
        let outputs = leader.ask_read_index(2, leader.term().wrapping_add_signed(offset));
        assert_eq!(outputs, ["n2 < confirm a", "n3 < confirm a"]);
    }
}

#[test]
fn a_new_leader_serves_read_indexes_after_its_first_commit() {
    let mut leader = Script::new(config(), 3);
    leader.other_disks_hang = true;
    while leader.replica.status().role != Role::Leader {
        leader.pass(1);
    }
    assert_eq!(leader.ask_read_index(2, leader.term()), NOTHING);
    let outputs = leader.acknowledge(3, 1);
    assert!(outputs.contains(&"n2 < confirm a".to_string()), "{outputs:?}");
}

#[test]
fn a_member_that_may_lack_an_entry_gets_it_with_the_read_index() {
    let mut leader = Script::leader(3);
    leader.client(1, "INCR n");
    leader.acknowledge(2, 1);
    let term = leader.term();
    assert_eq!(leader.ask_read_index(3, term), ["n3 < read index for x: 1", "n3 < append 1+0 commit 1"]);
    leader.acknowledge(3, 1);
    assert_eq!(leader.ask_read_index(3, term), ["n3 < read index for x: 1"]);
}

/// A leader of three. n3 has just confirmed a round, so the round b for a single read asks only n3.
fn leader_that_asks_n3() -> Script {
    let mut leader = Script::leader(3);
    leader.client(1, "GET k");
    leader.confirm(3, 'a');
    assert_eq!(leader.client(2, "GET k"), ["n3 < confirm b"]);
    leader
}

#[test]
fn a_single_read_asks_followers_that_confirmed_in_the_same_tick() {
    let mut leader = leader_that_asks_n3();
    assert_eq!(leader.confirm(3, 'b'), ["2: Nil"]);
    leader.step(Input::Tick);
    assert_eq!(leader.client(3, "GET k"), ["n2 < confirm c", "n3 < confirm c"]);
}

#[test]
fn in_a_group_of_five_a_single_read_asks_two_followers() {
    let mut leader = Script::leader(5);
    leader.client(1, "GET k");
    leader.confirm(3, 'a');
    assert_eq!(leader.confirm(5, 'a'), ["1: Nil"]);
    assert_eq!(leader.client(2, "GET k"), ["n3 < confirm b", "n5 < confirm b"]);
}

#[test]
fn additional_reads_ask_all_followers() {
    let mut leader = leader_that_asks_n3();
    assert_eq!(leader.client(3, "GET k"), ["n2 < confirm c", "n3 < confirm c"]);
    assert_eq!(leader.confirm(2, 'c'), ["2: Nil", "3: Nil"], "a later round confirms earlier ones");
}

#[test]
fn a_slow_follower_delays_a_single_read_for_a_tick_at_most() {
    for event in [Input::Tick, Input::Unreachable(NodeId(3))] {
        let mut leader = leader_that_asks_n3();
        assert!(leader.step(event).contains(&"n2 < confirm b".to_string()));
        assert_eq!(leader.confirm(2, 'b'), ["2: Nil"]);
    }
}

#[test]
fn a_deposed_leader_sends_no_withheld_heartbeats() {
    let mut leader = leader_that_asks_n3();
    let term = leader.term() + 1;
    leader.heartbeat(2, term);
    assert_eq!(leader.step(Input::Tick), NOTHING);
}

#[test]
fn a_time_dependent_read_is_repeated_after_a_new_entry() {
    let mut leader = Script::leader(1);
    leader.step(Input::ReadsBegun(vec![(Ticket(1), u64::MAX)]));
    let undecided = Input::ReadsUndecided(vec![(Ticket(1), command("GET k"))]);
    assert_eq!(leader.step(undecided), ["write 0+1", "apply 1", "1: Nil"]);
}

/// A waiting client is woken while the entry is being applied, and must not miss it.
#[test]
fn a_local_read_waits_only_for_committed_entries() {
    let mut follower = Script::follower();
    follower.applies_nothing = true;
    follower.client(1, "RPUSH k x");
    follower.commit_forwarded();
    assert_eq!(follower.request(2, Request::LocalRead(command("LLEN k"))), NOTHING);
    assert!(follower.catch_up().contains(&"2: 1".to_string()));
}

#[test]
fn additional_rounds_are_paced_and_bounded() {
    for (pause_us, rounds) in [(10, 2), (1_000, 16)] {
        let (mut follower, mut asked) = (Script::follower(), 0);
        for ticket in 1..=30 {
            follower.step(Input::Clock { unix_ms: 0, uptime_us: 10_000_000 + ticket * pause_us });
            asked += follower.client(ticket, "GET k").len();
        }
        assert_eq!(asked, rounds);
    }
}

/// Steps an input, and returns the clock in the read index that a client then gets.
fn clock_of_round(script: &mut Script, input: Input) -> u64 {
    script.replica.step(input);
    let answers = script.replica.outputs().into_iter().flat_map(|output| match output {
        Output::Answer(answers) => answers,
        _ => Vec::new(),
    });
    match &answers.collect::<Vec<_>>()[..] {
        [(_, Answer::ReadIndex { time, .. })] => time.clock.0,
        others => panic!("{others:?}"),
    }
}

#[test]
fn a_slow_round_reports_when_it_reached_the_leader() {
    let mut leader = Script::leader(5);
    let mut follower = Script::follower_among(config(), 5);
    let reached_at = leader.replica.read_time().0;
    follower.request(1, Request::ReadIndex);
    let request = follower.latest(MessageKind::ReadIndex);
    let (from, to) = (NodeId(2), NodeId(1));
    leader.request(1, Request::ReadIndex);
    let context = leader.latest(MessageKind::Heartbeat).context;
    leader.step(Input::Message(Message { from, to, term: Term(leader.term()), ..request.clone() }));
    leader.wait(20);

    leader.confirm(2, 'a');
    let last = Message { context, ..message(MessageKind::HeartbeatResponse, 3, leader.term()) };
    assert_eq!(clock_of_round(&mut leader, Input::Message(last)), reached_at);

    leader.confirm(2, 'b');
    leader.confirm(3, 'b');
    let (term, index) = (request.term, follower.replica.status().commit);
    let response = Message { from, to, term, index, ..leader.latest(MessageKind::ReadIndexResponse) };
    assert!(response.clock.0 > reached_at);
    assert_eq!(clock_of_round(&mut follower, Input::Message(response.clone())), reached_at);

    follower.request(2, Request::ReadIndex);
    let entries = follower.latest(MessageKind::ReadIndex).entries;
    let of_older_leader = Message { entries, origin_ms: 0, ..response };
    assert_eq!(clock_of_round(&mut follower, Input::Message(of_older_leader)), response.clock.0);
}

#[test]
fn a_follower_reads_at_the_time_of_its_read_index() {
    let mut leader = Script::leader(3);
    let entries = vec![Entry { data: "x".into(), ..Entry::default() }];
    let request = Message { entries, ..message(MessageKind::ReadIndex, 2, leader.term()) };
    leader.replica.step(Input::Message(request));
    let Some(Output::Send(mut sent)) = leader.replica.outputs().pop() else { panic!("no response") };
    let time = leader.replica.read_time();
    assert!(time.0 > 0);

    let mut follower = Script::follower();
    follower.step(Input::Message(Message { from: NodeId(2), to: NodeId(1), ..sent.remove(0) }));
    assert_eq!(follower.replica.read_time(), time);
}
