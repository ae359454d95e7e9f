use pontoon_admin::MemberRole;
use pontoon_kv::NodeId;
use pontoon_replica as replica;

use super::*;
use crate::diagnosis::{
    health::tests::{health, voters},
    history::{
        Leadership, LimitSample,
        tests::{frames, sample},
    },
    load::{LoadSample, UserSample},
};

fn case<'a>(health: &'a Health, members: &'a [Member], frames: &'a [Arc<Frame>]) -> Case<'a> {
    let now = frames.last().map_or_else(Instant::now, |latest| latest.at);
    Case {
        own: 1,
        now,
        health,
        members,
        frames,
        databases: &[],
        indexes: &[],
        only_user: None,
        vector_cache_bytes: 100,
        backup_age_s: None,
        archive: None,
        consistency: None,
    }
}

/// The problems of three voters, which are healthy unless the latest frame has no leader.
fn examine(frames: &[Arc<Frame>], backup_age_s: Option<u64>) -> Vec<Problem> {
    let health = match frames.last() {
        Some(latest) if latest.leader().is_none() => Health::without_leader("no leader is reachable"),
        _ => health(&voters(3), |_| {}),
    };
    Case { backup_age_s, ..case(&health, &voters(3), frames) }.examine()
}

/// The problems of three voters with this verdict.
fn judged(frames: &[Arc<Frame>], change: impl FnOnce(&mut replica::Health)) -> Vec<Problem> {
    case(&health(&voters(3), change), &voters(3), frames).examine()
}

fn named(problems: Vec<Problem>) -> Vec<(Cause, Option<u64>)> {
    problems.into_iter().map(|problem| (problem.cause, problem.server)).collect()
}

fn causes(frames: &[Arc<Frame>]) -> Vec<(Cause, Option<u64>)> {
    named(examine(frames, None))
}

/// The message and suggested command for each problem.
fn advice(frames: &[Arc<Frame>]) -> Vec<String> {
    let line = |problem: Problem| format!("{} $ {}", problem.sentence, problem.command);
    examine(frames, None).into_iter().map(line).collect()
}

#[test]
fn each_fault_is_attributed_to_the_right_server_only() {
    type Fault = fn(&mut Sample);
    let faults: [(Cause, Fault); 10] = [
        (Cause::FailedReload, |sample| sample.has_failed_reload = true),
        (Cause::LowMemoryLimit, |sample| {
            (sample.usable_memory_bytes, sample.needed_memory_bytes) = (1 << 30, 2 << 30)
        }),
        (Cause::SlowDisk, |sample| sample.fsync_us = Some(40_000)),
        (Cause::LittleMemory, |sample| (sample.disk_reads, sample.state_bytes) = (900, 1 << 30)),
        (Cause::LittleCpuTime, |sample| sample.late_us = 90_000),
        (Cause::WriteStalls, |sample| sample.apply_wait_us = 900_000),
        (Cause::WrongClock, |sample| sample.clock_offset_ms = -5_000),
        (Cause::CorruptKeys, |sample| sample.corrupt_keys = 2),
        (Cause::FillingDisk, |sample| sample.disk_free_bytes = 4 << 30),
        (Cause::ExpiringCertificate, |sample| sample.certificate_left_s = Some(13 * DAY_S)),
    ];
    for (cause, fault) in faults {
        assert_eq!(causes(&frames(10, |_, frame| fault(sample(frame, 2)))), [(cause, Some(2))]);
    }
}

#[test]
fn a_stall_is_blamed_on_the_work_that_writes_wait_for() {
    let stalled = frames(100, |number, frame| {
        if number < 10 {
            sample(frame, 2).apply_wait_us = 900_000;
            sample(frame, 2).stalled_by = Some("compaction".to_owned());
        }
    });
    let current =
        judged(&stalled[..10], |health| health.members[1].fault = Some(replica::Fault::StateStalled));
    let past = examine(&stalled, None);
    assert_eq!((current.len(), past.len()), (2, 1));
    for problem in current.iter().chain(&past) {
        assert!(problem.sentence.contains("until compaction finishes"), "{}", problem.sentence);
    }
}

