//! State that all client connections of a server share.

use std::{
    net::SocketAddr,
    sync::{Arc, OnceLock},
    time::{Instant, SystemTime, UNIX_EPOCH},
};

use parking_lot::Mutex;
use pontoon_admin::{Diagnosis, Proxy, SlowReport};
use pontoon_connection::protocol::{Role, Status};
use pontoon_kv::{
    ClusterId, ClusterMode, FeatureLevel, Keyspace, Limits, Slot,
    acl::{DEFAULT_USER, User, Users, hash_password},
};
use pontoon_net::{LogThrottle, tls::Acceptor, unauthenticated::UnauthenticatedList};
use pontoon_replica::{Answer, NotExecuted, Request, Topology};

use super::{
    Listener,
    access_log::AccessLog,
    clients::Clients,
    cluster_clients::ClusterClients,
    command::{self, Adjustable},
    listener::connections_max,
    monitors::Monitors,
    permissions,
    placement::Placement,
    statistics::Statistics,
    stream_addresses::StreamAddresses,
};
use crate::{
    Settings,
    core::{
        CoreHandle,
        admission::{ADMITTED_BYTES_MAX, Admission},
        member_queries::MemberQueries,
    },
    diagnosis::{diagnostics::Diagnostics, sampler::ClientPort, slow, slow_log::SlowLog},
    peer::Peers,
    workers::{ComparedView, OnDemand, PinView},
};

/// Default of `tracking-table-max-keys`, as in Redis.
pub(crate) const TRACKED_KEYS_DEFAULT: i64 = 1_000_000;

/// Server state shared by all client connections.
pub struct Service {
    pub(crate) settings: Settings,
    pub(crate) core: CoreHandle,
    /// Connections to other servers, used to reach other shards. Unset only in tests.
    pub(crate) peers: OnceLock<Arc<Peers>>,
    /// The view for `PONTOON COMPARE`. Unset only in tests.
    pub(crate) compared: OnceLock<Arc<ComparedView>>,
    /// Results of `DEBUG DIGEST`.
    pub(crate) digests: Arc<OnDemand<String>>,
    /// Databases that have keys, for `INFO keyspace`.
    pub(crate) keyspaces: Arc<OnDemand<Vec<Keyspace>>>,
    pub(crate) pin_view: PinView,
    /// Set if the server has a certificate.
    pub(crate) tls: Option<Arc<Acceptor>>,
    pub(crate) statistics: Statistics,
    pub(crate) slow_log: SlowLog,
    pub(crate) monitors: Arc<Monitors>,
    pub(crate) diagnostics: Arc<Diagnostics>,
    pub(crate) clients: Arc<Clients>,
    pub(crate) cluster_clients: Arc<ClusterClients>,
    pub(super) stream_addresses: Arc<StreamAddresses>,
    pub(crate) members: Arc<MemberQueries>,
    /// Settings that clients may change (`CONFIG SET`).
    pub(crate) adjustable: Adjustable,
    pub(crate) admission: Admission,
    /// Reference count of the direct clients that disconnected with requests in flight.
    pub(crate) abandoned: Arc<()>,
    /// Reference count of the open connections and streams. The lock serializes admissions.
    pub(crate) places: Mutex<Arc<()>>,
    /// Spreads connections over the network threads.
    pub(super) connections: Placement,
    /// Spreads transports separately, because each carries all the clients of a proxy.
    pub(super) transports: Placement,
    pub(crate) access_log: AccessLog,
    /// Connections that haven't authenticated yet, by a certificate or a password.
    pub(crate) unauthenticated: Arc<UnauthenticatedList>,
    pub(crate) log_throttle: LogThrottle,
    pub(crate) started: Instant,
    pub(crate) started_at: SystemTime,
    /// The address that clients connect to.
    pub(crate) listen: SocketAddr,
    /// The address in the `-MOVED` that clients get shortly before this server stops.
    pub(crate) redirect: OnceLock<String>,
}

