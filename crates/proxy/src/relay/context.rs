//! The state that a client expects of its connection, after the replies that it has got.

use std::collections::BTreeSet;

use bytes::{Bytes, BytesMut};
use pontoon_connection::{
    copies,
    protocol::{Changes, PROXY, Position, ReportedState},
};
use pontoon_kv::mutants::{Mutant, planted};
use pontoon_resp::encode_request;

use super::request;

/// The sum of the states that servers have reported. [`ReportedState`] describes most fields.
#[derive(Debug, Default)]
pub(super) struct Context {
    login: Vec<Bytes>,
    requests: Vec<Vec<Bytes>>,
    watched: Set,
    subscriptions: Set,
    transaction: Option<bool>,
    /// The commands of the open transaction.
    queued: Vec<Vec<Bytes>>,
    queued_bytes: usize,
    /// The position up to which a subscriber has its messages.
    pub(super) position: Position,
    pub(super) has_cache: bool,
    /// Whether the connection is one end of a `REDIRECT`, which no other link can restore.
    pub(super) is_pinned: bool,
}

#[derive(Debug, Default)]
struct Set {
    elements: BTreeSet<Vec<Bytes>>,
    bytes: usize,
}

impl Context {
    pub(super) fn on_state(&mut self, state: ReportedState) {
        if let Some(login) = state.login {
            self.login = copies(&login);
        }
        self.requests = state.requests;
        self.transaction = state.transaction;
        self.has_cache = state.has_cache;
        self.watched.change(state.watched);
        self.subscriptions.change(state.subscriptions);
        if self.transaction != Some(true) {
            self.queued = Vec::new();
            self.queued_bytes = 0;
        }
    }

    /// Records the reply to a request, before the state that follows it.
    pub(super) fn on_reply(&mut self, words: &[Bytes], reply: &[u8]) {
        if self.transaction != Some(true) {
            return;
        }
        if reply == b"+QUEUED\r\n" {
            self.queued_bytes += request::bytes(words);
            self.queued.push(copies(words));
        } else {
            // If this wasn't a refusal, the state corrects that.
            self.transaction = Some(false);
        }
    }

    pub(super) fn is_in_transaction(&self) -> bool {
        self.transaction.is_some()
    }

    pub(super) fn is_subscriber(&self) -> bool {
        !self.subscriptions.elements.is_empty()
    }

    pub(super) fn bytes(&self) -> usize {
        self.queued_bytes + self.watched.bytes + self.subscriptions.bytes
    }

    /// Encodes the requests that give a new link this state, and returns their number.
    pub(super) fn restore(&self, out: &mut BytesMut) -> usize {
        let own =
            |name: &'static str, arguments: &[Bytes]| [&[PROXY.into(), name.into()], arguments].concat();
        let watched = self.watched.elements.iter().filter(|_| !planted(Mutant::ProxyForgetsWatch));
        let names = self.subscriptions.elements.iter().flatten().cloned();
        let renewal: Vec<Bytes> = [self.position.0.to_string().into()].into_iter().chain(names).collect();
        let all: Vec<Vec<Bytes>> = [self.login.clone()]
            .into_iter()
            .filter(|words| !words.is_empty())
            .chain(self.requests.iter().cloned())
            .chain(watched.map(|arguments| own("WATCH", arguments)))
            .chain(self.is_subscriber().then(|| own("RENEW", &renewal)))
            .chain(self.transaction.map(|_| vec!["MULTI".into()]))
            .chain(self.queued.iter().cloned())
            .chain((self.transaction == Some(false)).then(|| own("ABORT", &[])))
            .collect();
        for words in &all {
            encode_request(words, out);
        }
        all.len()
    }
}

impl Set {
    fn change(&mut self, changes: Changes) {
        if changes.is_reset {
            *self = Set::default();
        }
        for (element, is_in) in changes.elements {
            match is_in {
                true if self.elements.insert(copies(&element)) => self.bytes += request::bytes(&element),
                false if self.elements.remove(&element) => self.bytes -= request::bytes(&element),
                _ => {}
            }
        }
    }
}
