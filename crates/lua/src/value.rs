//! Reply values, and the interface through which scripts execute commands.

use bytes::Bytes;

use crate::Usage;

/// A command's reply to a script, or a script's reply to its caller.
#[derive(Debug, Clone, PartialEq)]
pub enum Value {
    /// A missing value.
    Nil,
    /// A signed 64-bit integer.
    Integer(i64),
    /// A binary-safe string.
    Bytes(Bytes),
    /// A status reply such as `OK`.
    Status(Bytes),
    /// An error reply, starting with its code: `WRONGTYPE Operation against ...`.
    Error(Bytes),
    /// A list.
    Array(Vec<Value>),
    /// RESP3: true or false.
    Boolean(bool),
    /// RESP3: a floating-point number.
    Double(f64),
    /// RESP3: an integer of any size, in decimal digits.
    BigNumber(Bytes),
    /// RESP3: a string with a three-letter format tag, such as `txt`.
    Verbatim([u8; 3], Bytes),
    /// RESP3: key-value pairs.
    Map(Vec<(Value, Value)>),
    /// RESP3: an unordered collection.
    Set(Vec<Value>),
}

/// Maximum nesting depth of a script's reply. The limit for encoded replies is 128. The difference
/// leaves room for the reply of a transaction that contains the script.
pub const REPLY_DEPTH_MAX: usize = 120;

/// Protocol version that determines the types in replies to a script. Each script starts with
/// RESP2.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    /// Nil, integers, strings, statuses, errors and arrays.
    Resp2,
    /// All types, after `redis.setresp(3)`.
    Resp3,
}

/// The severity of a `redis.log` message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogLevel {
    /// `redis.LOG_DEBUG`, the lowest severity.
    Debug,
    /// `redis.LOG_VERBOSE`.
    Verbose,
    /// `redis.LOG_NOTICE`.
    Notice,
    /// `redis.LOG_WARNING`, the highest severity.
    Warning,
}

/// Executes the commands that a script passes to `redis.call`.
///
/// All replicas must return the same replies. That includes `TIME`, which is a command like any
/// other.
pub trait Host {
    /// Executes a command. The command's name comes first, so `command` is never empty.
    ///
    /// A failed command returns [`Value::Error`], which the script can catch.
    ///
    /// The reply may have RESP3 types even with RESP2: the interpreter converts them. `protocol`
    /// matters only to a few commands whose reply has another structure in RESP3, such as `ZRANGE`
    /// with scores.
    ///
    /// # Errors
    ///
    /// [`Stopped`] ends the script at once. The host knows the reason, such as a failed disk.
    fn call(&mut self, command: &[&[u8]], protocol: Protocol) -> Result<Value, Stopped>;

    /// Receives the part of the script's cost that pays for work which a repeated call doesn't do,
    /// just before the script starts. It's 0 for a source that can't be cached, and never depends
    /// on whether the source was in the cache.
    fn on_loaded(&mut self, _reusable_cost: u64) {}

    /// Receives the script's usage before each command, before each large allocation, and after
    /// about every 0.1 ms of computation. The calls come at the same points on all replicas. This
    /// method must not panic, because Lua's allocator calls it.
    ///
    /// # Errors
    ///
    /// [`Stopped`] ends the script at once.
    fn on_usage(&mut self, _: Usage) -> Result<(), Stopped> {
        Ok(())
    }

    /// Whether the script's user may execute a command, or `None` if there is no such command.
    fn permits(&mut self, command: &[&[u8]]) -> Option<bool>;

    /// Formats a number for use as a command argument or in a RESP2 reply. Parsing the result must
    /// yield the same number.
    fn format_number(&self, number: f64) -> String {
        number.to_string()
    }

    /// Receives a message that the script passed to `redis.log`. By default, the message is
    /// discarded.
    fn log(&mut self, level: LogLevel, message: &[u8]) {
        let _ = (level, message);
    }
}

/// The error with which a [`Host`] aborts the running script.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stopped;
