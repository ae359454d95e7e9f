//! Writes don't queue up behind slow ones. See [`script`] for the lines.

mod script;

use pontoon_kv::{Command, Reply};
use pontoon_replica::{Input, Request};
use script::{NOTHING, Script, command, config};

/// Returns an `INCR` that counts as three eighths of the slowest write, but little time.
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
        assert_eq!(answers(&lines, 2), ["not executed (Busy)"]);
        member.catch_up();
        assert_eq!(count(&member), Reply::Bytes("1".into()));
        assert_ne!(member.client(3, "INCR n"), NOTHING);
    }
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
    leader.step(Input::DiskSpace(pontoon_replica::DiskSpace::Low));
    let lines = leader.client(1, "EVAL return(redis.call('INCR','n')) 0");
    assert!(lines.iter().any(|line| line.contains("DISKFULL")), "{lines:?}");
}