impl Service {
    /// Creates the shared state for the connections of `listener`. `digests` serves `DEBUG DIGEST`,
    /// `pin_view` serves backups, and `keyspaces` serves `INFO keyspace`.
    pub fn new(
        settings: Settings,
        core: CoreHandle,
        listener: &Listener,
        digests: Arc<OnDemand<String>>,
        pin_view: PinView,
        keyspaces: Arc<OnDemand<Vec<Keyspace>>>,
    ) -> Arc<Service> {
        let first_question = UNIX_EPOCH.elapsed().map_or(0, |time| time.as_micros() as u64);
        let members = Arc::new(MemberQueries::new(core.clone(), settings.node, first_question));
        core.subscribers().set_share(settings.client_memory_bytes_max);
        core.memory().set_share(settings.client_memory_bytes_max);
        let service = Arc::new(Service {
            admission: Admission::new(ADMITTED_BYTES_MAX, settings.request_timeout),
            diagnostics: Arc::new(Diagnostics::new(core.clone(), settings.clone(), members.clone())),
            members,
            connections: Placement::new(core.reactors().len()),
            transports: Placement::new(core.reactors().len()),
            core,
            peers: OnceLock::new(),
            compared: OnceLock::new(),
            digests,
            pin_view,
            keyspaces,
            statistics: Statistics::default(),
            slow_log: SlowLog::default(),
            monitors: Arc::default(),
            clients: Arc::default(),
            cluster_clients: Arc::default(),
            stream_addresses: Arc::default(),
            abandoned: Arc::default(),
            places: Mutex::default(),
            access_log: AccessLog::default(),
            adjustable: Adjustable::default(),
            settings,
            unauthenticated: Arc::default(),
            log_throttle: LogThrottle::default(),
            started: Instant::now(),
            started_at: SystemTime::now(),
            tls: listener.tls.clone(),
            listen: listener.address(),
            redirect: OnceLock::new(),
        });
        service.limit_tracked_keys(TRACKED_KEYS_DEFAULT);
        service
    }

    /// Limits the table of the keys that clients cache. With 0, only its memory is limited.
    pub(crate) fn limit_tracked_keys(&self, keys_max: i64) {
        self.core.trackers().set_limits(keys_max as usize, self.settings.client_memory_bytes_max / 4);
    }

    /// The cluster's feature level, as far as this server has applied the log.
    pub(crate) fn level(&self) -> FeatureLevel {
        self.core.limits().level
    }

    /// The limits that requests are checked against before they're proposed: the cluster's limits,
    /// or those in this server's settings if they're higher. A server that has just started may not
    /// have applied the log entry that raised the cluster's limits. The state machine checks the
    /// requests again.
    pub(crate) fn limits(&self) -> Limits {
        let in_force = self.core.limits();
        let own = &self.settings.cluster.limits;
        Limits {
            key_bytes_max: in_force.key_bytes_max.max(own.key_bytes_max),
            value_bytes_max: in_force.value_bytes_max.max(own.value_bytes_max),
            ..in_force
        }
    }

    /// Whether this server answers like a Redis Cluster.
    pub(crate) fn is_cluster_mode(&self) -> bool {
        self.core.limits().cluster_mode != ClusterMode::No
    }

    /// The address in the `MOVED` for a slot of another shard. Empty if this server knows none.
    pub(crate) fn owner(&self, slot: Slot) -> String {
        self.topology().address_of(slot).unwrap_or_default().to_string()
    }

    /// The cluster id that clients verify. They check it only once per connection, so a server that
    /// is about to move to a new shard reports `None`. So does a standby.
    pub(crate) fn cluster_id(&self) -> Option<ClusterId> {
        let members = self.core.members();
        if members.is_reserved(self.settings.node) { None } else { members.cluster.id }
    }

    /// The other shards and their masters.
    pub(crate) fn topology(&self) -> Topology {
        Topology { members: self.core.members(), masters: self.core.status().masters }
    }

    /// Whether this shard was restored, and may still have users that the cluster has deleted.
    pub(crate) fn is_rejoining(&self) -> bool {
        self.core.members().metadata.is_rejoining
    }

