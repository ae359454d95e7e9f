//! Error reply codes. Match on these in code, because the rest of a message is meant for people.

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

            /// Returns the message prefix: a single word, or a phrase for errors that have no code
            /// of their own.
            pub const fn as_str(self) -> &'static str {
                match self {
                    $(ErrorCode::$name => $text,)*
                }
            }
        }
    };
}

codes! {
    // Command errors, as in Redis.
    /// The request is invalid, or the command failed.
    Err = "ERR",
    /// The key holds a value of a different type.
    WrongType = "WRONGTYPE",
    /// The consumer group already exists.
    BusyGroup = "BUSYGROUP",
    /// The target key of `RESTORE` already exists.
    BusyKey = "BUSYKEY",
    /// The transaction was discarded because a command failed to queue.
    ExecAbort = "EXECABORT",
    /// The HyperLogLog is malformed.
    InvalidObj = "INVALIDOBJ",
    /// The stream or its consumer group is missing.
    NoGroup = "NOGROUP",
    /// `HELLO` requested an unsupported protocol version.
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
    /// The user lacks a required permission.
    NoPerm = "NOPERM",
    /// A proxy, or Redis in protected mode, refuses other machines and is closing this connection.
    Denied = "DENIED",

    // The state of a server or a cluster.
    /// Not executed: the server couldn't reach a quorum in time.
    NoReplicas = "NOREPLICAS",
    /// Not executed: the server is busy.
    TryAgain = "TRYAGAIN",
    /// Not executed: the server is stopping, or out of service.
    ReadOnly = "READONLY",
    /// Not executed, but a later write of the same pipeline may have been.
    NotReady = "NOTREADY",
    /// The request may have been executed, or may still be.
    Unknown = "UNKNOWN",
    /// Not executed: an import is in progress. Sessions record this reply.
    Importing = "IMPORTING",
    /// Not executed: a search index is too far behind its documents. Sessions record this reply.
    Indexing = "INDEXING",
    /// Redis is loading its data. Before feature level 5, this code also stands for
    /// [`ErrorCode::Importing`] and [`ErrorCode::Indexing`].
    Loading = "LOADING",
    /// Not executed by this attempt: the request is too large or needs a higher feature level.
    OverLimit = "OVERLIMIT",
    /// Not executed: too many disks are full.
    DiskFull = "DISKFULL",
    /// A script, a transaction or a write with a large reply was undone because the disks are full.
    /// Sessions record this reply.
    DiskFullScript = "DISKFULLSCRIPT",
    /// Not executed: the request would grow a full database. Sessions record this reply.
    OutOfMemory = "OOM",
    /// Not executed: the write is too long for a sender whose writes keep failing. Sessions record
    /// this reply.
    Throttled = "THROTTLED",
    /// Not executed: the value of a key is corrupt.
    Corrupt = "CORRUPT",
    /// The server no longer has the log entry that an archiver needs.
    Trimmed = "TRIMMED",

    // Slots and shards, as in Redis Cluster.
    /// Not executed: the request's keys span more than one slot.
    CrossSlot = "CROSSSLOT",
    /// Not executed: the request belongs to another server. See [`Moved`](crate::cluster::Moved).
    Moved = "MOVED",
    /// Replaces [`ErrorCode::NoReplicas`] under `cluster-mode strict`.
    ClusterDown = "CLUSTERDOWN",
    /// A cluster metadata change was executed, but may not have reached every shard yet.
    Incomplete = "INCOMPLETE",

    // Sessions.
    /// Not executed by this attempt: there's no such session.
    SessionExpired = "SESSIONEXPIRED",
    /// Not executed by this attempt: the client has already acknowledged this sequence number.
    Stale = "STALE",
    /// Not executed by this attempt: earlier requests in the session must finish first.
    OutsideWindow = "OUTSIDEWINDOW",
    /// The session wasn't opened because the session limit has been reached.
    TooManySessions = "TOOMANYSESSIONS",
    /// The request was executed, but its recorded reply is corrupt.
    ReplyLost = "REPLYLOST",

    // Imports.
    /// The import can't start because the cluster already contains data.
    NotEmpty = "NOTEMPTY",
    /// The import has ended or belongs to another importer.
    Fenced = "FENCED",
    /// An import operation failed. The message continues with its number and error.
    Failed = "FAILED",
    /// An import operation exceeded a limit. The message continues with its number and error.
    Exceeded = "EXCEEDED",

    // Only the source of a migration sends these.
    /// A slow script is running.
    Busy = "BUSY",
    /// The replica has lost its master.
    NoMasterLink = "NOMASTERLINK",

    // Errors that have no code of their own and are recognized by their first words.
    /// Not executed: the server is at its connection limit and is closing this connection.
    MaxClients = "ERR max number of clients",
    /// Not executed: the server requires TLS and is closing this plaintext connection.
    NeedsTls = "NOAUTH this server needs TLS",
    /// `AUTH` was sent to a server that doesn't require a password.
    NoPassword = "ERR AUTH <password> called without any password",
    /// The request is malformed, and the server closes the connection.
    Protocol = "ERR Protocol error",
    /// The command's reply would exceed the size limit.
    ReplyTooLarge = "ERR reply exceeds maximum allowed size",
    /// The server doesn't know the command.
    UnknownCommand = "ERR unknown command",
}

impl ErrorCode {
    /// Returns the code of an error message (without its leading `-`), or `None` if the code is
    /// unknown.
    pub fn of(text: &str) -> Option<ErrorCode> {
        let fits = |code: &ErrorCode| {
            let rest = text.strip_prefix(code.as_str());
            rest.is_some_and(|rest| rest.is_empty() || rest.starts_with([' ', ',', ':', ';']))
        };
        ErrorCode::ALL.iter().copied().filter(fits).max_by_key(|code| code.as_str().len())
    }

    /// Whether the error message has this code.
    pub fn begins(self, text: &str) -> bool {
        ErrorCode::of(text) == Some(self)
    }

    /// Whether the same request may succeed later, or on another server of the shard. After
    /// [`ErrorCode::Unknown`], retry only a request that is safe to execute twice. The state
    /// machine must not reply with these codes: a session would repeat the reply to every retry.
    pub const fn is_retryable(self) -> bool {
        use ErrorCode::*;
        matches!(
            self,
            TryAgain | Unknown | NoReplicas | ClusterDown | NotReady | ReadOnly | DiskFull | MaxClients
        )
    }

    /// Whether a client library may answer this code by resending other requests of the pipeline.
    /// `docs/internals/design/pipelines.md` has each library's rule, and says where Pontoon may
    /// send such a code.
    pub const fn resends_pipeline(self) -> bool {
        use ErrorCode::*;
        matches!(self, NoReplicas | ClusterDown | TryAgain | ReadOnly | Loading | MaxClients)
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
    fn each_code_is_parsed_from_its_own_text() {
        for code in ErrorCode::ALL {
            for rest in ["", " and more", ", so", ": why"] {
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
