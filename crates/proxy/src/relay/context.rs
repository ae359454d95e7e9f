//! The connection state that a client expects, given the replies it has received.

use std::{
    collections::BTreeSet,
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
};

use bytes::Bytes;
use pontoon_connection::{
    copies,
    protocol::{Changes, PROXY, Position, ReportedState},
};
use pontoon_kv::{
    acl::DEFAULT_USER,
    mutants::{Mutant, planted},
};
use pontoon_resp::{
    cluster::{Pins, Slot},
    parse_integer,
};

use super::{
    admission::Admission,
    frames::QUEUED,
    words::{self, hello_version, is_tracking, is_word, redirect_at, slot_of},
};
use crate::{logins::LoginDigest, router::Route, sessions::RelayId};

/// The accumulated connection state that applies to all of a client's links. See [`ReportedState`]
/// for most fields.
#[derive(Debug, Default)]
pub(crate) struct Context {
    relay: RelayId,
    admission: Admission,
    login: Vec<Bytes>,
    requests: Vec<Vec<Bytes>>,
    database: u8,
    subscriptions: Set,
    has_cache: bool,
    has_redirect: bool,
}

/// The part of a [`Context`] that determines the result of a shared request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Identity {
    login: Vec<Bytes>,
    database: u8,
    is_resp3: bool,
}

/// The connection state that affects only the client's next commands, and so lives on a single
/// link.
#[derive(Debug, Default)]
pub(super) struct Transaction {
    /// The request `CLIENT CACHING`, while it applies.
    caching: Option<Vec<Bytes>>,
    watched: Set,
    /// Set between `MULTI` and `EXEC`: whether all commands so far were accepted.
    is_intact: Option<bool>,
    queued: Vec<Vec<Bytes>>,
    queued_bytes: usize,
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

    pub(crate) fn with_identity(relay: RelayId, Identity { login, database, is_resp3 }: Identity) -> Context {
        let hello = ["HELLO", if is_resp3 { "3" } else { "2" }, "SETNAME", "pontoon-auto-pipeline"];
        let mut requests = vec![hello.map(Bytes::from).into()];
        if database != 0 {
            requests.push(vec!["SELECT".into(), database.to_string().into()]);
        }
        Context { login, requests, database, ..Context::new(relay) }
    }

    /// The relay, or the shared pipeline, that owns this context.
    pub(crate) fn relay(&self) -> RelayId {
        self.relay
    }

    pub(super) fn admission(&self) -> Admission {
        self.admission
    }

    pub(super) fn set_admission(&mut self, admission: Admission) {
        self.admission = admission;
    }

    pub(crate) fn database(&self) -> u8 {
        self.database
    }

    /// Whether the client caches keys, and receives their invalidations on this connection.
    pub(super) fn has_cache(&self) -> bool {
        self.has_cache
    }

    /// Whether the connection is one end of a `REDIRECT`, or once was.
    pub(super) fn has_redirect(&self) -> bool {
        self.has_redirect
    }

    /// Records that the connection is one end of a `REDIRECT`.
    pub(super) fn on_redirect(&mut self) {
        self.has_redirect = true;
    }

    pub(crate) fn identity(&self) -> Identity {
        Identity { login: self.login.clone(), database: self.database, is_resp3: self.is_resp3() }
    }

    /// Takes a server's report. Returns whether the [`requests`](Self::requests) for all links have
    /// changed, apart from their subscriptions.
    pub(super) fn on_state(&mut self, state: ReportedState) -> bool {
        let mut has_changed = self.requests != state.requests;
        if let Some(login) = state.login {
            has_changed |= self.login != login;
            self.login = copies(&login);
        }
        self.requests = state.requests;
        let selection = self.requests.iter().find(|words| is_word(words, 0, "select"));
        self.database = database(selection.and_then(|words| words.get(1)));
        let is_source = self.redirect_id().is_some();
        self.has_cache = state.has_cache && !is_source;
        self.has_redirect |= is_source;
        self.subscriptions.change(state.subscriptions);
        has_changed
    }

    /// The request that turns tracking on, if the client uses it.
    pub(super) fn tracking(&self) -> Option<&Vec<Bytes>> {
        self.requests.iter().find(|words| is_tracking(words))
    }

    /// The id of the client that receives this client's invalidations.
    pub(super) fn redirect_id(&self) -> Option<u64> {
        let words = self.tracking()?;
        parse_integer(words.get(redirect_at(words)? + 1)?).map(i64::cast_unsigned)
    }

    pub(super) fn is_resp3(&self) -> bool {
        self.requests.iter().any(|words| hello_version(words).is_some_and(|version| version == "3"))
    }

    pub(super) fn has_login(&self) -> bool {
        !self.login.is_empty()
    }

    pub(crate) fn login_digest(&self) -> Option<LoginDigest> {
        let [_, name, password] = &self.login[..] else { return None };
        Some(LoginDigest::new(name, password))
    }