#[test]
fn a_split_that_blocks_writes_for_seconds_is_reported_as_stuck() {
    let cut_from =
        |first| frames(10, |number, frame| sample(frame, 1).cut_at = (number >= first).then_some(8192));
    assert_eq!(causes(&cut_from(8)), []);
    assert_eq!(causes(&cut_from(2)), [(Cause::HangingSplit, None)]);
}

#[test]
fn a_few_bad_seconds_are_not_reported() {
    let frames = frames(900, |number, frame| {
        let sample = sample(frame, 2);
        sample.disk_reads = 900;
        sample.certificate_left_s = Some(14 * DAY_S);
        if number % 5 != 0 {
            sample.fsync_us = Some(900_000);
            sample.late_us = 900_000;
            sample.apply_wait_us = 900_000;
        }
    });
    assert_eq!(causes(&frames), []);
    assert_eq!(causes(&[]), []);
}

#[test]
fn a_past_problem_is_reported_with_its_age() {
    let frames = frames(190, |number, frame| sample(frame, 3).fsync_us = (number < 10).then_some(40_000));
    let [problem] = &examine(&frames, None)[..] else { panic!("one problem") };
    assert_eq!(problem.sentence, "Server 3 has a slow disk: an fsync takes 40 ms (last seen 3 min ago).");
    assert!(problem.is_past);
}

#[test]
fn a_server_detects_that_its_own_clock_is_wrong() {
    let frames =
        frames(1, |_, frame| (2..=3).for_each(|other| sample(frame, other).clock_offset_ms = -60_000));
    let sentences: Vec<_> = examine(&frames, None).into_iter().map(|problem| problem.sentence).collect();
    assert_eq!(sentences, ["The clock on server 1 is 60 s ahead of the others."]);
}

#[test]
fn a_disk_is_reported_an_hour_before_it_fills_up() {
    let filling = |mebibytes_per_s: u64| {
        let used_bytes = |number| (u64::from(number) * mebibytes_per_s) << 20;
        causes(&frames(700, |number, frame| sample(frame, 3).disk_free_bytes -= used_bytes(number)))
    };
    assert_eq!((filling(5), filling(20)), (vec![], vec![(Cause::FillingDisk, Some(3))]));
}

#[test]
fn cluster_wide_problems_name_no_server() {
    let with = |leadership: fn(u64) -> Option<Leadership>| {
        causes(&frames(10, |number, frame| sample(frame, 1).leadership = leadership(number.into())))
    };
    assert_eq!(with(|_| None), [(Cause::NoLeader, None)]);
    assert_eq!(with(|term| Some(Leadership { term, ..Leadership::default() })), [(Cause::Elections, None)]);
    assert_eq!(
        with(|number| Some(Leadership { term: number / 3, ..Leadership::default() })),
        [(Cause::Elected, Some(1))]
    );
    let ahead = with(|_| Some(Leadership { clock_ahead_ms: 10_000, ..Leadership::default() }));
    assert_eq!(ahead, [(Cause::TimeAhead, None)]);
}

#[test]
fn a_backup_is_due_after_26_hours() {
    let old = frames(1, |_, frame| sample(frame, 1).uptime_s = 2 * DAY_S);
    let count = |backup_age_s| examine(&old, backup_age_s).len();
    assert_eq!([None, Some(DAY_S), Some(2 * DAY_S)].map(count), [1, 0, 1]);
}

#[test]
fn each_fault_in_the_verdict_is_reported_even_without_samples() {
    let faults = [
        (replica::Fault::Silent, Cause::Silent),
        (replica::Fault::CutOff, Cause::CutOff),
        (replica::Fault::DiskFull, Cause::DiskFull),
        (replica::Fault::StateStalled, Cause::StateStalled),
        (replica::Fault::LogStalled, Cause::LogStalled),
        (replica::Fault::LongWrite, Cause::Behind),
        (replica::Fault::Behind, Cause::Behind),
    ];
    let without_sample = frames(10, |_, frame| drop(frame.members.insert(2, None)));
    for (fault, cause) in faults {
        for frames in [&without_sample[..], &[]] {
            assert_eq!(
                named(judged(frames, |health| health.members[1].fault = Some(fault))),
                [(cause, Some(2))]
            );
        }
    }
}

