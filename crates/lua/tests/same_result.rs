//! A script has the same result on every server, whichever scripts ran there before.

use pontoon_lua::{Bounds, Failure, Interpreter, Script};

use crate::common::{data::Data, run, show};

/// Shows addresses, the order of keys, memory in use and random numbers.
const CURIOUS: &str = "
    local keys, order = {}, {}
    for i = 1, 100 do keys[i % 3 == 0 and {} or i % 3 == 1 and function() return i end or 'key' .. i] = i end
    for _, i in pairs(keys) do order[#order + 1] = i end
    return {
        tostring(keys), tostring(type), tostring(coroutine.create(function() end)),
        collectgarbage('count') * 1024, math.random(1e9), math.random(1e9), cjson.encode(order),
    }";

#[test]
fn earlier_scripts_do_not_affect_later_ones() {
    let mut first = Interpreter::new();
    let result = run(&mut first, CURIOUS, &mut Data::default());
    assert!(result.is_ok(), "{result:?}");
    let earlier = [
        CURIOUS,
        "return 1",
        "x x",
        "string.x = 1",
        "getmetatable('').__index.sub = nil",
        "cjson.encode_max_depth(1) math.randomseed(5) redis.setresp(3) collectgarbage('stop')",
        "local t = {} while true do t[#t + 1] = ('x'):rep(100000) .. #t end",
        "while true do pcall(error) end",
    ];
    let mut other = Interpreter::new();
    for script in earlier {
        let _ = run(&mut other, script, &mut Data::default());
        assert_eq!(run(&mut other, CURIOUS, &mut Data::default()), result, "after {script}");
    }
    let elsewhere = std::thread::spawn(|| run(&mut Interpreter::new(), CURIOUS, &mut Data::default()));
    assert_eq!(elsewhere.join().unwrap(), result);
}

#[test]
fn the_seed_determines_the_random_numbers() {
    let mut interpreter = Interpreter::new();
    let mut random = |seed| {
        let text = b"return {math.random(1e9), math.random(1e9)}";
        let script: Script<'_, &str> = Script { text, keys: &[], arguments: &[], seed };
        show(&interpreter.run(&script, Bounds::default(), &mut Data::default()))
    };
    let numbers: Vec<_> = (0..100).map(&mut random).collect();
    let again: Vec<_> = (0..100).map(&mut random).collect();
    assert_eq!(numbers, again);
    let mut distinct = numbers;
    distinct.sort();
    distinct.dedup();
    assert_eq!(distinct.len(), 100);
}

#[test]
fn a_memory_bound_is_exceeded_at_the_same_step() {
    let steps = |scripts_before: usize| {
        let mut interpreter = Interpreter::new();
        let mut data = Data::default();
        for _ in 0..scripts_before {
            let _ = run(&mut interpreter, CURIOUS, &mut data);
        }
        let text = b"local t while true do redis.call('INCR', 'steps') t = {t, t} end";
        let script: Script<'_, &str> = Script { text, keys: &[], arguments: &[], seed: 0 };
        let bounds = Bounds { heap_bytes_max: 1 << 20, ..Bounds::default() };
        let result = interpreter.run(&script, bounds, &mut data);
        assert!(matches!(result, Err(Failure::Exceeded(_))));
        show(&run(&mut interpreter, "return redis.call('GET', 'steps')", &mut data))
    };
    assert_eq!(steps(0), steps(3));
}
