//! Runs one [`Archiver`] per shard, including shards created by later splits.

use std::{
    collections::BTreeMap,
    io,
    sync::Arc,
    time::{Duration, Instant},
};

use crossbeam_channel::{Receiver, Sender, unbounded};
use pontoon_admin::{MemberRole, ServerStatus};
use pontoon_archive_rules::{Object, Shard, Target};
use pontoon_cli_support::{
    remote::{
        access::Access,
        client::{Patience, ShardClient},
        connection::{Connection, DEAD_AFTER, Identity},
        info::{self, STATUS},
        pin::Pin,
        shards,
    },
    terminal::failure::Failure,
};
use pontoon_kv::{ClusterId, GroupId};
use pontoon_resp::cluster::{ShardId, SlotRange};

use super::{Archiver, CLUSTER_TIMEOUT, Warnings, find_cluster, probe};
use crate::{
    archive::Archive,
    args::ArchiverArgs,
    encryption::{encrypt, recipients},
    store::{Scratch, Store},
};

/// Delay before restarting a shard's archiver after a permanent error.
const RESTART_PAUSE: Duration = Duration::from_secs(30);

/// Interval for contacting servers that are waiting for a split.
const VISIT_INTERVAL: Duration = Duration::from_secs(5);

/// Supervises the archivers for all shards of a cluster.
pub struct Archivers<'a> {
    args: &'a ArchiverArgs,
    group: GroupId,
    store: Arc<dyn Store>,
    cluster: ClusterId,
    access: Access,
    /// A client for the configured servers plus those in the latest shard map.
    servers: ShardClient,
    /// The number of shards in that map.
    shards: usize,
    running: BTreeMap<ShardId, Archiver>,
    /// The time of each shard's latest failure.
    failed_at: BTreeMap<ShardId, Instant>,
    /// Each archiver sends at most one failure.
    fail: Sender<(ShardId, Failure)>,
    failures: Receiver<(ShardId, Failure)>,
    warnings: Warnings,
    visited_at: Instant,
}

impl<'a> Archivers<'a> {
    /// Interval at which to call [`Archivers::poll`].
    pub const POLL_INTERVAL: Duration = Duration::from_millis(500);

