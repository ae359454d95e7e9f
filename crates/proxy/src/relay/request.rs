//! A pending client request and its classification. All other interpretation is left to the server.

use std::time::Duration;

use bytes::Bytes;
use pontoon_kv::{
    Command, Database, Seq, Setting,
    registry::{self, BATCH, BLOCKING, CommandTree, READONLY, RequestPolicy, ResponsePolicy},
};
use pontoon_resp::cluster::{ShardId, Slot};

use super::{
    context::Transaction,
    merge,
    words::{credentials, is_word},
};
use crate::{logins::LoginDigest, router::Shard};

/// A request whose reply the client doesn't have yet. This is a plain record, which moves between
/// the inbox and the lanes.
#[derive(Debug)]
pub(super) struct PendingRequest {
    /// The request's position among all of its client's requests.
    pub(super) position: u64,
    pub(super) words: Vec<Bytes>,
    pub(super) kind: Kind,
    pub(super) received_at: Duration,
    /// False after `CLIENT REPLY OFF` or `SKIP`.
    pub(super) wants_reply: bool,
    pub(super) policy: RequestPolicy,
    pub(super) scope: Scope,
    /// Overrides the slot derived from the request: the slot named in a redirect, or the next slot
    /// of a request for all shards.
    pub(super) slot: Option<Slot>,
    /// The shard of the latest attempt.
    pub(super) shard: ShardId,
    /// The request's number in the relay's session of that shard.
    pub(super) seq: Option<Seq>,
    pub(super) progress: Progress,
    /// The open transaction that this request continues, carried here while it moves between lanes.
    pub(super) transaction: Option<Box<Transaction>>,
}

/// The outcome of a request's attempts so far. Timestamps refer to the first attempt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Progress {
    New,
    /// The request has been sent, but certainly wasn't executed on an earlier link.
    Tried(Duration),
    /// The request may have been executed on an earlier link.
    Uncertain(Duration),
    /// The request needs no server. The client gets this reply after the earlier ones.
    Answered(Bytes),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Read,
    /// A read that may get a number, so that later writes needn't wait for it. The shard defers it
    /// if its reply is large.
    QuickRead,
    /// Like `QuickRead`, but its work depends on the data, so a deferral is more likely.
    TrialRead,
    Write,
    /// A write such as `LPOP`, whose elements can be requeued.
    NonBlockingPop,
    /// A write that may wait for data, such as `BLPOP` or `BLMOVE`.
    Pop {
        is_requeueable: bool,
    },
    /// A read that may wait for data, such as `XREAD BLOCK`.
    BlockingRead,
    /// A command that the server answers itself.
    ServerLocal,
    Multi,
    /// `EXEC`, and whether a write has come since `MULTI`.
    Exec {
        has_write: bool,
    },
    /// An unrecognized command, which a newer server may support. Wrapping it in an envelope also
    /// prevents clients from sending `PROXY`.
    Unknown,
    /// A request that the proxy answers itself.
    Proxy,
}

/// How many shards or slots must execute a request. Inside a transaction, this is always one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    One,
    /// The request visits the shards one after another, in the order of their slots. A subscription
    /// change instead becomes one [`Scope::Copy`] for each shard.
    Every(ResponsePolicy),
    /// The request becomes one [`Scope::Part`] for each of its slots.
    Slots(ResponsePolicy),
    /// The part with this index.
    Part(u16),
    /// One shard's copy of a [subscription change](super::subscriptions).
    Copy,
}

