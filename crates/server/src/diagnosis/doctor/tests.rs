use super::*;
use crate::diagnosis::history::tests::{frames, sample};

fn causes(frames: &[Arc<Frame>]) -> Vec<(&'static str, Option<u64>)> {
    examine(1, frames, None).into_iter().map(|problem| (problem.cause, problem.server)).collect()
}

/// The sentence and the command of each problem.
fn advice(frames: &[Arc<Frame>]) -> Vec<String> {
    let line = |problem: Problem| format!("{} $ {}", problem.sentence, problem.command);
    examine(1, frames, None).into_iter().map(line).collect()
}

#[test]
fn each_fault_is_named_with_its_server_and_no_other() {
    type Fault = fn(&mut Sample);
    let faults: [(&str, Fault); 11] = [
        ("low-memory-limit", |sample| {
            (sample.usable_memory_bytes, sample.needed_memory_bytes) = (1 << 30, 2 << 30)
        }),
        ("slow-disk", |sample| sample.fsync_us = Some(40_000)),
        ("little-memory", |sample| (sample.disk_reads, sample.state_bytes) = (900, 1 << 30)),
        ("little-processor-time", |sample| (sample.late_us, sample.round_trip_us) = (90_000, 200_000)),
        ("slow-link", |sample| sample.round_trip_us = 200_000),
        ("write-stalls", |sample| sample.apply_wait_us = 900_000),
        ("wrong-clock", |sample| sample.clock_offset_ms = -5_000),
        ("damaged-keys", |sample| sample.damaged_keys = 2),
        ("filling-disk", |sample| sample.is_disk_full = true),
        ("filling-disk", |sample| sample.disk_free_bytes = 4 << 30),
        ("expiring-certificate", |sample| sample.certificate_left_s = Some(13 * DAY_S)),
    ];
    for (cause, fault) in faults {
        assert_eq!(causes(&frames(10, |_, frame| fault(sample(frame, 2)))), [(cause, Some(2))]);
    }
    assert_eq!(causes(&frames(10, |_, frame| drop(frame.members.insert(2, None)))), [("silent", Some(2))]);
}

#[test]
fn a_split_hangs_if_it_holds_writes_for_seconds() {
    let cut_from =
        |first| frames(10, |number, frame| sample(frame, 1).cut_at = (number >= first).then_some(8192));
    assert_eq!(causes(&cut_from(8)), []);
    assert_eq!(causes(&cut_from(2)), [("hanging-split", None)]);
}

#[test]
fn a_few_bad_seconds_are_no_problem() {
    let frames = frames(900, |number, frame| {
        let sample = sample(frame, 2);
        (sample.disk_reads, sample.certificate_left_s) = (900, Some(14 * DAY_S));
        if number % 5 != 0 {
            (sample.fsync_us, sample.late_us, sample.apply_wait_us) = (Some(900_000), 900_000, 900_000);
        }
    });
    assert_eq!(causes(&frames), []);
    assert_eq!(causes(&[]), []);
}

#[test]
fn a_past_problem_is_named_with_its_age() {
    let frames = frames(190, |number, frame| sample(frame, 3).fsync_us = (number < 10).then_some(40_000));
    let [problem] = &examine(1, &frames, None)[..] else { panic!("one problem") };
    assert_eq!(problem.sentence, "Server 3 has a slow disk: an fsync takes 40 ms (last seen 3 min ago).");
    assert!(problem.is_past);
}

#[test]
fn a_server_finds_that_its_own_clock_is_the_wrong_one() {
    let frames =
        frames(1, |_, frame| (2..=3).for_each(|other| sample(frame, other).clock_offset_ms = -60_000));
    let sentences: Vec<_> = examine(1, &frames, None).into_iter().map(|problem| problem.sentence).collect();
    assert_eq!(sentences, ["The clock of server 1 is 60 s ahead of the others."]);
}

#[test]
fn a_disk_is_named_an_hour_before_it_is_full() {
    let filling = |mebibytes_per_s: u64| {
        let used_bytes = |number| (u64::from(number) * mebibytes_per_s) << 20;
        causes(&frames(700, |number, frame| sample(frame, 3).disk_free_bytes -= used_bytes(number)))
    };
    assert_eq!((filling(5), filling(20)), (vec![], vec![("filling-disk", Some(3))]));
}

#[test]
fn problems_of_the_whole_cluster_name_no_server() {
    let with = |leadership: fn(u64) -> Option<Leadership>| {
        causes(&frames(10, |number, frame| sample(frame, 1).leadership = leadership(number.into())))
    };
    assert_eq!(with(|_| None), [("no-leader", None)]);
    assert_eq!(with(|term| Some(Leadership { term, ..Leadership::default() })), [("elections", None)]);
    assert_eq!(
        with(|number| Some(Leadership { term: number / 3, ..Leadership::default() })),
        [("elected", Some(1))]
    );
    let ahead = with(|_| Some(Leadership { clock_ahead_ms: 10_000, ..Leadership::default() }));
    assert_eq!(ahead, [("time-ahead", None)]);
}

#[test]
fn a_backup_is_due_after_26_hours() {
    let old = frames(1, |_, frame| sample(frame, 1).uptime_s = 2 * DAY_S);
    let count = |backup_age_s| examine(1, &old, backup_age_s).len();
    assert_eq!([None, Some(DAY_S), Some(2 * DAY_S)].map(count), [1, 0, 1]);
}

