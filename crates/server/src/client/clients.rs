//! The registry of connected clients, for `CLIENT LIST` and `CLIENT KILL`.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    ops::Deref,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use pontoon_admin::Proxy;
use pontoon_connection::{
    notify::Mailbox,
    protocol::{Announcement, CredentialStatus},
};
use pontoon_kv::Database;
use pontoon_resp::{Protocol, Reply};
use tokio::{
    sync::{Notify, oneshot},
    time::Instant,
};

use super::moving::Endpoint;

/// How long a proxy stays listed after its last heartbeat. An open connection isn't enough, because
/// a dead machine never closes it.
const ANNOUNCEMENT_TTL: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(crate) struct Clients {
    by_number: Mutex<BTreeMap<u64, Arc<ClientInfo>>>,
}

/// State of a client that other connections can see.
#[derive(Debug)]
pub(crate) struct ClientInfo {
    /// Identifies the connection in the shard.
    pub(crate) number: u64,
    id: AtomicU64,
    pub(crate) address: SocketAddr,
    /// Address that the client has connected to.
    pub(crate) local_address: SocketAddr,
    pub(crate) file_descriptor: i32,
    pub(crate) connected: Instant,
    /// Invalidations that clients have redirected to this one.
    pub(crate) redirected: Arc<Mailbox>,
    /// Locked while the connection submits requests.
    is_killed: Mutex<bool>,
    killed: Notify,
    labels: Mutex<Labels>,
    activity: Mutex<Activity>,
    /// Ends the wait of a command such as `BLPOP`. `None` or closed if no command waits.
    unblock: Mutex<Option<oneshot::Sender<Reply>>>,
}

/// Names that describe a client. The client sets all of them except `user`. All are empty by
/// default.
#[derive(Debug, Clone, Default)]
pub(crate) struct Labels {
    /// The user that the client has authenticated as, or `default`.
    pub(crate) user: Bytes,
    /// `CLIENT SETNAME`
    pub(crate) name: Bytes,
    /// `CLIENT SETINFO LIB-NAME`
    pub(crate) library: Bytes,
    /// `CLIENT SETINFO LIB-VER`
    pub(crate) library_version: Bytes,
    /// `PROXY PING`
    pub(crate) proxy: Option<Announcement>,
    /// `PROXY CREDENTIALS`
    pub(crate) proxy_credentials: CredentialStatus,
    /// `PROXY NOJOURNAL`
    pub(crate) proxy_lacks_journal: bool,
    /// `PROXY ID`
    pub(crate) proxy_id: Option<pontoon_kv::ProxyId>,
}

/// State of a connection after its latest requests, for `CLIENT LIST`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Activity {
    pub(crate) at: Instant,
    pub(crate) command: &'static str,
    pub(crate) database: Database,
    pub(crate) protocol: Protocol,
    /// Number of commands since `MULTI`, and their size in bytes.
    pub(crate) queued: Option<(usize, u64)>,
    pub(crate) watched_keys: usize,
    /// Numbers of channels, patterns and shard channels.
    pub(crate) subscriptions: [usize; 3],
    pub(crate) is_monitor: bool,
    /// Size of the last request plus the input that has arrived after it.
    pub(crate) input_bytes: usize,
    pub(crate) memory_bytes: usize,
    /// Set if the client can move to another server.
    pub(crate) endpoint: Option<Endpoint>,
    /// False if the connection is known not to belong to a Redis Cluster client.
    pub(crate) may_be_cluster_client: bool,
    /// The flags of `CLIENT TRACKING`, and the reply to `CLIENT GETREDIR`.
    pub(crate) tracking: (&'static str, i64),
}

/// Keeps a connection listed in [`Clients`] until this value is dropped.
#[derive(Debug)]
pub(crate) struct Registration {
    clients: Arc<Clients>,
    client: Arc<ClientInfo>,
}

