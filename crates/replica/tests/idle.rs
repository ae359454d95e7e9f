//! An idle member sleeps through most ticks, but misses no timeout.

use pontoon_kv::{ClusterTime, Command, NodeId};
use pontoon_replica::{Config, Fault, Input, Message, MessageKind, Request, Role};

use crate::script::{Script, command, config};

const SECOND: u64 = 40;

fn idle(mut member: Script) -> Script {
    member.pass(SECOND);
    assert!(wakeups(&mut member, SECOND) < SECOND / 2);
    member
}

/// Passes this many ticks, and counts those that can't be deferred.
fn wakeups(member: &mut Script, ticks: u64) -> u64 {
    let needs_tick = |_: &u64| {
        let is_needed = member.replica.deferrable_ticks() == 0;
        member.pass(1);
        is_needed
    };
    (0..ticks).filter(needs_tick).count() as u64
}

/// Counts a leader's heartbeats to one follower in the next eight ticks.
fn heartbeats(leader: &mut Script) -> usize {
    leader.pass_in_silence(8).iter().filter(|line| *line == "n2 < heartbeat").count()
}

/// Sleeps in silence for as long as the member allows. Returns the number of ticks after which a
/// driver sees the condition.
fn ticks_until(member: &mut Script, is_met: impl Fn(&Script) -> bool) -> u64 {
    let mut ticks = 0;
    while !is_met(member) {
        let slept = u64::from(member.replica.deferrable_ticks()) + 1;
        member.pass_in_silence(slept);
        ticks += slept;
        assert!(ticks < 10 * SECOND, "the condition is never met");
    }
    ticks
}

#[test]
fn a_leader_sends_half_as_many_heartbeats_while_it_is_idle() {
    assert_eq!(heartbeats(&mut idle(Script::leader(3))), 2);
    let mut busy = idle(Script::leader(3));
    busy.request(1, Request::LocalRead(command("GET k")));
    assert_eq!(heartbeats(&mut busy), 4);
}

#[test]
fn a_client_wakes_a_member_but_a_proxys_heartbeat_does_not() {
    for mut member in [Script::leader(3), Script::follower()].map(idle) {
        member.request(1, Request::LocalRead(Command::barrier()));
        assert!(wakeups(&mut member, 10) < 5);
        member.request(2, Request::LocalRead(command("GET k")));
        assert_eq!(wakeups(&mut member, 10), 10);
    }
}

#[test]
fn a_followers_read_wakes_the_leader_but_its_proxys_heartbeat_does_not() {
    for (read, is_awake) in [(Command::barrier(), false), (command("GET k"), true)] {
        let mut leader = idle(Script::leader(3));
        let mut follower = Script::follower();
        follower.request(1, Request::Plain(read));
        let request = follower.latest(MessageKind::ReadIndex);
        let term = leader.replica.status().term;
        leader.step(Input::Message(Message { from: NodeId(2), to: NodeId(1), term, ..request }));
        assert_eq!(wakeups(&mut leader, 10) == 10, is_awake);
    }
}

#[test]
fn a_leader_is_awake_when_a_key_expires() {
    let mut leader = idle(Script::leader(3));
    let index = leader.replica.status().applied;
    let next_work = Some(ClusterTime(leader.replica.read_time().0 + 2_000));
    let outcomes = Vec::new();
    leader.step(Input::Applied { index, outcomes, next_work, has_overdue_keys: false, slow_steps: 0 });
    assert!(wakeups(&mut leader, 2 * SECOND - 10) < SECOND + 10);
    assert_eq!((wakeups(&mut leader, 10), leader.last()), (10, 1));
}

#[test]
fn an_idle_follower_campaigns_as_early_as_a_busy_one() {
    for seed in 0..20 {
        let follower = || Script::follower_with(Config { seed, ..config() });
        let campaigns = |member: &Script| member.replica.status().role == Role::Candidate;
        let mut sleeping = idle(follower());
        sleeping.pass(seed);
        assert_eq!(ticks_until(&mut sleeping, campaigns), ticks_until(&mut follower(), campaigns));
    }
}

#[test]
fn an_idle_leader_notices_silence_within_two_election_timeouts() {
    for phase in 0..9 {
        let mut leader = idle(Script::leader(3));
        leader.pass(phase);
        let is_alarmed = |leader: &Script| {
            leader.replica.health().is_none_or(|health| health.members[1].fault == Some(Fault::Silent))
        };
        assert!(ticks_until(&mut leader, is_alarmed) <= 2 * u64::from(config().election_ticks));
    }
}
