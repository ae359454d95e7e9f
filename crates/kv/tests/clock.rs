//! A clock correction changes the Unix time that commands see, and nothing else.

use pontoon_kv::{Change, ClockState, Reply};

use crate::common::*;

const YEAR_MS: u64 = 365 * 24 * 3_600_000;

/// Returns a group whose clock is a year ahead of the Unix time 1,000 ms.
fn ahead() -> Group {
    let mut group = Group::new();
    group.clock += YEAR_MS;
    group
}

fn set_back(group: &mut Group) {
    let clock = ClockState { offset_ms: YEAR_MS.cast_signed(), ..ClockState::default() };
    group.apply_one(propose(Change::SetClock(clock)));
}

#[test]
fn keys_keep_their_time_to_live_when_the_time_is_set_back() {
    let mut group = ahead();
    // The reaper may run up to 1/64 of the TTL late, so this key's record remains.
    group.run("SET expired x PX 6400001");
    group.clock += 6_400_001;
    group.run("SET lock me PX 5000");
    let session = group.open();
    set_back(&mut group);
    assert_eq!(group.get("expired"), Reply::Nil);
    assert_eq!(group.once(session, 1, 1, command("PTTL lock")), integer(5000));
    group.pass(5000);
    assert_eq!(group.run("GET lock"), Reply::Nil);
}

#[test]
fn commands_take_and_return_the_corrected_time() {
    let mut group = ahead();
    group.run("XADD old * f v");
    set_back(&mut group);
    group.restart();
    let time = Reply::Array(vec![value("1"), value("0")]);
    assert_eq!(group.read("TIME"), time);
    assert_eq!(group.run("TIME"), time);
    group.run("SET k v");
    let dump = string(group.run("DUMP k"));
    let restore = words(&[&b"RESTORE"[..], b"k", b"3000", &dump, b"ABSTTL", b"REPLACE"]);
    let lines = ["SET k v EXAT 3", "GETEX k PXAT 3000", "EXPIREAT k 3", "PEXPIRE k 2000"];
    for write in lines.map(command).into_iter().chain([restore]) {
        group.run("SET k v");
        group.execute(write.clone());
        let times = ["PTTL k", "PEXPIRETIME k"].map(|line| group.run(line));
        assert_eq!(times, [2000, 3000].map(Reply::Integer), "{write:?}");
    }
    assert_eq!(group.run("XADD new * f v"), value("1000-0"));
    assert_eq!(group.run("XADD old * f v"), value(format!("{}-1", YEAR_MS + 1000)));
    group.run("XGROUP CREATE new g 0");
    group.run("XCLAIM new g c 0 1000-0 FORCE TIME 400");
    let pending = format!("{:?}", group.run("XPENDING new g - + 1"));
    assert!(pending.contains("Integer(600)"), "{pending}");
    let info = format!("{:?}", group.run("XINFO STREAM new FULL"));
    assert!(info.contains("Integer(400)") && info.contains("Integer(1000)"), "{info}");
}
