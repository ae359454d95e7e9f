//! The connection state that applies to a single shard, and its restoration on a new link.

use std::mem;

use bytes::Bytes;
use pontoon_connection::protocol::{PROXY, Position};
use pontoon_resp::cluster::ShardId;

use crate::{
    Router,
    relay::{client::Client, context::Transaction, env::Env, link::Link, queue::Queue},
    router::RouteId,
};

/// The state that a lane's link needs in addition to the context that all lanes share.
#[derive(Debug)]
pub(super) struct LaneContext {
    shard: ShardId,
    transaction: Transaction,
    cursor: Cursor,
}

/// A subscriber's place in the messages of one shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Cursor {
    /// The shard was created after the client subscribed, so all of its messages are wanted.
    FromStart,
    /// The subscriber has the messages up to this position.
    At(Position),
    /// The shard has missed a subscription.
    Missed,
}

impl LaneContext {
    pub(super) fn new(shard: ShardId) -> LaneContext {
        LaneContext { shard, transaction: Transaction::default(), cursor: Cursor::FromStart }
    }

    pub(super) fn cursor(&self) -> Cursor {
        self.cursor
    }

    pub(super) fn set_cursor(&mut self, cursor: Cursor) {
        self.cursor = cursor;
    }

    pub(super) fn transaction(&self) -> &Transaction {
        &self.transaction
    }

    /// Lends the transaction for a change that the link has already seen, or that needs no link.
    pub(super) fn transaction_mut(&mut self) -> &mut Transaction {
        &mut self.transaction
    }

    /// Switches the lane and its idle link to another transaction. Returns the old one.
    pub(super) fn replace_transaction(
        &mut self,
        new: Transaction,
        link: &mut Link,
        client: &Client,
        env: &Env,
    ) -> Transaction {
        let old = mem::replace(&mut self.transaction, new);
        let discard = (!old.is_empty()).then(|| vec![PROXY.into(), "DISCARD".into()]);
        link.update(discard.into_iter().chain(self.transaction_requests(client, env.router)), env.now);
        old
    }

    /// Whether the lane has a use for a link, and could restore the client's state on it.
    pub(super) fn needs_link(&self, queue: &Queue, client: &Client) -> bool {
        // A link would be restored from a context that still lacks the skipped change.
        let has_skipped_change =
            client.subscription_changes().oldest().is_some_and(|oldest| oldest.is_refused_by(self.shard));
        !has_skipped_change
            && self.cursor != Cursor::Missed
            && (!queue.is_empty() || client.context().listens() && !client.lifecycle().is_closing())
    }

    /// Opens `link` and restores the client's state on it. Returns false if the link can't be
    /// opened on this route now.
    pub(super) fn open_link(&self, link: &mut Link, route: RouteId, client: &Client, env: &mut Env) -> bool {
        if !link.open(route, client.context(), env) {
            return false;
        }
        let position = match self.cursor {
            Cursor::FromStart | Cursor::Missed => Position::ORIGIN,
            Cursor::At(position) => position,
        };
        for words in client.context().requests(position).chain(self.transaction_requests(client, env.router))
        {
            link.restore(&words);
        }
        true
    }

    fn transaction_requests(&self, client: &Client, router: &Router) -> Vec<Vec<Bytes>> {
        let expand = |words: Vec<Bytes>| client.scripts().expand(&words, self.shard, router).unwrap_or(words);
        self.transaction.requests().map(expand).collect()
    }
}
