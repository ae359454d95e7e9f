//! The cluster's feature level says which commands and formats its members may use.

use pontoon_kv::{
    Addresses, Applied, Change, ClusterMode, CommandError, DirectoryId, FeatureLevel, Levels, LimitExceeded,
    Limits, Machine, MemStore, NodeId, Outcome, Refusal, Reply, StoreError,
};

use crate::common::{Group, command, entry_at, members, propose, set, value, words};

fn levels(lowest: u32, highest: u32) -> Levels {
    Levels { lowest: FeatureLevel(lowest), highest: FeatureLevel(highest) }
}

/// The initial members are 1, 2 and 3.
fn open(store: MemStore, level: u32, known: Levels) -> Result<Machine<MemStore>, StoreError> {
    let initial = Applied { conf_state: members(), level: FeatureLevel(level), ..Applied::default() };
    Machine::open_with_levels(known, store, initial)
}

fn apply(machine: &mut Machine<MemStore>, change: Change) -> Result<Outcome, StoreError> {
    let entry = entry_at(machine.applied().index.0 + 1, propose(change));
    Ok(machine.apply(&[entry])?.remove(0).1)
}

fn announce(machine: &mut Machine<MemStore>, node: u64, levels: Levels) {
    let (node, directory) = (NodeId(node), DirectoryId(node.into()));
    let change = Change::Announce { node, directory, addresses: Addresses::default(), levels };
    assert_eq!(apply(machine, change).unwrap(), Outcome::Done);
}

fn raise(machine: &mut Machine<MemStore>, level: u32) -> Result<Outcome, StoreError> {
    apply(machine, Change::RaiseLevel { level: FeatureLevel(level) })
}

#[test]
fn the_level_rises_by_one_once_all_members_support_the_next() {
    let refused = Outcome::Refused(Refusal::Level);
    let mut machine = open(MemStore::new(), 1, levels(1, 3)).unwrap();
    assert_eq!(machine.members().next_level(), None, "no binary supports another level");
    announce(&mut machine, 1, levels(1, 3));
    announce(&mut machine, 2, levels(1, 3));
    assert_eq!(machine.members().next_level(), Some((FeatureLevel(2), vec![NodeId(3)])));
    assert_eq!(raise(&mut machine, 2).unwrap(), refused);
    announce(&mut machine, 3, levels(1, 3));
    assert_eq!(raise(&mut machine, 3).unwrap(), refused, "2 comes first");
    assert_eq!(raise(&mut machine, 2).unwrap(), Outcome::Done);
    assert_eq!(raise(&mut machine, 3).unwrap(), Outcome::Done);
    assert_eq!(raise(&mut machine, 2).unwrap(), Outcome::Done, "a late copy changes nothing");
    assert_eq!(machine.applied().level, FeatureLevel(3));
    assert_eq!(machine.limits().level, FeatureLevel(3));
}

#[test]
fn a_binary_refuses_a_state_with_an_unknown_level() {
    let mut machine = open(MemStore::new(), 2, levels(1, 2)).unwrap();
    announce(&mut machine, 1, levels(1, 2));
    let open = |known| open(machine.store().clone(), 0, known).map(drop).map_err(|error| error.to_string());
    assert_eq!(open(levels(2, 3)), Ok(()));
    assert!(open(levels(1, 1)).unwrap_err().ends_with("supports only level 1: run a newer version"));
}

#[test]
fn a_binary_stops_at_the_entry_that_enables_an_unknown_level() {
    let mut machine = open(MemStore::new(), 1, levels(1, 1)).unwrap();
    (1..=3).for_each(|node| announce(&mut machine, node, levels(1, 2)));
    let Err(StoreError::Unsupported(error)) = raise(&mut machine, 2) else {
        panic!("it must be unsupported")
    };
    assert!(error.contains("the cluster has feature level 2"), "{error}");
}

#[test]
fn commands_and_settings_of_a_later_level_are_refused() {
    let limits = Limits { level: FeatureLevel(0), ..Limits::default() };
    let error = set("k", "v").check(&limits).unwrap_err();
    assert_eq!(error, LimitExceeded::Level { name: "set", since: FeatureLevel(1), level: FeatureLevel(0) });
    assert!(error.to_string().ends_with("run `pontoon upgrade`"), "{error}");
    assert!(command("BATCH 1 2 GET k").check(&limits).is_err());

    let mut machine = open(MemStore::new(), 0, levels(0, 1)).unwrap();
    let settings = Limits::default().settings();
    let outcome = apply(&mut machine, Change::Set { settings }).unwrap();
    assert_eq!(outcome, Outcome::Refused(Refusal::Setting));
}

