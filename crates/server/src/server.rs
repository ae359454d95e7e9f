//! The server lifecycle: opening the data directory, recovery, serving and shutdown.

mod core_builder;
mod joining;
mod recovery;
mod start_error;

use std::{
    io,
    net::{SocketAddr, TcpListener},
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use crossbeam_channel::{Receiver, bounded};
use pontoon_kv::{Addresses, DirectoryId, Evictor, Index, keyspaces};
use pontoon_replica::{Input, Outage, Role};
use pontoon_storage::{
    BacklogFile, DataDirectory, ProgressFile, RunMark, SupersededMark,
    state::{Notice, Notify, StateHandle},
};
use pontoon_wire::handshake::{Identity, Place, TEXT_BYTES_MAX};
use tokio::{
    sync::watch,
    task::{JoinHandle, spawn_blocking},
};

pub use self::start_error::StartError;
use self::{core_builder::CoreBuilder, joining::Newcomer, recovery::Recovered, start_error::Cause};
use crate::{
    Settings, Status,
    admin::AdminPort,
    client::{
        Listener, Service, announce_leaders, expire_caches, first_users, move_clients, redirect_clients,
    },
    core::{CoreHandle, Inbox, reactor::Network},
    diagnosis::sampler::Sampler,
    peer::{self, GroupSink, Peers},
    settings::GROUP,
    workers::{
        ApplyWatch, ComparedView, Fatal, OnDemand, StagedSnapshots, digest, evict, pin_for_backups,
        threads::Threads,
    },
};

/// Maximum length of the core's event queue. While it's full, clients get an error, and messages
/// from other members wait.
const INBOX_LEN_MAX: usize = 16_384;

/// Timeout for each step of stopping: handing over leadership and answering requests,
/// disconnecting clients, and closing files.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum time that a stop waits for the state to be flushed. The next start replays the rest.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);

/// A running server, with its threads, its ports and its locked data directory.
pub struct Server {
    core: CoreHandle,
    inbox: Inbox,
    peers: Arc<Peers>,
    clients: Clients,
    admin: Option<AdminPort>,
    network: Network,
    threads: Threads,
    state: StateHandle,
    backlog_file: BacklogFile,
    apply_watch: Arc<ApplyWatch>,
    failed: Receiver<String>,
    run_mark: RunMark,
    /// Keeps the directory locked until the last file is closed.
    _directory: DataDirectory,
}

/// The task that serves clients.
struct Clients {
    service: Arc<Service>,
    stop: watch::Sender<bool>,
    served: JoinHandle<()>,
}

impl Server {
    /// Opens the data directory, recovers its contents, and starts to serve. On return, clients can
    /// connect, but there may be no leader yet. Never call this within an async runtime.
    ///
    /// A server without data may wait for other servers first. That wait ends with an error once
    /// `is_canceled` returns true.
    ///
    /// # Errors
    ///
    /// Returns an error if a port or the data directory can't be used, or joining fails. See
    /// [`StartError::is_temporary`].
    pub fn start(mut settings: Settings, is_canceled: impl Fn() -> bool) -> Result<Server, StartError> {
        let (inbox, events) = Inbox::new(INBOX_LEN_MAX);
        let network = Network::start(settings.network_threads, &inbox).map_err(StartError::new)?;
        let core = CoreHandle::new(network.reactors().to_vec());
        let runtime = network.reactors()[0].runtime();
        // Open the ports before the data directory. If a port is in use, the directory stays
        // unchanged.
        let listener = runtime.block_on(Listener::bind(&settings)).map_err(StartError::new)?;
        let peer_listener = bind_peer_port(&settings)?;
        let peer_address = peer_listener.local_addr().map_err(StartError::new)?;
        let admin = settings.admin_listen.as_ref().map(|address| AdminPort::start(address, core.clone()));
        let admin = admin.transpose().map_err(StartError::new)?;
        let addresses = settings.addresses(listener.address(), peer_address);
        check_advertised(&addresses)?;
        let new_directory = random_directory_id()?;
        if !settings.join.is_empty() && !settings.adopt_directory().map_err(StartError::new)? {
            // Check the directory first: the members would keep the new server in their records
            // even if it couldn't start.
            DataDirectory::prepare(&settings.data).map_err(StartError::new)?;
            let newcomer = Newcomer { settings: &settings, directory: new_directory, addresses: &addresses };
            settings = runtime.block_on(newcomer.enter(&peer_listener, is_canceled))?;
        }
        let directory =
            DataDirectory::open(&settings.data, &settings.owner(), new_directory).map_err(StartError::new)?;
        let (fatal, failed) = bounded(1);
        let fatal = Fatal(fatal);
        let recovered = Recovered::open(&directory, &settings, GROUP, notifier(core.clone(), fatal.clone()))?;
        recovered.check_purpose(&settings)?;

        // Members refuse an old copy of a data directory, which they recognize by the end of its
        // log.
        let log_end = recovered.log_end();
        // A restored server stops no predecessor until it has passed the check for rivals.
        let own_place = Place::of(recovered.machine.members());
        let place = Place { lineage: None, ..own_place };
        let identity = Identity { log_end, place, ..settings.identity(directory.id(), addresses.clone()) };
        let staged = Arc::new(StagedSnapshots::new(GROUP));
        let sink = Arc::new(GroupSink::new(GROUP, core.clone()));
        let initial_members = &settings.cluster.initial_members;
        let progress = ProgressFile::of(&settings.data);
        let peers =
            Peers::start(peer_listener, identity, initial_members, progress, runtime, sink, staged.clone());
        let peers = Arc::new(peers.map_err(StartError::new)?);
        if recovered.bootstraps_cluster() {
            runtime.block_on(peers.check_rivals(&settings.contacts(), own_place)).map_err(StartError::new)?;
        }
        peers.set_contacts(settings.contacts(), settings.shard);

        let state = recovered.machine.store().handle();
        let digests = OnDemand::new({
            let state = state.clone();
            move || {
                // `DEBUG DIGEST` is also the way to get the whole state into its files.
                state.request_flush();
                digest(&state.view())
            }
        });
        let keyspaces = OnDemand::new({
            let state = state.clone();
            let core = core.clone();
            move || {
                let context = core.read_context();
                let view = state.view();
                keyspaces(&view, &context.on_view(&view)?)
            }
        });
        let evictor = Evictor::new(settings.client_memory_bytes_max / 8);
        let overrun = Arc::default();
        runtime.spawn(evict(evictor, core.clone(), state.clone(), Arc::clone(&overrun)));
        let pinned_state = state.clone();
        let pin_view = pin_for_backups(move || pinned_state.view(), GROUP, fatal.clone());

        let backlog_file = BacklogFile::of(&directory);
        if let Some(saved) = backlog_file.read() {
            core.subscribers().restore_backlog(saved, recovered.machine.applied().index);
        }
        core.publish_users(recovered.machine.users());
        let is_new_member = !settings.cluster.initial_members.contains_key(&settings.node)
            && recovered.machine.applied().index.0 == 0;

        let disks = &recovered.disks;
        let run_mark = RunMark::set(&directory);
        let stalls = recovered.machine.store().handle().stalls().clone();
        let sampler =
            Sampler::new(disks.log.watch.clone(), disks.state.watch.clone(), stalls, run_mark.follows_crash);
        let config = settings.replica_config(recovered.seed, directory.id(), addresses);
        let apply_watch = Arc::new(ApplyWatch::new(disks.state.watch.clone()));
        let compared = Arc::new(ComparedView::default());
        let superseded = SupersededMark::of(&directory);
        let builder = CoreBuilder {
            is_superseded: superseded.is_set().map_err(StartError::new)?,
            compared: compared.clone(),
            apply_watch: apply_watch.clone(),
            inbox: inbox.clone(),
            events,
            handle: core.clone(),
            staged,
            peers: peers.clone(),
            fatal,
            overrun,
            data_directory: directory.watch().map_err(StartError::new)?,
        };
        let threads = builder.start_threads(&settings, config, recovered).map_err(StartError::new)?;
        runtime.spawn(mark_once_superseded(core.clone(), superseded));
        runtime.spawn(first_users::report_ignored_flags(settings.cluster.clone(), core.clone()));
        let (stop, mut stopped) = watch::channel(false);
        let service = Service::new(settings, core.clone(), &listener, digests, pin_view, keyspaces);
        service.compared.get_or_init(|| compared);
        service.peers.get_or_init(|| peers.clone());
        runtime.spawn(first_users::follow_password(service.clone()));
        if let Some(admin) = &admin {
            admin.open(service.clone());
        }
        runtime.spawn(announce_leaders(service.clone()));
        runtime.spawn(expire_caches(service.clone()));
        runtime.spawn(service.cluster_clients.clone().share(service.members.clone()));
        runtime.spawn(service.diagnostics.archive.clone().run());
        let sampled = service.clone();
        runtime.spawn(service.diagnostics.clone().collect_samples(sampler, move || sampled.client_port()));
        let shared = service.clone();
        let members = peers.clone();
        let served = runtime.spawn(async move {
            let listen = listener.address();
            if first_users::ready_for_clients(&service, listen, is_new_member, &mut stopped).await {
                if log_end > Index(1) {
                    members.look_for_successor(&service.settings.contacts()).await;
                }
                service.core.update_status(|status| status.accepts_clients = true);
                listener.serve(service, stopped).await;
            }
        });
        let clients = Clients { service: shared, stop, served };
        Ok(Server {
            core,
            inbox,
            peers,
            clients,
            admin,
            network,
            threads,
            state,
            backlog_file,
            apply_watch,
            failed,
            run_mark,
            _directory: directory,
        })
    }

    /// Returns a channel that gets the reason when this server can't continue, for example after a
    /// failed fsync. The process should then exit.
    pub fn failed(&self) -> Receiver<String> {
        self.failed.clone()
    }

    /// Returns a channel that receives the reason if the cluster rejects this server's data
    /// directory. The process should then exit and not be restarted. See [`Peers::refused`].
    pub fn refused(&self) -> Receiver<String> {
        self.peers.refused()
    }

    /// Returns a channel that gets a message when a client asks this server to stop. The process
    /// should then call [`Server::stop`].
    pub fn stop_requested(&self) -> Receiver<()> {
        self.core.stop_requested()
    }

    /// Returns the most recently published status, without waiting for the core loop.
    pub fn status(&self) -> Status {
        self.core.status()
    }

    /// Stops the server. Health checks fail for `drain_time`, so load balancers choose other
    /// servers. Then the server moves the clients that have asked for it, hands over leadership,
    /// answers requests in flight, closes connections, flushes the state, and closes its files.
    pub fn stop(self) {
        self.core.update_status(|status| status.is_draining = true);
        // A disk that hangs must not keep the server from handing over.
        let run_mark = self.run_mark.clone();
        let cleared =
            async { tokio::time::timeout(SHUTDOWN_TIMEOUT, spawn_blocking(|| run_mark.clear())).await };
        let _ = self.network.reactors()[0].runtime().block_on(cleared);
        // A failure ends the drain time early.
        if self.failed.recv_timeout(self.clients.service.settings.drain_time).is_err() {
            let runtime = self.network.reactors()[0].runtime();
            runtime.block_on(move_clients(self.clients.service.clone()));
            runtime.block_on(redirect_clients(self.clients.service.clone()));
        }
        self.core.blocking_submit(Input::Stop);
        let has_handed_over = || {
            let replica = self.core.status().replica;
            let is_alone = replica.membership.voters.len() == 1;
            // An older status may not count the last requests that the replica has accepted.
            replica.is_stopping && replica.waiting == 0 && (is_alone || replica.role != Role::Leader)
        };
        let deadline = Instant::now() + SHUTDOWN_TIMEOUT;
        while !has_handed_over() && Instant::now() < deadline {
            thread::sleep(Duration::from_millis(10));
        }
        let server = self.disconnect();
        server.flush();
        server.inbox.stop();
        if server.threads.have_ended_within(SHUTDOWN_TIMEOUT) {
            server.network.stop();
        } else {
            match server.apply_watch.describe() {
                Some(entry) => tracing::warn!("stopped in {entry}"),
                None => tracing::warn!("a disk is slow or not responding; exiting without closing files"),
            }
            std::mem::forget(server);
        }
    }

    /// Answers requests in flight and closes all connections, but doesn't close files. Use this
    /// after a failure: closing a file may wait for a hanging disk, and then the process can't even
    /// be killed.
    pub fn abandon(self) {
        std::mem::forget(self.disconnect());
    }

    /// Flushes the state, so that the next start has little to replay. The replay would also have
    /// refilled the subscribers' backlog, so that is saved too.
    fn flush(&self) {
        let deadline = Instant::now() + FLUSH_TIMEOUT;
        if !self.state.flush_until(deadline) {
            return tracing::warn!("the state wasn't flushed, so the next start will replay more of the log");
        }
        let Some(backlog) = self.core.subscribers().save_backlog() else { return };
        let file = self.backlog_file.clone();
        let (sender, written) = bounded(1);
        // A thread of the runtime would hold up the exit if the disk hangs.
        let _ = thread::Builder::new().spawn(move || sender.send(file.write(&backlog)));
        if !matches!(written.recv_deadline(deadline), Ok(Ok(()))) {
            tracing::warn!("the pub/sub backlog wasn't saved, so resuming subscribers may be disconnected");
        }
    }

    fn disconnect(mut self) -> Server {
        self.core.blocking_submit(Input::Abandon);
        let _ = self.clients.stop.send(true);
        // A client that doesn't read its replies must not hold up the server.
        let served = async { tokio::time::timeout(SHUTDOWN_TIMEOUT, &mut self.clients.served).await };
        let _ = self.network.reactors()[0].runtime().block_on(served);
        self.peers.stop();
        if let Some(admin) = self.admin.take() {
            admin.stop();
        }
        self
    }
}

async fn mark_once_superseded(core: CoreHandle, mark: SupersededMark) {
    let mut notices = core.notices();
    if notices.wait_for(|notice| notice.outage == Some(Outage::Superseded)).await.is_ok()
        && let Ok(Err(error)) = spawn_blocking(move || mark.set()).await
    {
        tracing::error!(%error, "cannot record that this server is superseded: move its data aside");
    }
}

/// Opens the peer port. If the default port is in use, a server without other members
/// takes any free port, because no other server has to know the port yet.
fn bind_peer_port(settings: &Settings) -> Result<TcpListener, StartError> {
    let address = &settings.peer_listen;
    let is_free_to_choose = settings.cluster.initial_members.values().all(String::is_empty)
        && settings.join.is_empty()
        && *address == Settings::PEER_LISTEN_DEFAULT;
    match peer::bind(address) {
        Err(error) if is_free_to_choose && error.source.kind() == io::ErrorKind::AddrInUse => {
            peer::bind("127.0.0.1:0").map_err(StartError::new)
        }
        bound => bound.map_err(StartError::new),
    }
}

/// Refuses to advertise `0.0.0.0`, where other members would connect to themselves, and addresses
/// that they wouldn't accept in a handshake.
fn check_advertised(Addresses { peer, client }: &Addresses) -> Result<(), StartError> {
    let is_unspecified =
        |text: &str| text.parse().is_ok_and(|address: SocketAddr| address.ip().is_unspecified());
    let text = if is_unspecified(peer) {
        format!("no other server can connect to {peer}: set --advertise to an address that they can reach")
    } else if is_unspecified(client) {
        format!("no client can connect to {client}: set --advertise-client to an address that they can reach")
    } else if let Some(long) = [peer, client].into_iter().find(|address| address.len() > TEXT_BYTES_MAX) {
        format!("this server's address {long} has more than {TEXT_BYTES_MAX} bytes: use a shorter host name")
    } else {
        return Ok(());
    };
    Err(StartError { text, cause: Cause::Permanent })
}

fn random_directory_id() -> Result<DirectoryId, StartError> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).map_err(StartError::new)?;
    Ok(DirectoryId(u128::from_le_bytes(bytes)))
}

/// Passes notices from the state store to the core, and failures to [`Server::failed`].
fn notifier(core: CoreHandle, fatal: Fatal) -> Notify {
    Arc::new(move |notice| match notice {
        Notice::Durable(index) => core.blocking_submit(Input::StateDurable(index)),
        Notice::Failed(error) => fatal.report(error),
    })
}
