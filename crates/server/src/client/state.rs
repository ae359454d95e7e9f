//! Per-connection client state: login, database, transaction and subscriptions.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use pontoon_connection::{
    notify::{Subscription, Topic},
    proxy::Proxied,
    tracking::Tracking,
    transaction::Transaction,
};
use pontoon_kv::{
    Command, Database, Index, Principal,
    acl::{PasswordHash, User, Users, hash_password},
    registry::{ADMIN, NO_AUTH, PUBSUB, Spec, class},
};
use pontoon_resp::Protocol;
use tokio::{sync::watch, time::Instant};

use super::{
    clients::{Activity, ClientInfo},
    cluster_clients::Origin,
    command::{Reject, admin, is_subscriber, tracking},
    monitors::Monitor,
    moving::Endpoint,
    service::Service,
};

/// Placeholder for the last command of a client, if that command is unknown or the client has sent
/// none.
pub(crate) static NO_COMMAND: Spec = Spec::of_server("NULL", 0, class(&[]));

/// State of a client connection that lasts from one request to the next.
pub(crate) struct ConnectionState {
    /// The server, for tasks. Commands get it as an argument.
    pub(crate) service: Arc<Service>,
    /// The client's entry in `CLIENT LIST`.
    pub(crate) client: Arc<ClientInfo>,
    pub(crate) protocol: Protocol,
    /// Database that the client has chosen with `SELECT`.
    pub(crate) database: Database,
    /// The user that the client has authenticated as, with the user's current permissions.
    pub(crate) user: Option<Arc<User>>,
    /// The client's login, until this server has certainly applied all changes to the users that
    /// were made before the login.
    unconfirmed: Option<Login>,
    /// Receives the new list of users after each change.
    pub(crate) users: watch::Receiver<Arc<Users>>,
    /// Set by a request that is the connection's last one. Later requests are ignored.
    pub(crate) exit: Option<Exit>,
    pub(crate) transaction: Transaction,
    /// Channels and patterns, if the client has subscribed to some.
    pub(crate) subscription: Option<Subscription>,
    /// Set after `MONITOR`.
    pub(crate) monitor: Option<Monitor>,
    /// Commands of the open transaction, which monitors see at its `EXEC`.
    pub(crate) monitored: Vec<Vec<Bytes>>,
    pub(crate) tracking: Tracking,
    pub(crate) replies: Replies,
    /// Set if a proxy has opened the connection for its client.
    pub(crate) proxy: Option<Box<Proxied>>,
    /// Whether a proxy sends its heartbeats on this connection.
    pub(crate) is_router: bool,
    /// Set by a request that cluster clients don't send: `ROLE`, with which a Sentinel client checks
    /// its master, or the `PONTOON ID` of Pontoon's tools.
    pub(crate) is_standalone: bool,
    pub(crate) command: &'static Spec,
    /// How far back the current request gets messages, if a proxy has delayed that subscription.
    pub(crate) replay_time: Duration,
    /// Size of the last request plus the input that has arrived after it.
    pub(crate) input_bytes: usize,
    /// Set while the client wants to be moved to another server before this one stops.
    pub(crate) maintenance: Option<Maintenance>,
}

/// A client's `CLIENT MAINT_NOTIFICATIONS ON`, and the connection's state at that time.
#[derive(Debug)]
pub(crate) struct Maintenance {
    pub(crate) at: Instant,
    endpoint: Endpoint,
    database: Database,
    user: Option<Bytes>,
}

/// A login that this server may have accepted under outdated rules.
#[derive(Debug)]
struct Login {
    at: Instant,
    /// `None`: the client has sent no password.
    password: Option<PasswordHash>,
}

impl Login {
    fn new(password: Option<PasswordHash>) -> Login {
        Login { at: Instant::now(), password }
    }

    fn is_accepted_by(&self, user: &User) -> bool {
        self.password.map_or(user.is_open(), |password| user.accepts(&password))
    }
}

/// Whether requests get a reply (`CLIENT REPLY`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Replies {
    On,
    Off,
    /// Neither this request nor the next one gets a reply.
    SkipNext,
    /// This request gets no reply.
    Skip,
}

/// A request that ends its connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Exit {
    /// `QUIT`, or a `CLIENT KILL` that includes the client itself.
    Quit,
    /// `PONTOON BACKUP`: the backup follows the last reply.
    Backup(Freshness),
    /// `PONTOON LOG`: log entries follow the last reply.
    Log(LogStart),
    /// `PROXY STREAMS`: multiplexed streams follow the last reply.
    Streams,
    /// `SHUTDOWN`: the socket stays open until the process ends, so the client can tell when the
    /// server has stopped.
    Shutdown,
}

/// The first entry that `PONTOON LOG` sends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LogStart {
    After(Index),
    /// After the last entry that this server has applied.
    Now,
}