/// A member with an older binary, which doesn't know the command, gives the script this error,
/// which may become part of the state.
#[test]
fn a_script_cannot_call_commands_of_a_later_level() {
    let machine = open(MemStore::new(), 0, levels(0, 1)).unwrap();
    let reply = machine.read(&words(&["EVAL_RO", "return redis.pcall('GET', 'k')", "0"])).unwrap();
    assert_eq!(reply, Reply::from(CommandError::new("ERR Unknown Redis command called from script")));
}

#[test]
fn a_newer_applied_record_is_unsupported_and_not_corrupt() {
    let opened = MemStore::from_pairs(vec![(vec![0].into(), vec![99].into())]);
    assert!(matches!(opened, Err(StoreError::Unsupported(_))));
}

#[test]
fn level_1_lacks_the_commands_of_redis_8_10() {
    let limits = Limits { level: FeatureLevel::FIRST, ..Limits::default() };
    for line in ["LMOVEM a b LEFT LEFT", "BLMOVEM a b LEFT LEFT 0", "SUNIONCARD 1 a", "SDIFFCARD 1 a"] {
        assert!(matches!(command(line).check(&limits), Err(LimitExceeded::Level { .. })), "{line}");
    }
}

#[test]
fn level_1_finds_no_keys_behind_a_newer_stream_option() {
    for (level, error) in [(1, CommandError::new("ERR syntax error")), (2, CommandError::CROSS_SLOT)] {
        let mut group = Group::at_level(FeatureLevel(level));
        group.set_limits(Limits { cluster_mode: ClusterMode::Strict, ..group.limits });
        for line in ["XREAD MAXCOUNT 1 STREAMS a b 0 0", "XREADGROUP GROUP g c MAXSIZE 1 STREAMS a b > >"] {
            assert_eq!(group.run(line), Reply::from(error.clone()), "{line}");
        }
    }
}

#[test]
fn cjson_preserves_empty_arrays_from_level_2_on() {
    let script = "return type(cjson.decode_array_with_array_mt) ..
        cjson.encode(setmetatable({}, {__is_cjson_array = true}))";
    for (level, reply) in [(1, "nil{}"), (2, "function[]"), (1, "nil{}")] {
        assert_eq!(Group::at_level(FeatureLevel(level)).execute(words(&["EVAL", script, "0"])), value(reply));
    }
}

/// Each case is a script that returns one number, and its results at levels 4 and 5.
#[test]
fn the_mistakes_of_redis_8_8_are_corrected_only_at_level_5() {
    let setup = "ZADD a 7 m; ZADD b inf m -5 n; XADD s 1 f v; XADD s 2 f v; XADD s 3 f v; XGROUP CREATE s g 0; \
        XGROUP CREATE s idle 0; XREADGROUP GROUP g c STREAMS s >; XTRIM s MAXLEN 1";
    for (script, results) in [
        ("return 0 + redis.call('ZINTER', 2, 'a', 'b', 'WEIGHTS', 1, 0, 'WITHSCORES')[2]", [0, 7]),
        (
            "redis.call('ZINTERSTORE', 'c', 2, 'a', 'b', 'WEIGHTS', 1, 0, 'AGGREGATE', 'MIN')
             return 0 + redis.call('ZSCORE', 'c', 'm')",
            [7, 0],
        ),
        ("return redis.call('XDELEX', 's', 'ACKED', 'IDS', 1, 9)[1]", [2, -1]),
        ("return redis.call('XDELEX', 's', 'ACKED', 'IDS', 1, 3)[1]", [2, 2]),
        ("return redis.call('XACKDEL', 's', 'g', 'ACKED', 'IDS', 1, 1)[1]", [2, 1]),
        (
            "redis.call('XSETID', 's', 3, 'ENTRIESADDED', 1)
             return redis.call('XINFO', 'GROUPS', 's')[1][12]",
            [-2, 0],
        ),
        ("return #(redis.call('GEOPOS', 'b', 'n')[1] or {})", [2, 0]),
        ("return #(redis.call('GEOHASH', 'b', 'm')[1] or '')", [11, 0]),
        ("return redis.call('GEODIST', 'b', 'm', 'n') and 1 or 0", [1, 0]),
        ("return redis.pcall('GEORADIUSBYMEMBER', 'b', 'n', 1, 'm').err and 0 or 1", [1, 0]),
        (
            "redis.call('XREADGROUP', 'GROUP', 'g', 'd', 'CLAIM', 9999, 'STREAMS', 's', '>')
             return redis.call('XPENDING', 's', 'g')[1]",
            [3, 1],
        ),
    ] {
        for (level, result) in (4..).zip(results) {
            let mut group = Group::at_level(FeatureLevel(level));
            setup.split("; ").for_each(|line| drop(group.serve(line)));
            assert_eq!(
                group.execute(words(&["EVAL", script, "0"])),
                Reply::Integer(result),
                "{level}: {script}"
            );
        }
    }
}
