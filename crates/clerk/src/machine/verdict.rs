//! The meaning of replies.

use pontoon_resp::Value;

/// The meaning of a reply for its attempt, and for other attempts of the same request.
#[derive(Debug, Clone, PartialEq)]
pub enum Verdict {
    /// The request was executed, now or by an earlier attempt. This is its result.
    Result(Value),
    /// The request is wrong and changed nothing. Every server rejects it.
    Rejected(String),
    /// This attempt was not executed: it's over a limit, or the user lacks a right. A later attempt
    /// would be refused, too, but an earlier attempt may have been executed.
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
    /// The session has expired. Neither this attempt nor a later one is executed in it.
    SessionExpired(String),
    /// The Clerk has given up this write's seq. Neither this attempt nor a later one is executed.
    Stale(String),
    /// The request was executed, but no attempt can get its reply.
    ReplyLost(String),
    /// This attempt may have been executed, or may still be.
    Unknown(String),
}

impl Verdict {
    /// Judges a reply. An error counts as the server's own, although a script can return any text.
    pub fn of(reply: Value) -> Verdict {
        let error = match reply {
            Value::Error(error) => error.into_owned(),
            result => return Verdict::Result(result),
        };
        // Redis has no error code for a server without free connections.
        if error.starts_with("ERR max number of clients") {
            return Verdict::Retry { reason: error, elsewhere: true };
        }
        // The server may say this before it looks at the session, so only about this attempt.
        if error.starts_with("ERR not executed") {
            return Verdict::Refused(error);
        }
        match error.split(' ').next().unwrap_or_default() {
            // Errors of commands, which the session has recorded.
            "ERR" | "WRONGTYPE" | "NOGROUP" | "BUSYGROUP" | "BUSYKEY" | "NOTBUSY" => Verdict::Rejected(error),
            "DAMAGED" if error.starts_with("DAMAGED not executed") => Verdict::Rejected(error),
            "DAMAGED" => Verdict::ReplyLost(error),
            "NOAUTH" | "WRONGPASS" => Verdict::AuthFailed(error),
            "NOREPLICAS" | "TRYAGAIN" | "READONLY" | "NOTREADY" => {
                Verdict::Retry { reason: error, elsewhere: true }
            }
            // The session has recorded this error, so a later attempt would get it, too.
            "DISKFULL" if error.starts_with("DISKFULL script") => Verdict::Rejected(error),
            // The reason is the same on every server. A later attempt may succeed.
            "OUTSIDEWINDOW" | "TOOMANYSESSIONS" | "DISKFULL" => {
                Verdict::Retry { reason: error, elsewhere: false }
            }
            "SESSIONEXPIRED" => Verdict::SessionExpired(error),
            "STALE" => Verdict::Stale(error),
            "UNKNOWN" => Verdict::Unknown(error),
            // `NOPERM`, or a code of a later version. No other error has changed anything, but the
            // session may not have recorded it. So it says nothing about earlier attempts.
            _ => Verdict::Refused(error),
        }
    }
}
