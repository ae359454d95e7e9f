//! A script's real CPU time and memory match what it's charged, and it never causes a panic.
//!
//! [`calls`] generates calls of every library function, and `metering/operations.txt` adds the
//! operations of the virtual machine. Time is this thread's CPU time, relative to that of an
//! ordinary script, so the machine's speed and load don't matter.

mod calls;

use std::hint::black_box;

use pontoon_fuzz_support::{peak_bytes, thread_time_ns};
use pontoon_lua::{Bounds, Failure, Host, Interpreter, Metering, Protocol, Script, Stopped, Usage, Value};
use pontoon_random::{Rng, for_seeds, short_or_long};

use self::calls::{Call, PRELUDE, calls, functions};

/// Length of a long string.
const LONG_BYTES: usize = 100_000;
/// Cost after which a timed operation is stopped.
const BUDGET: u64 = 120_000;
/// Cost that stands for ending a script.
const FIXED_COST: u64 = 500;
/// Maximum time per unit of cost, as a multiple of that of an ordinary script. The slowest calls
/// take about 9 times as much, and an uncharged pass over a long string hundreds of times.
const RATIO_MAX: f64 = 25.0;

#[test]
fn library_functions_pay_for_their_time_and_memory() {
    for_seeds(0..short_or_long(1, 10), |seed| {
        let (mut lua, mut rng) = (Interpreter::new(), Rng::new(seed));
        let mut meter = Meter::new(Metering::Strict);
        for function in functions(&mut lua) {
            for (number, call) in calls(&mut lua, &function, &mut rng).into_iter().enumerate() {
                // The short form only samples the calls that are less likely to fail a check.
                let is_sampled = number % short_or_long(12, 1) == 0;
                // A function that is returned, such as an iterator, is called too.
                let operation = format!(
                    "local ok, r = pcall({}) if ok and type(r) == 'function' then pcall(r) end",
                    call.operands()
                );
                if is_sampled || (call.is_large() && call.arguments.len() <= 2) {
                    meter.check(&call.setup(), &operation, &[2]);
                }
                if is_sampled || call.ends_with_callback() {
                    call_with_full_stack(&mut lua, &call);
                }
            }
            for value in ["1", "long'0'"] {
                let setup = format!("local f, t = {function}, list({value})");
                meter.check(&setup, "pcall(f, unpack(t))", &[4]);
            }
        }
        meter.assert_no_problems();
    });
}

#[test]
fn operations_pay_for_their_time_and_memory() {
    let mut meter = Meter::new(Metering::Strict);
    for [_, setup, operation] in operations() {
        meter.check(setup, operation, &[1, 2, 3, 5, 8]);
    }
    meter.assert_no_problems();
}

#[test]
fn registering_a_function_pays_for_its_memory() {
    let mut lua = Interpreter::new();
    let bounds = Bounds { heap_bytes_max: 5 * LONG_BYTES / 2, ..Bounds::default() };
    for field in ["function_name = s", "description = s", "flags = {s}", "[s] = 1"] {
        let text = format!(
            "#!lua name=a\nlocal s = ('x'):rep({LONG_BYTES})
            redis.register_function{{function_name = 'f', callback = function() end, {field}}}"
        );
        let peak =
            peak_bytes(|| assert!(matches!(lua.functions(text.as_bytes(), bounds), Err(Failure::Error(_)))));
        assert!(peak <= bounds.heap_bytes_max, "{field} takes {peak} bytes");
    }
}

#[test]
fn level_1_keeps_its_costs() {
    let mut lua = Interpreter::new();
    for [cost, setup, operation] in operations().filter(|[cost, ..]| *cost != "-") {
        let text = script(1000, setup, operation);
        // The script's cached image from another level must not be used.
        for metering in [Metering::Strict, Metering::Loose] {
            let _ = run(&mut lua, &text, Bounds { metering, ..Bounds::default() }, &mut Probe::new(u64::MAX));
        }
        assert_eq!(lua.cost().to_string(), cost, "{setup} | {operation}");
    }
}

