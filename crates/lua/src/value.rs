//! Replies of commands and scripts, and the interface through which scripts execute commands.

use bytes::Bytes;

use crate::Usage;

/// A command's reply to a script, or a script's reply to its caller.
#[derive(Debug, Clone, PartialEq)]
pub enum Value {
    /// A missing value.
    Nil,
    /// A number without fraction.
    Integer(i64),
    /// A string.
    Bytes(Bytes),
    /// A short text such as `OK`.
    Status(Bytes),
    /// An error, with its code as first word: `WRONGTYPE Operation against ...`.
    Error(Bytes),
    /// A list.
    Array(Vec<Value>),
    /// RESP3: true or false.
    Boolean(bool),
    /// RESP3: a floating-point number.
    Double(f64),
    /// RESP3: an integer of any size, in decimal digits.
    BigNumber(Bytes),
    /// RESP3: a text with a format of three letters, such as `txt`.
    Verbatim([u8; 3], Bytes),
    /// RESP3: pairs of a key and a value.
    Map(Vec<(Value, Value)>),
    /// RESP3: a list without order.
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

/// Importance of a message that a script logs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogLevel {
    Debug,
    Verbose,
    Notice,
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

    /// Converts a number in a command's arguments, or in its reply in RESP2. The text must read
    /// back as the number.
    fn format_number(&self, number: f64) -> String {
        number.to_string()
    }

    /// Receives a message of `redis.log`.
    fn log(&mut self, level: LogLevel, message: &[u8]) {
        let _ = (level, message);
    }
}

/// The host has ended the script.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stopped;