    /// Starts archiving the cluster that the servers in `args` belong to.
    ///
    /// # Errors
    ///
    /// Fails if the spool or archive isn't writable, no server accepts the login, or the encryption
    /// settings are invalid or weaker than the archive's.
    pub fn start(args: &'a ArchiverArgs, group: GroupId) -> Result<Archivers<'a>, Failure> {
        encrypt(&args.encrypt_to, io::empty(), io::sink()).map_err(|error| {
            Failure::new(format_args!("--encrypt-to can't mix classic and post-quantum keys: {error}"))
        })?;
        let store = args.location.open_for_writing()?;
        let empty = Scratch::new(&args.spool).map_err(|error| {
            Failure::new(format_args!(
                "cannot write to {}: {error}; choose another --spool",
                args.spool.display()
            ))
        })?;
        probe(&*store, &args.location, &empty)?;
        let access = args.client.pinned_access()?;
        let cluster = find_cluster(&args.client.servers, &access)?;
        let first = Shard { cluster, id: ShardId::default() };
        check_protection(args, &Archive::new(&args.location, store.clone(), first, group))?;
        let (fail, failures) = unbounded();
        let access = Access { pin: Some(Arc::new(Pin::new(Some(cluster)))), ..access };
        let mut archivers = Archivers {
            args,
            group,
            store,
            cluster,
            servers: ShardClient::new(args.client.servers.clone(), access.clone()),
            access,
            shards: 1,
            running: BTreeMap::new(),
            failed_at: BTreeMap::new(),
            fail,
            failures,
            warnings: Warnings::new("starting the archivers of all shards"),
            visited_at: Instant::now(),
        };
        archivers.follow_map()?;
        Ok(archivers)
    }

    /// Starts archivers for new shards and restarts those that have failed.
    ///
    /// # Errors
    ///
    /// Fails once every archiver has hit a permanent error, such as a missing permission. With
    /// `--new-base`, a single such error is fatal.
    pub fn poll(&mut self) -> Result<(), Failure> {
        while let Ok((shard, failure)) = self.failures.try_recv() {
            if let Some(archiver) = self.running.remove(&shard) {
                archiver.stop();
            }
            if self.running.is_empty() || self.args.new_base {
                return Err(failure);
            }
            tracing::error!(%shard, reason = %failure, "this shard is not being archived");
            self.failed_at.insert(shard, Instant::now());
        }
        match self.follow_map() {
            Ok(()) => self.warnings.on_success(),
            Err(failure) => self.warnings.on_failure(failure),
        }
        if self.visited_at.elapsed() >= VISIT_INTERVAL {
            self.visited_at = Instant::now();
            let servers = self.running.values().map(|archiver| archiver.shared.servers.lock().clone());
            shards::in_parallel(servers, |servers| visit_new_servers(servers, &self.access));
        }
        Ok(())
    }

    /// Whether `--new-base` was given and every shard has stored its base backup.
    pub fn is_done(&self) -> bool {
        let done =
            self.running.values().filter(|archiver| !archiver.shared.progress.lock().is_base_requested);
        self.args.new_base && done.count() >= self.shards
    }

    /// Stops all archivers, allowing a few seconds to upload the entries already received.
    pub fn stop(self) {
        shards::in_parallel(self.running.into_values(), Archiver::stop);
    }

    fn follow_map(&mut self) -> Result<(), Failure> {
        let given = &self.args.client.servers;
        let deadline = Instant::now() + CLUSTER_TIMEOUT;
        // For a cluster of one shard, this is the only request, and it needs no new connection.
        let identity =
            Identity::from_reply(self.servers.call(&["PONTOON", "ID"], Patience::Poll, deadline)?);
        if identity.map_err(Failure::new)?.slots == SlotRange::ALL {
            // A lagging server may not know about the first split yet, so don't update any
            // addresses.
            return if self.running.is_empty() {
                self.archive(ShardId::default(), given.clone())
            } else {
                Ok(())
            };
        }
        let found = shards::find(&self.servers.responsive_addresses(), &self.access, deadline)?;
        self.shards = found.len();
        let known = found.iter().flat_map(|shard| &shard.servers).chain(given);
        self.servers = ShardClient::new(known.cloned().collect(), self.access.clone());
        let reachable = found.into_iter().filter(|shard| !shard.servers.is_empty());
        reachable.map(|shard| self.archive(shard.id(), shard.servers)).fold(Ok(()), Result::and)
    }

    /// Updates the server addresses of a shard's archiver, starting it if necessary.
    fn archive(&mut self, id: ShardId, servers: Vec<String>) -> Result<(), Failure> {
        if let Some(archiver) = self.running.get(&id) {
            *archiver.shared.servers.lock() = servers;
        } else if self.failed_at.get(&id).is_none_or(|failed| failed.elapsed() >= RESTART_PAUSE) {
            let shard = Shard { cluster: self.cluster, id };
            let archive = Archive::new(&self.args.location, self.store.clone(), shard, self.group);
            // Pin the shard even in an unsharded cluster, because a split may move a server to a
            // new shard.
            let access = Access { shard: Some(id), ..self.access.clone() };
            self.running.insert(id, Archiver::start(self.args, archive, servers, access, self.fail.clone())?);
        }
        Ok(())
    }
}

/// Requests the log from each server that is waiting for this shard to split. This proves to
/// `pontoon split` that the new shard will be archived.
fn visit_new_servers(servers: Vec<String>, access: &Access) {
    let reply =
        ShardClient::new(servers, access.clone()).call(STATUS, Patience::Poll, Instant::now() + DEAD_AFTER);
    // The shard's archiver reports its outages.
    let Ok(Ok(ServerStatus { members, .. })) = reply.map(info::decode) else { return };
    shards::in_parallel(members.iter().filter(|member| member.role == MemberRole::ForSplit), |member| {
        let server = &member.client;
        let deadline = Instant::now() + DEAD_AFTER;
        let opened = Connection::open(server, access, deadline);
        let ask = |mut new: Connection| new.call(&["PONTOON", "LOG"], deadline + new.connect_time());
        if let Err(reason) = opened.and_then(ask) {
            tracing::debug!(server, %reason, "cannot read the log from a server that is waiting for a split");
        }
    });
}

/// Rejects encryption settings that are weaker than those of the newest object. One missing
/// environment variable could otherwise turn encryption off.
fn check_protection(args: &ArchiverArgs, archive: &Archive) -> Result<(), Failure> {
    let timelines = archive.list(Target::Newest, |_| true)?.timelines(|_| true);
    let objects = timelines.iter().flat_map(|(_, catalog)| catalog.contents());
    let before = objects.copied().max_by_key(Object::position).map(|newest| newest.recipients.protection);
    if before > Some(recipients(&args.encrypt_to).protection) && !args.accept_weaker_encryption {
        return Err(args.location.unwritable(
            "the archive has stronger encryption than these settings: give --encrypt-to the same kind of key as \
             before, or add --accept-weaker-encryption",
        ));
    }
    Ok(())
}
