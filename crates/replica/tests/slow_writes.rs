//! Writes don't queue up behind slow ones. See [`script`] for the notation.

use pontoon_kv::{CallId, Command, Levels, NodeId, Proposal, Reply, SessionId, SessionKind};
use pontoon_replica::{Config, DiskSpace, Input, Request};

use crate::script::{NOTHING, Script, command, config, once, write};

/// Returns an `INCR` that counts enough steps to fill a log entry, but takes little time.
fn slow_increment() -> Request {
    let commands = ["INCR n", "SCRIPT FLUSH", "SCRIPT FLUSH", "SCRIPT FLUSH"].map(command);
    Request::Plain(Command::batch(commands))
}

fn count(member: &Script) -> Reply {
    member.machine.read(&command("GET n")).unwrap()
}

fn answers(lines: &[String], ticket: u64) -> Vec<&str> {
    lines.iter().filter_map(|line| Some(line.split_once(&format!(" {ticket}: "))?.1)).collect()
}

#[test]
fn a_write_that_waits_too_long_is_not_executed() {
    for mut member in [Script::leader(1), Script::follower()] {
        let leads = member.replica.status().leader == Some(config().node);
        member.applies_nothing = true;
        member.client(1, "INCR n");
        if !leads {
            member.commit_forwarded();
        }
        member.pass(5);
        assert_eq!(member.client(2, "INCR n"), NOTHING);
        let lines = member.pass(config().request_timeout_ticks);
        assert_eq!(answers(&lines, 2), ["not executed (Busy(ApplyLag))"]);
        member.catch_up();
        assert_eq!(count(&member), Reply::Bytes("1".into()));
        assert_ne!(member.client(3, "INCR n"), NOTHING);
    }
}

#[test]
fn proposed_writes_wait_for_the_end_of_a_long_write() {
    for mut member in [Script::leader(1), Script::follower()] {
        member.applies_nothing = true;
        member.client(1, "INCR n");
        member.client(2, "INCR n");
        if member.replica.status().leader != Some(config().node) {
            member.commit_forwarded();
        }
        member.is_in_long_write = true;
        member.pass(5);
        member.client(3, "INCR n");
        let lines = member.pass(config().request_timeout_ticks);
        assert_eq!(answers(&lines, 3), ["not executed (Busy(LongWrite))"]);
        assert_eq!(member.pass(5 * config().request_timeout_ticks), NOTHING);
        assert_eq!(member.catch_up(), ["1: 1", "2: 2"]);
    }
}

#[test]
fn a_long_write_that_gets_stuck_times_out() {
    let mut leader = Script::leader(1);
    leader.applies_nothing = true;
    leader.client(1, "INCR n");
    leader.is_in_long_write = true;
    assert_eq!(leader.pass(2 * config().request_timeout_ticks), NOTHING);
    leader.is_in_long_write = false;
    assert_eq!(answers(&leader.pass(config().request_timeout_ticks), 1), ["unknown (TimedOut)"]);
}

#[test]
fn an_overdue_write_waits_for_at_most_ten_long_writes() {
    let mut follower = Script::follower();
    follower.client(1, "INCR lost");
    follower.is_in_long_write = true;
    for nonce in 0..10 {
        follower.pass(config().request_timeout_ticks);
        assert_eq!(follower.replica.status().waiting, 1);
        let call = CallId { node: NodeId(2), nonce };
        follower.commit_proposal(Proposal::Open {
            call,
            kind: SessionKind::Client(Default::default()),
            random: 0,
        });
    }
    assert_eq!(follower.replica.status().waiting, 0);
}

#[test]
fn a_stalled_leader_appends_the_writes_of_other_members() {
    let mut leader = Script::leader(3);
    leader.applies_nothing = true;
    leader.client(1, "INCR n");
    leader.pass(10);
    leader.forward(2);
    assert_eq!(leader.last(), 2);
}

#[test]
fn slow_writes_that_time_out_in_the_log_are_skipped() {
    for mut member in [Script::leader(1), Script::follower()] {
        let leads = member.replica.status().leader == Some(config().node);
        member.applies_nothing = true;
        for ticket in 1..=6 {
            member.request(ticket, slow_increment());
        }
        if !leads {
            member.commit_forwarded();
        }
        assert_eq!(member.last(), 6);
        member.pass(config().request_timeout_ticks);
        member.catch_up();
        member.pass(10);
        assert_eq!(count(&member), Reply::Bytes("2".into()));
    }
}

