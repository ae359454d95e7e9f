//! Runs Redis scripts: with the same result on every server, and within bounds.
//!
//! This crate knows nothing about data: a script's `redis.call` reaches a [`Host`].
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
//! Scripts run in Lua 5.1.5, which counts its steps. All library functions are written in Rust, in
//! this crate:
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
//! **Same result.** Each call starts from the same copy of Lua's memory. The low 32 bits of all
//! addresses in it are the same on every server, since the order of `pairs` depends on them.
//! Numbers are computed and printed without the C library. Only Lua's own conversions between
//! numbers and strings use the C library, and those are exact. Even a NaN has the same bits on
//! all CPUs, because a script can print its sign.
//!
//! **Bounds.** Lua, its memory and the library functions add to the [script
//! cost](Bounds::cost_max). When a script exceeds a bound, no function can catch the error, and
//! [`Failure::Exceeded`] tells the caller to undo the script's writes. A single instruction, such
//! as `<` for long strings that begin alike, can contain a long loop. Each step of such a loop adds
//! to the cost, too (`luai_work` in `build.rs`). The host [sees the usage](Host::on_usage) as it
//! grows, so a script and its commands can share one budget.
//!
//! **Differences from Redis 8.8.** `os.clock` comes from the cost. There is no `cjson.new` or
//! `cjson.decode_array_with_array_mt`, and settings of `cjson` last until the end of the script.
//! As in Valkey, `server` is another name of `redis`. Replies nest at most [`REPLY_DEPTH_MAX`]
//! deep. A Redis function (`FCALL`) never sees changes that earlier calls made to the variables of
//! its library. As in Redis since the security update for CVE-2025-46818, there is no `newproxy`,
//! `getfenv` or `setfenv`.

#![warn(clippy::missing_errors_doc)]

mod bounds;
mod engine;
mod flags;
#[cfg(feature = "fuzz")]
pub mod fuzz;
mod libraries;
mod number;
mod value;

pub use bounds::{Bound, Bounds, Usage};
pub use engine::{Failure, Interpreter, Script};
pub use flags::{Flags, library_name};
pub use libraries::{
    functions::Function,
    redis::{REDIS_VERSION, sha1_hex},
};
pub use value::{Host, LogLevel, Protocol, REPLY_DEPTH_MAX, Stopped, Value};
