//! A write has separate budgets for time and memory, and its error names the one that it exceeds.

use pontoon_kv::{Command, CommandError, FeatureLevel, Limits, Outcome, Reply};
use pontoon_lua::sha1_hex;
use pontoon_random::{Rng, for_seeds, scaled};

use crate::{common::*, rollbacks::at_level_1};

const MIB: u64 = 1 << 20;
const SMALL: Limits =
    Limits { write_memory_max: 16 * MIB, value_bytes_max: 1 << 20, reply_bytes_max: 0, ..Limits::DEFAULT };

fn eval(script: &str) -> Command {
    words(&["EVAL", &format!("local call = redis.call {script}"), "0"])
}

/// Returns a script that keeps this many MiB in its heap.
fn heap(mib: u64) -> String {
    format!("local heap, s = {{}}, ('h'):rep(2^16) for i = 1, {mib} * 16 do heap[i] = s .. i end")
}

/// Returns a script that writes this many MiB.
fn changes(mib: u64) -> String {
    format!("local s = ('v'):rep(2^16) for i = 1, {mib} * 16 do call('SET', i, s) end")
}

#[test]
fn the_heap_and_the_changes_share_the_memory_budget() {
    let mut group = Group::with(SMALL);
    let both = [[heap(10), changes(10)], [changes(10), heap(10)]].map(|parts| eval(&parts.join(" ")));
    for script in both.clone() {
        assert_eq!(group.execute(script), CommandError::TOO_MUCH_MEMORY.into());
        assert_eq!(group.run("DBSIZE"), Reply::Integer(0));
    }
    // A script's heap is freed before the next one starts.
    let in_turn = Command::batch([heap(10), heap(10), changes(10)].map(|script| eval(&script)));
    assert_eq!(group.execute(in_turn), Reply::Array(vec![Reply::Nil; 3]));
    group.set_limits(Limits { write_memory_max: 24 * MIB, ..SMALL });
    assert_eq!(both.map(|script| group.execute(script)), [Reply::Nil, Reply::Nil]);
}

#[test]
fn the_heap_of_a_script_grows_with_write_memory_max() {
    let mut group = Group::new();
    let read = words(&["EVAL_RO", &heap(70), "0"]);
    assert_eq!(group.execute(eval(&heap(70))), Reply::Nil);
    assert_eq!(group.machine.read(&read), Ok(CommandError::TOO_MUCH_MEMORY.into()));
    group.set_limits(Limits { write_memory_max: 1024 * MIB, ..Limits::DEFAULT });
    assert_eq!(group.machine.read(&read), Ok(Reply::Nil));
}

#[test]
fn running_out_of_memory_undoes_the_whole_write() {
    let mut group = Group::with(SMALL);
    group.execute(eval("for i = 1, 12 do call('RPUSH', 'jobs', ('j'):rep(2^20)) end"));
    let catching = eval("call('LTRIM', 'jobs', 1, -1) redis.pcall('LRANGE', 'jobs', 0, -1) return 'caught'");
    let transaction = Command::batch([command("LTRIM jobs 1 -1"), command("SORT jobs ALPHA STORE copy")]);
    for write in [catching, transaction] {
        assert_eq!(group.execute(write), CommandError::TOO_MUCH_MEMORY.into());
        assert_eq!(group.run("LLEN jobs"), Reply::Integer(12));
    }
}

#[test]
fn only_data_sent_to_the_client_counts_as_the_reply() {
    let mut group = Group::with(Limits { value_bytes_max: 10_000, ..SMALL });
    group.execute(eval("for i = 1, 1000 do call('GEOADD', 'all', i / 1e4, 0, i) end"));
    for write in [
        command("ZUNIONSTORE copy 1 all"),
        command("SORT all GET # STORE copy"),
        command("GEOSEARCHSTORE copy all FROMLONLAT 0 0 BYRADIUS 100 km"),
        // Together, these replies exceed the memory budget, too.
        eval("local n for i = 1, 300 do n = #call('ZRANGE', 'all', 0, -1) end return n"),
    ] {
        assert_eq!(group.execute(write), Reply::Integer(1000));
    }
    for script in ["return call('ZRANGE', 'all', 0, -1)", "for i = 1, 1000 do call('PUBLISH', 'news', i) end"]
    {
        assert_eq!(group.execute(eval(script)), CommandError::REPLY_TOO_LARGE.into());
    }
}

