//! The lab suite: the tests of the Raft-based key-value lab of MIT's distributed systems course
//! (6.824, now 6.5840), under their original names.
//!
//! Each test is a *row* and works on any [`Cluster`]: in the simulator and on real
//! [processes](crate::processes). Rows are stricter than the originals: the log may have at most
//! twice `maxraftstate`, each client has two requests in flight, servers also crash under load, and
//! an undecided history counts as a failure. After each row, everything must [`settle`].

mod generic;
mod memory;
mod rsm;
mod special;

use self::Feature::{Partitions, RandomKeys, Restarts, Snapshots, Unreliable};
use crate::{
    check::{Violation, ensure},
    cluster::{Cluster, wait_until},
    settle::settle,
    time::SECOND,
    trace::Trace,
    world::{Setup, World},
};

/// Limit for the Raft log (`maxraftstate`) in the original lab's tests with snapshots, in bytes.
const MAXRAFTSTATE: u64 = 1_000;

/// Log size limit in lab tests with snapshots. While a follower needs old entries, a leader's log
/// may grow to four times this limit, which is twice `maxraftstate`.
pub(crate) const LOG_BYTES_MAX: u64 = MAXRAFTSTATE / 2;

/// A test of the lab suite.
#[derive(Debug, Clone, Copy)]
pub struct Row {
    /// Name of the original test, which is also used on the command line. If the test isn't from
    /// MIT's package `kvraft`, the name of its package comes first.
    pub name: &'static str,
    /// Title in the output of the original test. If it's empty, [`Row::title`] lists the features.
    title: &'static str,
    pub servers: usize,
    clients: usize,
    features: &'static [Feature],
    test: Test,
}

/// A condition of a lab test, such as an unreliable network. Most are parameters of the original
/// `GenericTest`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Feature {
    Unreliable,
    Restarts,
    Partitions,
    Snapshots,
    RandomKeys,
    /// Servers have small caches, and room for large values and many sessions.
    Memory,
}

type Test = fn(&mut dyn Cluster, &Run) -> Result<(), Violation>;

#[derive(Debug, Clone, Copy)]
pub(crate) struct Run {
    pub(crate) row: Row,
    pub(crate) seed: u64,
    /// Whether to run fewer rounds with fewer clients.
    pub(crate) quick: bool,
}

/// All tests of the lab suite, in their original order.
pub const ROWS: [Row; 37] = [
    generic("Basic", 5, 1, &[]),
    special("Speed", "ops complete fast enough", 3, &[], special::speed),
    generic("Concurrent", 5, 5, &[]),
    generic("Unreliable", 5, 5, &[Unreliable]),
    special(
        "UnreliableOneKey",
        "concurrent append to same key, unreliable",
        3,
        &[Unreliable],
        special::unreliable_one_key,
    ),
    special(
        "OnePartition",
        "progress in majority, no progress in minority, completion after heal",
        5,
        &[],
        special::one_partition,
    ),
    generic("ManyPartitionsOneClient", 5, 1, &[Partitions]),
    generic("ManyPartitionsManyClients", 5, 5, &[Partitions]),
    generic("PersistOneClient", 5, 1, &[Restarts]),
    generic("PersistConcurrent", 5, 5, &[Restarts]),
    generic("PersistConcurrentUnreliable", 5, 5, &[Unreliable, Restarts]),
    generic("PersistPartition", 5, 5, &[Restarts, Partitions]),
    generic("PersistPartitionUnreliable", 5, 5, &[Unreliable, Restarts, Partitions]),
    generic("PersistPartitionUnreliableLinearizable", 7, 15, &[Unreliable, Restarts, Partitions, RandomKeys]),
    special("SnapshotRpc", "InstallSnapshot RPC", 3, &[Snapshots], special::snapshot_rpc),
    special("SnapshotSize", "snapshot size is reasonable", 3, &[Snapshots], special::snapshot_size),
    special("SpeedWithSnapshots", "ops complete fast enough", 3, &[Snapshots], special::speed),
    generic("SnapshotRecover", 5, 1, &[Restarts, Snapshots]),
    generic("SnapshotRecoverManyClients", 5, 20, &[Restarts, Snapshots]),
    generic("SnapshotUnreliable", 5, 5, &[Unreliable, Snapshots]),
    generic("SnapshotUnreliableRecover", 5, 5, &[Unreliable, Restarts, Snapshots]),
    generic(
        "SnapshotUnreliableRecoverConcurrentPartition",
        5,
        5,
        &[Unreliable, Restarts, Partitions, Snapshots],
    ),
    generic(
        "SnapshotUnreliableRecoverConcurrentPartitionLinearizable",
        7,
        15,
        &[Unreliable, Restarts, Partitions, Snapshots, RandomKeys],
    ),
    special("RsmBasic", "rsm: basic", 3, &[], rsm::basic),
    special("RsmConcurrent", "rsm: concurrent submit", 3, &[], rsm::concurrent),
    special("RsmLeaderFailure", "rsm: leader failure", 3, &[], rsm::leader_failure),
    special("RsmLeaderPartition", "rsm: leader partition", 3, &[], rsm::leader_partition),
    special("RsmRestartReplay", "rsm: restart and replay", 3, &[], rsm::restart_replay),
    special("RsmShutdown", "rsm: shutdown", 3, &[], rsm::shutdown),
    special("RsmRestartSubmit", "rsm: restart and submit", 3, &[], rsm::restart_submit),
    special("RsmSnapshot", "rsm: snapshot and restart", 3, &[Snapshots], rsm::snapshot),
    special("MemoryGet2", "memory use get", 3, &[Feature::Memory], memory::get),
    special("MemoryPut2", "memory use put", 3, &[Feature::Memory], memory::put),
    special("MemoryAppend2", "memory use append", 3, &[Feature::Memory], memory::append),
    special("MemoryPutManyClients", "memory use many put clients", 3, &[Feature::Memory], memory::many_puts),
    special("MemoryGetManyClients", "memory use many get clients", 3, &[Feature::Memory], memory::many_gets),
    special("MemoryManyAppends", "memory use many appends", 3, &[Feature::Memory], memory::many_appends),
];

