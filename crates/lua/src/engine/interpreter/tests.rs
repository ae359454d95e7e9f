//! The cache saves work, and has no other effect.

use pontoon_random::{Rng, for_seeds, short_or_long};

use super::*;
use crate::{Metering, Usage};

/// Variables that become a part of a library's image, between free blocks of many sizes.
const VARIABLES: &str = "
    local count, list, map, words = 0, {1, 2, 3}, {}, ('a b c'):gmatch('%a')
    for i = 1, N do local garbage = {('g'):rep(i * 7)} map[i % 2 == 0 and {} or 'm' .. i] = i end
    for i = 1, N do local own = i list[i] = function() own = own + 1 return own end end";

/// Each statement changes the heap in a different way, to an extent that depends on `n`.
const STATEMENTS: &[&str] = &[
    "count = count + n words()",
    "for i = 1, #list do count = count + (select(2, pcall(list[i])) == i + 1 and 1 or 0) end",
    "for i = 1, n do list[#list + 1] = i end",
    "for i = 1, n do map[function() return i end] = i end",
    "for key in pairs(map) do map[key] = nil end",
    "for i = 1, n do local name = 's' .. i end",
    "for i = 1, n do local garbage = {i, {}, {}} end",
    "local long = ('x'):rep(n * 40)",
    "local long_array = {unpack({}, 1, 2100)}",
    "others = {} list = {} collectgarbage()",
    "setmetatable(map, {__mode = 'k'})",
    "for _, other in ipairs(others) do count = count + other(ARGV) end",
    "count = count + loadstring('local total = ' .. n .. ' return total')() loadstring('x x')",
    "local function deep(i) return i > 0 and 1 + deep(i - 1) or 0 end deep(n)",
    "coroutine.wrap(function() count = count + 1 coroutine.yield() end)()",
    "cjson.decode(cjson.encode({n, 'name1', {a = 1}}))",
    "pcall(others[1])",
    "error('failed')",
    "redis.call('stop')",
];

