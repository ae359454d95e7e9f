//! Peer protocol for a *newcomer*: a server that has no data and isn't a member yet.
//!
//! Servers started with the same peer list must find out whether their cluster already exists. Each
//! introduces itself as the initial member it would become. The handshake alone answers the
//! question, because it's authenticated and includes the other server's last log index.

use std::{io, net::TcpListener as StdListener};

use pontoon_kv::{Index, NodeId};
use pontoon_wire::handshake::{Identity, Peer, Purpose};
use tokio::{
    net::{TcpListener, TcpStream},
    task::JoinSet,
    time::{sleep, timeout},
};

use super::{
    connection::{Connection, ConnectionError, HANDSHAKE_TIMEOUT},
    listener::{ACCEPT_PAUSE, UNAUTHENTICATED_MAX},
};

/// The end of an initial member's log before the first election.
pub(super) const BOOTSTRAP_LOG_END: Index = Index(1);

/// A newcomer's knowledge about one of the other initial members.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum PeerState {
    /// The server has proved that it has no log entries, and that it has the same list of initial
    /// members.
    Empty,
    /// The server has data, or refuses the newcomer as an initial member. It may be a member.
    Established,
    /// The server doesn't answer, for this reason. It may have data.
    Unknown(String),
}

/// Asks the server at `address`, which would be the initial member `node`, whether it has data.
pub(crate) async fn ask_initial_member(node: NodeId, address: &str, identity: Identity) -> PeerState {
    match Connection::open_to_advertised(address, identity, Purpose::Introduction).await {
        Ok(Connection { peer, .. }) if peer.node == node && peer.log_end <= BOOTSTRAP_LOG_END => {
            PeerState::Empty
        }
        Ok(_) | Err(ConnectionError::Handshake(_)) => PeerState::Established,
        Err(error) => PeerState::Unknown(error.to_string()),
    }
}

/// The peer port, while this server is a newcomer.
pub(crate) struct NewcomerPort(TcpListener);

impl NewcomerPort {
    /// Shares the socket of `listener`. Call this within an async runtime.
    pub(crate) fn new(listener: &StdListener) -> io::Result<NewcomerPort> {
        listener.set_nonblocking(true)?;
        TcpListener::from_std(listener.try_clone()?).map(NewcomerPort)
    }

    /// Runs `task`. Meanwhile, answers introductions with `identity`, and refuses all other
    /// connections.
    pub(crate) async fn answer_during<T>(&self, identity: &Identity, task: impl Future<Output = T>) -> T {
        let answer = |stream| {
            let admits = |peer: &Peer| match peer.purpose {
                Purpose::Introduction => Ok(()),
                _ => Err("this server has no data, and isn't a member yet".to_string().into()),
            };
            let identity = identity.clone();
            async move { drop(Connection::respond(identity, Box::new(admits), stream).await) }
        };
        self.serve_during(answer, task).await
    }

    /// Runs `task`. Meanwhile, accepts connections and answers none. That's how a member recognizes
    /// the address of a server that joins.
    pub(crate) async fn keep_silent_during<T>(&self, task: impl Future<Output = T>) -> T {
        // Connections that nobody accepts would fill the socket's queue during a long wait.
        let ignore = |mut stream: TcpStream| async move {
            drop(timeout(HANDSHAKE_TIMEOUT, tokio::io::copy(&mut stream, &mut tokio::io::sink())).await);
        };
        self.serve_during(ignore, task).await
    }

    async fn serve_during<T, F>(&self, serve: impl Fn(TcpStream) -> F, task: impl Future<Output = T>) -> T
    where
        F: Future<Output = ()> + Send + 'static,
    {
        tokio::select! {
            result = task => result,
            never = self.accept(serve) => match never {},
        }
    }

    async fn accept<F>(&self, serve: impl Fn(TcpStream) -> F) -> !
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let mut connections = JoinSet::new();
        loop {
            tokio::select! {
                accepted = self.0.accept(), if connections.len() < UNAUTHENTICATED_MAX => match accepted {
                    Ok((stream, _)) => drop(connections.spawn(serve(stream))),
                    Err(_) => sleep(ACCEPT_PAUSE).await,
                },
                Some(_) = connections.join_next() => {}
            }
        }
    }
}
