//! The codes of error replies. Programs decide by these, because the rest of a text is for people.

use std::fmt;

macro_rules! codes {
    ($($(#[$doc:meta])* $name:ident = $text:literal,)*) => {
        /// The kind of an error reply that Pontoon sends or reads. A script can fail with any text,
        /// so its error may have any code, or none.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum ErrorCode {
            $($(#[$doc])* $name,)*
        }

        impl ErrorCode {
            const ALL: &[ErrorCode] = &[$(ErrorCode::$name,)*];

            /// The start of the error's text: one word, or more if it has no code of its own.
            pub const fn as_str(self) -> &'static str {
                match self {
                    $(ErrorCode::$name => $text,)*
                }
            }
        }
    };
}

codes! {
    // Errors of commands, as in Redis.
    /// The request is wrong, or its command has failed.
    Err = "ERR",
    /// The key has another type.
    WrongType = "WRONGTYPE",
    /// The consumer group exists already.
    BusyGroup = "BUSYGROUP",
    /// The target of `RESTORE` exists already.
    BusyKey = "BUSYKEY",
    /// A command of the transaction was refused when it was queued.
    ExecAbort = "EXECABORT",
    /// The HyperLogLog is malformed.
    InvalidObj = "INVALIDOBJ",
    /// The stream or its consumer group is missing.
    NoGroup = "NOGROUP",
    /// `HELLO` has asked for an unknown protocol.
    NoProto = "NOPROTO",
    /// No script has this digest.
    NoScript = "NOSCRIPT",
    /// There's no script to stop.
    NotBusy = "NOTBUSY",
    /// `CLIENT UNBLOCK` has ended the wait.
    Unblocked = "UNBLOCKED",

    // Logins and permissions.
    /// The client hasn't logged in.
    NoAuth = "NOAUTH",
    /// The user or the password is wrong.
    WrongPass = "WRONGPASS",
    /// The user lacks a right.
    NoPerm = "NOPERM",

    // The state of a server or a cluster.
    /// Not executed: the server has reached no majority in time.
    NoReplicas = "NOREPLICAS",
    /// Not executed: the server is busy.
    TryAgain = "TRYAGAIN",
    /// Not executed: the server is stopping, or out of service.
    ReadOnly = "READONLY",
    /// Not executed, but a later write of the same pipeline may have been.
    NotReady = "NOTREADY",
    /// The request may have been executed, or may still be.
    Unknown = "UNKNOWN",
    /// Not executed: an import is open. In Redis: the server is loading its data.
    Loading = "LOADING",
    /// Not executed by this attempt: the request is too large, or needs a later feature level.
    OverLimit = "OVERLIMIT",
    /// Not executed: too many disks are full.
    DiskFull = "DISKFULL",
    /// A script was undone because of full disks. A session records this reply.
    DiskFullScript = "DISKFULLSCRIPT",
    /// Not executed: the value of a key is corrupt.
    Corrupt = "CORRUPT",
    /// The server no longer has the log entry that an archiver needs.
    Trimmed = "TRIMMED",

    // Slots and shards, as in Redis Cluster.
    /// Not executed: the keys of the request are in several slots.
    CrossSlot = "CROSSSLOT",
    /// Not executed: the request belongs to another server. See [`Moved`](crate::cluster::Moved).
    Moved = "MOVED",
    /// Like [`ErrorCode::NoReplicas`], with `cluster-mode strict`.
    ClusterDown = "CLUSTERDOWN",
    /// A change of users, functions or settings was executed, but some shards may still lack it.
    Incomplete = "INCOMPLETE",

    // Sessions.
    /// Not executed by this attempt: there's no such session.
    SessionExpired = "SESSIONEXPIRED",
    /// Not executed by this attempt: the client has acknowledged this number.
    Stale = "STALE",
    /// Not executed by this attempt: earlier requests of the session must end first.
    OutsideWindow = "OUTSIDEWINDOW",
    /// No session was opened.
    TooManySessions = "TOOMANYSESSIONS",
    /// The request was executed, but its recorded reply is corrupt.
    ReplyLost = "REPLYLOST",

    // Imports.
    /// No import can begin, because the cluster has data.
    NotEmpty = "NOTEMPTY",
    /// The import has ended, or has another importer.
    Fenced = "FENCED",
    /// An operation has failed. Its number and its error follow.
    Failed = "FAILED",
    /// An operation has exceeded a limit. Its number and its error follow.
    Exceeded = "EXCEEDED",

    // Only the source of a migration sends these.
    /// A slow script is running.
    Busy = "BUSY",
    /// The server is in protected mode.
    Denied = "DENIED",
    /// The replica has lost its master.
    NoMasterLink = "NOMASTERLINK",

    // Errors without a code of their own, which only their first words identify.
    /// Not executed: the server has too many connections, and closes this one.
    MaxClients = "ERR max number of clients",
    /// Not executed: the server closes this connection, because it lacks TLS.
    NeedsTls = "NOAUTH this server needs TLS",
    /// `AUTH` has reached a server that needs no password.
    NoPassword = "ERR AUTH <password> called without any password",
    /// The request is malformed, and the server closes the connection.
    Protocol = "ERR Protocol error",
    /// The command has asked for too much at once.
    ReplyTooLarge = "ERR reply exceeds maximum allowed size",
    /// The server doesn't know the command.
    UnknownCommand = "ERR unknown command",
}

impl ErrorCode {
    /// Finds the code of an error's text, which comes without the `-`. `None`: the code is unknown.
    pub fn of(text: &str) -> Option<ErrorCode> {
        let fits = |code: &ErrorCode| {
            let rest = text.strip_prefix(code.as_str());
            rest.is_some_and(|rest| rest.is_empty() || rest.starts_with([' ', ':', ';']))
        };
        ErrorCode::ALL.iter().copied().filter(fits).max_by_key(|code| code.as_str().len())
    }

    /// Whether this is the code of the error's text.
    pub fn begins(self, text: &str) -> bool {
        ErrorCode::of(text) == Some(self)
    }

    /// Whether the same request may succeed later, or on another server of the shard. After
    /// [`ErrorCode::Unknown`], retry only a request that is safe to execute twice.
    pub const fn is_retryable(self) -> bool {
        use ErrorCode::*;
        matches!(
            self,
            TryAgain | Unknown | NoReplicas | ClusterDown | NotReady | ReadOnly | DiskFull | MaxClients
        )
    }
}

impl fmt::Display for ErrorCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_code_is_found_by_its_own_text() {
        for code in ErrorCode::ALL {
            for rest in ["", " and more", ": why"] {
                assert_eq!(ErrorCode::of(&format!("{code}{rest}")), Some(*code));
            }
        }
    }

    #[test]
    fn only_whole_words_at_the_start_count() {
        for text in ["", "ERROR x", "BUSYBODY", "SOLDOUT UNKNOWN", "unknown", "UNKNOWN_ITEM 7"] {
            assert_eq!(ErrorCode::of(text), None, "{text}");
        }
        assert_eq!(ErrorCode::of("ERR max number of clients reached"), Some(ErrorCode::MaxClients));
        assert_eq!(ErrorCode::of("ERR max number of keys"), Some(ErrorCode::Err));
    }
}
