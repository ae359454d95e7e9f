//! The entry point for fuzzers and mutation tests, which accepts arbitrary input.

use crate::{Bounds, Failure, Host, Interpreter, Protocol, Script, Stopped, Value};

/// Limits at which each script ends within a few milliseconds.
const BOUNDS: Bounds = Bounds { cost_max: 200_000, heap_bytes_max: 2 << 20, block_bytes_max: 64 << 10 };

/// Checks that a script is deterministic. Its reply must be the same on the first run, after
/// another script has run, and in a fresh interpreter.
pub fn script(data: &[u8]) {
    let mut interpreter = Interpreter::new();
    let first = run(&mut interpreter, data);
    let other = run(&mut interpreter, b"local t = {} for i = 1, 1e9 do t[{}] = i .. 'x' end");
    assert!(other.starts_with("Err(Exceeded"), "{other}");
    assert_eq!(run(&mut interpreter, data), first, "the script is already compiled");
    assert_eq!(run(&mut Interpreter::new(), data), first, "another server has the same reply");
}

fn run(interpreter: &mut Interpreter, text: &[u8]) -> String {
    let script = Script { text, keys: &["key"], arguments: &["1", "text"], seed: 1 };
    let result: Result<Value, Failure> = interpreter.run(&script, BOUNDS, &mut Echo);
    // Replies are compared as text, because NaN isn't equal to itself.
    format!("{result:?}")
}

/// A host whose replies depend only on the command.
struct Echo;

impl Host for Echo {
    fn call(&mut self, command: &[&[u8]], _: Protocol) -> Result<Value, Stopped> {
        let bytes = |argument: &&[u8]| Value::Bytes(argument.to_vec().into());
        Ok(match command {
            [_] => Value::Nil,
            [_, _] => Value::Integer(1),
            _ => Value::Array(command.iter().map(bytes).collect()),
        })
    }

    fn permits(&mut self, _: &[&[u8]]) -> Option<bool> {
        Some(true)
    }
}