#[test]
fn a_long_write_is_explained_by_cold_data_or_as_a_runaway() {
    let during = |change: fn(&mut Sample)| {
        let frames = frames(2, |_, frame| change(sample(frame, 2)));
        named(judged(&frames, |health| health.members[1].fault = Some(replica::Fault::LongWrite)))
    };
    assert_eq!(during(|_| {}), [(Cause::Behind, Some(2))]);
    assert_eq!(during(|sample| sample.has_cold_write = true), [(Cause::ColdWrite, Some(2))]);
    assert_eq!(during(|sample| sample.has_runaway_write = true), [(Cause::RunawayWrite, Some(2))]);
    let earlier = frames(190, |number, frame| sample(frame, 2).has_cold_write = number == 9);
    let [problem] = &examine(&earlier, None)[..] else { panic!("one problem") };
    assert!(problem.is_past && problem.sentence.contains("raise --memory-bytes"), "{problem:?}");
}

#[test]
fn each_slow_component_is_reported_once() {
    use replica::Part::*;
    for (part, cause) in [(Network, Cause::SlowServer), (Log, Cause::SlowDisk), (State, Cause::SlowStateDisk)]
    {
        let frames = frames(10, |_, frame| sample(frame, 2).fsync_us = (part == Log).then_some(90_000));
        let slowness = Some(replica::Slowness { part, own_us: 90_000, others_us: 900 });
        assert_eq!(
            named(judged(&frames, |health| health.members[1].slowness = slowness)),
            [(cause, Some(2))]
        );
    }
}

#[test]
fn broken_links_are_blamed_on_their_common_endpoint() {
    let problems = judged(&[], |health| {
        health.members[1].fault = Some(replica::Fault::CutOff);
        health.broken_links = [(2, 1), (2, 3), (3, 2)].map(|(from, to)| (NodeId(from), NodeId(to))).into();
    });
    assert_eq!(problems[1].command, "ping -s 1472 10.0.0.3");
    assert_eq!(named(problems), [(Cause::CutOff, Some(2)), (Cause::BrokenLink, Some(2))]);
}

#[test]
fn a_bad_verdict_without_a_fault_is_a_problem_too() {
    assert_eq!(named(judged(&[], |health| health.has_quorum = false)), [(Cause::NoQuorum, None)]);
    assert_eq!(named(judged(&[], |health| health.failures_survived = 0)), [(Cause::UnprovenLinks, None)]);
    let mut members = voters(4);
    members[3].role = MemberRole::Joining;
    assert_eq!(named(case(&health(&members, |_| {}), &members, &[]).examine()), [(Cause::Changing, None)]);
}

#[test]
fn a_missing_sample_is_a_problem() {
    let frames = frames(10, |_, frame| drop(frame.members.insert(2, None)));
    assert_eq!([causes(&frames[..2]), causes(&frames)], [vec![], vec![(Cause::NoSample, Some(2))]]);
    let members = voters(3);
    let now = frames[9].at;
    let problems = Case { now, ..case(&health(&members, |_| {}), &members, &frames[..2]) }.examine();
    assert_eq!(named(problems), [(Cause::NoSample, Some(1))]);
}

#[test]
fn a_fault_that_has_ended_is_a_past_problem() {
    let are_past = |seconds| {
        let frames = frames(40, |number, frame| {
            let fault = (number < seconds).then_some(replica::Fault::Behind);
            sample(frame, 1).leadership.as_mut().unwrap().health =
                health(&voters(3), |health| health.members[2].fault = fault);
        });
        examine(&frames, None).into_iter().map(|problem| problem.is_past).collect::<Vec<_>>()
    };
    assert_eq!([2, 10].map(are_past), [vec![], vec![true]]);
}

#[test]
fn a_link_is_slow_unless_a_busy_server_explains_it() {
    let with = |late_us| {
        causes(&frames(10, |_, frame| {
            sample(frame, 2).late_us = late_us;
            sample(frame, 1).leadership.as_mut().unwrap().health =
                health(&voters(3), |health| health.members[2].round_trips_us = vec![(NodeId(2), 200_000)]);
        }))
    };
    assert_eq!([0, 90_000].map(with), [[(Cause::SlowLink, Some(3))], [(Cause::LittleCpuTime, Some(2))]]);
}

#[test]
fn a_server_that_reaches_a_majority_does_not_advise_recovery() {
    let advice = advice(&frames(10, |_, frame| {
        sample(frame, 1).leadership = None;
        frame.members.insert(2, None);
    }));
    assert!(advice.len() == 2 && !advice.concat().contains("recover"), "{advice:?}");
}

