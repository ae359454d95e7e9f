//! Runs Redis Lua scripts deterministically and within resource limits.
//!
//! The crate has no access to the data. When a script uses `redis.call`, the command goes to a
//! [`Host`] that the caller provides:
//!
//! ```
//! use pontoon_lua::{Bounds, Host, Interpreter, Protocol, Script, Stopped, Value};
//!
//! struct Echo;
//!
//! impl Host for Echo {
//!     fn call(&mut self, command: &[&[u8]], _: Protocol) -> Result<Value, Stopped> {
//!         Ok(Value::Bytes(command.concat().into()))
//!     }
//!
//!     fn permits(&mut self, _: &[&[u8]]) -> Option<bool> {
//!         Some(true)
//!     }
//! }
//!
//! let mut interpreter = Interpreter::new();
//! let text = b"return redis.call('GET', KEYS[1])";
//! let script = Script { text, keys: &["k"], arguments: &[], seed: 0 };
//! let reply = interpreter.run(&script, Bounds::default(), &mut Echo);
//! assert_eq!(reply, Ok(Value::Bytes("GETk".into())));
//! ```
//!
//! Scripts run on Lua 5.1.5, patched to count its steps. The libraries are reimplemented in Rust:
//!
//! ```text
//!  Interpreter::run      compiles the script, sets KEYS and ARGV, converts the reply
//!      │
//!     Lua ───────► libraries      string, table, math, redis, cjson, cmsgpack, struct, bit
//!      │               │ charge
//!      ▼               ▼
//!  allocate ──────► Run: script cost, memory, reason to stop
//! ```
//!
//! # Determinism
//!
//! Every replica must compute the same result, so each call starts from the same image of Lua's
//! heap. The low 32 bits of object addresses are identical on every server, because they determine
//! the iteration order of `pairs`. Numbers are computed and formatted without the C library, except
//! for Lua's own conversions between numbers and strings, which are exact. Even NaN has the same
//! bits on every CPU, since a script can print its sign.
//!
//! # Limits
//!
//! Instructions, allocations and library calls all add to the [script cost](Bounds::cost_max). So
//! do loops inside a single instruction, such as comparing two strings with a long common prefix
//! (see `luai_work` in `build.rs`). A script that exceeds a limit can't catch the error, and
//! [`Failure::Exceeded`] tells the caller to undo its writes. The host [is told the
//! usage](Host::on_usage) as it grows, which lets a script and its commands share one budget.
//!
//! A library function gets at a string's bytes only by paying for them, and every operation that
//! allocates or uses the stack returns a `Result`. The lints below and `clippy.toml` reject code
//! that could panic or make an uncounted copy. `tests/metering.rs` measures every function.
//!
//! # Differences from Redis 8.8
//!
//! - `os.clock` is derived from the script cost.
//! - `cjson.new` isn't available, and `cjson` settings last only until the script ends.
//! - With `cjson.decode_array_with_array_mt`, a document's arrays share one writable metatable.
//! - `server` is an alias for `redis`, as in Valkey.
//! - An error message quotes at most 1,024 bytes of a name, and only the first 64 bytes of a
//!   metatable's `__mode` count.
//! - Replies can be nested at most [`REPLY_DEPTH_MAX`] levels deep.
//! - A function (`FCALL`) never sees changes that earlier calls made to its library's variables.
//!
//! `newproxy`, `getfenv` and `setfenv` aren't available, which matches Redis since the fix for
//! CVE-2025-46818.

#![warn(missing_docs, clippy::missing_errors_doc)]
// A panic would stop every replica, and again after each restart.
#![warn(clippy::expect_used, clippy::unwrap_used, clippy::panic, clippy::unreachable)]
#![warn(clippy::indexing_slicing, clippy::string_slice)]
#![deny(unused_must_use)]
#![cfg_attr(test, allow(clippy::disallowed_macros, clippy::disallowed_methods, reason = "tests assert"))]

mod bounds;
mod engine;
mod flags;
mod libraries;
mod mutants;
mod number;
mod value;

pub use bounds::{Bound, Bounds, Metering, Usage};
pub use engine::{Failure, Interpreter, Script};
pub use flags::{Flags, library_name};
pub use libraries::{
    functions::Function,
    redis::{REDIS_VERSION, sha1_hex},
};
#[cfg(feature = "mutants")]
pub use mutants::plant_loading_leaves_traces;
pub use value::{Host, LogLevel, Protocol, REPLY_DEPTH_MAX, Stopped, Value};
