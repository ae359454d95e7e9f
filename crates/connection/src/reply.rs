//! Converts the core's answers into RESP replies.
//!
//! Every error starts with its code, says whether the request was executed, and tells the user how
//! to proceed.

use std::borrow::Cow;

use pontoon_kv::{Limits, Refusal, SplitRefusal};
use pontoon_replica::{Answer, NotExecuted, Outage, Unknown};
use pontoon_resp::{ErrorCode, Reply};

use crate::protocol::{Cause, Notice};

/// The explanation and advice for [`NotExecuted::Rejoining`].
pub const REJOINING: &str =
    "this shard was restored and is waiting for cluster metadata from another shard; run `pontoon meet`";

/// How a request ended, for command statistics.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The command was executed.
    Done,
    /// The command returned an error.
    Failed,
    /// The command wasn't executed.
    Rejected,
}

impl Outcome {
    /// The outcome of a command that the server has answered itself.
    pub(crate) fn of(reply: &Reply) -> Outcome {
        if matches!(reply, Reply::Error(_)) { Outcome::Failed } else { Outcome::Done }
    }
}

/// Turns a refusal into the error for a particular connection, assuming that a retry is safe.
pub(crate) trait Wording: Fn(&NotExecuted) -> Reply {}

impl<F: Fn(&NotExecuted) -> Reply> Wording for F {}

pub(crate) fn answer(answer: Answer, wording: impl Wording) -> Reply {
    match answer {
        Answer::Reply(reply) => reply,
        // Sent as text, because JavaScript and others would round an integer of 63 bits.
        Answer::Opened(session) => Reply::Bytes(session.to_string().into()),
        Answer::ReadIndex { .. } | Answer::Done => Reply::Ok,
        Answer::NotExecuted(reason) => wording(&reason),
        Answer::Unknown(reason) => Reply::Error(Cow::Borrowed(unknown(reason))),
    }
}

/// Returns the reply to a request forwarded from another shard, or `None` if the request wasn't
/// executed and a retry may succeed.
pub fn forwarded(result: Answer) -> Option<Reply> {
    match result {
        Answer::NotExecuted(reason) if !matches!(reason, NotExecuted::Refused(_)) => None,
        result => Some(answer(result, |reason: &NotExecuted| refusal(reason, true))),
    }
}

/// Returns the notice that a proxy receives instead of an error, or `None` if the answer is final.
pub(crate) fn notice(answer: &Answer, wording: impl Wording) -> Option<Notice> {
    let reason = match answer {
        Answer::Reply(_) | Answer::ReadIndex { .. } | Answer::Opened(_) | Answer::Done => return None,
        Answer::Unknown(reason) => return Some(Notice::Unknown(unknown(*reason).into())),
        Answer::NotExecuted(reason) => reason,
    };
    let cause = match reason {
        NotExecuted::Refused(Refusal::SessionUnknown) => Cause::SessionExpired,
        NotExecuted::Refused(Refusal::OutsideWindow) => Cause::OutsideWindow,
        NotExecuted::Refused(Refusal::Deferred) => Cause::Deferred,
        NotExecuted::Refused(Refusal::Stale) => Cause::Overtaken,
        NotExecuted::Refused(Refusal::Moved(_)) => Cause::Moved,
        NotExecuted::Refused(Refusal::Gap { .. } | Refusal::SessionExists) => Cause::Unavailable,
        NotExecuted::Refused(_) => Cause::Rejected,
        _ => Cause::Unavailable,
    };
    let Reply::Error(text) = wording(reason) else { unreachable!("a refusal is an error") };
    Some(Notice::Refused(cause, text.into_owned().into()))
}

