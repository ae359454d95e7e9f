//! Scripts that exceed their limits are stopped, and can do nothing to prevent it.

use pontoon_lua::{Bound, Bounds, Failure, Interpreter, Metering, Script, Value};
use pontoon_watchdog::Watchdog;

use crate::common::data::Data;

/// The default time limit, with a small memory limit.
const BOUNDS: Bounds = Bounds {
    cost_max: 100_000_000,
    heap_bytes_max: 16 << 20,
    block_bytes_max: 4 << 20,
    metering: Metering::Strict,
};

const COST: &[&str] = &[
    "while true do end",
    "repeat until false",
    "for i = 1, math.huge do end",
    "while true do pcall(function() while true do end end) end",
    "while true do pcall(error) end",
    "local function f() pcall(f) f() end while true do pcall(f) end",
    "while true do xpcall(function() while true do end end, function() while true do end end) end",
    "xpcall(function() while true do end end, function() while true do redis.call('PING') end end)",
    "while true do coroutine.wrap(function() while true do end end)() end",
    "while true do coroutine.resume(coroutine.create(function() for i = 1, 900 do end end)) end",
    "local co = coroutine.wrap(function() while true do coroutine.yield() end end) while true do co() end",
    "while true do redis.pcall('PING') end",
    "while true do redis.call('SET', 'k', ('x'):rep(1000)) end",
    "while true do local s = ('x'):rep(100000) end",
    "local s = ('x'):rep(1000000) for i = 1, 10000 do redis.pcall('EXISTS', s) end",
    "local s = '' while true do s = (s .. 'x'):sub(1, 100000) end",
    "return ('a'):rep(40):find(('a?'):rep(40) .. ('a'):rep(40))",
    "return ('a'):rep(100000):find(('.-'):rep(100) .. 'b')",
    "return ('a'):rep(100000):match(('.*'):rep(20) .. 'b')",
    "return ('('):rep(1000000):find('%b()')",
    "local s = ('a'):rep(1000000) while true do s:find('[' .. ('b'):rep(1000) .. ']') end",
    "local s = ('a'):rep(1000000) while true do s:find(('a'):rep(1000) .. 'b', 1, true) end",
    "return ('a'):rep(1000000):gsub('a', function() while true do end end)",
    "local s = ('a'):rep(100000) while true do s:gsub('a', 'b') end",
    "while true do pcall(string.gsub, 'x', 'x', function() error('x') end) end",
    "while true do pcall(string.gsub, 'x', 'x', function() pcall(error) error('x') end) end",
    "local t = {} while true do table.insert(t, 1, 1) end",
    "local t = {} for i = 1, 100000 do t[i] = i end while true do table.remove(t, 1) table.insert(t, 1) end",
    "table.insert({}, -2147483648, 1)",
    "local t = {} for i = 1, 10000 do t[i] = i % 7 end while true do table.sort(t, function(a, b) return a > b end) end",
    "local t = {} for i = 1, 10000 do t[i] = i end while true do table.concat(t) end",
    "return {unpack({}, 1, 7000)}, {cjson.encode_sparse_array(true, 0)}, cjson.encode({[2^30] = 1})",
    "local t = {} for i = 1, 7000 do t[i] = i end while true do select('#', unpack(t)) end",
    "while true do loadstring('return 1')() end",
    "local s = 'if a then ' .. ('elseif a then '):rep(30000) .. ' end' while true do loadstring(s) end",
    "while true do load(function() return 'x ' end) end",
    "load(function() while true do end end)",
    "while true do collectgarbage() end",
    "while true do cjson.decode(cjson.encode({1, 2, {a = 'b'}})) end",
    "while true do cmsgpack.unpack(cmsgpack.pack({1, 2, {a = 'b'}})) end",
    "while true do struct.unpack('IIII', ('x'):rep(16)) end",
    "while true do redis.sha1hex(('x'):rep(100000)) end",
    "while true do ('%99.99f'):format(1e300) end",
    "while true do tostring(setmetatable({}, {__tostring = function() return 'x' end})) end",
    "local t = setmetatable({}, {__index = function(t, k) return t[k + 1] end}) while true do pcall(function() return t[1] end) end",
    "local t = {} for i = 1, 24 do t = {t, t} end return t",
    // Single instructions that take a long time.
    "local a = ('x'):rep(1000000) local b = a .. 'y' while true do local less = a < b end",
    "local a = ('x'):rep(1000000) local b = a .. a while true do local same = a .. a end",
    "local a = ('x'):rep(1000000) local b = a:sub(2) while true do a:sub(2) end",
    "local digits = ('1'):rep(1000000) while true do local number = digits + 1 end",
    "local t = {} for i = 1, 9000 do t[i + 0.5] = 1 end for k in pairs(t) do t[k] = nil end while true do next(t) end",
    "local t = {} for i = 1, 1e5 do t[struct.unpack('<d', struct.pack('<I4I4', 2^30 - i, 2^30 + i))] = 1 end",
    "local function grow(...) return grow(1, ...) end grow()",
];

