//! A slow or hanging disk, as transcripts. See [`script`] for the notation.

use pontoon_kv::SessionId;
use pontoon_replica::{Config, DiskSpace, Input, Message, MessageKind};

use crate::script::{NOTHING, Script, append_of, config, message, once};

#[test]
fn a_follower_acknowledges_an_append_once_it_is_durable() {
    let mut follower = Script::follower();
    follower.disk_hangs = true;
    assert_eq!(follower.append(1, 10, 0), ["write 0+1"]);
    assert_eq!(follower.heartbeat(2, 5), ["n2 < heartbeat response"], "that promises nothing");
    assert_eq!(follower.finish_writes(1), ["n2 < acknowledge 1"]);
}

#[test]
fn a_committed_entry_is_applied_before_a_slow_disk_has_it() {
    let mut follower = Script::follower();
    follower.disk_hangs = true;
    assert_eq!(follower.append(1, 10, 1), ["write 0+1", "apply 1"]);
}

#[test]
fn a_follower_drops_appends_while_its_disk_is_too_far_behind() {
    let mut follower = Script::follower_with(Config { unwritten_bytes_max: 2_000, ..config() });
    follower.disk_hangs = true;
    assert_eq!(follower.append(1, 900, 0), ["write 0+1"]);
    assert_eq!(follower.append(2, 900, 0), ["write 1+1"]);
    assert_eq!(follower.append(3, 900, 0), NOTHING);
    assert_eq!(follower.finish_writes(1), ["n2 < acknowledge 1"]);
    assert_eq!(follower.append(3, 900, 0), ["write 2+1"]);
}

#[test]
fn a_leader_whose_disk_hangs_hands_over() {
    let mut leader = Script::leader(3);
    leader.disk_hangs = true;
    leader.client(1, "INCR n");
    let attempts = ["+112 n3 < lead", "+144 n3 < lead"];
    assert_eq!(leader.pass(200), [&["+1 apply 1", "+1 1: 1"], &attempts[..]].concat());
    assert_eq!(leader.replica.status().leader, None, "it steps down, because the transfer has failed");
}

#[test]
fn a_leader_keeps_leading_if_all_disks_hang() {
    let mut leader = Script::leader(3);
    (leader.disk_hangs, leader.other_disks_hang) = (true, true);
    leader.client(1, "INCR n");
    assert!(!leader.pass(199).iter().any(|line| line.ends_with("lead")));
}

#[test]
fn a_leader_whose_disk_hangs_bounds_its_memory() {
    let mut leader = Script::leader_with(
        Config { uncommitted_bytes_max: 10_000, append_bytes_max: 10_000, ..config() },
        3,
    );
    leader.disk_hangs = true;
    for seq in 1..100 {
        leader.request(seq, once(SessionId(1), seq, append_of(1_000)));
        let last = leader.last();
        leader.acknowledge(2, last);
        leader.acknowledge(3, last);
    }
    let bytes = leader.unfinished_bytes();
    assert!((8_000..20_000).contains(&bytes), "{bytes} bytes");
}

#[test]
fn a_server_with_a_full_disk_stores_nothing_while_others_commit() {
    let mut follower = Script::follower();
    follower.step(Input::DiskSpace(DiskSpace::Low));
    assert_eq!(follower.append(1, 10, 0), ["write 0+1", "n2 < acknowledge 1"]);
    follower.step(Input::DiskSpace(DiskSpace::Exhausted));
    assert_eq!(follower.append(2, 10, 0), NOTHING);
    assert_eq!(follower.client(1, "GET k"), ["1: not executed (OutOfService(DiskFull))"]);
    let heartbeat =
        Message { disk_space: DiskSpace::Low, ..message(MessageKind::Heartbeat, 2, follower.term()) };
    follower.step(Input::Message(heartbeat));
    assert_eq!(follower.append(2, 10, 0), ["write 1+1", "n2 < acknowledge 2"], "the cluster needs it");
}