impl Clients {
    pub(crate) fn add(
        self: &Arc<Clients>,
        number: u64,
        address: SocketAddr,
        local_address: SocketAddr,
        file_descriptor: i32,
    ) -> Registration {
        let now = Instant::now();
        let activity = Activity {
            at: now,
            command: "NULL",
            database: Database::FIRST,
            protocol: Protocol::Resp2,
            queued: None,
            watched_keys: 0,
            subscriptions: [0; 3],
            is_monitor: false,
            input_bytes: 0,
            memory_bytes: 0,
            endpoint: None,
            may_be_cluster_client: false,
            tracking: ("", -1),
        };
        let client = Arc::new(ClientInfo {
            number,
            id: AtomicU64::new(number),
            address,
            local_address,
            file_descriptor,
            connected: now,
            redirected: Arc::default(),
            is_killed: Mutex::new(false),
            killed: Notify::new(),
            labels: Mutex::default(),
            activity: Mutex::new(activity),
            unblock: Mutex::default(),
        });
        self.by_number.lock().insert(number, client.clone());
        Registration { clients: self.clone(), client }
    }

    pub(crate) fn len(&self) -> usize {
        self.by_number.lock().len()
    }

    /// Finds a client by id. Returns `None` if several proxy links claim the id, because any of
    /// them could be forged.
    pub(crate) fn get(&self, id: u64) -> Option<Arc<ClientInfo>> {
        let clients = self.by_number.lock();
        let mut found = clients.values().filter(|client| client.id() == id);
        let first = found.next()?;
        found.next().is_none().then(|| first.clone())
    }

    /// All clients in the order of their numbers.
    pub(crate) fn list(&self) -> Vec<Arc<ClientInfo>> {
        self.by_number.lock().values().cloned().collect()
    }

    /// The proxies that send heartbeats, in the order of their names.
    pub(crate) fn proxies(&self) -> Vec<Proxy> {
        // A proxy has a connection for each name under which it knows this server.
        let mut proxies = BTreeMap::new();
        for client in self.list() {
            let Some(Announcement { name, is_route }) = client.labels().proxy.clone() else { continue };
            if client.activity.lock().at.elapsed() < ANNOUNCEMENT_TTL {
                let CredentialStatus { expiry_s, is_unusable } = client.labels().proxy_credentials;
                let proxy = proxies.entry(name.clone()).or_insert(Proxy { name, ..Proxy::default() });
                proxy.is_route |= is_route;
                proxy.has_unusable_credentials |= is_unusable;
                proxy.lacks_journal |= client.labels().proxy_lacks_journal;
                if let Some(id) = client.labels().proxy_id {
                    proxy.id = Some(id.to_string());
                }
                if expiry_s > 0 {
                    proxy.certificate_expiry_s = Some(expiry_s);
                }
            }
        }
        proxies.into_values().collect()
    }

    /// Makes a client's connection close, and removes the client from the list. From now on, the
    /// client submits no request, even if its thread is in the middle of a batch.
    pub(crate) fn kill(&self, client: &ClientInfo) {
        *client.is_killed.lock() = true;
        if self.by_number.lock().remove(&client.number).is_some() {
            client.killed.notify_one();
        }
    }
}

impl ClientInfo {
    /// The connection's id on this server, which is the lower half of its number.
    pub(crate) fn connection(&self) -> u32 {
        self.number as u32
    }

    /// The `CLIENT ID`: the connection's number, or the id that a proxy has given its client.
    pub(crate) fn id(&self) -> u64 {
        self.id.load(Ordering::Relaxed)
    }

    pub(crate) fn set_id(&self, id: u64) {
        self.id.store(id, Ordering::Relaxed);
    }

    /// Runs `submit` unless the client was killed. A kill waits for it, so it must be quick.
    pub(crate) fn unless_killed<T>(&self, submit: impl FnOnce() -> T) -> Option<T> {
        let is_killed = self.is_killed.lock();
        (!*is_killed).then(submit)
    }

    /// Waits for [`Clients::kill`]. Only one call returns.
    pub(crate) async fn killed(&self) {
        self.killed.notified().await;
    }

    pub(crate) fn publish(&self, activity: Activity) {
        *self.activity.lock() = activity;
    }