impl Kind {
    /// The kind and the policy of a request, without regard to transactions.
    pub(super) fn of(words: &[Bytes]) -> (Kind, RequestPolicy) {
        const UNKNOWN: (Kind, RequestPolicy) = (Kind::Unknown, RequestPolicy::Key);
        let Some(spec) = registry::find(&words[0]) else {
            let is_cluster_setting = |name: &Bytes| Setting::find(&name.to_ascii_lowercase()).is_some();
            return match RequestPolicy::of_server(&words[0], words.get(1)) {
                // `CONFIG SET` changes the settings of the cluster, or else those of a server.
                Some(RequestPolicy::AllNodes(_)) if words.get(2).is_some_and(is_cluster_setting) => {
                    (Kind::ServerLocal, RequestPolicy::Owner)
                }
                policy => policy.map_or(UNKNOWN, |policy| (Kind::ServerLocal, policy)),
            };
        };
        if spec.has(READONLY | BLOCKING | BATCH) || !spec.subcommands().is_empty() {
            let Ok(command) = Command::new(spec, Database::FIRST, &words[1..]) else { return UNKNOWN };
            return (Kind::of_command(&command), command.spec().request_policy());
        }
        // Most writes can be classified without building a `Command`, which copies the arguments.
        match spec.check_arity(words.len() - 1) {
            Ok(()) if spec.is_non_blocking_pop(&words[1..]) => (Kind::NonBlockingPop, spec.request_policy()),
            Ok(()) => (Kind::Write, spec.request_policy()),
            Err(_) => UNKNOWN,
        }
    }

    fn of_command(command: &Command) -> Kind {
        let blocks = command.spec().has(BLOCKING) && matches!(command.blocking_call(), Ok(Some(_)));
        match (command.is_read(), blocks) {
            (false, false) => Kind::Write,
            (false, true) => Kind::Pop { is_requeueable: command.is_requeueable() },
            (true, true) => Kind::BlockingRead,
            (true, false) if command.is_quick() => Kind::QuickRead,
            (true, false) if command.is_triable() => Kind::TrialRead,
            (true, false) => Kind::Read,
        }
    }

    /// Whether the request is a data command that neither writes nor waits.
    pub(super) fn only_reads(self) -> bool {
        matches!(self, Kind::Read | Kind::QuickRead | Kind::TrialRead)
    }

    /// Whether the request needs a number, because it may change data.
    pub(super) fn writes(self) -> bool {
        matches!(
            self,
            Kind::Write | Kind::NonBlockingPop | Kind::Pop { .. } | Kind::Exec { .. } | Kind::Unknown
        )
    }

    /// Whether the request may wait for data.
    pub(super) fn blocks(self) -> bool {
        matches!(self, Kind::Pop { .. } | Kind::BlockingRead)
    }

    /// Whether the request may change the connection's state, and may have any number of replies.
    /// `PROXY STATE` follows it.
    pub(super) fn is_server_local(self) -> bool {
        matches!(self, Kind::ServerLocal | Kind::Multi | Kind::Exec { .. })
    }
}

impl Scope {
    #[inline]
    pub(super) fn of(policy: RequestPolicy, words: &[Bytes], splits_commands: bool) -> Scope {
        match policy {
            RequestPolicy::AllShards(_, response) | RequestPolicy::AllNodes(response) => {
                Scope::Every(response)
            }
            RequestPolicy::MultiShard(response) if splits_commands && merge::has_several_slots(words) => {
                Scope::Slots(response)
            }
            _ => Scope::One,
        }
    }

    /// Whether the request concerns several shards or slots.
    pub(super) fn fans_out(self) -> bool {
        matches!(self, Scope::Every(_) | Scope::Slots(_))
    }
}

impl PendingRequest {
    pub(super) fn new(words: Vec<Bytes>, kind: Kind, now: Duration) -> PendingRequest {
        PendingRequest {
            position: 0,
            words,
            kind,
            received_at: now,
            wants_reply: true,
            policy: RequestPolicy::Key,
            scope: Scope::One,
            slot: None,
            shard: ShardId::default(),
            seq: None,
            progress: Progress::New,
            transaction: None,
        }
    }

    /// Resets the request for a fresh attempt on the shard that owns `slot`.
    pub(super) fn for_slot(mut self, slot: Slot) -> PendingRequest {
        self.slot = Some(slot);
        self.seq = None;
        self.progress = Progress::New;
        self
    }

    /// Takes the request, leaving a placeholder behind.
    pub(super) fn take(&mut self) -> PendingRequest {
        std::mem::replace(self, PendingRequest::new(Vec::new(), Kind::Proxy, Duration::ZERO))
    }

    /// Restricts the request to a single shard.
    pub(super) fn narrow(&mut self) {
        self.scope = Scope::One;
        self.slot = None;
    }

