//! The state that a client expects of its connection, after the replies that it has got.

use std::collections::BTreeSet;

use bytes::Bytes;
use pontoon_connection::{
    copies,
    protocol::{Changes, PROXY, Position, ReportedState},
};
use pontoon_kv::mutants::{Mutant, planted};
use pontoon_resp::cluster::Slot;

use super::{
    place::{is_word, slot_of},
    request,
};
use crate::{router::Route, sessions::RelayId};

/// The sum of the states that servers have reported. [`ReportedState`] describes most fields.
#[derive(Debug, Default)]
pub(super) struct Context {
    pub(super) relay: RelayId,
    login: Vec<Bytes>,
    requests: Vec<Vec<Bytes>>,
    /// The request `CLIENT CACHING`, while it applies.
    caching: Option<Vec<Bytes>>,
    watched: Set,
    subscriptions: Set,
    transaction: Option<bool>,
    /// The commands of the open transaction.
    queued: Vec<Vec<Bytes>>,
    queued_bytes: usize,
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
    pub(super) fn new(relay: RelayId) -> Context {
        Context { relay, ..Context::default() }
    }

    /// Takes a server's report. Returns whether the [`requests`](Self::requests) for all links have
    /// changed, apart from their subscriptions.
    pub(super) fn on_state(&mut self, mut state: ReportedState) -> bool {
        self.caching = state.requests.pop_if(|words| is_word(words, 1, "caching"));
        let mut has_changed = self.requests != state.requests;
        if let Some(login) = state.login {
            has_changed |= self.login != login;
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
        has_changed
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

    /// Whether the active link may have a state that `PROXY DISCARD` ends.
    pub(super) fn may_have_transaction(&self) -> bool {
        self.is_in_transaction() || !self.watched.elements.is_empty() || self.has_cache
    }

    /// The slot of the watched keys, or else of the queued commands.
    pub(super) fn slot(&self) -> Option<Slot> {
        let watched = self.watched.elements.first().and_then(|arguments| arguments.last());
        watched.map(|key| Slot::of(key)).or_else(|| self.queued.iter().find_map(|words| slot_of(words)))
    }

    /// Whether the client gets pushes, and so needs links while it has no requests.
    pub(super) fn listens(&self) -> bool {
        !self.subscriptions.elements.is_empty() || self.has_cache
    }

    /// Whether a new link may be unable to continue: it lacks a `REDIRECT`, and perhaps messages.
    pub(super) fn is_bound_to_server(&self) -> bool {
        self.is_pinned || !self.subscriptions.elements.is_empty()
    }

    /// Whether a route suits this client. A cache is only as fresh as its server.
    pub(super) fn may_use(&self, route: &Route) -> bool {
        route.allows_caches || !(self.has_cache || self.is_pinned)
    }

    pub(super) fn bytes(&self) -> usize {
        self.queued_bytes + self.watched.bytes + self.subscriptions.bytes
    }

    /// The requests that each new link gets. A subscriber has its messages up to `position`.
    pub(super) fn requests(&self, position: Position) -> impl Iterator<Item = Vec<Bytes>> {
        let names = self.subscriptions.elements.iter().flatten().cloned();
        let renewal: Vec<Bytes> = [position.0.to_string().into()].into_iter().chain(names).collect();
        [self.login.clone()]
            .into_iter()
            .filter(|words| !words.is_empty())
            .chain(self.requests.iter().cloned())
            .chain((!self.subscriptions.elements.is_empty()).then(|| own("RENEW", &renewal)))
    }

    /// The further requests for the active link: they concern only the client's next commands.
    pub(super) fn transaction_requests(&self) -> impl Iterator<Item = Vec<Bytes>> {
        let watched = self.watched.elements.iter().filter(|_| !planted(Mutant::ProxyForgetsWatch));
        (self.caching.iter().cloned())
            .chain(watched.map(|arguments| own("WATCH", arguments)))
            .chain(self.transaction.map(|_| vec!["MULTI".into()]))
            .chain(self.queued.iter().cloned())
            .chain((self.transaction == Some(false)).then(|| own("ABORT", &[])))
    }
}

fn own(name: &'static str, arguments: &[Bytes]) -> Vec<Bytes> {
    [&[PROXY.into(), name.into()], arguments].concat()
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
