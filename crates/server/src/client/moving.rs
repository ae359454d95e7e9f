//! Moves clients to another server before this one stops, so that they see no error.
//!
//! Newer libraries ask for this with `CLIENT MAINT_NOTIFICATIONS`, a command of Redis Software. The
//! server pushes `MOVING <number> <seconds> <host:port>`. The library then opens a connection to
//! that address, awaits its last replies from this server, and closes the old connection.
//!
//! Clients of Redis Cluster move after `-MOVED`. With `cluster-mode strict`, all direct clients get
//! that for a moment. With `yes`, standalone clients must keep working, so only the
//! [recognized](super::cluster_clients) cluster clients do.

use std::{
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};

use bytes::Bytes;
use pontoon_kv::ClusterMode;
use pontoon_replica::Input;
use pontoon_resp::{Address, Reply};
use tokio::time::{Instant, sleep};

use super::{cluster_clients::Origin, service::Service};
use crate::core::Successor;

/// How long to wait for clients to leave. An idle redis-py client never does, because it reads the
/// push only before its next request.
/// Tested by `cli/tests/drain.rs: a_stopping_server_names_a_successor_and_keeps_serving`.
const MOVE_TIMEOUT: Duration = Duration::from_secs(5);
/// Time between two checks whether the clients have left.
const CHECK_PERIOD: Duration = Duration::from_millis(20);

/// The server waits at most this long for another leader, to which it can redirect its clients.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(2);
/// The minimum time for which the server answers with `-MOVED`.
const REDIRECT_TIME: Duration = Duration::from_secs(1);

/// The TTL of a `MOVING` push that includes an address. redis-py uses the address for new
/// connections only until the TTL expires, so it must cover a restart of this server.
const SECONDS_WITH_ADDRESS: i64 = 15;

/// The kind of address that a client wants in a push (`moving-endpoint-type`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Endpoint {
    /// An IP address or a name.
    Any,
    /// A name, because the client checks the server's certificate.
    Name,
    /// No address: the client reconnects to its configured address after half of the push's TTL.
    None,
}

impl Endpoint {
    /// Returns the push for such a client, unless the client couldn't use the successor's address.
    pub(crate) fn push(self, successor: &Successor) -> Option<Reply> {
        let host = Address::parse(&successor.address)?.host;
        let (seconds, address) = match self {
            Endpoint::None => (MOVE_TIMEOUT.as_secs().cast_signed(), Reply::Nil),
            // The libraries can't parse an IPv6 address.
            _ if host.contains(':') => return None,
            Endpoint::Name if host.parse::<Ipv4Addr>().is_ok() => return None,
            _ => (SECONDS_WITH_ADDRESS, Reply::Bytes(successor.address.clone().into())),
        };
        let number = Reply::Integer(successor.number.cast_signed());
        Some(Reply::Push(vec![Reply::Status("MOVING".into()), number, Reply::Integer(seconds), address]))
    }
}

/// Sends `MOVING` to the clients that opted in, and waits for them to leave. Returns immediately if
/// there are none, or if no other server is ready.
pub(crate) async fn move_clients(service: Arc<Service>) {
    let endpoints = || service.clients.list().into_iter().filter_map(|client| client.endpoint());
    if endpoints().next().is_none() {
        return;
    }
    let ready = service.members.ask(["PONTOON", "READY"].map(Bytes::from).to_vec()).await;
    let Some(address) = choose(&ready, service.listen) else { return };
    tracing::info!(to = address, "moving clients");
    // redis-py ignores a push with the same number and address as an earlier one.
    let successor = Successor { number: UNIX_EPOCH.elapsed().map_or(0, |time| time.as_secs()), address };
    service.core.update_notice(|notice| notice.successor = Some(successor.clone()));
    let end = Instant::now() + MOVE_TIMEOUT;
    while endpoints().any(|endpoint| endpoint.push(&successor).is_some()) && Instant::now() < end {
        sleep(CHECK_PERIOD).await;
    }
}

