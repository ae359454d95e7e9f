//! A correction of the time changes the Unix time that commands see, and nothing else.

use pontoon_kv::{Change, ClockState, Proposal, Reply};

use crate::common;
use crate::common::{CALL, Group, command, value};

const YEAR_MS: u64 = 365 * 24 * 3_600_000;

/// Returns a group whose clock is a year ahead of the Unix time 1,000 ms.
fn ahead() -> Group {
    let mut group = Group::new();
    group.clock += YEAR_MS;
    group
}

fn set_back(group: &mut Group) {
    let clock = ClockState { offset_ms: YEAR_MS.cast_signed(), ..ClockState::default() };
    group.apply_one(Proposal::Admin { call: CALL, change: Change::SetClock(clock) });
}

#[test]
fn keys_keep_their_time_to_live_when_the_time_is_set_back() {
    let mut group = ahead();
    // The reaper comes up to 1/64 of the lifetime late, so the record of this key stays.
    group.execute(command("SET expired x PX 6400001"));
    group.clock += 6_400_001;
    group.execute(command("SET lock me PX 5000"));
    let session = group.open();
    set_back(&mut group);
    assert_eq!(group.get("expired"), Reply::Nil);
    assert_eq!(group.once(session, 1, 1, command("PTTL lock")), common::integer(5000));
    group.pass(5000);
    assert_eq!(group.execute(command("GET lock")), Reply::Nil);
}

#[test]
fn commands_take_and_return_the_corrected_time() {
    let mut group = ahead();
    group.execute(command("XADD old * f v"));
    set_back(&mut group);
    group.restart();
    let time = Reply::Array(vec![value("1"), value("0")]);
    assert_eq!(group.machine.read(&command("TIME")).unwrap(), time);
    assert_eq!(group.execute(command("TIME")), time);
    group.execute(command("SET k v"));
    let Reply::Bytes(dump) = group.execute(command("DUMP k")) else { panic!("no dump") };
    let restore = ["RESTORE".into(), "k".into(), "3000".into(), dump, "ABSTTL".into(), "REPLACE".into()];
    let restore = pontoon_kv::Command::parse(Default::default(), &restore).unwrap();
    let lines = ["SET k v EXAT 3", "GETEX k PXAT 3000", "EXPIREAT k 3", "PEXPIRE k 2000"];
    for write in lines.map(command).into_iter().chain([restore]) {
        group.execute(command("SET k v"));
        group.execute(write.clone());
        let times = ["PTTL k", "PEXPIRETIME k"].map(|line| group.execute(command(line)));
        assert_eq!(times, [2000, 3000].map(Reply::Integer), "{write:?}");
    }
    assert_eq!(group.execute(command("XADD new * f v")), value("1000-0"));
    assert_eq!(group.execute(command("XADD old * f v")), value(format!("{}-1", YEAR_MS + 1000)));
    group.execute(command("XGROUP CREATE new g 0"));
    group.execute(command("XCLAIM new g c 0 1000-0 FORCE TIME 400"));
    let pending = format!("{:?}", group.execute(command("XPENDING new g - + 1")));
    assert!(pending.contains("Integer(600)"), "{pending}");
    let info = format!("{:?}", group.execute(command("XINFO STREAM new FULL")));
    assert!(info.contains("Integer(400)") && info.contains("Integer(1000)"), "{info}");
}