#[test]
fn an_isolated_server_does_not_advise_replacing_the_others() {
    let advice = advice(&frames(10, |_, frame| {
        sample(frame, 1).leadership = None;
        frame.members.extend([(2, None), (3, None)]);
    }));
    assert!(advice[0].starts_with("No quorum: start the servers that are down."), "{advice:?}");
    assert!(
        advice.len() == 2 && advice[1].contains("server 1 is cut off from servers 2 and 3"),
        "{advice:?}"
    );
}

#[test]
fn a_leader_that_a_voter_still_follows_is_not_blamed() {
    let frames = frames(10, |_, frame| {
        sample(frame, 1).leadership = None;
        sample(frame, 2).leader = Some(3);
        frame.members.insert(3, None);
    });
    assert_eq!(causes(&frames), [(Cause::CutOff, Some(1))]);
}

#[test]
fn skew_between_only_two_clocks_names_both_servers() {
    let advice = advice(&frames(1, |_, frame| {
        frame.members.remove(&3);
        sample(frame, 2).clock_offset_ms = 60_000;
    }));
    assert!(
        advice[0].starts_with("The clock on server 1 is 60 s behind the clock on server 2."),
        "{advice:?}"
    );
}

#[test]
fn one_large_file_is_not_a_disk_usage_trend() {
    let after = |second: u32| {
        causes(&frames(700, |number, frame| {
            sample(frame, 3).disk_free_bytes -= u64::from(number.saturating_sub(second).min(60)) << 29;
        }))
    };
    assert_eq!([0, 320, 630].map(after), [[], [], []]);
}

#[test]
fn rolling_restarts_and_old_elections_are_not_current_problems() {
    let are_past = |seconds, servers: u64| {
        let frames = frames(seconds, |number, frame| {
            sample(frame, 1).leadership.as_mut().unwrap().term = number.min(5).into();
            frame
                .members
                .extend((4..=servers).map(|server| (server, Some(Sample { server, ..Sample::default() }))));
        });
        examine(&frames, None).into_iter().map(|problem| problem.is_past).collect::<Vec<_>>()
    };
    assert_eq!([are_past(10, 5), are_past(10, 3), are_past(400, 3)], [vec![true], vec![false], vec![true]]);
}

#[test]
fn an_expired_certificate_is_reported_as_expired() {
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
        with(|s| s % 40, true).starts_with("Server 2 crashed or was killed 3 times, and restarted 19 s ago")
    );
    assert_eq!([with(|s| s % 40, false), with(|s| s + 850, true)], ["", ""]);
}

#[test]
fn advice_uses_platform_specific_commands() {
    let on = |platform: Platform| {
        let frames = frames(10, |_, frame| {
            (1..=3).for_each(|server| sample(frame, server).platform = platform.clone());
            frame.members.insert(3, None);
            let sample = sample(frame, 2);
            sample.address = "pontoon-1.pontoon-servers:7001".into();
            sample.follows_crash = true;
        });
        let problems = judged(&frames, |health| health.members[2].fault = Some(replica::Fault::Silent));
        problems.into_iter().map(|problem| problem.command).collect::<Vec<_>>()
    };
    assert_eq!(on(Platform::Systemd), ["systemctl status pontoon", "journalctl -u pontoon --since -15min"]);
    assert_eq!(on(Platform::Kubernetes), ["kubectl get pods", "kubectl logs pontoon-1 --previous"]);
    assert_eq!(on(Platform::Container), ["docker ps --all", "docker logs --since 15m CONTAINER"]);
}

#[test]
fn the_doctor_never_advises_starting_a_replaced_server() {
    let mut members = voters(4);
    members[2].successor = Some(4);
    let health = health(&members, |health| health.members[2].fault = Some(replica::Fault::Silent));
    assert_eq!(named(case(&health, &members, &[]).examine()), [(Cause::Replaced, Some(3))]);
}