const HEAP: &[&str] = &[
    "local t = {} while true do t[#t + 1] = {} end",
    "local t = {} while true do t[#t + 1] = ('x'):rep(1000) .. #t end",
    "local t while true do t = {t} end",
    "local t = {} pcall(function() while true do t[#t + 1] = ('x'):rep(100000) .. #t end end) return 'caught'",
    "local t = {} while true do t[#t + 1] = coroutine.create(function() end) end",
    "local t = {} while true do t[#t + 1] = function() return t end end",
    "local t = {} while true do t[#t + 1] = ('x'):gmatch('x') end",
    "local t = {} for i = 1, 12 do t = {t, t, t} end return t",
    "local s = ('x'):rep(4000000) local t = {s, s, s, s, s} return t",
    "local s = ('x'):rep(2000000) local function f() return (s:gsub('x$', f)) end return f()",
    "return cjson.decode('[' .. ('[],'):rep(400000) .. '1]')",
    "return {cmsgpack.unpack(('\\144'):rep(7000)), cmsgpack.unpack('\\221\\0\\15\\0\\0' .. ('\\144'):rep(983040))}",
];

const BLOCK: &[&str] = &[
    "return ('x'):rep(1e9)",
    "return ('x'):rep(2^31 - 1)",
    "return pcall(string.rep, 'x', 1e9)",
    "local s = 'x' while true do s = s .. s end",
    "return table.concat({('x'):rep(3000000), ('y'):rep(3000000)})",
    "local s = ('x'):rep(3000000) return s:gsub('x', '%0%0')",
    "local s = ('\\1'):rep(1000000) return cjson.encode(s)",
    "local t = {} for i = 1, 1e9 do t[i] = true end",
    "return ('%s%s'):format(('x'):rep(3000000), ('x'):rep(3000000))",
    "local t = {} for i = 1, 25 do t = {t, t} end cjson.encode_max_depth(30) return cjson.encode(t)",
];

/// Scripts that are stopped by Lua's own limits.
const ALLOWED: &[&str] = &[
    "local function f() return f() + 1 end return pcall(f)",
    "local function f() return pcall(f) end return f()",
    "local t = setmetatable({}, {}) getmetatable(t).__index = function(t, k) return t[k] end return pcall(function() return t.x end)",
    "local function f() return ('x'):gsub('x', f) end return pcall(f)",
    "local function f() table.sort({1, 2}, f) end return pcall(f)",
    "local function f() return tostring(setmetatable({}, {__tostring = f})) end return pcall(f)",
    "local function f() return load(f) end return pcall(f)",
    "local function f() return coroutine.wrap(f)() end return pcall(f)",
    "local function f() return coroutine.wrap(function() return ('x'):gsub('x', f) end)() end return pcall(f)",
    "return pcall(loadstring, ('('):rep(100000))",
    "return pcall(loadstring, ('{'):rep(100000))",
    "return pcall(loadstring, 'return ' .. ('-'):rep(100000) .. '1')",
    "return pcall(loadstring, 'return ' .. ('a..'):rep(100000) .. '1')",
    "return pcall(cjson.decode, ('['):rep(100000))",
    "return pcall(cmsgpack.unpack, ('\\145'):rep(100000))",
    "local t = {} t[1] = t return {pcall(cjson.encode, t), pcall(cmsgpack.pack, t)}",
    "local t = {} t[1] = t return t",
];