#[test]
fn a_script_earns_lua_time_by_calling_commands() {
    let mut group = Group::with(FEW_STEPS);
    let before = group.machine.steps();
    let work = |call| eval(&format!("for i = 1, 20000 do for j = 1, 400 do end {call} end"));
    assert_eq!(group.execute(work("")), CommandError::SCRIPT_TOO_LONG.into());
    assert!(group.machine.steps() - before < u64::from(FEW_STEPS.write_steps_max) / 5);
    assert_eq!(group.execute(work("call('DEL', i)")), Reply::Nil);
}

#[test]
fn a_script_reports_its_progress_while_it_computes() {
    let mut group = Group::new();
    let session = group.open_server();
    let entry = group.entry(&[plain(session, 1, eval("for i = 1, 2e6 do end"))]);
    let mut machine = open(Spy::on(group.machine.store().clone()));
    machine.apply(&[entry]).unwrap();
    assert!(machine.store().reports.get() > 10);
}

/// Only the versions that an open savepoint can return to are kept, so each level is undone once.
#[test]
fn old_versions_of_a_root_page_are_freed() {
    let mut group = at_level_1(Limits { value_bytes_max: 10_000, ..SMALL });
    let count = |times| format!("for i = 1, {times} do call('HINCRBY', 'hash', 'count', 1) end");
    let refused = |times| eval(&format!("{} return ('r'):rep(20000)", count(times)));
    group.execute(eval("for i = 1, 15 do call('HSET', 'hash', i, ('v'):rep(50)) end"));
    assert_eq!(group.execute(eval(&count(30_000))), Reply::Nil);
    for (before, undone) in (0..25).map(|case| (case / 5, case % 5)) {
        group.run("HSET hash count 0");
        group.execute(refused(undone));
        group.execute(Command::batch([eval(&count(before)), refused(undone), eval(&count(4)), refused(4)]));
        assert_eq!(group.run("HGET hash count"), value((before + 4).to_string()));
    }
}

#[test]
fn appending_to_the_same_pages_is_cheap() {
    let mut group = Group::with(FEW_STEPS);
    let push = [vec!["RPUSH", "list"], vec!["1700000000.123456"; 100_000]].concat();
    assert_eq!(group.execute(words(&push)), Reply::Integer(100_000));
}

/// The state records the steps of slow writes, so a replica with different step costs would
/// diverge.
#[test]
fn step_costs_do_not_depend_on_batching() {
    let mut group = Group::new();
    let session = group.open_server();
    let mut in_one_batch = open(group.machine.store().clone());
    let mut entries = Vec::new();
    for seq in 1..=8 {
        let script = "for i = 1, 200 do call('ZADD', 'set', math.random(), math.random(900)) end";
        entries.push(group.entry(&[plain(session, seq, eval(script))]));
        group.machine.apply(&entries[entries.len() - 1..]).unwrap();
    }
    assert_eq!(in_one_batch.apply(&entries).unwrap().len(), entries.len());
    assert!(in_one_batch.slow_steps() > 0);
    assert_eq!(in_one_batch.slow_steps(), group.machine.slow_steps());
}

#[test]
fn compiling_a_library_is_slow_work_only_once_per_entry() {
    let slow_steps = |mut group: Group, lines: &[&str]| {
        let calls = lines.len() as u64;
        let unused = "redis.register_function('g', function(k) ".to_string() + &"k[1] = k[2] ".repeat(2_000);
        let library =
            format!("#!lua name=l\nredis.register_function('f', function() return 1 end) {unused} end)");
        assert_eq!(group.execute(words(&["FUNCTION", "LOAD", &library])), value("l"));
        let (session, before) = (group.open_server(), group.machine.slow_steps());
        let store = group.machine.store().clone();
        let entries = [0, calls].map(|first| {
            let call = |seq: u64| plain(session, first + seq, command(lines[seq as usize - 1]));
            let entry = group.entry(&Vec::from_iter((1..=calls).map(call)));
            group.machine.apply(std::slice::from_ref(&entry)).unwrap();
            entry
        });
        // A new thread has a cold cache. It also applies both entries in one batch.
        #[expect(clippy::disallowed_methods, reason = "the script cache is per thread")]
        let cold = std::thread::spawn(move || {
            let mut machine = open(store);
            machine.apply(&entries).unwrap();
            machine.slow_steps()
        });
        assert_eq!(cold.join().unwrap(), group.machine.slow_steps());
        group.machine.slow_steps() - before
    };
    let once = slow_steps(Group::new(), &["FCALL f 0"]);
    assert!(once > 1_000, "{once}");
    assert_eq!(slow_steps(Group::new(), &["FCALL f 0"; 20]), once);
    assert!(slow_steps(Group::new(), &["FCALL f 0", "SCRIPT FLUSH", "FCALL f 0"]) >= 2 * once);
    assert!(slow_steps(Group::at_level(pontoon_kv::FeatureLevel::FIRST), &["FCALL f 0"; 20]) > 10 * once);
}