/// In cluster mode, hands over leadership, and then redirects the clients to the leader.
/// In the other order, a client that asks for the map after `-MOVED` would be sent back here.
pub(crate) async fn redirect_clients(service: Arc<Service>) {
    let core = &service.core;
    let own = service.settings.node;
    let mode = core.limits().cluster_mode;
    if mode == ClusterMode::Yes {
        service.cluster_clients.exchange(&service.members).await;
    }
    let has_clients = match mode {
        ClusterMode::No => false,
        ClusterMode::Yes => has_cluster_clients(&service),
        ClusterMode::Strict => service.clients.len() > 0,
    };
    let replica = core.status().replica;
    let is_alone = replica.membership.voters.iter().all(|voter| *voter == own);
    if !has_clients || is_alone {
        return;
    }
    if replica.leader == Some(own) && core.try_submit(Input::Transfer(None).into()).is_err() {
        return;
    }
    let other_leader = || core.status().replica.leader.filter(|leader| *leader != own);
    let end = Instant::now() + HANDOVER_TIMEOUT;
    while other_leader().is_none() && Instant::now() < end {
        sleep(CHECK_PERIOD).await;
    }
    let address =
        other_leader().and_then(|leader| Some(core.members().get(leader)?.addresses.client.clone()));
    let Some(address) = address.filter(|address| !address.is_empty()) else { return };
    tracing::info!(to = address, "redirecting clients");
    service.redirect.get_or_init(|| address);
    core.blocked_clients().wake_all();
    let end = Instant::now() + MOVE_TIMEOUT;
    sleep(REDIRECT_TIME).await;
    // A client that knows no other master is stranded if it misses the redirect, and a Laravel
    // worker polls only every 3 s. In strict mode, waiting would prolong standalone clients' errors.
    while mode == ClusterMode::Yes && has_cluster_clients(&service) && Instant::now() < end {
        sleep(CHECK_PERIOD).await;
    }
}

/// Whether a cluster client is connected, other than as a subscriber, which can't be redirected.
fn has_cluster_clients(service: &Service) -> bool {
    service.clients.list().iter().any(|client| {
        let activity = client.activity();
        activity.may_be_cluster_client
            && !client.is_subscriber()
            && service.cluster_clients.contains(Origin::of(client, activity.database))
    })
}

/// Chooses an address among the answers to `PONTOON READY`. Prefers one with this server's port,
/// because redis-py changes only the host.
fn choose(answers: &[Reply], own: SocketAddr) -> Option<String> {
    let addresses = answers.iter().filter_map(|answer| match answer {
        Reply::Array(list) if let [Reply::Bytes(address)] = &list[..] => {
            String::from_utf8(address.to_vec()).ok()
        }
        _ => None,
    });
    let port = format!(":{}", own.port());
    addresses.min_by_key(|address| !address.ends_with(&port))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_gets_only_an_address_that_it_can_use() {
        let gets = |endpoint: Endpoint| {
            let successor = |address: &str| Successor { number: 1, address: address.to_string() };
            ["10.0.0.2:7001", "two.example:7001", "[fd00::2]:7001"]
                .map(|to| endpoint.push(&successor(to)).is_some())
        };
        assert_eq!(gets(Endpoint::Any), [true, true, false]);
        assert_eq!(gets(Endpoint::Name), [false, true, false]);
        assert_eq!(gets(Endpoint::None), [true; 3]);
    }

    #[test]
    fn a_successor_has_the_same_port_if_possible() {
        let answer = |address: &'static str| Reply::Array(vec![Reply::Bytes(address.into())]);
        let answers = [Reply::Array(Vec::new()), answer("a:17001"), answer("b:7001")];
        let from = |port: u16| choose(&answers, ([10, 0, 0, 1], port).into());
        assert_eq!([7001, 7002].map(from), ["b:7001", "a:17001"].map(|address| Some(address.to_string())));
    }
}