#[test]
fn skipped_writes_run_in_order_if_their_clients_still_wait() {
    let mut leader = Script::leader(1);
    leader.applies_nothing = true;
    for ticket in 1..=6 {
        leader.request(ticket, slow_increment());
    }
    let lines = leader.catch_up();
    for ticket in 1..=6 {
        let reply = format!("{ticket}: Array([Integer({ticket}), Ok, Ok, Ok])");
        assert!(lines.contains(&reply), "{lines:?}");
    }
}

#[test]
fn a_member_tells_the_state_machine_that_disks_are_full() {
    let mut leader = Script::leader(1);
    leader.step(Input::DiskSpace(DiskSpace::Low));
    let lines = leader.client(1, "EVAL return(redis.call('INCR','n')) 0");
    assert!(lines.iter().any(|line| line.contains("DISKFULL")), "{lines:?}");
}

/// Index backfills run in empty entries, which don't report the disk space.
#[test]
fn an_idle_member_logs_each_change_of_disk_space() {
    // The member raises the level itself, as in a new cluster.
    let mut leader =
        Script::at_level(Levels::KNOWN.lowest, Config { levels: Levels::KNOWN, ..config() }, 1, Vec::new());
    leader.step(Input::Members(leader.machine.members().clone()));
    leader.pass(100);
    // The replica learns of the raised feature level from the member records.
    leader.step(Input::Members(leader.machine.members().clone()));
    for space in [DiskSpace::Low, DiskSpace::Enough] {
        let before = leader.machine.applied().index;
        leader.step(Input::DiskSpace(space));
        leader.pass(10);
        assert_eq!(leader.machine.applied().index.0, before.0 + 1, "{space:?}");
    }
}

/// Before each of the follower's attempts, the leader appends two slow writes of its own.
#[test]
fn a_followers_write_is_skipped_only_once() {
    for has_session in [false, true] {
        let mut follower = Script::follower();
        let latest = |follower: &Script| SessionId(follower.replica.status().last.0 << 16);
        follower.request(8, Request::OpenSession { random: 0, owner: Default::default() });
        follower.commit_forwarded();
        let own = latest(&follower);
        let call = CallId { node: NodeId(2), nonce: 1 };
        follower.commit_proposal(Proposal::Open { call, kind: SessionKind::Server, random: 0 });
        let leaders = latest(&follower);
        let Request::Plain(slow) = slow_increment() else { unreachable!() };
        follower.request(1, if has_session { once(own, 1, slow.clone()) } else { slow_increment() });
        follower.client(2, "INCR quick");
        let mut lines = Vec::new();
        for seqs in [[1, 2], [3, 4]] {
            for seq in seqs {
                follower.commit_proposal(write(leaders, seq, slow.clone()));
            }
            lines.extend(follower.commit_forwarded());
        }
        assert!(lines.contains(&"1: Array([Integer(5), Ok, Ok, Ok])".to_string()), "{lines:?}");
        // The slow write has filled its entry, and the quick one is behind it.
        lines.extend(follower.commit_forwarded());
        assert!(lines.contains(&"2: 1".to_string()), "{lines:?}");
    }
}

#[test]
fn a_second_attempt_adds_little_slow_work_to_the_log() {
    let mut follower = Script::follower();
    for ticket in 1..=9 {
        follower.request(ticket, slow_increment());
    }
    for executed in ["2", "3", "4"] {
        follower.commit_forwarded();
        assert_eq!(count(&follower), Reply::Bytes(executed.into()));
    }
}

#[test]
fn a_change_of_settings_gets_through_a_stalled_replica() {
    let mut member = Script::leader(1);
    member.applies_nothing = true;
    member.client(1, "INCR n");
    member.pass(config().request_timeout_ticks);
    let settings = vec![("write-steps-max".into(), "8000000".into())];
    let change = Request::Change(pontoon_kv::Change::Set { settings });
    member.replica.step(Input::Request(pontoon_replica::Ticket(2), Default::default(), change));
    member.pass(2 * config().request_timeout_ticks);
    member.catch_up();
    assert_eq!(member.machine.limits().write_steps_max, 8_000_000);
}
