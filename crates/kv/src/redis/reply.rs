//! Replies of commands.

pub(crate) mod codec;

use std::borrow::Cow;

use bytes::Bytes;

/// Result of a [`Command`](crate::Command), equal on every replica. Each variant names the type
/// that a client sees.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reply {
    /// The status `OK`.
    Ok,
    /// No such value, or a condition that was not met.
    Nil,
    /// A count, a length, or a truth value of RESP2.
    Integer(i64),
    Bytes(Bytes),
    /// Replies in order.
    Array(Vec<Reply>),
    /// The command failed, and changed nothing.
    Error(CommandError),
    /// A status other than `OK`, such as `string` for `TYPE`.
    Status(Cow<'static, str>),
    /// A score, or another floating-point number.
    Double(Double),
    /// A truth value of RESP3.
    Boolean(bool),
    /// Pairs in order.
    Map(Vec<(Reply, Reply)>),
    /// Members with scores, or fields with values, in order: flat in RESP2, an array of pairs in
    /// RESP3.
    Pairs(Vec<(Reply, Reply)>),
    /// Streams with their entries, in order: an array of pairs in RESP2, a map in RESP3.
    Streams(Vec<(Reply, Reply)>),
    /// Replies without an order.
    Set(Vec<Reply>),
    /// The null array. RESP2 clients can distinguish it from [`Reply::Nil`].
    NullArray,
    /// A verbatim string of RESP3: text for people.
    Verbatim(Bytes),
    /// Decimal digits of an integer of any size.
    BigNumber(Cow<'static, str>),
    /// A floating-point number as text, because its digits differ from those of a
    /// [`Reply::Double`].
    Decimal(Cow<'static, str>),
}

impl Reply {
    /// Approximate memory of each part of a reply, in addition to its value.
    pub(crate) const PART_BYTES: u64 = 64;

    pub(crate) fn length(length: u64) -> Reply {
        Reply::Integer(length.cast_signed())
    }

    /// Approximate memory of the reply, in bytes.
    pub fn bytes(&self) -> u64 {
        self.value_bytes() + Reply::PART_BYTES * self.nested_parts()
    }

    /// Total length of the reply's values and texts.
    pub fn value_bytes(&self) -> u64 {
        match self {
            Reply::Bytes(value) | Reply::Verbatim(value) => value.len() as u64,
            Reply::Status(text) | Reply::BigNumber(text) | Reply::Decimal(text) => text.len() as u64,
            Reply::Error(error) => error.text().len() as u64,
            _ => self.sum_of_parts(Reply::value_bytes),
        }
    }

    fn nested_parts(&self) -> u64 {
        self.sum_of_parts(|part| 1 + part.nested_parts())
    }

    fn sum_of_parts(&self, figure: impl Fn(&Reply) -> u64) -> u64 {
        match self {
            Reply::Array(replies) | Reply::Set(replies) => replies.iter().map(figure).sum(),
            Reply::Map(pairs) | Reply::Pairs(pairs) | Reply::Streams(pairs) => {
                pairs.iter().map(|(key, value)| figure(key) + figure(value)).sum()
            }
            _ => 0,
        }
    }
}

/// Floating-point number in a reply. Two numbers are equal if their bits are equal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Double {
    pub(crate) bits: u64,
}

impl From<f64> for Double {
    fn from(number: f64) -> Double {
        Double { bits: number.to_bits() }
    }
}

impl From<Double> for f64 {
    fn from(double: Double) -> f64 {
        f64::from_bits(double.bits)
    }
}

/// Error reply with the wording of Redis: a code, such as `ERR`, and a text.
///
/// The text is a part of the replicated state, since sessions record replies. Servers with
/// different texts would compute different states.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct CommandError(Cow<'static, str>);

impl CommandError {
    /// An option is unknown, misplaced, or without its value.
    pub(crate) const SYNTAX: CommandError = CommandError::new("ERR syntax error");
    /// The key holds a value of another type than the command's.
    pub const WRONG_TYPE: CommandError =
        CommandError::new("WRONGTYPE Operation against a key holding the wrong kind of value");
    /// An argument or a value isn't a decimal 64-bit integer.
    pub const NOT_AN_INTEGER: CommandError = CommandError::new("ERR value is not an integer or out of range");
    /// The key is longer than `key-bytes-max`.
    pub const KEY_TOO_LARGE: CommandError =
        CommandError::new("ERR key exceeds maximum allowed size (key-bytes-max)");
    /// The value would exceed `value-bytes-max`.
    pub const VALUE_TOO_LARGE: CommandError =
        CommandError::new("ERR string exceeds maximum allowed size (value-bytes-max)");
    /// The reply would be too large: the command asks for several large values.
    pub const REPLY_TOO_LARGE: CommandError =
        CommandError::new("ERR reply exceeds maximum allowed size; ask for fewer keys at once");
    /// The command would read or write too many records in one log entry.
    pub const TOO_MANY_STEPS: CommandError = CommandError::new(
        "ERR command changes or reads too much at once; split it, or raise write-steps-max \
         (instead of RESTORE, use `pontoon import`)",
    );
    /// The command would use up the revisions or value ids of its log entry.
    pub const TOO_MANY_CHANGES: CommandError =
        CommandError::new("ERR not executed: the request has too many writes for one log entry; split it");
    /// The command's function changed pages of a collection, and didn't save the collection.
    pub const UNSAVED_PAGES: CommandError = CommandError::new(
        "ERR the command changed nothing, because it would have damaged its key; report this bug in Pontoon",
    );
    /// The command is about the connection or the server, so no log entry can contain it.
    pub(crate) const NOT_ON_DATA: CommandError = CommandError::new("ERR not executed: not a command on data");
    /// The command would store data, but no majority of the servers has space for it.
    pub const DISK_FULL: CommandError = CommandError::new(
        "DISKFULL not executed: the disks of too many servers are nearly full; delete data \
         (DEL and reads work), or add space",
    );
    /// A script was undone, because it would store data while the disks are full.
    pub const DISK_FULL_IN_SCRIPT: CommandError = CommandError::new(
        "DISKFULLSCRIPT not executed: the script stores data, and the disks of too many servers are nearly \
         full; delete data (DEL and reads work), or add space",
    );

    /// Creates an error from a text that starts with its code, such as `ERR`, without a `-`.
    pub const fn new(text: &'static str) -> CommandError {
        CommandError(Cow::Borrowed(text))
    }

    /// Code and text.
    pub fn text(&self) -> &str {
        &self.0
    }

    /// Code and text, without a copy.
    pub fn into_text(self) -> Cow<'static, str> {
        self.0
    }

    /// Whether the command has exceeded a limit on sizes or work, which Redis doesn't have.
    pub fn is_of_limit(&self) -> bool {
        [
            CommandError::KEY_TOO_LARGE,
            CommandError::VALUE_TOO_LARGE,
            CommandError::REPLY_TOO_LARGE,
            CommandError::TOO_MANY_STEPS,
            CommandError::TOO_MANY_CHANGES,
        ]
        .contains(self)
    }
}

impl From<String> for CommandError {
    fn from(text: String) -> CommandError {
        CommandError(Cow::Owned(text))
    }
}