/// Returns the code that makes client libraries retry after this refusal, if it may have one.
///
/// Some libraries then [resend the whole pipeline](ErrorCode::resends_pipeline), so a connection
/// refuses the rest of its pipeline after exactly these refusals.
pub(crate) fn retry_code(reason: &NotExecuted) -> Option<ErrorCode> {
    match reason {
        NotExecuted::NoMajority | NotExecuted::TimedOut => Some(ErrorCode::NoReplicas),
        NotExecuted::Busy(_) => Some(ErrorCode::TryAgain),
        NotExecuted::Stopping | NotExecuted::OutOfService(_) => Some(ErrorCode::ReadOnly),
        _ => None,
    }
}

/// Returns the error reply for a request that wasn't executed.
///
/// Pass false for `may_retry` if a later write of the pipeline may run, and the error gets a code
/// that no library recognizes. Sidekiq searches the entire message for the retryable codes, so they
/// must not appear in any other error.
pub fn refusal(reason: &NotExecuted, may_retry: bool) -> Reply {
    let text = match reason {
        NotExecuted::NoMajority => outage(Outage::CutOff),
        NotExecuted::TimedOut => {
            "this server couldn't confirm the request in time; try again, or use another server. \
             Run `pontoon doctor` to find the cause"
        }
        NotExecuted::Busy(cause) => cause.explanation(),
        NotExecuted::Postponed => "earlier replies are still unread; read them first",
        NotExecuted::Rejoining => REJOINING,
        NotExecuted::NoOwner => {
            "shard 0 is unavailable, so users, functions and settings can't be changed; try again, or \
             start the servers that `pontoon status` reports as down"
        }
        NotExecuted::Stopping => "this server is stopping; use another server",
        NotExecuted::OutOfService(cause) => outage(*cause),
        NotExecuted::Refused(refusal) => return refused(*refusal),
    };
    match retry_code(reason) {
        Some(code) if may_retry => error(format_args!("{code} not executed: {text}")),
        Some(_) => {
            error(format_args!("NOTREADY not executed: {text}; don't retry the requests after this one"))
        }
        None => error(format_args!("NOTREADY not executed: {text}")),
    }
}

/// Explains why a server is out of service and how to proceed.
pub fn outage(cause: Outage) -> &'static str {
    match cause {
        Outage::CutOff => {
            "no quorum: this server can't reach a majority of the cluster; use another server, or start the \
             servers that `pontoon status` reports as down"
        }
        Outage::Removed => "this server was removed from the cluster; use another server",
        Outage::Outvoted => {
            "this server's data differs from a quorum's; use another server, and run `pontoon mismatch`"
        }
        Outage::Superseded => {
            "a later recovery or restore has superseded this server; use the new servers, and see \
             docs/operations/recover.md"
        }
        Outage::DiskFull => "this server's disk is full; use another server, and add disk space",
    }
}

/// Builds an error reply. `text` must start with the error code.
pub fn error(text: impl std::fmt::Display) -> Reply {
    Reply::Error(Cow::Owned(text.to_string()))
}

/// Returns the error reply for an oversized request, whose size on the wire is `bytes`.
pub fn too_large(bytes: u64, limits: &Limits) -> Reply {
    error(format_args!(
        "OVERLIMIT not executed by this attempt: the request is too large ({bytes} bytes); keys are limited to \
         key-bytes-max ({}), values to value-bytes-max ({}), and requests to 2 MiB + twice value-bytes-max ({}); \
         use `pontoon import` to migrate larger keys",
        limits.key_bytes_max,
        limits.value_bytes_max,
        limits.command_bytes_max(),
    ))
}

