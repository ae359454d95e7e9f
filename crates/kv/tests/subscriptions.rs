//! `PUBLISH` and `PUBSUB` count the subscribers that the servers have reported.

use pontoon_kv::{Command, Limits, NodeId, Reply, SUBSCRIPTION_LEASE_MS, Topic, verify};

use crate::common::*;

fn report(
    group: &mut Group,
    (node, process): (u64, u64),
    is_first: bool,
    counts: &[(Topic, &str, u64)],
) -> bool {
    let counts: Vec<_> = counts.iter().map(|(topic, name, count)| (*topic, bytes(name), *count)).collect();
    group.execute(Command::report_subscriptions(NodeId(node), process, is_first, &counts))
        == Reply::Integer(1)
}

fn receivers(group: &mut Group) -> Reply {
    group.run("PUBLISH news x")
}

/// Redisson 4.7 stops announcing expired entries if `PUBLISH` returns 0 in its script
/// (redisson/redisson #2077). The replies match Redis 8.8.0.
#[test]
fn subscribers_on_all_servers_are_counted() {
    let mut group = Group::new();
    report(&mut group, (1, 1), true, &[(Topic::Channel, "news", 2), (Topic::Pattern, "n*", 1)]);
    let counts = [(Topic::Channel, "news", 1), (Topic::Pattern, "n*", 4), (Topic::Pattern, "x*", 9)];
    report(&mut group, (2, 1), true, &counts);
    report(&mut group, (2, 1), false, &[(Topic::ShardChannel, "news", 7)]);
    let numsub = |count| Reply::Array(vec![value("news"), Reply::Integer(count)]);
    for (request, reply) in [
        ("PUBLISH news x", Reply::Integer(8)),
        ("PUBLISH other x", Reply::Integer(0)),
        ("SPUBLISH news x", Reply::Integer(7)),
        ("BATCH 1 3 PUBLISH news x", Reply::Array(vec![Reply::Integer(8)])),
        ("EVAL \"return redis.call('publish', 'news', 'x')\" 0", Reply::Integer(8)),
        ("EVAL \"return redis.call('pubsub', 'numsub', 'news')\" 0", numsub(3)),
        ("PUBSUB SHARDNUMSUB news", numsub(7)),
        ("PUBSUB NUMPAT", Reply::Integer(2)),
        ("PUBSUB CHANNELS", Reply::Array(vec![value("news")])),
        ("PUBSUB SHARDCHANNELS x*", Reply::Array(Vec::new())),
    ] {
        assert_eq!(group.run(request), reply, "{request}");
    }
    assert_eq!(group.read("PUBSUB NUMSUB news"), numsub(3));
}

#[test]
fn subscribers_on_a_silent_server_are_no_longer_counted() {
    let mut group = Group::new();
    report(&mut group, (1, 1), true, &[(Topic::Channel, "news", 1)]);
    group.clock += SUBSCRIPTION_LEASE_MS - 1;
    assert_eq!(receivers(&mut group), Reply::Integer(1));
    group.clock += 1;
    assert_eq!(receivers(&mut group), Reply::Integer(0));
    assert!(report(&mut group, (1, 1), false, &[]));
    assert_eq!(receivers(&mut group), Reply::Integer(1));
    group.clock += 100_000;
    report(&mut group, (2, 1), true, &[]);
    assert_eq!(group.pairs(SYSTEM), [], "any report removes old tables");
    assert!(!report(&mut group, (1, 1), false, &[]));
}

#[test]
fn a_new_process_replaces_the_counts_of_its_server() {
    let mut group = Group::new();
    report(&mut group, (1, 1), true, &[(Topic::Pattern, "*", 5)]);
    report(&mut group, (1, 2), true, &[(Topic::Channel, "news", 1)]);
    assert!(!report(&mut group, (1, 1), false, &[(Topic::Channel, "news", 3)]));
    assert_eq!(receivers(&mut group), Reply::Integer(1));
}

#[test]
fn large_tables_leave_no_pages_behind() {
    let names: Vec<String> = (0..200).map(|number| number.to_string().repeat(1 + number * 6)).collect();
    let counts = |count| names.iter().map(|name| (Topic::Channel, &name[..], count)).collect::<Vec<_>>();
    let ends: [&dyn Fn(&mut Group); 3] = [
        &|group| assert!(!report(group, (1, 1), false, &counts(0))),
        &|group| assert!(!report(group, (1, 2), true, &[])),
        &|group| {
            assert!(
                group
                    .machine
                    .begin_cluster(
                        pontoon_kv::ClusterId(1),
                        Default::default(),
                        Default::default(),
                        Default::default()
                    )
                    .is_ok()
            )
        },
    ];
    for end in ends {
        let mut group = Group::with(Limits { value_bytes_max: 1, ..Limits::default() });
        assert!(
            report(&mut group, (1, 1), true, &counts(1)) && report(&mut group, (1, 1), false, &counts(20))
        );
        let Ok(Reply::Array(listed)) = group.machine.read(&command("PUBSUB CHANNELS")) else { panic!() };
        assert_eq!(listed.len(), names.len());
        end(&mut group);
        verify(group.machine.store()).unwrap();
        assert_eq!(group.read("PUBSUB CHANNELS"), Reply::Array(Vec::new()));
    }
}

#[test]
fn the_number_of_servers_with_tables_is_bounded() {
    let mut group = Group::new();
    (1..=70).for_each(|node| assert!(report(&mut group, (node, 1), true, &[(Topic::Channel, "news", 1)])));
    assert_eq!(receivers(&mut group), Reply::Integer(64));
}