/// How up to date a backup must be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Freshness {
    /// Includes every write acknowledged before the request. Requires a quorum.
    Current,
    /// Includes only the writes that this server has applied.
    Stale,
}

impl ConnectionState {
    /// State of a client that has just connected.
    pub(crate) fn new(client: Arc<ClientInfo>, service: Arc<Service>) -> ConnectionState {
        // Subscribe first, so that no change of the users is missed.
        let users = service.core.users();
        let user = service.users().default_user().clone();
        client.labels().user = user.name().clone();
        ConnectionState {
            tracking: Tracking::new(service.core.trackers().clone(), client.redirected.clone()),
            service,
            client,
            protocol: Protocol::Resp2,
            database: Database::FIRST,
            user: Some(user).filter(|user| user.is_open()),
            unconfirmed: Some(Login::new(None)),
            users,
            exit: None,
            transaction: Transaction::default(),
            subscription: None,
            monitor: None,
            monitored: Vec::new(),
            replies: Replies::On,
            proxy: None,
            is_router: false,
            is_standalone: false,
            command: &NO_COMMAND,
            replay_time: Duration::ZERO,
            input_bytes: 0,
            maintenance: None,
        }
    }

    /// `RESET`: returns the client to the state after connecting.
    pub(crate) fn reset(&mut self) {
        self.client.labels().name.clear();
        // A proxy relies on an anonymous link executing nothing before a login.
        let stays_anonymous = self.proxy.is_some() && !self.is_authenticated();
        let mut proxy = self.proxy.take();
        proxy.iter_mut().for_each(|proxy| proxy.login = Some(Vec::new()));
        *self = ConnectionState { proxy, ..ConnectionState::new(self.client.clone(), self.service.clone()) };
        if stays_anonymous {
            self.user = None;
        }
    }

    pub(crate) fn is_authenticated(&self) -> bool {
        self.user.is_some()
    }

    /// The owner of the client's sessions.
    pub(crate) fn principal(&self) -> Result<Principal, Reject> {
        Ok(self.user.as_ref().ok_or(Reject::NoAuth)?.principal())
    }

    /// Returns false if the name or the password is wrong.
    pub(crate) fn authenticate(&mut self, name: &[u8], password: &[u8], service: &Service) -> bool {
        let users = service.users();
        let hash = hash_password(password);
        let is_parent = service.is_parent(name, password);
        let Some(user) = users.get(name).filter(|user| is_parent || user.accepts(&hash)) else {
            return false;
        };
        if let Some(proxy) = &mut self.proxy {
            proxy.login = Some([b"AUTH", name, password].map(Bytes::copy_from_slice).into());
        }
        // No change of the users can revoke the parent's password.
        self.unconfirmed = (!is_parent).then(|| Login::new(Some(hash)));
        self.client.labels().user = user.name().clone();
        self.user = Some(user.clone());
        true
    }

    /// Checks whether the client may execute a command on data. A script in the command gets the
    /// client's permissions.
    pub(crate) fn permit(&self, command: Command) -> Result<Command, Reject> {
        let command = if self.proxy.is_some() { command.through_proxy() } else { command };
        Ok(self.user.as_ref().ok_or(Reject::NoAuth)?.permit(command)?)
    }

    /// Checks whether the client may execute a command that the server answers itself.
    pub(crate) fn check(&self, spec: &Spec, args: &[Bytes]) -> Result<(), Reject> {
        match &self.user {
            Some(_) if spec.has(ADMIN | PUBSUB) && *spec != admin::MEET && self.service.is_rejoining() => {
                Err(Reject::Rejoining)
            }
            Some(user) => Ok(user.check(spec, self.database, args)?),
            None if spec.has(NO_AUTH) => Ok(()),
            None => Err(Reject::NoAuth),
        }
    }

    /// Called when the cluster has executed a request, with the time of the request's submission.
    /// By now, this server has applied all changes to the users from before that time. So a login
    /// from before that time is confirmed.
    pub(crate) fn on_executed(&mut self, submitted: Instant) {
        // If the users have changed, `update_permissions` must check the login first.
        if self.unconfirmed.is_some()
            && !self.service.is_rejoining()
            && !self.users.has_changed().unwrap_or(false)
        {
            self.unconfirmed.take_if(|login| login.at < submitted);
        }
    }

    pub(crate) fn has_unconfirmed_password(&self) -> bool {
        self.unconfirmed.as_ref().is_some_and(|login| login.password.is_some())
    }

    pub(crate) fn is_login_confirmed(&self) -> bool {
        self.unconfirmed.is_none()
    }

    pub(crate) fn confirm_login(&mut self) {
        self.unconfirmed = None;
    }