/// Replies for refusals by the state machine. Where an earlier attempt may have been executed, the
/// text is only about this attempt.
fn refused(refusal: Refusal) -> Reply {
    let text = match refusal {
        Refusal::SessionUnknown => {
            "SESSIONEXPIRED not executed by this attempt: the session was closed, has expired or belongs to another \
             user; open a new one with SESSION OPEN (an earlier attempt of this request may have been executed)"
        }
        Refusal::OtherUser => "NOPERM not executed by this attempt: another user made the earlier attempt",
        Refusal::Stale => {
            "STALE not executed by this attempt: this sequence number has already been acknowledged; \
             use the next number for a new request"
        }
        Refusal::OutsideWindow => {
            "OUTSIDEWINDOW not executed: the sequence number is not below ack + session-window, or the session \
             holds large unacknowledged replies; wait for earlier replies, then retry with a higher ack"
        }
        Refusal::Gap { .. } => {
            "NOTREADY not executed: an earlier request from this server was lost; try again"
        }
        Refusal::SessionExists => "NOTREADY not executed: the new session id is in use; try again",
        Refusal::TooManySessions => {
            "TOOMANYSESSIONS not executed: this user has reached its share of sessions-max; close some sessions \
             with SESSION CLOSE, raise that setting, or wait until idle ones expire"
        }
        Refusal::Moved(_) => {
            "ERR not executed: another shard owns the key; `pontoon status` lists the shards"
        }
        Refusal::Setting => "ERR not executed: the setting is unknown, or its value is out of range",
        Refusal::Conflict(conflict) => return error(format_args!("ERR not executed: {conflict}")),
        Refusal::NotAMember => "ERR not executed: no member has this id: `pontoon status` lists them",
        Refusal::Level => {
            "ERR not done: not all servers support the next feature level: `pontoon status` lists their versions"
        }
        Refusal::Diverged => {
            "ERR not done: the servers' data has diverged, so resolve that first: see docs/operations/divergence.md"
        }
        Refusal::NoMismatch => {
            "ERR not executed: the consistency check hasn't reported a mismatch: see `pontoon status`"
        }
        Refusal::NotAVoter => "ERR not executed: no voter has this id: `pontoon status` lists them",
        Refusal::NotUpgraded => {
            "ERR not executed by this attempt: the command, setting or ACL rule needs a newer feature level: \
             upgrade the binary on all servers, then run `pontoon upgrade`"
        }
        Refusal::LastMember => {
            "ERR not executed: this is the last member that can vote: add another server first"
        }
        Refusal::TooManyMembers => "ERR not executed: the cluster already has 32 members: remove one first",
        Refusal::Deferred => "ERR not executed: the read is too large for the log; send it without a number",
        Refusal::NotOwner => "NOTREADY not executed: this server has just moved to another shard; try again",
        Refusal::Overtaken => "NOTREADY not executed: a later change was applied first; try again",
        Refusal::Held => "NOTREADY not executed: the shard is being split; try again",
        Refusal::Split(refusal) => return split_refused(refusal),
    };
    Reply::Error(Cow::Borrowed(text))
}

fn split_refused(refusal: SplitRefusal) -> Reply {
    error(match refusal {
        SplitRefusal::NotStrict => {
            "ERR not executed: sharding requires each command to use only one slot. Use `pontoon status` \
             to check that your application is ready, then run `pontoon config cluster-mode strict`"
        }
        SplitRefusal::SlotOutside => {
            "ERR not executed: the slot must belong to the shard and can't be its first slot: `pontoon status` \
             lists each shard's slots"
        }
        SplitRefusal::TooFewServers { needed, waiting } => {
            return error(format_args!(
                "ERR not executed: a split needs as many new servers as the shard has voters, but has only \
                 {waiting} of {needed}: start the rest with `pontoon serve --join ADDRESS --for-split`"
            ));
        }
        SplitRefusal::HigherFirst => {
            "ERR not executed: servers are waiting to split this shard at a higher slot (--shard): split there \
             first, or remove them"
        }
        SplitRefusal::InProgress => {
            "ERR not executed: the shard is being split at another slot: wait for that split to finish, or \
             run `pontoon split` with --cancel"
        }
        SplitRefusal::LargeMetadata => {
            "ERR not executed: a sharded cluster is limited to 8 MiB of function libraries and 4 MiB of users: \
             delete some first"
        }
        SplitRefusal::Importing => {
            "ERR not executed: an import is in progress: end it with `pontoon import --finish` or --abort"
        }
        SplitRefusal::SpreadIndex(database) => {
            return error(format_args!(
                "ERR not executed: database {database} has a search index, which can't span shards: keep the \
                 database in one shard with `pontoon pin {database}:SLOT`, or drop its indexes"
            ));
        }
        SplitRefusal::PinsAreFinal => {
            "ERR not executed: pins can change only before the first split: use a database that is already \
             pinned (see `pontoon pin`), or export the data into a new cluster"
        }
        SplitRefusal::StaysStrict => {
            "ERR not executed: a cluster that has several shards, or is being split, must keep cluster-mode strict"
        }
    })
}

