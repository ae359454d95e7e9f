//! All of a command's work is metered, even if it touches no records. Otherwise, one request could
//! keep all replicas busy for hours, and again after each restart.

use pontoon_kv::{Command, CommandError, Limits, Reply};

use crate::{common::*, rollbacks::at_level_1};

fn too_many_steps() -> Reply {
    CommandError::TOO_MANY_STEPS.into()
}

/// Executes a command in a transaction that has only a few thousand steps left.
fn execute_late(group: &mut Group, line: &str) -> Reply {
    // Each key takes two of the 262,144 steps.
    let mut commands = vec![del(&vec!["missing"; 129_000])];
    commands.push(command(line));
    match group.execute(Command::batch(commands)) {
        Reply::Array(mut replies) => replies.pop().unwrap(),
        error => error,
    }
}

fn numbers(count: usize) -> String {
    (0..count).map(|number| format!(" {number}")).collect()
}

/// Redis 7.0.15 does each of these in half a second. WordPress's object cache flushes a site with
/// such a loop, django-cacheops runs such a script, and django-redis sends such a transaction.
#[test]
fn typical_application_cleanups_fit_the_default_budget() {
    let mut group = Group::new();
    let eval = |script: &str| command(&format!("EVAL \"{script}\" 0"));
    let fill = |keys| eval(&format!("for n = 1, {keys} do redis.call('SET', n, 'v') end"));
    let scan_loop = "local at, seen = '0', 0 repeat local page = redis.call('SCAN', at) at = page[1] \
                     seen = seen + #page[2] until at == '0' return seen";
    group.execute(fill(150_000));
    assert_eq!(group.execute(eval(scan_loop)), Reply::Integer(150_000));
    let deletion = "local sum = 0 for n = 1, 150000 do sum = sum + redis.call('DEL', n) end return sum";
    assert_eq!(group.execute(eval(deletion)), Reply::Integer(150_000));
    group.execute(fill(70_000));
    let transaction = Command::batch((1..=70_000).map(|n| del(&[&n.to_string()])).collect::<Vec<_>>());
    assert_eq!(transaction.check(&Limits::DEFAULT), Ok(()));
    assert!(group.execute(transaction) == Reply::Array(vec![Reply::Integer(1); 70_000]));
}

#[test]
fn restarting_a_scan_is_expensive() {
    let mut group = Group::with(FEW_STEPS);
    group.execute(set("other", ""));
    assert!(repeat(&mut group, "SCAN 0 COUNT 1", 70) == too_many_steps());
}

#[test]
fn hashing_a_long_member_is_metered() {
    // The frozen price of level 1 is a quarter of today's.
    for (mut group, fitting) in [(at_level_1(FEW_STEPS), 100), (Group::with(FEW_STEPS), 25)] {
        group.run(&format!("SADD long {}", "x".repeat(100_000)));
        group.run("SADD other a");
        for name in ["SDIFFSTORE result", "ZDIFFSTORE result KEYS"] {
            let line = |others| {
                format!("{name} long{}", " other".repeat(others)).replace("KEYS", &(others + 1).to_string())
            };
            assert_eq!(execute_late(&mut group, &line(fitting)), Reply::Integer(1));
            assert_eq!(execute_late(&mut group, &line(4 * fitting)), too_many_steps());
        }
    }
}

#[test]
fn hashing_the_long_keys_and_fields_of_a_sort_is_metered() {
    let (mut group, long) = (Group::with(FEW_STEPS), "x".repeat(100_000));
    group.run(&format!("RPUSH list{}", " 1".repeat(400)));
    group.run("HSET hash1 field value");
    assert_eq!(execute_late(&mut group, "SORT list BY short* STORE result"), Reply::Integer(400));
    for pattern in [format!("{long}*"), format!("hash*->{long}")] {
        assert_eq!(
            execute_late(&mut group, &format!("SORT list BY {pattern} STORE result")),
            too_many_steps()
        );
    }
}

#[test]
fn visiting_the_members_of_small_sets_is_metered() {
    let mut group = Group::with(FEW_STEPS);
    group.run(&format!("SADD set{}", numbers(100)));
    for name in ["ZUNIONSTORE", "ZINTERSTORE"] {
        let line = |sets| format!("{name} result {sets}{}", " set".repeat(sets));
        assert_eq!(execute_late(&mut group, &line(20)), Reply::Integer(100));
        assert_eq!(execute_late(&mut group, &line(2_000)), too_many_steps());
    }
}