    /// Forwards a cluster metadata change to shard 0.
    pub(crate) async fn forward(&self, request: Request) -> Answer {
        match self.peers.get() {
            _ if self.is_rejoining() => Answer::NotExecuted(NotExecuted::Rejoining),
            Some(peers) => peers.forward(&self.core, request, self.settings.request_timeout).await,
            None => Answer::NotExecuted(NotExecuted::NoOwner),
        }
    }

    /// The users, as of the entries that this server has applied. Until the cluster has stored a
    /// password for the `default` user, the password in this server's settings is valid.
    pub(crate) fn users(&self) -> Arc<Users> {
        let users = self.core.users().borrow().clone();
        match &self.settings.password {
            Some(password) if !users.has_default_record() => {
                Arc::new(users.with_first_password(&password.get()))
            }
            _ => users,
        }
    }

    /// Whether this is the login of the process that has started this server.
    pub(crate) fn is_parent(&self, name: &[u8], password: &[u8]) -> bool {
        name == DEFAULT_USER
            && self.settings.parent_password.is_some_and(|own| own == hash_password(password))
    }

    /// The proxies that have sent this server a heartbeat in the last 10 s, sorted by name.
    pub fn proxies(&self) -> Vec<Proxy> {
        self.clients.proxies()
    }

    /// The status that proxies use to choose a server.
    pub(crate) fn status_for_proxies(&self) -> Status {
        let status = self.core.status();
        let is_leaving = self.core.members().get(self.settings.node).is_some_and(|own| !own.may_vote());
        let role = match status.replica.leader {
            _ if is_leaving || status.is_draining || self.core.notices().borrow().outage.is_some() => {
                Role::Leaving
            }
            Some(leader) if leader == self.settings.node => Role::Leader,
            Some(_) => Role::Follower,
            None => Role::Leaderless,
        };
        let connections_max = connections_max(self.settings.connections_max, false) as u64;
        Status {
            role,
            condition: status.condition,
            apply_state: status.replica.apply_state,
            connections: self.clients.len() as u64,
            connections_max,
        }
    }

    /// Client port statistics for the sampler.
    pub(crate) fn client_port(&self) -> ClientPort {
        ClientPort {
            uptime: self.started.elapsed(),
            clients: self.clients.len(),
            proxies: self.proxies(),
            has_certificate_mismatch: self.tls.as_ref().is_some_and(|tls| !tls.covers_address()),
            certificate_expiry: self.tls.as_ref().and_then(|tls| tls.expiry()),
            first_client_expiry: self.tls.as_ref().and_then(|tls| tls.first_client_expiry()),
        }
    }

    /// Collects the slow requests of all members. Arguments are shown only to users who may read
    /// all keys, because truncated keys can't be checked against ACL patterns.
    pub(crate) async fn slow_requests(&self, user: &User) -> SlowReport {
        let mut report = self.diagnostics.slow_requests(self.own_slow_requests()).await;
        if !permissions::may_see_arguments(user) {
            report.hide_arguments();
        }
        if let Some(own) = permissions::only_visible_user(user) {
            report.hide_users(&own);
        }
        report
    }

    /// Diagnoses the cluster, and leaves out the indexes and users that `user` may not see.
    pub(crate) async fn diagnose(&self, user: &User) -> Diagnosis {
        self.diagnostics.diagnose(user, permissions::only_visible_user(user).as_deref()).await
    }

    fn own_slow_requests(&self) -> SlowReport {
        let totals = self.statistics.now(&self.core).requests;
        slow::own(self.settings.node.0, &self.core, &self.diagnostics.history, &self.slow_log, totals)
    }

    /// Answers the questions of other members and keeps them informed, until the server stops.
    pub(super) async fn answer_members(&self) {
        let answer = |words: &[_]| {
            let figures = self.diagnostics.answer(words, || self.own_slow_requests());
            figures
                .or_else(|| self.cluster_clients.answer(words))
                .or_else(|| command::answer_member(words, self))
        };
        tokio::join!(self.members.serve(answer), self.members.report_queued_writes());
    }

    /// Logs the reason why the server closed a client's connection.
    pub(crate) fn log_closed(&self, address: SocketAddr, reason: &str) {
        if self.log_throttle.allows(reason) {
            tracing::warn!(%address, reason, "client connection closed");
        }
    }
}