/// Shows the addresses and the order of keys, the variables, and the memory in use.
const REPORT: &str = "
    redis.call('ping')
    local order = {}
    for _, value in pairs(map) do order[#order + 1] = value end
    return {order, count, #list, tostring({}), collectgarbage('count') * 1024, words()}";

#[test]
fn changing_the_cost_limit_keeps_the_compiled_scripts() {
    let mut interpreter = Interpreter::new();
    for (cost_max, text) in [(1_000_000, "return 1"), (2_000_000, "return 2")] {
        interpreter.compile(text.as_bytes(), Bounds { cost_max, ..Bounds::default() }).expect("a script");
    }
    assert!(interpreter.scripts.get(b"return 1").is_some());
}

#[test]
fn cached_and_new_scripts_hit_the_cost_limit_at_the_same_point() {
    let text = "local x = {1, 2, 3} ".repeat(100);
    let mut new = Interpreter::new();
    let mut used = Interpreter::new();
    used.compile(text.as_bytes(), Bounds::default()).expect("a script");
    let cost = used.cost();
    for cost_max in [0, cost / 2, cost - 1, cost, cost + 1] {
        let bounds = Bounds { cost_max, ..Bounds::default() };
        new.clear_cache();
        let [new, used] = [&mut new, &mut used].map(|lua| (lua.compile(text.as_bytes(), bounds), lua.cost()));
        assert_eq!(new, used, "up to {cost_max}");
        assert!(cost_max > 0 || new.0 == Err(Failure::Exceeded(Bound::Cost)));
    }
}

/// Shrinking the string table allocates, which compares the collector's work with the limit.
#[test]
fn the_collection_after_loading_does_not_stop_a_function() {
    let text = b"#!lua name=library
        do local names = {} for i = 1, 2000 do names[i] = 'field' .. i end end
        redis.register_function('main', function() return 1 end)";
    for metering in [Metering::Loose, Metering::Strict] {
        let mut warm = Interpreter::new();
        let ample = Bounds { metering, ..Bounds::default() };
        let expected = call(&mut warm, text, &[], ample);
        assert_eq!(expected.result, Ok(Value::Integer(1)));
        let exact = Bounds { cost_max: warm.cost(), ..ample };
        assert_eq!(call(&mut warm, text, &[], exact), expected);
        assert_eq!(call(&mut Interpreter::new(), text, &[], exact), expected);
    }
}

#[test]
fn a_full_cache_keeps_the_sources_that_are_in_use() {
    let texts = Vec::from_iter((0..600).map(|number| Bytes::from(format!("return {number}"))));
    let mut lua = Interpreter::new();
    for text in &texts {
        lua.make_room(&texts[..8]);
        lua.compile(text, Bounds::default()).expect("a script");
    }
    assert_eq!(texts.iter().position(|text| lua.scripts.get(text).is_none()), Some(8));
}

#[test]
fn warm_and_cold_interpreters_agree() {
    for_seeds(0..short_or_long(12, 300), |seed| {
        let rng = &mut Rng::new(seed);
        let metering = *rng.pick(&[Metering::Loose, Metering::Strict]);
        let heap_bytes_max = *rng.pick(&[400_000, 64 << 20]);
        let bounds = Bounds { metering, heap_bytes_max, ..Bounds::default() };
        let mut sources: Vec<_> = (0..=rng.below(3)).map(|_| draw_source(rng)).collect();
        let mut warm = Interpreter::new();
        // The first heap of each cached source. Heaps of different interpreters can't be compared
        // byte by byte, because the high halves of their pointers differ.
        let mut heaps = vec![None; sources.len()];
        for _ in 0..40 {
            let at = rng.index(sources.len());
            match rng.below(20) {
                0 => {
                    sources[at] = draw_source(rng);
                    warm.clear_cache();
                    heaps.fill(None);
                }
                1 => sources[at] = Bytes::copy_from_slice(&sources[at]),
                2 => assert!(warm.compile(b"local a = {'b', 'c'} x x", bounds).is_err()),
                _ => warm.share_source(&sources[at]),
            }
            let text = &sources[at];
            let (heap, cost) = load(&mut warm, text, bounds);
            assert!(*heaps[at].get_or_insert_with(|| heap.clone()) == heap, "the heap is restored");

            let mut arguments = vec![draw_size(rng, 12).to_string()];
            arguments.extend((0..rng.below(3)).map(|_| rng.index(STATEMENTS.len()).to_string()));
            let cost_max = if rng.one_in(5) { cost + draw_size(rng, 14) } else { bounds.cost_max };
            let bounds = Bounds { cost_max, ..bounds };
            let cold = call(&mut Interpreter::new(), text, &arguments, bounds);
            assert_eq!(call(&mut warm, text, &arguments, bounds), cold, "with {arguments:?}");
        }
    });
}

#[test]
fn a_call_does_not_restore_the_code_that_is_in_place() {
    for is_library in [false, true] {
        let [small, large] = [0, 45].map(|others| source(is_library, 0, others, 40));
        assert!(large.len() > 150_000);
        let mut lua = Interpreter::new();
        let mut restored_bytes = |texts: &[&Bytes]| {
            for text in texts {
                call(&mut lua, text, &["1".into()], Bounds::default()).result.expect("a reply");
            }
            lua.run.heap.restored_bytes.get()
        };
        let alone = restored_bytes(&[&small; 3]);
        let whole = restored_bytes(&[&large]);
        let repeated = restored_bytes(&[&large]);
        let alternating = restored_bytes(&[&small, &large]);
        assert!(whole > 5 * alone, "{whole} bytes at first, and {alone} alone");
        assert!(repeated < alone * 3 / 2, "{repeated} bytes, and {alone} alone");
        assert!(alternating < whole / 3, "{alternating} of {whole} bytes");
    }
}

#[test]
fn a_call_that_grows_the_string_table_leaves_the_code_in_place() {
    let text = source(false, 0, 45, 40);
    let mut lua = Interpreter::new();
    let (heap, _) = load(&mut lua, &text, Bounds::default());
    let relinks = lua_relinks();
    let new_strings = ["600".into(), "5".into()];
    call(&mut lua, &text, &new_strings, Bounds::default()).result.expect("a reply");
    assert!(lua_relinks() > relinks);
    assert!(load(&mut lua, &text, Bounds::default()).0 == heap, "the heap is restored");
    let restored = lua.run.heap.restored_bytes.get();
    assert!(restored < heap.len() / 2, "{restored} of {} bytes", heap.len());
}

fn draw_size(rng: &mut Rng, bits_max: u64) -> u64 {
    let bits = rng.within((1, bits_max));
    rng.below(1 << bits)
}

fn draw_source(rng: &mut Rng) -> Bytes {
    source(!rng.one_in(3), draw_size(rng, 6), rng.below(30), rng.below(20))
}

/// Returns a script or library with `others` functions of `lines` lines besides its main function.
/// That function's arguments are `n`, and the numbers of the statements to execute.
fn source(is_library: bool, variables: u64, others: u64, lines: u64) -> Bytes {
    let shebang = if is_library { "#!lua name=library" } else { "" };
    let mut text = format!("{shebang}\nlocal N, others = {variables}, {{}} {VARIABLES}\n");
    for other in 1..=others {
        text += &format!("others[{other}] = function(args) local total = 0\n");
        for line in 0..lines {
            let name = format!("name{}", other * (line % 8));
            text += &format!(
                "if args[1] == '{name}' then total = total + redis.call('incrby', args[2], args[3] or 1) end\n"
            );
        }
        text += "return total end\n";
    }
    text += "local function main(KEYS, ARGV) local n = tonumber(ARGV[1]) for at = 2, #ARGV do\n";
    for (number, statement) in STATEMENTS.iter().enumerate() {
        text += &format!("if ARGV[at] == '{number}' then {statement} end\n");
    }
    let end = if is_library { "redis.register_function('main', main)" } else { "return main(KEYS, ARGV)" };
    format!("{text} end {REPORT} end {end}").into()
}

/// Returns the heap and the cost with which a call starts.
fn load(lua: &mut Interpreter, text: &[u8], bounds: Bounds) -> (Vec<u8>, u64) {
    let loaded = if text.starts_with(b"#!") {
        lua.functions(text, bounds).map(drop)
    } else {
        lua.compile(text, bounds)
    };
    loaded.expect("a valid source");
    // SAFETY: no script is running.
    (unsafe { lua.run.heap.contents() }.to_vec(), lua.cost())
}

fn call(lua: &mut Interpreter, text: &[u8], arguments: &[String], bounds: Bounds) -> Outcome {
    let script = Script { text, keys: &[], arguments, seed: 1 };
    let mut host = Recorder(Vec::new());
    let result = match text.starts_with(b"#!") {
        true => lua.run_function("main", &script, bounds, &mut host),
        false => lua.run(&script, bounds, &mut host),
    };
    Outcome { result, counters: lua.run.counters(), heap_bytes: lua.run.heap.bytes(), usage: host.0 }
}

#[derive(Debug, PartialEq)]
struct Outcome {
    result: Result<Value, Failure>,
    counters: (u64, usize),
    heap_bytes: usize,
    usage: Vec<Usage>,
}

struct Recorder(Vec<Usage>);

impl Host for Recorder {
    fn call(&mut self, command: &[&[u8]], _: Protocol) -> Result<Value, Stopped> {
        if command == [b"stop"] { Err(Stopped) } else { Ok(Value::Integer(1)) }
    }

    fn on_usage(&mut self, usage: Usage) -> Result<(), Stopped> {
        self.0.push(usage);
        Ok(())
    }

    fn permits(&mut self, _: &[&[u8]]) -> Option<bool> {
        None
    }
}
