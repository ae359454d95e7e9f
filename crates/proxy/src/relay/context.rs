//! The state that a client expects of its connection, after the replies that it has got.

use bytes::{Bytes, BytesMut};
use pontoon_connection::{
    notify::Position,
    proxy::{PROXY, State},
};
use pontoon_kv::mutants::{Mutant, planted};
use pontoon_resp::encode_request;

use super::request;

#[derive(Debug, Default)]
pub(super) struct Context {
    /// The latest state that a server has reported, with the latest login.
    state: State,
    /// The commands of the open transaction.
    queued: Vec<Vec<Bytes>>,
    queued_bytes: usize,
    state_bytes: usize,
    /// The position up to which a subscriber has its messages.
    pub(super) position: Position,
}

impl Context {
    pub(super) fn on_state(&mut self, state: State) {
        self.state = State { login: state.login.or(self.state.login.take()), ..state };
        let lists = self.state.requests.iter().chain([&self.state.subscriptions]);
        self.state_bytes = lists.map(|words| request::bytes(words)).sum();
        if self.state.transaction != Some(true) {
            (self.queued, self.queued_bytes) = (Vec::new(), 0);
        }
    }

    /// Records the reply to a request, before the state that follows it.
    pub(super) fn on_reply(&mut self, words: Vec<Bytes>, reply: &[u8]) {
        if self.state.transaction != Some(true) {
            return;
        }
        if reply == b"+QUEUED\r\n" {
            self.queued_bytes += request::bytes(&words);
            self.queued.push(words);
        } else {
            // If this wasn't a refusal, the state corrects that.
            self.state.transaction = Some(false);
        }
    }

    pub(super) fn is_subscriber(&self) -> bool {
        !self.state.subscriptions.is_empty()
    }

    pub(super) fn bytes(&self) -> usize {
        self.queued_bytes + self.state_bytes
    }

    /// Encodes the requests that give a new link this state, and returns their number.
    pub(super) fn restore(&self, out: &mut BytesMut) -> usize {
        let State { login, requests, subscriptions, transaction } = &self.state;
        let own = |name: &'static str| vec![Bytes::from(PROXY), Bytes::from(name)];
        let renew = [&own("RENEW")[..], &[self.position.0.to_string().into()], subscriptions].concat();
        let (begin, multi, abort) = (own("BEGIN"), vec![Bytes::from("MULTI")], own("ABORT"));
        let is_kept = |words: &&Vec<Bytes>| !planted(Mutant::ProxyForgetsWatch) || words[0] != PROXY;
        let all = [&begin]
            .into_iter()
            .chain(login.iter().filter(|login| !login.is_empty()))
            .chain(requests.iter().filter(is_kept))
            .chain(self.is_subscriber().then_some(&renew))
            .chain(transaction.map(|_| &multi))
            .chain(&self.queued)
            .chain((*transaction == Some(false)).then_some(&abort));
        all.inspect(|words| encode_request(words, out)).count()
    }
}