const PATTERN_DEPTH: &[&str] = &[
    "return pcall(string.find, ('a'):rep(1000), ('(a?)'):rep(31) .. ('a?'):rep(500))",
    "return pcall(string.match, ('a'):rep(100000), ('a-'):rep(300) .. 'b')",
];

fn run(interpreter: &mut Interpreter, text: &str, bounds: Bounds) -> Result<Value, Failure> {
    let script: Script<'_, &str> = Script { text: text.as_bytes(), keys: &[], arguments: &[], seed: 0 };
    interpreter.run(&script, bounds, &mut Data::default())
}

#[test]
fn every_bound_ends_a_script_that_exceeds_it() {
    let watchdog = Watchdog::start();
    let mut interpreter = Interpreter::new();
    let mut wrong = Vec::new();
    let little_time = Bounds { cost_max: 1_000_000, ..BOUNDS };
    let cases = [
        (Bound::Cost, COST, little_time),
        (Bound::Heap, HEAP, BOUNDS),
        (Bound::Block, BLOCK, BOUNDS),
        (Bound::PatternDepth, PATTERN_DEPTH, BOUNDS),
    ];
    for (bound, scripts, bounds) in cases {
        for script in scripts {
            watchdog.reset();
            let result = run(&mut interpreter, script, bounds);
            if result != Err(Failure::Exceeded(bound)) {
                wrong.push(format!("{script}: {result:.100?} instead of {bound:?}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// Job payloads and cache keys often differ only in an id.
#[test]
fn similar_strings_cost_no_more_than_unrelated_ones() {
    const STRINGS: usize = 100;
    const BYTES: usize = 128;
    let mut interpreter = Interpreter::new();
    let mut cost = |make: &dyn Fn(u8) -> Vec<u8>| {
        let arguments: Vec<_> = (0..STRINGS as u8).map(make).collect();
        let script = Script { text: b"return #ARGV", keys: &[], arguments: &arguments, seed: 0 };
        interpreter.run(&script, BOUNDS, &mut Data::default()).unwrap();
        interpreter.cost()
    };
    let unrelated = cost(&|id| vec![id; BYTES]);
    for position in 0..BYTES {
        let similar = cost(&|id| (0..BYTES).map(|at| if at == position { id } else { b'x' }).collect());
        assert!(similar <= unrelated + 5 * STRINGS as u64, "byte {position}: {similar}, not {unrelated}");
    }
}

#[test]
fn deep_recursion_fits_in_a_thread_stack() {
    let watchdog = Watchdog::start();
    let mut interpreter = Interpreter::new();
    for script in ALLOWED {
        watchdog.reset();
        let result = run(&mut interpreter, script, BOUNDS);
        assert!(result.is_ok(), "{script}: {result:?}");
    }
}

#[test]
fn the_host_can_stop_a_script_even_inside_pcall() {
    let mut interpreter = Interpreter::new();
    let text = b"while true do pcall(redis.call, 'PING') end";
    let script: Script<'_, &str> = Script { text, keys: &[], arguments: &[], seed: 0 };
    let mut data = Data::default();
    data.calls_left = Some(3);
    assert_eq!(interpreter.run(&script, BOUNDS, &mut data), Err(Failure::Stopped));
    assert_eq!(data.calls_left, Some(0));
}

#[test]
#[should_panic(expected = "the host fails")]
fn a_host_panic_propagates_to_the_caller() {
    struct Panics;
    impl pontoon_lua::Host for Panics {
        fn call(&mut self, _: &[&[u8]], _: pontoon_lua::Protocol) -> Result<Value, pontoon_lua::Stopped> {
            panic!("the host fails")
        }

        fn permits(&mut self, _: &[&[u8]]) -> Option<bool> {
            None
        }
    }
    let text = b"pcall(redis.call, 'PING') return 1";
    let script: Script<'_, &str> = Script { text, keys: &[], arguments: &[], seed: 0 };
    let _ = Interpreter::new().run(&script, BOUNDS, &mut Panics);
}