#[test]
fn a_follower_that_lags_or_misses_the_leader_is_named() {
    let with = |lag_ms: &[(u64, u64)]| {
        let leadership = Leadership { lag_ms: lag_ms.iter().copied().collect(), ..Leadership::default() };
        advice(&frames(10, |_, frame| sample(frame, 1).leadership = Some(leadership.clone())))
    };
    assert_eq!(
        with(&[(2, 0), (3, 40_000)]),
        [
            "Server 3 is 40 s behind: its clients wait until it has caught up. $ pontoon wait --timeout 10m --servers 10.0.0.1:7001"
        ]
    );
    assert_eq!(
        with(&[(2, 0)]),
        ["Server 3 runs, but server 1, which leads, gets no answer from it. $ ping 10.0.0.1"]
    );
}

#[test]
fn a_server_that_has_caught_up_is_no_longer_behind() {
    let frames = frames(40, |number, frame| {
        let lag_ms = [(2, 0), (3, if number < 10 { 40_000 } else { 0 })].into();
        sample(frame, 1).leadership = Some(Leadership { lag_ms, ..Leadership::default() });
    });
    assert_eq!([3, 10, 40].map(|count| servers_behind(1, &frames[..count])), [vec![], vec![3], vec![]]);
}

#[test]
fn a_member_that_receives_its_first_snapshot_is_no_problem() {
    let frames = frames(60, |_, frame| {
        frame.members.insert(4, None);
        sample(frame, 1).leadership.as_mut().unwrap().lag_ms = [(2, 0), (3, 0), (4, 900_000)].into();
    });
    assert_eq!(causes(&frames), []);
}

#[test]
fn an_isolated_server_advises_no_replacement_of_the_others() {
    let advice = advice(&frames(10, |_, frame| {
        sample(frame, 1).leadership = None;
        frame.members.extend([(2, None), (3, None)]);
    }));
    assert!(advice[0].starts_with("Server 1 finds no leader, and misses server 2, 3"), "{advice:?}");
    assert!(advice[0].ends_with("$ pontoon recover --help"), "{advice:?}");
    assert!(advice[1].starts_with("Server 2 doesn't answer server 1: start it, or check the network."));
}

#[test]
fn of_two_clocks_neither_is_called_the_others() {
    let advice = advice(&frames(1, |_, frame| {
        frame.members.remove(&3);
        sample(frame, 2).clock_offset_ms = 60_000;
    }));
    assert!(advice[0].starts_with("The clock of server 1 is 60 s behind that of server 2."), "{advice:?}");
}

#[test]
fn one_large_file_is_no_trend_of_a_disk() {
    let after = |second: u32| {
        causes(&frames(700, |number, frame| {
            sample(frame, 3).disk_free_bytes -= u64::from(number.saturating_sub(second).min(60)) << 29;
        }))
    };
    assert_eq!([0, 320, 630].map(after), [[], [], []]);
}

#[test]
fn a_rolling_restart_and_old_elections_are_no_current_problem() {
    let are_past = |seconds, servers: u64| {
        let frames = frames(seconds, |number, frame| {
            sample(frame, 1).leadership.as_mut().unwrap().term = number.min(5).into();
            frame
                .members
                .extend((4..=servers).map(|server| (server, Some(Sample { server, ..Sample::default() }))));
        });
        examine(1, &frames, None).into_iter().map(|problem| problem.is_past).collect::<Vec<_>>()
    };
    assert_eq!([are_past(10, 5), are_past(10, 3), are_past(400, 3)], [vec![true], vec![false], vec![true]]);
}

#[test]
fn an_expired_certificate_is_called_expired() {
    let with =
        |left_s| advice(&frames(1, |_, frame| sample(frame, 2).certificate_left_s = Some(left_s))).concat();
    assert!(with(0).contains("has expired") && with(DAY_S / 2).contains("expires in 12 hours"));
}

#[test]
fn crashes_are_counted_for_fifteen_minutes() {
    let with = |uptime_s: fn(u64) -> u64, follows_crash| {
        advice(&frames(100, |number, frame| {
            let sample = sample(frame, 2);
            sample.uptime_s = uptime_s(number.into());
            sample.follows_crash = follows_crash;
        }))
        .concat()
    };
    assert!(
        with(|s| s % 40, true)
            .starts_with("Server 2 crashed or was killed 3 times, and started again 19 s ago")
    );
    assert_eq!([with(|s| s % 40, false), with(|s| s + 850, true)], ["", ""]);
}

#[test]
fn advice_has_the_commands_of_the_platform() {
    let on = |platform| {
        let frames = frames(10, |_, frame| {
            (1..=3).for_each(|server| sample(frame, server).platform = platform);
            frame.members.insert(3, None);
            let sample = sample(frame, 2);
            sample.address = "pontoon-1.pontoon-servers:7001".into();
            sample.follows_crash = true;
        });
        examine(1, &frames, None).into_iter().map(|problem| problem.command).collect::<Vec<_>>()
    };
    assert_eq!(on(Platform::Systemd), ["systemctl status pontoon", "journalctl -u pontoon --since -15min"]);
    assert_eq!(on(Platform::Kubernetes), ["kubectl get pods", "kubectl logs pontoon-1 --previous"]);
    assert_eq!(on(Platform::Container), ["docker ps --all", "docker logs --since 15m CONTAINER"]);
}

#[test]
fn nobody_is_told_to_start_a_replaced_server() {
    let advice = advice(&frames(10, |_, frame| {
        frame.members.extend([(3, None), (4, Some(Sample { server: 4, ..Sample::default() }))]);
        frame.successors.insert(3, 4);
    }));
    assert!(advice.len() == 1 && advice[0].starts_with("Server 4 replaces server 3"), "{advice:?}");
}