    /// A hash of the name of the client's user.
    pub(super) fn user(&self) -> u64 {
        BuildHasherDefault::<DefaultHasher>::new()
            .hash_one(self.login.get(1).map_or(DEFAULT_USER, |name| name))
    }

    pub(super) fn is_subscriber(&self) -> bool {
        !self.subscriptions.elements.is_empty()
    }

    /// Whether the client gets pushes, and so needs links while it has no requests.
    pub(super) fn listens(&self) -> bool {
        self.is_subscriber() || self.has_cache || self.has_redirect
    }

    /// Whether moving to a new link could break a `REDIRECT` or lose messages.
    pub(super) fn is_bound_to_server(&self) -> bool {
        self.has_redirect || self.is_subscriber()
    }

    /// Whether a route suits this client. A cache is only as fresh as its server.
    pub(super) fn may_use(&self, route: &Route) -> bool {
        route.allows_caches || !(self.has_cache || self.has_redirect)
    }

    pub(super) fn bytes(&self) -> usize {
        self.subscriptions.bytes
    }

    /// Returns the requests that restore this state on a new link. Subscriptions resume after
    /// `position`.
    pub(crate) fn requests(&self, position: Position) -> impl Iterator<Item = Vec<Bytes>> {
        let names = self.subscriptions.elements.iter().flatten().cloned();
        let renewal: Vec<Bytes> = [position.0.to_string().into()].into_iter().chain(names).collect();
        [self.login.clone()]
            .into_iter()
            .filter(|words| !words.is_empty())
            .chain(self.requests.iter().cloned())
            .chain(self.is_subscriber().then(|| proxy_request("RENEW", &renewal)))
    }
}

impl Transaction {
    /// Extracts the transaction state from a server's report.
    pub(super) fn on_state(&mut self, state: &mut ReportedState) {
        self.caching = state.requests.pop_if(|words| is_word(words, 1, "caching"));
        self.is_intact = state.transaction;
        self.watched.change(std::mem::take(&mut state.watched));
        if self.is_intact != Some(true) {
            self.queued = Vec::new();
            self.queued_bytes = 0;
        }
    }

    /// Records the reply to a request, before the state that follows it.
    pub(super) fn on_reply(&mut self, words: &[Bytes], reply: &[u8]) {
        if self.is_intact != Some(true) {
            return;
        }
        if reply == QUEUED {
            self.queued_bytes += words::bytes(words);
            self.queued.push(copies(words));
        } else {
            // If this wasn't a refusal, the state report that follows corrects it.
            self.is_intact = Some(false);
        }
    }

    /// Records a `MULTI` that the proxy has accepted itself.
    pub(super) fn begin(&mut self) {
        self.is_intact = Some(true);
    }

    pub(super) fn is_open(&self) -> bool {
        self.is_intact.is_some()
    }

    /// Whether the next request must use the link that has this state.
    pub(super) fn binds_next_request(&self) -> bool {
        self.is_open() || self.caching.is_some()
    }

    pub(super) fn has_watches(&self) -> bool {
        !self.watched.elements.is_empty()
    }

    pub(super) fn is_empty(&self) -> bool {
        !self.binds_next_request() && !self.has_watches()
    }

    /// The slot of the watched keys, or else of the queued commands, in a database with this pin.
    pub(super) fn slot(&self, pin: Option<Slot>, pins: &Pins) -> Option<Slot> {
        match self.watched.elements.first().map(Vec::as_slice) {
            Some([own, .., key]) => Some(pins.slot_of(database(Some(own)), key)),
            _ => self.queued.iter().find_map(|words| slot_of(words, pin)).or(pin),
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.queued_bytes + self.watched.bytes
    }

    /// The requests that give a link this state.
    pub(super) fn requests(&self) -> impl Iterator<Item = Vec<Bytes>> {
        let watched = self.watched.elements.iter().filter(|_| !planted(Mutant::ProxyForgetsWatch));
        (self.caching.iter().cloned())
            .chain(watched.map(|arguments| proxy_request("WATCH", arguments)))
            .chain(self.is_intact.map(|_| vec!["MULTI".into()]))
            .chain(self.queued.iter().cloned())
            .chain((self.is_intact == Some(false)).then(|| proxy_request("ABORT", &[])))
    }
}

fn database(word: Option<&Bytes>) -> u8 {
    word.and_then(|word| parse_integer(word)?.try_into().ok()).unwrap_or(0)
}

fn proxy_request(name: &'static str, arguments: &[Bytes]) -> Vec<Bytes> {
    [&[PROXY.into(), name.into()], arguments].concat()
}

impl Set {
    fn change(&mut self, changes: Changes) {
        if changes.is_reset {
            *self = Set::default();
        }
        for (element, is_in) in changes.elements {
            match is_in {
                true if self.elements.insert(copies(&element)) => self.bytes += words::bytes(&element),
                false if self.elements.remove(&element) => self.bytes -= words::bytes(&element),
                _ => {}
            }
        }
    }
}