#[test]
fn the_checks_find_the_defects_of_level_1() {
    let mut meter = Meter::new(Metering::Loose);
    meter.check("local a = long' ':rep(5)", "pcall(cjson.decode, a)", &[]);
    assert_eq!(meter.problems.len(), 1);
    meter.check(
        "local t = {a = 1}",
        "pcall(table.foreach, t, function(k) t[k] = nil t[k .. 1] = 1 end)",
        &[2],
    );
    assert_eq!(meter.problems.len(), 2);
}

/// Lua needs memory for the messages about its own limits, and the budget can end just then.
#[test]
fn the_budget_can_end_while_lua_reports_an_error() {
    let mut lua = Interpreter::new();
    for metering in [Metering::Loose, Metering::Strict] {
        for text in [
            "local function f() if not coroutine.resume(coroutine.create(f)) then redis.call('start') end end f()",
            "xpcall(error, error) redis.call('start')",
        ] {
            let (bounds, mut probe) = (Bounds { metering, ..Bounds::default() }, Probe::new(u64::MAX));
            assert_eq!(run(&mut lua, text, bounds, &mut probe), Ok(Value::Nil));
            let cost = probe.start.unwrap().0.cost;
            for cost_max in cost - 150..cost {
                let result = run(&mut lua, text, Bounds { cost_max, ..bounds }, &mut probe);
                assert!(matches!(result, Err(Failure::Exceeded(_))), "{result:?}");
            }
        }
    }
}

fn operations() -> impl Iterator<Item = [&'static str; 3]> {
    let lines = include_str!("metering/operations.txt").lines();
    let lines = lines.filter(|line| !line.is_empty() && !line.starts_with('#'));
    lines.map(|line| line.split(" | ").collect::<Vec<_>>().try_into().unwrap())
}

/// Makes a call with so many further arguments that its stack is full. If that changes the outcome,
/// tries every amount of room up to 60 values.
fn call_with_full_stack(lua: &mut Interpreter, call: &Call) {
    let operation = format!(
        "local function try(count) return (pcall({}, unpack({{}}, 1, count))) end
        local fits = try(1)
        redis.call('lift')
        if fits ~= try(7997) then for count = 7936, 7996 do try(count) end end",
        call.operands()
    );
    let text = script(50, &call.setup(), &operation);
    let result =
        run(lua, &text, Bounds { cost_max: 2_000_000, ..Bounds::default() }, &mut Probe::new(10_000));
    assert!(!matches!(result, Err(Failure::Error(_))), "{text}: {result:?}");
}

/// Measures operations, and collects those that take more than they pay for.
struct Meter {
    lua: Interpreter,
    bounds: Bounds,
    ordinary_ns: f64,
    problems: Vec<String>,
}

impl Meter {
    fn new(metering: Metering) -> Meter {
        let bounds = Bounds { metering, ..Bounds::default() };
        let mut meter = Meter { lua: Interpreter::new(), bounds, ordinary_ns: 0.0, problems: Vec::new() };
        meter.calibrate();
        meter
    }

    fn calibrate(&mut self) {
        let operation = "for i = 1, 100 do result = {('key:' .. i):upper(), math.floor(i / 3)} end";
        self.ordinary_ns = (0..3).map(|_| self.time(LONG_BYTES, "", operation).0).fold(f64::MAX, f64::min);
        assert!(self.ordinary_ns > 0.0, "the clock of this thread is too coarse");
    }

    /// Checks an operation's time, and its memory under limits that leave room for the given
    /// numbers of long strings.
    fn check(&mut self, setup: &str, operation: &str, rooms: &[usize]) {
        let (ns, heap_bytes) = self.time(LONG_BYTES, setup, operation);
        // A suspect is measured again with larger values, which makes uncharged work stand out.
        let mut ratio = if ns > RATIO_MAX / 3.0 * self.ordinary_ns { f64::MAX } else { 0.0 };
        // Caches, page faults and other programs only ever add time, so the least time counts.
        for _ in 0..5 {
            if ratio > RATIO_MAX {
                self.calibrate();
                ratio = ratio.min(self.time(4 * LONG_BYTES, setup, operation).0 / self.ordinary_ns);
            }
        }
        if ratio > RATIO_MAX {
            self.problems.push(format!("{ratio:.0} times too slow: {setup} | {operation}"));
        }
        for room in rooms {
            let heap_bytes_max = heap_bytes + room * LONG_BYTES;
            let peak = self.peak_bytes(setup, operation, heap_bytes_max);
            if peak > heap_bytes_max {
                self.problems.push(format!("{peak} of {heap_bytes_max} bytes: {setup} | {operation}"));
            }
        }
    }

