//! A client's requests, and what a relay must know about each. The server decides everything else.

use std::time::Duration;

use bytes::Bytes;
use pontoon_connection::is_quick;
use pontoon_kv::{
    Command, Database, Seq,
    registry::{self, BLOCKING, RUNS_SCRIPT, is_of_server},
};

/// Memory of a word in addition to its bytes.
const WORD_OVERHEAD_BYTES: usize = 48;

/// A request whose reply the client doesn't have yet.
#[derive(Debug)]
pub(super) struct Request {
    pub(super) words: Vec<Bytes>,
    pub(super) class: Class,
    pub(super) received_at: Duration,
    /// The reply, if it doesn't come from a server.
    pub(super) reply: Option<Bytes>,
    /// False after `CLIENT REPLY OFF` or `SKIP`.
    pub(super) wants_reply: bool,
    /// The request's number in the relay's session.
    pub(super) seq: Option<Seq>,
    /// Whether an earlier link may have executed the request.
    pub(super) is_uncertain: bool,
    /// The time at which the request was first sent.
    pub(super) sent_at: Option<Duration>,
}

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Class {
    /// Whether the request needs a number, because it may change data.
    pub(super) writes: bool,
    /// Whether later writes wait for the reply. Otherwise a repetition of the request could see
    /// them.
    pub(super) reads: bool,
    /// Whether the request is a read that may get a number, so that later writes needn't wait.
    pub(super) is_quick: bool,
    /// Whether the request may wait for data. It's sent alone.
    pub(super) blocks: bool,
    /// Whether the request can fail with any text.
    pub(super) runs_script: bool,
    /// Whether the request may change the connection's state, and may have any number of replies.
    /// `PROXY STATE` follows it.
    pub(super) is_of_server: bool,
}

/// The state that the meaning of a client's next request depends on.
#[derive(Debug, Default)]
pub(super) struct Classifier {
    /// Set from `MULTI` to `EXEC`: whether a write has come in between. The server may have refused
    /// any of these requests, so only the time at which later writes are sent depends on this.
    transaction_writes: Option<bool>,
    are_replies_off: bool,
    skips_next_reply: bool,
    /// Whether the client has sent `QUIT`.
    pub(super) has_quit: bool,
}

impl Classifier {
    pub(super) fn request(&mut self, words: Vec<Bytes>, now: Duration) -> Request {
        let is = |at: usize, name: &str| {
            words.get(at).is_some_and(|word| word.eq_ignore_ascii_case(name.as_bytes()))
        };
        let mut is_skipped = std::mem::take(&mut self.skips_next_reply);
        let mut class = class_of(&words);
        // The proxy answers two commands itself, because it needs a server's reply to each request.
        let mode = ["on", "off", "skip"].into_iter().find(|mode| class.is_of_server && is(2, mode));
        let mode = mode.filter(|_| is(0, "client") && is(1, "reply") && words.len() == 3);
        let mode = mode.filter(|_| self.transaction_writes.is_none());
        self.are_replies_off = mode == Some("off") || self.are_replies_off && mode != Some("on");
        self.skips_next_reply = mode == Some("skip");
        if !class.is_of_server {
            self.transaction_writes = self.transaction_writes.map(|writes| writes || class.writes);
        } else if is(0, "multi") {
            self.transaction_writes.get_or_insert(false);
            class.reads = false;
        } else if is(0, "exec") {
            (class.writes, class.reads) = (true, self.transaction_writes.take() != Some(true));
        } else if is(0, "discard") {
            self.transaction_writes = None;
        } else if is(0, "reset") && words.len() == 1 {
            (*self, is_skipped) = (Classifier::default(), false);
        } else if is(0, "quit") {
            self.has_quit = true;
        }
        let is_silent = self.are_replies_off || self.skips_next_reply || is_skipped && mode.is_none();
        // As in Redis, confirmations of subscriptions are sent in any case.
        let wants_reply = !is_silent || words[0].to_ascii_lowercase().ends_with(b"subscribe");
        let reply = (mode.is_some() || self.has_quit).then(|| Bytes::from_static(b"+OK\r\n"));
        let class = if reply.is_some() { Class::default() } else { class };
        Request { class, reply, wants_reply, ..Request::new(words, now) }
    }
}

fn class_of(words: &[Bytes]) -> Class {
    let command = registry::find(&words[0]).map(|spec| Command::new(spec, Database::FIRST, &words[1..]));
    match command {
        Some(Ok(command)) => Class {
            writes: !command.is_read(),
            reads: command.is_read(),
            is_quick: command.is_read() && is_quick(&command),
            blocks: command.spec().has(BLOCKING) && matches!(command.blocking_call(), Ok(Some(_))),
            runs_script: command.spec().has(RUNS_SCRIPT),
            is_of_server: false,
        },
        None if is_of_server(&words[0]) => Class { reads: true, is_of_server: true, ..Class::default() },
        // A newer server may know the command. The envelope also keeps clients from sending
        // `PROXY`.
        _ => Class { writes: true, reads: true, ..Class::default() },
    }
}

impl Request {
    pub(super) fn new(words: Vec<Bytes>, now: Duration) -> Request {
        Request {
            words,
            class: Class::default(),
            received_at: now,
            reply: None,
            wants_reply: true,
            seq: None,
            is_uncertain: false,
            sent_at: None,
        }
    }

    /// Ends the request with an error. If it concerns the connection, that must close: after a
    /// failed `SELECT` or `MULTI`, later commands would do something else than intended.
    pub(super) fn refuse(&mut self, error: Bytes, must_close: &mut bool) {
        *must_close |= self.class.is_of_server;
        (self.reply, self.class) = (Some(error), Class::default());
    }

    /// Whether the request may have changed something, although the relay has no reply.
    pub(super) fn may_be_executed(&self) -> bool {
        self.is_uncertain && (self.class.writes || self.class.is_of_server)
    }

    /// Whether the relay sends a cancellation instead of this request. A blocking command can't
    /// wait on in the same slot: its old server could take data unnoticed, even after the timeout.
    pub(super) fn is_cancelled(&self) -> bool {
        self.class.blocks && self.seq.is_some() && self.is_uncertain
    }

    /// Whether later writes wait for the reply.
    pub(super) fn holds_writes(&self) -> bool {
        self.class.reads && !(self.class.is_quick && self.seq.is_some())
    }
}

/// The memory of a request's words.
pub(super) fn bytes(words: &[Bytes]) -> usize {
    words.iter().map(|word| word.len() + WORD_OVERHEAD_BYTES).sum()
}