#[test]
fn looking_up_members_in_missing_sets_is_metered() {
    let mut group = Group::with(FEW_STEPS);
    group.run(&format!("SADD set{}", numbers(100)));
    let line = |missing| format!("ZDIFFSTORE result {} set{}", missing + 1, " none".repeat(missing));
    assert_eq!(execute_late(&mut group, &line(100)), Reply::Integer(100));
    assert_eq!(execute_late(&mut group, &line(1_000)), too_many_steps());
}

/// Executes a transaction that repeats a command. A leading write forces it into the log.
fn repeat(group: &mut Group, line: &str, times: usize) -> Reply {
    group.execute(Command::batch([vec![set("first", "")], vec![command(line); times]].concat()))
}

#[test]
fn cpu_heavy_commands_on_few_records_exhaust_the_budget() {
    let mut group = Group::new();
    group.run(&format!("SADD set{}", numbers(100)));
    group.run(&format!("SCRIPT LOAD --{}", "x".repeat(1_000_000)));
    group.set_limits(FEW_STEPS);
    let digest = pontoon_lua::sha1_hex(format!("--{}", "x".repeat(1_000_000)).as_bytes());
    for (line, times) in [
        (format!("SCRIPT EXISTS {digest}"), 2_000),
        ("SCRIPT FLUSH".to_string(), 10),
        (format!("SSCAN set 0 MATCH {}x", "*".repeat(4_000)), 100),
    ] {
        assert!(repeat(&mut group, &line, times) == too_many_steps(), "{line:.40}");
    }
}

#[test]
fn commands_that_keep_exceeding_a_limit_exhaust_the_budget() {
    let mut group = at_level_1(Limits::DEFAULT);
    group.run(&format!("XADD stream *{}", " \"\"".repeat(100_000)));
    group.set_limits(FEW_STEPS);
    for (line, times) in [
        ("XRANGE stream - +".to_string(), 200),
        (format!("BITFIELD {} SET u8 0 1 SET u8 #16000000 1", "k".repeat(70_000)), 100),
    ] {
        assert!(repeat(&mut group, &line, times) == too_many_steps(), "{line:.40}");
    }
}

#[test]
fn work_is_metered_even_if_the_reply_is_too_large() {
    let limits = Limits { value_bytes_max: 10_000, reply_bytes_max: 1 << 20, ..FEW_STEPS };
    let mut group = at_level_1(limits);
    group.run(&format!("RPUSH list{}", numbers(100)));
    let sort = format!("SORT list BY none{}", " GET #".repeat(200));
    assert!(repeat(&mut group, &sort, 2_000) == too_many_steps());

    group.run(&format!("HSET hash {}b {}", "a".repeat(2_000), "v".repeat(10_000)));
    let scan = command(&format!("HSCAN hash 0 MATCH *{}b", "a".repeat(1_000)));
    let filling = vec![command("HVALS hash"); 110];
    let commands = [vec![set("first", "")], filling, vec![scan; 100]].concat();
    assert!(group.execute(Command::batch(commands)) == too_many_steps());
}

#[test]
fn long_members_held_in_memory_count_toward_the_budget() {
    let mut group = Group::with(FEW_STEPS);
    for number in 0..8 {
        group.run(&format!("ZADD long {number} {number}{}", "x".repeat(400_000)));
    }
    assert_eq!(execute_late(&mut group, "ZREMRANGEBYRANK long 0 -1"), too_many_steps());
}

#[test]
fn a_short_value_does_not_keep_its_long_field_in_memory() {
    let mut group = Group::with(FEW_STEPS);
    group.run(&format!("HSET hash {} v", "f".repeat(100_000)));
    let mut values = elements(group.run("HVALS hash"));
    let Some(Reply::Bytes(value)) = values.pop() else { panic!("no value") };
    let own = Vec::from(value);
    assert!(own == b"v" && own.capacity() < 1_000);
}