#[test]
fn repeated_refusals_are_a_problem_until_the_limit_is_raised() {
    let frames = frames(200, |number, frame| {
        let value = if number < 190 { 16 << 20 } else { 32 << 20 };
        for server in [2, 3] {
            let limit = LimitSample { value, refusals: 100 + u64::from(number.min(2)) };
            sample(frame, server).limits.insert("value-bytes-max".to_owned(), limit);
        }
    });
    assert_eq!(causes(&frames[..2]), [], "refusals before the history don't count");
    let current = examine(&frames[..60], None).remove(0);
    assert!(!current.is_past && current.sentence.contains("(16MiB) has refused 4 requests"), "{current:?}");
    assert!(current.command.starts_with("pontoon config value-bytes-max 32MiB"), "{current:?}");
    assert!(examine(&frames[..180], None)[0].is_past);
    assert_eq!(causes(&frames), []);
}

#[test]
fn a_lasting_overload_is_reported_with_its_cause() {
    let frames = frames(60, |number, frame| {
        sample(frame, 2).overloads.insert("large-writes".to_owned(), 100 + u64::from(number.min(20) / 2));
    });
    assert_eq!(causes(&frames[..8]), []);
    let current = examine(&frames[..25], None).remove(0);
    assert!(
        !current.is_past && current.sentence.contains("10 requests with -TRYAGAIN: large"),
        "{current:?}"
    );
    assert!(examine(&frames, None)[0].is_past);
}

fn database(number: u8, gib: u64, gib_max: Option<u64>) -> DatabaseStatus {
    DatabaseStatus {
        number,
        bytes: gib << 30,
        bytes_max: gib_max.map(|max| max << 30),
        is_full: gib_max.is_some_and(|max| gib >= max),
        ..DatabaseStatus::default()
    }
}

/// The problems that server 1 finds while it has this fault.
fn with_databases(
    databases: &[DatabaseStatus],
    frames: &[Arc<Frame>],
    fault: Option<replica::Fault>,
) -> Vec<Problem> {
    let health = health(&voters(3), |health| health.members[0].fault = fault);
    Case { databases, ..case(&health, &voters(3), frames) }.examine()
}

#[test]
fn a_filling_disk_is_reported_with_the_largest_database() {
    let frames = frames(1, |_, frame| sample(frame, 2).disk_free_bytes = 1 << 30);
    let databases = [database(0, 1, None), database(1, 40, None), database(2, 2, None)];
    let problems = with_databases(&databases, &frames, Some(replica::Fault::DiskFull));
    for Problem { sentence, .. } in &problems {
        assert!(sentence.contains("Database 1 holds 40.0 GiB of the 43.0 GiB of data"), "{sentence}");
    }
    assert_eq!(named(problems), [(Cause::DiskFull, Some(1)), (Cause::FillingDisk, Some(2))]);
}

#[test]
fn only_an_up_to_date_server_reports_full_databases() {
    let databases = [database(0, 1, Some(2)), database(1, 2, Some(2)), database(2, 1, Some(1))];
    let [problem] = &with_databases(&databases, &[], None)[..] else { panic!("one problem") };
    assert!(problem.sentence.ends_with("Also full: database 2."), "{problem:?}");
    assert!(problem.command.starts_with("pontoon config db1-bytes-max 4096MiB"), "{problem:?}");
    let stale = with_databases(&databases, &[], Some(replica::Fault::Behind));
    assert_eq!(named(stale), [(Cause::Behind, Some(1))]);
}

#[test]
fn size_limits_may_add_up_to_a_third_of_the_smallest_disk() {
    let frames = frames(1, |_, frame| {
        sample(frame, 2).disk_size_bytes = 60 << 30;
        sample(frame, 3).disk_size_bytes = 0;
    });
    let with =
        |gib| named(with_databases(&[database(0, 0, Some(10)), database(1, 0, Some(gib))], &frames, None));
    assert_eq!([10, 11].map(with), [vec![], vec![(Cause::SmallDisk, Some(2))]]);
}

#[test]
fn indexes_are_reported_for_failures_and_corruption() {
    let members = voters(3);
    let health = health(&voters(3), |_| {});
    let with = |failures, is_corrupt| {
        let indexes =
            [IndexStatus::default(), IndexStatus { failures, is_corrupt, ..IndexStatus::default() }];
        named(Case { indexes: &indexes, ..case(&health, &members, &[]) }.examine())
    };
    assert_eq!(with(0, false), []);
    assert_eq!(with(1, false), [(Cause::IndexingFailures, None)]);
    assert_eq!(with(0, true), [(Cause::CorruptIndex, None)]);
}

