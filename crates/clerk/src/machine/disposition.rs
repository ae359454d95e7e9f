//! Classifies server replies for the retry logic.

use pontoon_resp::{ErrorCode, Reply, cluster};

/// The implications of a reply for this attempt and for other attempts at the same request.
#[derive(Debug, Clone, PartialEq)]
pub enum Disposition {
    /// The request was executed, now or by an earlier attempt. This is its result.
    Result(Reply),
    /// The request is invalid and changed nothing. Every server would reject it.
    Rejected(String),
    /// This attempt was not executed, because it exceeds a limit or the user lacks a permission. A
    /// retry would be refused too, but an earlier attempt may have been executed.
    Refused(String),
    /// This attempt was not executed: the server refuses our password. Other servers may accept it.
    AuthFailed(String),
    /// This attempt was not executed. A later attempt may succeed.
    Retry {
        /// The server's error.
        reason: String,
        /// Whether another server may accept the request now.
        elsewhere: bool,
    },
    /// This attempt was not executed: another shard has the slot, or the server is stopping.
    Moved(cluster::Moved),
    /// The session has expired. Neither this attempt nor a later one is executed in it.
    SessionExpired(String),
    /// The Clerk has given up this write's seq. Neither this attempt nor a later one is executed.
    Stale(String),
    /// The request was executed, but its reply is lost, or some shards haven't confirmed it.
    ReplyLost(String),
    /// This attempt may have been executed, or may still be.
    Unknown(String),
}

impl Disposition {
    /// Classifies a reply. Errors are assumed to come from the server rather than from a script,
    /// which could return any text.
    pub fn of(reply: Reply) -> Disposition {
        use ErrorCode::*;
        let error = match reply {
            Reply::Error(error) => error.into_owned(),
            result => return Disposition::Result(result),
        };
        match ErrorCode::of(&error) {
            // Errors of commands. The session has recorded them, or no server takes the request.
            Some(
                Err | WrongType | NoGroup | BusyGroup | BusyKey | NotBusy | Corrupt | DiskFullScript
                | OutOfMemory | Throttled | NoPassword | Protocol | ReplyTooLarge | UnknownCommand,
            ) => Disposition::Rejected(error),
            Some(ReplyLost | Incomplete) => Disposition::ReplyLost(error),
            Some(NoAuth | WrongPass | NeedsTls) => Disposition::AuthFailed(error),
            Some(NoReplicas | ClusterDown | TryAgain | ReadOnly | NotReady | MaxClients) => {
                Disposition::Retry { reason: error, elsewhere: true }
            }
            // The reason is the same on every server. A later attempt may succeed.
            Some(OutsideWindow | TooManySessions | DiskFull) => {
                Disposition::Retry { reason: error, elsewhere: false }
            }
            Some(Moved) if let Some(moved) = cluster::Moved::parse(&error) => Disposition::Moved(moved),
            Some(SessionExpired) => Disposition::SessionExpired(error),
            Some(Stale) => Disposition::Stale(error),
            Some(Unknown) => Disposition::Unknown(error),
            // `NOPERM`, `OVERLIMIT`, or a code of a later version. No other error has changed
            // anything, but the session may not have recorded it. So it says nothing about earlier
            // attempts.
            _ => Disposition::Refused(error),
        }
    }
}