const fn generic(name: &'static str, servers: usize, clients: usize, features: &'static [Feature]) -> Row {
    Row { name, title: "", servers, clients, features, test: generic::run }
}

const fn special(
    name: &'static str,
    title: &'static str,
    servers: usize,
    features: &'static [Feature],
    test: Test,
) -> Row {
    Row { name, title, servers, clients: 0, features, test }
}

impl Row {
    pub fn find(name: &str) -> Option<Row> {
        ROWS.into_iter().find(|row| row.name == name)
    }

    pub fn title(&self) -> String {
        if !self.title.is_empty() {
            return self.title.to_string();
        }
        let names = [(Unreliable, "unreliable net"), (Restarts, "restarts"), (Partitions, "partitions")]
            .into_iter()
            .chain([(Snapshots, "snapshots"), (RandomKeys, "random keys")]);
        let clients = if self.clients == 1 { "one client" } else { "many clients" };
        let named = names.filter(|(feature, _)| self.has(*feature)).map(|(_, name)| name);
        named.chain([clients]).collect::<Vec<_>>().join(", ")
    }

    pub(crate) fn has(&self, feature: Feature) -> bool {
        self.features.contains(&feature)
    }

    /// Whether clients reach the servers over an unreliable network.
    pub(crate) fn is_unreliable(&self, seed: u64) -> bool {
        // The course's 2025 edition made the network of this row unreliable. Even seeds run that
        // version.
        self.has(Unreliable) || self.name == "OnePartition" && seed.is_multiple_of(2)
    }

    /// Runs the row on a cluster that was started for it.
    pub(crate) fn run(self, cluster: &mut dyn Cluster, seed: u64, quick: bool) -> Result<(), Violation> {
        (self.test)(cluster, &Run { row: self, seed, quick })?;
        settle(cluster).map(drop)
    }

    /// Runs the row in the simulator. Returns the cluster in its final state.
    pub fn simulate(self, seed: u64, trace: Trace) -> Result<World, Violation> {
        let mut setup = Setup { unreliable: self.is_unreliable(seed), ..Setup::new(seed, self.servers) };
        setup.config.log_bytes_max = self.has(Snapshots).then_some(LOG_BYTES_MAX);
        // With little of the log in memory, servers must read their disks.
        setup.config.window_bytes_max = 2_000;
        if self.has(Feature::Memory) {
            setup.config.log_bytes_max = Some(4 << 20);
            setup.config.window_bytes_max = 4 << 20;
            setup.config.limits.value_bytes_max = 32 << 20;
            setup.config.limits.sessions_max = 500_000;
        }
        let mut world = World::new(setup, trace);
        self.run(&mut world, seed, false)?;
        Ok(world)
    }
}

/// Checks that servers trim their logs in tests with snapshots, and in no other tests.
fn check_log_size(cluster: &mut dyn Cluster, row: &Row) -> Result<(), Violation> {
    for server in cluster.servers() {
        if !row.has(Snapshots) {
            let trimmed = cluster.trimmed_index(server);
            // In a new cluster, the log begins after entry 1.
            ensure!(trimmed <= 1, "the log is kept", "server {server} trimmed it up to entry {trimmed}");
            continue;
        }
        // The course's 2018 edition allows twice `maxraftstate`. Later editions allow eight times.
        let trimmed = wait_until(cluster, SECOND, |cluster| cluster.log_bytes(server) <= 2 * MAXRAFTSTATE)?;
        let bytes = cluster.log_bytes(server);
        ensure!(trimmed, "the log is trimmed", "server {server}'s has {bytes} bytes of entries");
    }
    Ok(())
}

/// Crashes all servers, and starts them again a second later.
fn restart_all(cluster: &mut dyn Cluster) -> Result<(), Violation> {
    cluster.servers().for_each(|server| cluster.crash(server));
    cluster.run_for(SECOND)?;
    cluster.servers().for_each(|server| cluster.start(server));
    Ok(())
}