    /// Returns the nanoseconds per unit of cost, and the bytes in use after the setup. Cost beyond
    /// the budget doesn't count, so an operation that only pays afterward appears slow.
    fn time(&mut self, long_bytes: usize, setup: &str, operation: &str) -> (f64, usize) {
        let repeated =
            format!("local last = os.clock() + 1e-4 repeat do {operation} end until os.clock() > last");
        let mut probe = Probe::new(BUDGET);
        let result = run(&mut self.lua, &script(long_bytes, setup, &repeated), self.bounds, &mut probe);
        let (start, start_ns) = probe.start.unwrap_or_else(|| panic!("{setup} | {operation}: {result:?}"));
        let cost = (self.lua.cost() - start.cost).min(BUDGET) + FIXED_COST;
        ((thread_time_ns() - start_ns) as f64 / cost as f64, start.heap_bytes)
    }

    /// Returns the most memory that was allocated at once, not counting Lua's small blocks. The
    /// script ends with a large concatenation, to see whether the limit is still enforced.
    fn peak_bytes(&mut self, setup: &str, operation: &str, heap_bytes_max: usize) -> usize {
        let setup = format!("local s = ('s'):rep(1e4) {setup}");
        let text = script(LONG_BYTES, &setup, &format!("do {operation} end result = s{}", "..s".repeat(80)));
        let bounds = Bounds { heap_bytes_max, ..self.bounds };
        self.lua.compile(text.as_bytes(), bounds).unwrap();
        peak_bytes(|| drop(run(&mut self.lua, &text, bounds, &mut Probe::new(BUDGET))))
    }

    fn assert_no_problems(&self) {
        assert!(self.problems.is_empty(), "{}", self.problems.join("\n"));
    }
}

fn script(long_bytes: usize, setup: &str, operation: &str) -> String {
    format!("local N, result = {long_bytes} {PRELUDE} {setup} redis.call('start') {operation}")
}

fn run(lua: &mut Interpreter, text: &str, bounds: Bounds, probe: &mut Probe) -> Result<Value, Failure> {
    lua.run(&Script::<&str> { text: text.as_bytes(), keys: &[], arguments: &[], seed: 0 }, bounds, probe)
}

/// A host that gives a script a budget from its command `start` until its command `lift`.
struct Probe {
    budget: u64,
    usage: Usage,
    /// The usage and the CPU time in nanoseconds at the start.
    start: Option<(Usage, u64)>,
}

impl Probe {
    fn new(budget: u64) -> Probe {
        Probe { budget, usage: Usage { cost: 0, heap_bytes: 0 }, start: None }
    }
}

impl Host for Probe {
    fn call(&mut self, command: &[&[u8]], _: Protocol) -> Result<Value, Stopped> {
        match command {
            [b"start"] => self.start = Some((self.usage, thread_time_ns())),
            [b"lift"] => self.start = None,
            _ => return Ok((0..30).fold(Value::Nil, |inner, _| Value::Array(vec![inner]))),
        }
        Ok(Value::Nil)
    }

    fn on_usage(&mut self, usage: Usage) -> Result<(), Stopped> {
        self.usage = usage;
        match self.start {
            Some((start, _)) if usage.cost.saturating_sub(start.cost) > self.budget => Err(Stopped),
            _ => Ok(()),
        }
    }

    fn permits(&mut self, command: &[&[u8]]) -> Option<bool> {
        // A server copies the arguments, too.
        black_box(command.concat());
        Some(true)
    }
}
