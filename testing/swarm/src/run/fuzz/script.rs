//! The `script` target: Lua programs from `script.txt`, which call every library function.

use std::{cell::RefCell, sync::LazyLock};

use bytes::Bytes;
use pontoon_lua::{
    Bounds, Failure, Host, Interpreter, LogLevel, Metering, Protocol, Script, Stopped, Usage, Value,
};

use super::{
    Tally,
    language::{Language, corrupt, should_corrupt},
    trace,
};
use crate::Rng;

static LANGUAGE: LazyLock<Language> = LazyLock::new(|| Language::parse(include_str!("script.txt")));

thread_local! {
    /// An interpreter that has run all earlier inputs, as on a long-lived server.
    static USED: RefCell<Interpreter> = RefCell::default();
}

/// Limits at which each script should end within a few milliseconds.
const BOUNDS: Bounds = Bounds {
    cost_max: 400_000,
    heap_bytes_max: 4 << 20,
    block_bytes_max: 1 << 20,
    metering: Metering::Strict,
};
const STATEMENTS_MAX: u64 = 32;

/// Defines the variables that the grammar uses. `try` calls a function, and reports the outcome to
/// the host. It keeps the first result for later calls, in the variable of the matching type.
const PRELUDE: &str = "\
local s, n, t, f, v = 'key=value; n=12', 2, {3, 1, 2, a = 1}, type, nil
local co = coroutine.create(function(...) while true do coroutine.yield(...) end end)
local function first(x) return x end
local function fill(size, x) local t = {} for i = 1, size do t[i] = x or size - i end return t end
local function nest(depth) local t = {} for i = 1, depth do t = {t} end return t end
local function keep(ok, x, y)
  local kind = type(x)
  redis.log(0, ok and 'succeeded' or 'failed', x, y)
  if not ok then return end
  if kind == 'string' then s = x elseif kind == 'number' then n = x elseif kind == 'table' then t = x
  elseif kind == 'function' then f = x elseif kind == 'thread' then co = x end
  v = x
end
local function try(...) keep(pcall(...)) end
";

/// Checks that scripts and functions are deterministic. The reply, the cost and everything that the
/// host sees must be the same in a new interpreter, in a used one, and with a cached script.
pub fn script(data: &[u8]) -> Tally {
    let (rng, mut tally) = (&mut Rng::with_choices(data), Tally::default());
    while rng.has_choices() {
        let program = Program::draw(rng);
        trace(format_args!("{}", String::from_utf8_lossy(&program.text)));
        let first = program.run(&mut Interpreter::new());
        trace(format_args!("{first:?}"));
        USED.with_borrow_mut(|used| {
            used.clear_cache();
            assert_eq!(program.run(used), first, "earlier scripts leave no trace");
            abort_a_script(used);
            assert_eq!(program.run(used), first, "a cached script behaves like a new one");
            assert_eq!(program.run(used), first, "so does one whose code is still in the heap");
        });
        let count =
            |outcome: &[u8]| first.host.log.iter().filter(|line| line.starts_with(outcome)).count() as u64;
        let (succeeded, failed) = (count(b"succeeded"), count(b"failed"));
        // A syntax error wastes all statements.
        tally.attempted += if first.host.log.is_empty() { program.statements } else { succeeded + failed };
        tally.succeeded += succeeded;
    }
    tally
}

fn abort_a_script(interpreter: &mut Interpreter) {
    let text = b"local t = {} for i = 1, 1e9 do t[{}] = i .. 'x' end";
    let script = Script::<&str> { text, keys: &[], arguments: &[], seed: 0 };
    let result = interpreter.run(&script, Bounds { cost_max: 10_000, ..BOUNDS }, &mut Recorder::default());
    assert!(matches!(result, Err(Failure::Exceeded(_))), "{result:?}");
}

struct Program {
    text: Vec<u8>,
    statements: u64,
    is_library: bool,
    /// Arbitrary bytes for the parsers of JSON, MessagePack, patterns and Lua itself.
    argument: Vec<u8>,
}

#[derive(Debug, PartialEq)]
struct Outcome {
    /// The reply as text, because NaN isn't equal to itself.
    reply: String,
    cost: u64,
    host: Recorder,
}

impl Program {
    fn draw(rng: &mut Rng) -> Program {
        let (is_library, is_corrupt, argument_bytes) = (rng.one_in(8), should_corrupt(rng), rng.index(16));
        let argument = rng.bytes(argument_bytes);
        let [start, end] = if is_library { ["library-start", "library-end"] } else { ["start", "end"] };
        let (mut lines, end) = (vec![LANGUAGE.text(start, rng), PRELUDE.into()], LANGUAGE.text(end, rng));
        if is_library {
            lines.insert(1, "local function main(KEYS, ARGV)".into());
        }
        let mut statements = 0;
        while statements < STATEMENTS_MAX && rng.has_choices() {
            lines.push(LANGUAGE.text("statement", rng));
            statements += 1;
        }
        lines.push(end);
        if is_corrupt {
            let rng = &mut Rng::with_choices(&argument);
            let line = rng.index(lines.len());
            corrupt(&mut lines[line], rng);
        }
        Program { text: lines.join(&b'\n'), statements, is_library, argument }
    }

    fn run(&self, interpreter: &mut Interpreter) -> Outcome {
        let script = Script { text: &self.text, keys: &[&b"key"[..]], arguments: &[&self.argument], seed: 1 };
        let mut host = Recorder::default();
        let reply = match self.is_library {
            true => interpreter.run_function("main", &script, BOUNDS, &mut host),
            false => interpreter.run(&script, BOUNDS, &mut host),
        };
        Outcome { reply: format!("{reply:?}"), cost: interpreter.cost(), host }
    }
}

/// A host that records what it sees, and whose replies depend only on the command.
#[derive(Debug, Default, PartialEq)]
struct Recorder {
    log: Vec<Bytes>,
    commands: Vec<Bytes>,
    usage: Vec<Usage>,
}

impl Host for Recorder {
    fn call(&mut self, command: &[&[u8]], _: Protocol) -> Result<Value, Stopped> {
        let last = Bytes::copy_from_slice(command[command.len() - 1]);
        self.commands.push(last.clone());
        Ok(match command[0] {
            b"STOP" => return Err(Stopped),
            b"FAIL" => Value::Error(last),
            b"NIL" => Value::Nil,
            b"TYPES" => Value::Array(vec![
                Value::Map(vec![(Value::Integer(i64::MIN), Value::Double(0.5))]),
                Value::Set(vec![Value::Boolean(true), Value::BigNumber("12".into())]),
                Value::Verbatim(*b"txt", last),
                Value::Status("OK".into()),
            ]),
            _ => Value::Bytes(last),
        })
    }

    fn on_usage(&mut self, usage: Usage) -> Result<(), Stopped> {
        self.usage.push(usage);
        Ok(())
    }

    fn permits(&mut self, command: &[&[u8]]) -> Option<bool> {
        (command[0] != b"NIL").then(|| command[0] != b"FAIL")
    }

    fn log(&mut self, _: LogLevel, message: &[u8]) {
        self.log.push(Bytes::copy_from_slice(message));
    }
}
