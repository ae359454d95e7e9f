//! No command writes a key or a record that a snapshot can't hold.

use pontoon_kv::{CommandError, FeatureLevel, GroupId, Limits, Reply, SnapshotWriter, StoreError};

use crate::common::{Group, command};

/// Runs a command from a script, which bypasses the server's check. `long` is a string of `bytes`.
fn call(group: &mut Group, bytes: usize, arguments: &str) -> Reply {
    group.run(&format!("EVAL \"local long = ('k'):rep({bytes}) return redis.pcall({arguments})\" 0"))
}

fn snapshot(group: &Group) -> Result<(), StoreError> {
    let mut writer = SnapshotWriter::new(group.machine.view(), GroupId(1))?;
    while writer.next_block()?.is_some() {}
    Ok(())
}

#[test]
fn a_copy_of_any_type_obeys_the_key_limit() {
    for write in
        ["SET k v", "RPUSH k v", "HSET k f v", "XADD k * f v", "SETBIT k 4000000000 1", "JSON.SET k $ 1"]
    {
        let mut group = Group::with(Limits { key_bytes_max: 100, ..Limits::DEFAULT });
        group.run(write);
        assert_eq!(call(&mut group, 101, "'COPY', 'k', long"), CommandError::KEY_TOO_LARGE.into(), "{write}");
        assert_eq!(call(&mut group, 100, "'COPY', 'k', long"), Reply::Integer(1), "{write}");
        assert_eq!(group.read("DBSIZE"), Reply::Integer(2));
    }
}

#[test]
fn an_oversized_key_from_level_1_can_be_found_and_removed() {
    const BYTES: usize = 5 << 20;
    let mut group = Group::at_level(FeatureLevel::FIRST);
    group.run("RPUSH list job");
    assert_eq!(call(&mut group, BYTES, "'COPY', 'list', long"), Reply::Integer(1));
    group.upgrade();
    let Err(StoreError::Unsupported(reason)) = snapshot(&group) else { panic!("the snapshot is unreadable") };
    assert!(reason.contains("database 0 that starts with \"kkk"), "{reason}");
    assert_eq!(call(&mut group, BYTES, "'EXPIRE', long, 10"), CommandError::RECORD_TOO_LARGE.into());
    for name in ["LLEN", "DEL"] {
        let request = command(&format!("{name} {}", "k".repeat(BYTES)));
        request.check(&Limits::DEFAULT).expect_err("level 1 is frozen");
        request.check(group.machine.limits()).unwrap();
        assert_eq!(group.execute(request), Reply::Integer(1));
    }
    snapshot(&group).unwrap();
}
