//! Clients as state machines, without a network. They decide which server to ask, and when to ask
//! again.

mod clerk;
mod plain;

use std::{cell::RefCell, collections::BTreeMap, rc::Rc};

use bytes::Bytes;
use pontoon_replica::{Answer, Request};
use pontoon_resp::{Identity, cluster::SlotRange};

use crate::{
    cluster::Server,
    history::{Op, Outcome},
};

pub use clerk::ClerkClient;
pub(crate) use clerk::as_received;
pub use plain::PlainClient;
pub(crate) use plain::outcome;

/// Identifies an attempt to send a request. A client uses each number once.
pub type Attempt = u64;

/// The server at each client address, with the slots of its shard. Connections take no time in the
/// simulator, so all clients share this list. A split's new server has no slots until it has left
/// its parent.
#[derive(Debug, Clone, Default)]
pub struct Listeners {
    by_address: Rc<RefCell<BTreeMap<String, Listener>>>,
    identities: Rc<RefCell<BTreeMap<Server, Identity>>>,
}

type Listener = (Server, Option<SlotRange>);

impl Listeners {
    pub(crate) fn insert(&self, address: String, server: Server, slots: Option<SlotRange>) {
        let mut listeners = self.by_address.borrow_mut();
        listeners.retain(|_, (own, _)| *own != server);
        listeners.insert(address, (server, slots));
    }

    pub(crate) fn get(&self, address: &str) -> Option<Listener> {
        self.by_address.borrow().get(address).copied()
    }

    pub(crate) fn set_identity(&self, server: Server, identity: Identity) {
        self.identities.borrow_mut().insert(server, identity);
    }

    /// The reply to a Clerk's `PONTOON ID`. Even a server without a state names a cluster, because
    /// the answer takes no time.
    fn identity_of(&self, server: Server) -> Identity {
        let known = self.identities.borrow().get(&server).cloned().unwrap_or_default();
        Identity { cluster: Some("id".to_string()), ..known }
    }
}

#[derive(Debug)]
pub enum Effect {
    /// Sends a request. The client gets the answer with the same `attempt`.
    Send {
        server: Server,
        attempt: Attempt,
        request: Request,
    },
    /// Sends `PONTOON` with this subcommand, which a server answers from memory.
    Ask {
        server: Server,
        attempt: Attempt,
        subcommand: &'static str,
    },
    End(Op, Outcome),
    /// Requests a call to [`Client::on_wake`] at this time.
    WakeAt(u64),
}

/// A client as a state machine. Times are virtual, in microseconds.
pub trait Client: std::fmt::Debug {
    /// Starts a request. Any number of requests may be in flight.
    fn call(&mut self, now: u64, op: Op, words: Vec<Bytes>);

    /// Handles the answer to an attempt, or `None` if the connection broke.
    fn on_answer(&mut self, now: u64, attempt: Attempt, answer: Option<Answer>);

    fn on_wake(&mut self, now: u64);

    /// Restricts the client to these servers. Its connections to other servers break.
    fn set_servers(&mut self, now: u64, servers: Vec<Server>);

    /// Whether a write takes effect only once even if the client sends it again.
    fn has_session(&self) -> bool;

    /// Returns the next effect. After each call of another method, call this until it returns
    /// `None`.
    fn poll(&mut self) -> Option<Effect>;
}
