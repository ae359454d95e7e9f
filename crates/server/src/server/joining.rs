//! A server's first start with configured peers: joins their cluster, or bootstraps one with them.
//!
//! A server that lost its disk is indistinguishable from a new one. With `--peers`, a server
//! therefore becomes an initial member only after *every* other peer has proved that it has no data
//! either. An unreachable peer might have data, so the others wait for it indefinitely. If any peer
//! has data, the server must join instead, which requires a quorum.
//!
//! The first election also requires pre-votes from all initial members, so a stale answer can't
//! bootstrap a second cluster.
//!
//! If all servers lose their disks, only the operator can know that this isn't a first start.
//! `--no-new-cluster` prevents an empty cluster from being bootstrapped in that case.

use std::{
    collections::VecDeque,
    net::TcpListener,
    time::{Duration, Instant},
};

use pontoon_kv::{Addresses, DirectoryId, NodeId};
use pontoon_net::LogThrottle;
use pontoon_wire::handshake::{Identity, Place};
use tokio::{task::JoinSet, time::sleep};

use super::{Cause, StartError};
use crate::{
    Settings,
    peer::{self, NewcomerPort, PeerState},
};

/// Pause between two attempts.
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// Time after which a server with `--join` makes no further attempt. Its operator may be waiting
/// for the start, and should learn of a wrong address.
const JOIN_TIME_MAX: Duration = Duration::from_secs(60);
/// Pause between two checks whether the start is canceled.
const CANCEL_PAUSE: Duration = Duration::from_millis(50);

const ALL_EMPTY: &str = "none of the peers has data: bring back their disks, restore a backup, or restart \
     all of them without --no-new-cluster to bootstrap an empty cluster";

/// A server without data.
pub(super) struct Newcomer<'a> {
    pub(super) settings: &'a Settings,
    /// All attempts use this id, so the members add the server only once.
    pub(super) directory: DirectoryId,
    pub(super) addresses: &'a Addresses,
}

/// The reasons why no contact has added this server.
struct NotJoined {
    reasons: Vec<String>,
    /// Whether a contact has refused the handshake, for example because of a wrong secret.
    is_refused: bool,
}