fn unknown(reason: Unknown) -> &'static str {
    match reason {
        Unknown::TimedOut => {
            "UNKNOWN timed out: the request may have been executed, or may still be; \
             in a session (ONCE), retry with the same sequence number; otherwise check the data before retrying"
        }
        Unknown::Missed => {
            "UNKNOWN this server has caught up from a snapshot: the request may have been executed; \
             in a session (ONCE), retry with the same sequence number; otherwise check the data before retrying"
        }
        Unknown::Stopping => {
            "UNKNOWN this server stopped before it had a result: the request may have been executed, or may still be; \
             in a session (ONCE), retry on another server with the same sequence number; otherwise check the data \
             before retrying"
        }
    }
}

/// The outcome of a request to the core, and the text of its error, if there is one.
pub(crate) fn outcome(answer: &Answer, wording: impl Wording) -> (Outcome, Option<Cow<'static, str>>) {
    match answer {
        Answer::Reply(Reply::Error(error)) => (Outcome::Failed, Some(error.clone())),
        Answer::Reply(_) | Answer::ReadIndex { .. } | Answer::Opened(_) | Answer::Done => {
            (Outcome::Done, None)
        }
        Answer::NotExecuted(_) | Answer::Unknown(_) => {
            let Reply::Error(text) = self::answer(answer.clone(), wording) else {
                return (Outcome::Failed, None);
            };
            let is_unknown = matches!(answer, Answer::Unknown(_));
            (if is_unknown { Outcome::Failed } else { Outcome::Rejected }, Some(text))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const REASONS: [NotExecuted; 11] = [
        NotExecuted::Rejoining,
        NotExecuted::NoOwner,
        NotExecuted::NoMajority,
        NotExecuted::TimedOut,
        NotExecuted::Busy(pontoon_replica::Overload::ApplyLag),
        NotExecuted::Stopping,
        NotExecuted::OutOfService(Outage::CutOff),
        NotExecuted::OutOfService(Outage::Removed),
        NotExecuted::OutOfService(Outage::DiskFull),
        NotExecuted::OutOfService(Outage::Outvoted),
        NotExecuted::OutOfService(Outage::Superseded),
    ];

    #[test]
    fn a_refusal_has_no_gaps_in_its_text() {
        for reason in REASONS {
            let Reply::Error(text) = refusal(&reason, true) else { panic!("a refusal is an error") };
            assert!(!text.contains("  "), "{text}");
        }
    }

    /// Sidekiq retries a request if one of these words is anywhere in the error.
    #[test]
    fn only_refusals_contain_words_that_trigger_client_retries() {
        const WORDS: [&str; 3] = ["NOREPLICAS", "READONLY", "UNBLOCKED"];
        let unknown = [Unknown::TimedOut, Unknown::Missed, Unknown::Stopping].map(unknown);
        let refusals = REASONS.map(|reason| refusal(&reason, false));
        let refusals = refusals.iter().map(|refusal| match refusal {
            Reply::Error(text) => &text[..],
            other => panic!("{other:?} is no error"),
        });
        for text in unknown.into_iter().chain(refusals) {
            assert!(!WORDS.iter().any(|word| text.contains(word)), "{text}");
        }
    }
}
