//! A write that keeps failing gets only a small share of the time.

use pontoon_kv::{CommandError, FeatureLevel, Limits, Reply};

use crate::common::Group;

const STEPS_MAX: u32 = 1 << 17;

/// Rewrites a key once per job in the queue's backlog, at about 130 steps each.
fn poll(group: &mut Group, queue: &str) -> Reply {
    let script = "local job = ('j'):rep(50000) \
        for i = 1, redis.call('GET', KEYS[1]) or 0 do redis.call('SET', 'job', job) end return redis.call('INCR', 'polls')";
    group.run(&format!("EVAL \"{script}\" 1 {queue} {}", group.clock))
}

fn with_backlog(mut group: Group) -> Group {
    group.set_limits(Limits { write_steps_max: STEPS_MAX, ..Limits::DEFAULT });
    group.run("SET stuck 1500");
    for _ in 0..2 {
        assert_eq!(poll(&mut group, "stuck"), CommandError::TOO_MANY_STEPS.into());
    }
    group
}

#[test]
fn endless_polling_takes_less_than_a_tenth_of_the_time() {
    for queues in [1, 4] {
        let mut group = with_backlog(Group::new());
        for queue in 0..queues {
            group.run(&format!("SET {queue} 1500"));
            (0..2).for_each(|_| drop(poll(&mut group, &queue.to_string())));
        }
        let (began, steps_before) = (group.clock, group.machine.steps());
        for round in 0..2000 {
            assert!(matches!(poll(&mut group, &(round % queues).to_string()), Reply::Error(_)));
            group.clock += 10;
        }
        let (steps, us) = (group.machine.steps() - steps_before, (group.clock - began) * 1000);
        assert!(steps < us / 10, "{steps} steps in {us} microseconds");
        assert_eq!(group.read("EXISTS polls job"), Reply::Integer(0));
    }
}

#[test]
fn a_poll_works_again_once_its_backlog_is_gone() {
    let mut group = with_backlog(Group::new());
    assert_eq!(poll(&mut group, "stuck"), CommandError::SUSPENDED.into());
    assert_eq!(poll(&mut group, "other"), Reply::Integer(1));
    assert_eq!(group.run("RENAMENX stuck aside"), Reply::Integer(1));
    group.restart();
    assert_eq!(poll(&mut group, "stuck"), CommandError::SUSPENDED.into());
    group.idle(100);
    assert_eq!([(); 2].map(|()| poll(&mut group, "stuck")), [2, 3].map(Reply::Integer));
    // This is too much for a trial, but fits the budget.
    group.run("SET stuck 300");
    assert_eq!(poll(&mut group, "stuck"), CommandError::SUSPENDED.into());
    group.idle(5000);
    assert_eq!(poll(&mut group, "stuck"), Reply::Integer(4));
    // One success doesn't make up for the earlier failures.
    group.run("SET stuck 1500");
    poll(&mut group, "stuck");
    assert_eq!(poll(&mut group, "stuck"), CommandError::SUSPENDED.into());
}

#[test]
fn raising_a_limit_lifts_the_suspension() {
    let mut group = with_backlog(Group::new());
    group.set_limits(Limits { write_steps_max: 8 * STEPS_MAX, ..Limits::DEFAULT });
    assert_eq!(poll(&mut group, "stuck"), Reply::Integer(1));
}

#[test]
fn changing_the_key_does_not_escape_the_penalty() {
    let mut group = with_backlog(Group::new());
    for queue in 0..20 {
        group.run(&format!("SET {queue} 1500"));
        let expected = if queue < 9 { CommandError::TOO_MANY_STEPS } else { CommandError::SUSPENDED };
        assert_eq!(poll(&mut group, &queue.to_string()), expected.into(), "queue {queue}");
    }
    assert_eq!(poll(&mut group, "healthy"), Reply::Integer(1));
}

#[test]
fn level_1_has_no_penalties() {
    let mut group = with_backlog(Group::at_level(FeatureLevel::FIRST));
    assert_eq!(poll(&mut group, "stuck"), CommandError::TOO_MANY_STEPS.into());
}