    /// Updates the permissions of the client's user. Returns false if the connection must close:
    /// the user was deleted, the user has lost permission to one of the client's subscriptions, or
    /// the login turns out to be invalid.
    pub(crate) fn update_permissions(&mut self, service: &Service) -> bool {
        self.users.mark_unchanged();
        let Some(user) = &self.user else { return true };
        let users = service.users();
        // A new user may have the name of a deleted one.
        let is_same = |new: &&Arc<User>| new.created() == user.created();
        let accepts_login = |new: &&Arc<User>| self.unconfirmed.iter().all(|login| login.is_accepted_by(new));
        // Without a user, a pending subscription is refused instead of delivering its messages.
        self.user = users.get(user.name()).filter(is_same).filter(accepts_login).cloned();
        let Some(user) = &self.user else { return false };
        let may_use_channel =
            |(topic, name): &(Topic, Bytes)| user.may_use_channel(name, *topic == Topic::Pattern);
        self.subscription.iter().flat_map(Subscription::all).all(may_use_channel)
    }

    /// Starts the next request. `input_bytes` is the size of this request plus the input that has
    /// arrived after it.
    pub(crate) fn on_request(&mut self, input_bytes: usize) {
        self.input_bytes = input_bytes;
        self.replies = match self.replies {
            Replies::SkipNext => Replies::Skip,
            Replies::Skip => Replies::On,
            replies => replies,
        };
    }

    /// Whether to present this client with a Redis Cluster. Always false behind a proxy, because
    /// the client would then bypass the proxy and might name its keys differently.
    pub(crate) fn sees_cluster(&self) -> bool {
        self.proxy.is_none() && self.service.is_cluster_mode()
    }

    /// Whether the connection probably belongs to a Redis Cluster client.
    pub(crate) fn is_cluster_client(&self) -> bool {
        self.may_be_cluster_client() && self.service.cluster_clients.contains(self.origin())
    }

    /// Asking for `MOVING` proves nothing: redis-py's cluster client does, and then ignores it.
    fn may_be_cluster_client(&self) -> bool {
        self.proxy.is_none() && !self.is_standalone
    }

    pub(crate) fn origin(&self) -> Origin {
        Origin::of(&self.client, self.database)
    }

    /// Redis's name for the mode that the client sees.
    pub(crate) fn mode(&self) -> &'static str {
        if self.sees_cluster() { "cluster" } else { "standalone" }
    }

    /// Refuses a command whose effect on the connection a proxy can't pass on.
    pub(crate) fn check_direct(&self, advice: &str) -> Result<(), Reject> {
        let refusal =
            || Reject::Other(format!("ERR not executed: this doesn't work through a proxy; {advice}"));
        self.proxy.as_ref().map_or(Ok(()), |_| Err(refusal()))
    }

    /// The client's subscriptions, which may be none.
    pub(crate) fn subscription(&mut self) -> &mut Subscription {
        let new = if self.proxy.is_some() { Subscription::new } else { Subscription::in_all_shards };
        self.subscription.get_or_insert_with(|| new(self.service.core.subscribers().clone()))
    }

    pub(crate) fn want_maintenance_notifications(&mut self, endpoint: Endpoint) {
        let user = self.user.as_ref().map(|user| user.name().clone());
        self.maintenance = Some(Maintenance { at: Instant::now(), endpoint, database: self.database, user });
    }

    /// The kind of address that the client wants, if it can move to another server. A library
    /// repeats its handshake there, but may not repeat a later `SUBSCRIBE`, `SELECT` or `AUTH`.
    pub(crate) fn endpoint(&self) -> Option<Endpoint> {
        let wanted = self.maintenance.as_ref()?;
        // In redis-py's handshake, `SELECT` comes after the request for notifications.
        let keeps_database =
            wanted.database == self.database || self.client.labels().library.starts_with(b"redis-py");
        let keeps_user = wanted.user.as_ref() == self.user.as_ref().map(|user| user.name());
        let can_move =
            self.protocol == Protocol::Resp3 && keeps_database && keeps_user && !is_subscriber(self);
        // A library empties its cache when the connection closes, but perhaps not when it moves.
        (can_move && self.tracking.options().is_none()).then_some(wanted.endpoint)
    }

    /// Updates the client's line in `CLIENT LIST`.
    pub(crate) fn publish(&self, now: Instant, memory_bytes: usize) {
        self.client.publish(Activity {
            at: now,
            command: self.command.name,
            database: self.database,
            protocol: self.protocol,
            queued: self.transaction.queued(),
            watched_keys: self.transaction.watched_keys(),
            subscriptions: self.subscription.as_ref().map_or([0; 3], Subscription::counts),
            is_monitor: self.monitor.is_some(),
            input_bytes: self.input_bytes,
            memory_bytes,
            endpoint: self.endpoint(),
            may_be_cluster_client: self.may_be_cluster_client(),
            tracking: tracking::summary(&self.tracking),
        });
    }
}