impl Newcomer<'_> {
    /// Joins or bootstraps a cluster, and returns the settings updated with the server id and
    /// cluster.
    pub(super) async fn enter(
        &self,
        listener: &TcpListener,
        is_canceled: impl Fn() -> bool,
    ) -> Result<Settings, StartError> {
        let port = NewcomerPort::new(listener).map_err(StartError::new)?;
        let entered = async {
            match self.settings.as_initial_member(&self.addresses.peer) {
                Some(initial_member) => Ok(self.join_or_bootstrap(initial_member, &port).await),
                None => port.keep_silent_during(self.join_patiently()).await,
            }
        };
        let canceled = async {
            while !is_canceled() {
                sleep(CANCEL_PAUSE).await;
            }
        };
        tokio::select! {
            entered = entered => entered.map_err(|text| StartError { text, cause: Cause::Temporary }),
            () = canceled => Err(StartError { text: "the start was canceled".into(), cause: Cause::Canceled }),
        }
    }

    async fn join_or_bootstrap(&self, initial_member: Settings, port: &NewcomerPort) -> Settings {
        let identity = initial_member.identity(self.directory, self.addresses.clone());
        let throttle = LogThrottle::default();
        loop {
            let mut members = Vec::new();
            let mut reasons = Vec::new();
            for (address, peer_state) in
                port.answer_during(&identity, ask_peer_states(&initial_member, &identity)).await
            {
                match peer_state {
                    PeerState::Empty => {}
                    PeerState::Established => members.push(address),
                    PeerState::Unknown(reason) => reasons.push(format!("no answer from {address}: {reason}")),
                }
            }
            if members.is_empty() && reasons.is_empty() {
                if initial_member.may_bootstrap {
                    tracing::info!(
                        node = initial_member.node.0,
                        "none of the peers has data: bootstrapping a new cluster"
                    );
                    return initial_member;
                }
                reasons.push(ALL_EMPTY.to_string());
            }
            if !members.is_empty() {
                match port.keep_silent_during(self.join(&members)).await {
                    Ok(settings) => return settings,
                    Err(failure) => reasons.extend(failure.reasons),
                }
            }
            report_wait(&throttle, &reasons.join("; "));
            port.answer_during(&identity, sleep(RETRY_PAUSE)).await;
        }
    }

    async fn join_patiently(&self) -> Result<Settings, String> {
        let mut contacts = self.settings.join.clone();
        contacts.retain(|contact| *contact != self.addresses.peer);
        if contacts.is_empty() {
            return Err("--join lists no other server: add the address of a member".to_string());
        }
        let started = Instant::now();
        let throttle = LogThrottle::default();
        loop {
            let NotJoined { reasons, is_refused } = match self.join(&contacts).await {
                Ok(settings) => return Ok(settings),
                Err(failure) => failure,
            };
            if is_refused || started.elapsed() >= JOIN_TIME_MAX {
                return Err(reasons.join("; "));
            }
            report_wait(&throttle, &reasons.join("; "));
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Asks the contacts, one after another, to add this server to their cluster.
    async fn join(&self, contacts: &[String]) -> Result<Settings, NotJoined> {
        // A new server has no node id yet, and gets the cluster's name from the members.
        let node = NodeId(0);
        let cluster = String::new();
        let place = Place { shard: self.settings.shard, joins_as: self.settings.purpose, ..Place::default() };
        let new = Identity {
            node,
            cluster,
            place,
            ..self.settings.identity(self.directory, self.addresses.clone())
        };
        let mut failure = NotJoined { reasons: Vec::new(), is_refused: false };
        let mut left = VecDeque::from(contacts.to_vec());
        let mut known = contacts.to_vec();
        while let Some(contact) = left.pop_front() {
            let mut settings = self.settings.clone();
            let is_given = contacts.contains(&contact);
            let joined = match settings.join_lists_all || !is_given {
                true => peer::join_advertised(&contact, new.clone()).await,
                false => peer::join(&contact, new.clone()).await,
            };
            match joined {
                Ok(assignment) if settings.adopt(&assignment) => {
                    let node = assignment.node.0;
                    let cluster = assignment.cluster;
                    tracing::info!(node, cluster, contact, "joined the cluster");
                    return Ok(settings);
                }
                Ok(assignment) => {
                    let name = assignment.cluster;
                    failure.reasons.push(format!("{contact} has a malformed cluster name {name:?}"));
                }
                Err(error) => {
                    // The list may have this server, which has lost its disk.
                    for address in error.redirect().unwrap_or_default() {
                        if !known.contains(address) && *address != self.addresses.peer {
                            known.push(address.clone());
                            left.push_front(address.clone());
                        }
                    }
                    failure.is_refused |= is_given && error.is_refusal();
                    failure.reasons.push(error.to_string());
                }
            }
        }
        Err(failure)
    }
}

/// Asks all other initial members at once whether they have data. Returns their answers by address.
async fn ask_peer_states(initial_member: &Settings, identity: &Identity) -> Vec<(String, PeerState)> {
    let others = initial_member
        .cluster
        .initial_members
        .clone()
        .into_iter()
        .filter(|(node, _)| *node != initial_member.node);
    let ask = |(node, address): (NodeId, String)| {
        let identity = identity.clone();
        async move {
            let peer_state = peer::ask_initial_member(node, &address, identity).await;
            (address, peer_state)
        }
    };
    let mut answers = others.map(ask).collect::<JoinSet<_>>().join_all().await;
    answers.sort_by(|one, other| one.0.cmp(&other.0));
    answers
}

fn report_wait(throttle: &LogThrottle, reason: &str) {
    if throttle.allows(reason) {
        tracing::warn!(reason, "this server has no data and is waiting for its peers");
    }
}