#[test]
fn an_index_that_refuses_queries_is_reported_first() {
    let members = voters(3);
    let health = health(&voters(3), |_| {});
    let indexes = [
        IndexStatus { name: "new".into(), failures: 1, is_blocked: true, ..IndexStatus::default() },
        IndexStatus { name: "old".into(), failures: 9, ..IndexStatus::default() },
    ];
    let problems = Case { indexes: &indexes, ..case(&health, &members, &[]) }.examine();
    assert!(problems[0].sentence.contains("\"new\" in database 0 refuses queries"));
}

#[test]
fn a_backfill_is_reported_with_the_name_of_its_index() {
    let members = voters(3);
    let health = health(&voters(3), |_| {});
    let indexes = [IndexStatus { name: "shop".into(), backfill_percent: Some(7), ..IndexStatus::default() }];
    let problems = Case { indexes: &indexes, ..case(&health, &members, &[]) }.examine();
    assert!(problems[0].sentence.contains("\"shop\" in database 0 is being built (7% done)"));
}

#[test]
fn the_vectors_of_all_indexes_must_fit_into_the_cache() {
    let members = voters(3);
    let health = health(&voters(3), |_| {});
    let with = |sizes: [u64; 2]| {
        let indexes = sizes.map(|sketch_bytes| IndexStatus { sketch_bytes, ..IndexStatus::default() });
        named(Case { indexes: &indexes, ..case(&health, &members, &[]) }.examine())
    };
    assert_eq!([with([50, 50]), with([50, 51])], [vec![], vec![(Cause::SmallVectorCache, Some(1))]]);
}

/// A server's load, from each user's name, percentage of the apply thread, and delayed requests.
fn load(users: &[(&str, u64, u64)]) -> LoadSample {
    let user = |&(name, percent, delayed): &(&str, u64, u64)| UserSample {
        name: name.to_owned(),
        database: 2,
        apply_us: percent * 10_000,
        delayed,
    };
    LoadSample { users: users.iter().map(user).collect(), delayed: users.iter().map(|user| user.2).sum() }
}

#[test]
fn a_heavy_user_is_a_problem_only_while_others_are_waiting() {
    let found =
        |users: &[(&str, u64, u64)]| causes(&frames(20, |_, frame| sample(frame, 2).load = load(users)));
    assert_eq!(found(&[("etl", 90, 20), ("shop", 1, 20)]), [(Cause::HeavyUser, None)]);
    assert_eq!(found(&[("default", 99, 1_000)]), []);
    assert_eq!(found(&[("etl", 90, 20), ("shop", 1, 0)]), []);
    assert_eq!(found(&[("etl", 45, 20), ("shop", 45, 20)]), []);
    let one_script = frames(20, |number, frame| {
        sample(frame, 2).load = load(&[("etl", if number == 15 { 300 } else { 0 }, 0), ("shop", 1, 20)]);
    });
    assert_eq!(causes(&one_script), []);
}

#[test]
fn a_heavy_user_is_summed_over_all_servers_and_named_only_with_permission() {
    let frames = frames(60, |number, frame| {
        if number < 20 {
            sample(frame, 1).load = load(&[("etl", 40, 20)]);
            sample(frame, 2).load = load(&[("etl", 40, 20)]);
            sample(frame, 3).load = load(&[("shop", 1, 20)]);
        }
    });
    let health = health(&voters(3), |_| {});
    let examine = |only_user, frames| Case { only_user, ..case(&health, &[], frames) }.examine().remove(0);
    let named = "user etl is taking 80% of the apply thread's time, mostly in database 2";
    assert!(examine(None, &frames[..20]).sentence.contains(named));
    assert!(examine(Some("etl"), &frames[..20]).sentence.contains(named));
    assert!(!examine(Some("shop"), &frames[..20]).sentence.contains("etl"));
    assert!(examine(None, &frames).is_past);
}

#[test]
fn a_stall_names_the_user_and_database_that_take_the_time() {
    let frames = frames(10, |_, frame| {
        sample(frame, 2).apply_wait_us = 900_000;
        sample(frame, 1).load = load(&[("default", 95, 2)]);
    });
    let [stall] = &advice(&frames)[..] else { panic!("{:?}", advice(&frames)) };
    assert!(stall.contains("user default is taking 95%") && stall.contains("database 2"), "{stall}");
}