    /// Whether this is a non-blocking, single-shard data command that hasn't been numbered yet.
    pub(super) fn is_ordinary(&self) -> bool {
        matches!(
            self.kind,
            Kind::Read | Kind::QuickRead | Kind::TrialRead | Kind::Write | Kind::NonBlockingPop
        ) && !self.scope.fans_out()
            && self.seq.is_none()
            && self.transaction.is_none()
    }

    /// Whether this is a read that can run as a trial in the log.
    pub(super) fn may_be_logged(&self) -> bool {
        match self.kind {
            Kind::TrialRead => matches!(self.scope, Scope::One),
            kind => kind == Kind::QuickRead,
        }
    }

    /// Whether this is a pop that this shard should undo if the client never gets the reply.
    #[inline]
    pub(super) fn is_requeueable(&self, shard: &Shard) -> bool {
        match self.kind {
            Kind::Pop { is_requeueable } => is_requeueable,
            Kind::NonBlockingPop => self.wants_reply && shard.requeues_non_blocking_pops,
            _ => false,
        }
    }

    /// Whether the request begins or ends subscriptions.
    pub(super) fn is_subscription(&self) -> bool {
        self.policy.response_policy() == Some(ResponsePolicy::Subscription)
    }

    /// Whether the request begins subscriptions.
    pub(super) fn subscribes(&self) -> bool {
        self.is_subscription() && !self.words[0].to_ascii_lowercase().ends_with(b"unsubscribe")
    }

    /// The login in an `AUTH` or a `HELLO`.
    pub(super) fn login(&self) -> Option<LoginDigest> {
        credentials(&self.words).map(|(name, password)| LoginDigest::new(name, password))
    }

    pub(super) fn is_ping(&self) -> bool {
        self.kind == Kind::ServerLocal && is_word(&self.words, 0, "ping")
    }

    /// Whether the request is safe to retry. Servers refuse retries of administrative commands.
    pub(super) fn is_retryable(&self) -> bool {
        let is_any = |at, names: &[&str]| names.iter().any(|name| is_word(&self.words, at, name));
        self.kind != Kind::ServerLocal
            || self.is_subscription()
            || is_any(0, &["auth", "discard", "echo", "hello", "ping", "reset", "select", "unwatch", "watch"])
            || is_any(0, &["client"]) && is_any(1, &["caching", "setinfo", "setname"])
    }

    /// Whether the request is sent in `PROXY RANGE`.
    pub(super) fn has_range(&self) -> bool {
        matches!(self.scope, Scope::Every(_)) && !self.kind.is_server_local()
    }

    /// Ends the request without a server.
    pub(super) fn answer(&mut self, reply: Bytes) {
        self.kind = Kind::Proxy;
        self.seq = None;
        self.progress = Progress::Answered(reply);
    }

    /// Records that a link has ended which may have executed the request.
    pub(super) fn mark_uncertain(&mut self) {
        if let Progress::Tried(at) = self.progress {
            self.progress = Progress::Uncertain(at);
        }
    }

    pub(super) fn is_uncertain(&self) -> bool {
        matches!(self.progress, Progress::Uncertain(_))
    }

    /// Whether the relay's session may have a recorded reply to the request.
    pub(super) fn may_be_recorded(&self) -> bool {
        self.is_uncertain() && self.seq.is_some()
    }

    /// Whether the request may have changed something, although the relay has no reply.
    pub(super) fn may_be_executed(&self) -> bool {
        self.is_uncertain() && (self.kind.writes() || self.kind.is_server_local())
    }

    /// Whether the relay sends a cancellation instead of this request. A blocking command can't
    /// resume under the same id, because its old server could still take data unnoticed, even after
    /// the timeout.
    pub(super) fn is_cancelled(&self) -> bool {
        matches!(self.kind, Kind::Pop { .. }) && self.may_be_recorded()
    }

    /// Whether later writes wait for the reply. Otherwise a retry of the request could see
    /// them.
    pub(super) fn delays_writes(&self) -> bool {
        match self.kind {
            Kind::Read | Kind::BlockingRead | Kind::ServerLocal | Kind::Unknown => true,
            Kind::QuickRead | Kind::TrialRead => self.seq.is_none(),
            Kind::Exec { has_write } => !has_write,
            Kind::Write | Kind::NonBlockingPop | Kind::Pop { .. } | Kind::Multi | Kind::Proxy => false,
        }
    }
}