    pub(crate) fn labels(&self) -> MutexGuard<'_, Labels> {
        self.labels.lock()
    }

    /// Marks the client as blocked. Returns a channel through which [`ClientInfo::unblock`] ends
    /// the wait.
    pub(crate) fn on_blocked(&self) -> oneshot::Receiver<Reply> {
        let (unblock, unblocked) = oneshot::channel();
        *self.unblock.lock() = Some(unblock);
        unblocked
    }

    /// Ends the wait of a blocked client with a reply. Returns false if the client isn't blocked.
    pub(crate) fn unblock(&self, reply: Reply) -> bool {
        let unblock = self.unblock.lock().take();
        unblock.is_some_and(|unblock| unblock.send(reply).is_ok())
    }

    pub(crate) fn is_subscriber(&self) -> bool {
        self.activity.lock().subscriptions != [0; 3]
    }

    pub(crate) fn activity(&self) -> Activity {
        *self.activity.lock()
    }

    pub(crate) fn input_bytes(&self) -> usize {
        self.activity.lock().input_bytes
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.activity.lock().memory_bytes
    }

    pub(crate) fn watched_keys(&self) -> usize {
        self.activity.lock().watched_keys
    }

    pub(crate) fn endpoint(&self) -> Option<Endpoint> {
        self.activity.lock().endpoint
    }

    fn flags(&self, activity: &Activity) -> &'static str {
        let unblock = self.unblock.lock();
        match activity {
            _ if unblock.as_ref().is_some_and(|unblock| !unblock.is_closed()) => "b",
            Activity { is_monitor: true, .. } => "O",
            Activity { queued: Some(_), .. } => "x",
            Activity { subscriptions: [0, 0, 0], .. } => "N",
            _ => "P",
        }
    }

    /// The client's line in `CLIENT LIST`, as in Redis.
    pub(crate) fn line(&self) -> String {
        let activity = *self.activity.lock();
        let Activity {
            at,
            command,
            database,
            protocol,
            queued,
            subscriptions,
            input_bytes,
            memory_bytes,
            ..
        } = activity;
        let [channels, patterns, shard_channels] = subscriptions;
        let (tracking, redirect) = activity.tracking;
        let flags = match self.flags(&activity) {
            "N" if !tracking.is_empty() => tracking.to_string(),
            flags => format!("{flags}{tracking}"),
        };
        let labels = self.labels().clone();
        let text = |label: &Bytes| String::from_utf8_lossy(label).into_owned();
        let resp = match protocol {
            Protocol::Resp2 => 2,
            Protocol::Resp3 => 3,
        };
        format!(
            "id={} addr={} laddr={} fd={} name={} age={} idle={} flags={flags} db={database} sub={channels} psub={patterns} ssub={shard_channels} \
             multi={} watch={} qbuf={input_bytes} qbuf-free=0 argv-mem={input_bytes} multi-mem={} rbs=0 rbp=0 obl=0 oll=0 \
             omem=0 tot-mem={memory_bytes} events=r cmd={command} user={} redir={redirect} resp={resp} lib-name={} \
             lib-ver={}\n",
            self.id(),
            self.address,
            self.local_address,
            self.file_descriptor,
            text(&labels.name),
            self.connected.elapsed().as_secs(),
            at.elapsed().as_secs(),
            queued.map_or(-1, |(commands, _)| commands as i64),
            activity.watched_keys,
            queued.map_or(0, |(_, bytes)| bytes),
            text(&labels.user),
            text(&labels.library),
            text(&labels.library_version),
        )
    }
}

impl Deref for Registration {
    type Target = ClientInfo;

    fn deref(&self) -> &ClientInfo {
        &self.client
    }
}

impl Registration {
    /// Returns the client, which may outlive this registration.
    pub(crate) fn client(&self) -> Arc<ClientInfo> {
        self.client.clone()
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.client.redirected.close();
        // A killed client no longer has an entry, and a new client may have received the same
        // number.
        let mut clients = self.clients.by_number.lock();
        if clients.get(&self.client.number).is_some_and(|listed| Arc::ptr_eq(listed, &self.client)) {
            clients.remove(&self.client.number);
        }
    }
}