/// An entry has more sources than it can remember, and some of them are too large to be cached.
#[test]
fn random_calls_cost_the_same_with_a_warm_or_cold_cache() {
    const SOURCES: u64 = 12;
    let load = |number: u64, rng: &mut Rng| {
        let unused = "k[1] = k[2] ".repeat(*rng.pick(&[0, 50, 2_000, 2_000, 70_000]));
        let library = format!(
            "#!lua name=l{number}\nredis.register_function{{function_name = 'f{number}', flags = {{'no-writes'}}, \
             callback = function(k, a) local function _() {unused} end return a[1] + 1 end}}"
        );
        words(&["FUNCTION", "LOAD", "REPLACE", &library])
    };
    let script = |number| format!("local x {} return ARGV[1] + 1", "x = 1 ".repeat(number as usize * 200));
    // Draws a request, and says whether it must return 2.
    let draw = |rng: &mut Rng| {
        let (number, argument) = (rng.below(SOURCES), *rng.pick(&["1", "1", "1", "fails"]));
        let call = match rng.below(30) {
            0 => {
                let loads = (0..SOURCES).map(|number| words(&["SCRIPT", "LOAD", &script(number)]));
                return (Command::batch([vec![command("SCRIPT FLUSH")], loads.collect()].concat()), false);
            }
            1 => return (load(number, rng), false),
            2..6 => command(&format!("FCALL_RO f{number} 0 {argument}")),
            6..9 => words(&["EVAL", &script(number), "0", argument]),
            9..18 => words(&["EVALSHA", &sha1_hex(script(number).as_bytes()), "0", argument]),
            _ => command(&format!("FCALL f{number} 0 {argument}")),
        };
        (call, argument == "1")
    };
    for_seeds(0..scaled(15), |seed| {
        let (mut rng, mut group, mut successes) = (Rng::new(seed), Group::new(), 0);
        for number in 0..SOURCES {
            assert_eq!(group.execute(load(number, &mut rng)), value(format!("l{number}")));
            group.execute(words(&["SCRIPT", "LOAD", &script(number)]));
        }
        for _ in 0..10 {
            // A full entry leaves a gap in its session, which would block all later requests.
            let session = group.open_server();
            let (calls, must_succeed): (Vec<_>, Vec<_>) = (0..40).map(|_| draw(&mut rng)).unzip();
            let calls = (1..).zip(calls).map(|(seq, call)| plain(session, seq, call));
            let entries = [group.entry(&Vec::from_iter(calls))];
            let store = group.machine.store().clone();
            let warm = (group.machine.apply(&entries).unwrap(), group.machine.slow_steps());
            #[expect(clippy::disallowed_methods, reason = "the script cache is per thread")]
            let cold = std::thread::spawn(move || {
                let mut machine = open(store);
                (machine.apply(&entries).unwrap(), machine.slow_steps())
            });
            assert_eq!(cold.join().unwrap(), warm);
            for ((_, outcome), must_succeed) in warm.0.iter().zip(must_succeed) {
                if let Outcome::Reply(reply) = outcome {
                    assert_eq!(*reply == Reply::Integer(2), must_succeed, "{reply:?}");
                    successes += u64::from(must_succeed);
                }
            }
        }
        assert!(successes > 20, "only {successes} calls were executed");
    });
}

/// The collection reports a cost while it shrinks the string table, and then takes that cost back.
#[test]
fn a_script_survives_a_refund_from_collectgarbage() {
    let script = "local t = {} for i = 1, 5000 do t[i] = 'k' .. i end t = nil collectgarbage() return 1";
    let mut group = Group::at_level(pontoon_kv::FeatureLevel::FIRST);
    assert_eq!(group.execute(words(&["EVAL", script, "0"])), Reply::Integer(1));
}

#[test]
fn scripts_pay_for_reading_strings_from_level_2() {
    let script = eval("local s = (' '):rep(1e5) .. 1 for i = 1, 1000 do cjson.decode(s) end");
    let too_long = CommandError::SCRIPT_TOO_LONG.into();
    for (level, reply) in [(FeatureLevel::FIRST, Reply::Nil), (FeatureLevel::SECOND, too_long)] {
        let mut group = Group::at_level(level);
        group.set_limits(FEW_STEPS);
        assert_eq!(group.execute(script.clone()), reply);
    }
}
