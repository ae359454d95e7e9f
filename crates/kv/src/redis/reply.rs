//! Command errors and reply encoding.

pub(crate) mod codec;

use std::borrow::Cow;

use pontoon_resp::Reply;

use super::limit::{FixedLimit, Limit};

/// A Redis-style error reply: a code such as `ERR`, followed by a message.
///
/// Sessions record replies, so the message is part of the replicated state. Servers that worded an
/// error differently would diverge.
#[derive(Debug, Clone, Eq, thiserror::Error)]
#[error("{text}")]
pub struct CommandError {
    text: Cow<'static, str>,
    cause: Cause,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Cause {
    Ordinary,
    Setting(Limit),
    Fixed(FixedLimit),
}

impl FixedLimit {
    /// Like [`CommandError::new`], for a request that exceeds this limit.
    pub(crate) const fn error(self, text: &'static str) -> CommandError {
        CommandError { text: Cow::Borrowed(text), cause: Cause::Fixed(self) }
    }

    /// Like [`FixedLimit::error`], for a text that is built at run time.
    pub(crate) fn error_from(self, text: String) -> CommandError {
        CommandError { text: Cow::Owned(text), cause: Cause::Fixed(self) }
    }
}

impl CommandError {
    /// An option is unknown, misplaced, or without its value.
    pub(crate) const SYNTAX: CommandError = CommandError::new("ERR syntax error");
    /// The key holds a different type than the command expects.
    pub const WRONG_TYPE: CommandError =
        CommandError::new("WRONGTYPE Operation against a key holding the wrong kind of value");
    /// An argument or a value isn't a decimal 64-bit integer.
    pub const NOT_AN_INTEGER: CommandError = CommandError::new("ERR value is not an integer or out of range");
    /// The request's keys hash to different slots, which `cluster-mode strict` forbids.
    pub const CROSS_SLOT: CommandError =
        CommandError::new("CROSSSLOT Keys in request don't hash to the same slot");
    /// The key is longer than `key-bytes-max`.
    pub const KEY_TOO_LARGE: CommandError =
        CommandError::over(Limit::KeyBytes, "ERR key exceeds maximum allowed size (key-bytes-max)");
    /// The value would exceed `value-bytes-max`.
    pub const VALUE_TOO_LARGE: CommandError =
        CommandError::over(Limit::ValueBytes, "ERR string exceeds maximum allowed size (value-bytes-max)");
    /// The command would write a record that no snapshot or backup could hold.
    pub const RECORD_TOO_LARGE: CommandError = FixedLimit::RecordBytes.error("ERR not executed: a key or name is too long to store; use a shorter one, or rename or delete the key");
    /// The reply would be too large: the command asks for several large values.
    pub const REPLY_TOO_LARGE: CommandError = CommandError::over(
        Limit::ReplyBytes,
        "ERR reply exceeds maximum allowed size, so the command was not executed; ask for less at once, or \
         raise reply-bytes-max (for a read: --memory-bytes)",
    );
    /// The request would take more time than `write-steps-max` allows.
    pub const TOO_MANY_STEPS: CommandError = CommandError::over(
        Limit::WriteSteps,
        "ERR not executed: the request takes too many steps; split it, or raise write-steps-max \
         (to move a large key from Redis, use `pontoon import`)",
    );
    /// The script has computed for longer than its share of `write-steps-max`.
    pub const SCRIPT_TOO_LONG: CommandError = CommandError::over(
        Limit::WriteSteps,
        "ERR not executed: the script takes too long; check it for an endless loop, or raise write-steps-max",
    );
    /// The request would hold more memory than `write-memory-max` allows.
    pub const TOO_MUCH_MEMORY: CommandError = CommandError::over(
        Limit::WriteMemory,
        "ERR not executed: the request needs too much memory; split it, or raise write-memory-max \
         (to move a large key from Redis, use `pontoon import`)",
    );
    /// The request has exceeded the step limit in its proposal.
    pub const THROTTLED: CommandError = CommandError::new(
        "THROTTLED not executed: long writes are limited for a while, because this connection or its user keeps \
         sending writes that fail; send less at once, try again later, or raise the limit that `pontoon doctor` names",
    );
    /// The command would use up the revisions or value ids of its log entry.
    pub const TOO_MANY_CHANGES: CommandError = FixedLimit::Changes
        .error("ERR not executed: the request has too many writes for one log entry; split it");
    /// The command's function changed pages of a collection, and didn't save the collection.
    pub const UNSAVED_PAGES: CommandError = CommandError::new(
        "ERR the command changed nothing, because it would have corrupted its key; report this bug in Pontoon",
    );
    /// The command is about the connection or the server, so no log entry can contain it.
    pub(crate) const NOT_ON_DATA: CommandError = CommandError::new("ERR not executed: not a data command");
    /// The command would store data, but no quorum of servers has disk space for it.
    pub const DISK_FULL: CommandError = CommandError::new(
        "DISKFULL not executed: the disks of too many servers are nearly full; delete data \
         (DEL and reads work), or add space",
    );
    /// A script or transaction was undone, because it stored data while the disks are full.
    pub const DISK_FULL_IN_SCRIPT: CommandError = CommandError::new(
        "DISKFULLSCRIPT not executed: the script or transaction stores data, and the disks of too many servers \
         are nearly full; delete data (DEL and reads work), or add space",
    );

    /// Creates an error from a text that starts with its code, such as `ERR`, without a `-`.
    pub const fn new(text: &'static str) -> CommandError {
        CommandError { text: Cow::Borrowed(text), cause: Cause::Ordinary }
    }

    /// Like [`CommandError::new`], for a request that exceeds a limit.
    pub(crate) const fn over(limit: Limit, text: &'static str) -> CommandError {
        CommandError { text: Cow::Borrowed(text), cause: Cause::Setting(limit) }
    }

    /// The limit that has refused the request, if raising it would help.
    pub fn limit(&self) -> Option<Limit> {
        if let Cause::Setting(limit) = self.cause { Some(limit) } else { None }
    }

    /// Whether the cause is a [`Limit`] or a [`FixedLimit`].
    pub(crate) fn is_over_limit(&self) -> bool {
        self.cause != Cause::Ordinary
    }

    /// The full message, including the error code.
    pub fn text(&self) -> &str {
        &self.text
    }

    /// Whether an import reports the error as `EXCEEDED`. Level 1 decides that by the text.
    pub(crate) fn stops_import(&self) -> bool {
        [
            CommandError::KEY_TOO_LARGE,
            CommandError::VALUE_TOO_LARGE,
            CommandError::RECORD_TOO_LARGE,
            CommandError::REPLY_TOO_LARGE,
            CommandError::TOO_MANY_STEPS,
            CommandError::SCRIPT_TOO_LONG,
            CommandError::TOO_MUCH_MEMORY,
            CommandError::TOO_MANY_CHANGES,
        ]
        .contains(self)
    }
}

/// Compares only the text, so that an error rebuilt from a reply equals the original.
impl PartialEq for CommandError {
    fn eq(&self, other: &CommandError) -> bool {
        self.text == other.text
    }
}

impl From<String> for CommandError {
    fn from(text: String) -> CommandError {
        CommandError { text: Cow::Owned(text), cause: Cause::Ordinary }
    }
}

impl From<Cow<'static, str>> for CommandError {
    fn from(text: Cow<'static, str>) -> CommandError {
        CommandError { text, cause: Cause::Ordinary }
    }
}

impl From<CommandError> for Reply {
    fn from(error: CommandError) -> Reply {
        Reply::Error(error.text)
    }
}