#[test]
fn the_short_parts_of_a_long_reply_retain_no_records() {
    let mut group = Group::new();
    group.execute(set("string", [b'x'; 4_000]));
    group.run(&format!("HSET hash f {}", "v".repeat(200)));
    group.execute(set(&"k".repeat(60_000), "v"));
    let long_key = format!("GET {}", "k".repeat(60_000));
    for (line, times) in [("GETRANGE string 0 0", 2_000), ("HKEYS hash", 30_000), (&long_key, 1)] {
        let mut reply = repeat(&mut group, line, times);
        while let Reply::Array(mut parts) = reply {
            reply = parts.pop().unwrap();
        }
        let Reply::Bytes(last) = reply else { panic!("no value") };
        assert!(last.is_unique() && Vec::from(last).capacity() < 100, "{line:.20}");
    }
}

/// The reaper rewrites a head record if its expiry was extended. It used to do so for as many keys
/// as the entry had set expiries, however long their records were.
#[test]
fn the_reaper_limits_its_work_in_a_large_entry() {
    let mut group = Group::new();
    let each = |count, call| command(&format!("EVAL \"for i = 1, {count} do redis.call({call}) end\" 0"));
    group.execute(each(2_000, "'SET', i .. ('k'):rep(30000), 'v', 'PX', 10"));
    group.execute(each(2_000, "'PEXPIRE', i .. ('k'):rep(30000), 100000"));
    let session = group.open();
    group.clock += 20;
    group.once(session, 1, 1, each(2_000, "'SET', i, 'v', 'EX', 100"));
    assert!(group.machine.has_work(), "32 MiB of the 60 MB are rewritten");
    (0..4).for_each(|_| group.idle(100));
    assert!(!group.machine.has_work());
}

#[test]
fn many_open_sets_count_toward_the_memory_budget() {
    let mut group = Group::with(Limits { write_memory_max: 16 << 20, ..Limits::default() });
    group.run(&format!("SADD set{}", numbers(100)));
    let line = |sets| command(&format!("SINTERSTORE result{}", " set".repeat(sets)));
    let repeated = Command::batch(vec![line(10); 10]);
    assert_eq!(group.execute(repeated), Reply::Array(vec![Reply::Integer(100); 10]));
    assert_eq!(group.execute(line(30_000)), Reply::from(CommandError::TOO_MUCH_MEMORY));
}

#[test]
fn a_long_running_read_checks_its_deadline() {
    let mut group = Group::with(FEW_STEPS);
    group.run(&format!("SADD set{}", numbers(100)));
    let mut reader = Spy::on(group.machine.store().clone());
    reader.is_late = true;
    let read = |sets| {
        let read = command(&format!("SINTER{}", " set".repeat(sets)));
        pontoon_kv::read(&reader, &read, &group.machine.read_context())
    };
    assert!(read(2).is_ok());
    assert!(read(100).is_err());
}

#[test]
fn a_long_running_write_reports_its_progress() {
    let mut group = Group::with(FEW_STEPS);
    group.run(&format!("SADD set{}", numbers(100)));
    let session = group.open_server();
    let write = command(&format!("SINTERSTORE result{}", " set".repeat(100)));
    let entry = group.entry(&[plain(session, 1, write)]);
    let mut machine = open(Spy::on(group.machine.store().clone()));
    machine.apply(&[entry]).unwrap();
    assert!(machine.store().reports.get() > 0);
}

/// The interpreter would otherwise have to compare the whole source with its copy in each call.
#[test]
fn the_interpreter_shares_stored_sources() {
    let script = "return 1";
    let library = "#!lua name=a\nredis.register_function('f', function() return 1 end)";
    let evalsha = format!("EVALSHA {} 0", pontoon_lua::sha1_hex(script.as_bytes()));
    for (kind, text, call) in [("SCRIPT", script, &*evalsha), ("FUNCTION", library, "FCALL f 0")] {
        let mut group = Group::new();
        group.execute(words(&[kind, "LOAD", text]));
        assert_eq!(group.run(call), Reply::Integer(1));
        let (_, record) =
            (0..u8::MAX).flat_map(|space| group.pairs(space)).find(|(_, record)| record == text).unwrap();
        drop(group);
        assert!(!record.is_unique(), "{call}");
        Group::new().run("SCRIPT FLUSH");
        assert!(record.is_unique(), "{call}");
    }
}
