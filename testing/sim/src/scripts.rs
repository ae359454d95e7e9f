//! Scripted runs: rare situations that random faults would take a long time to reach.

mod arrival_order;
mod clocks;
mod complete_results;
mod figure_8;
mod follower_commit;
mod hanging_disk;
mod hanging_reads;
mod import;
mod inherited_sessions;
mod late_round;
mod late_snapshot;
mod local_reads;
mod long_snapshot;
mod membership;
mod proxy_crashes;
mod sessions;
mod shared_writes;
mod slow_writes;
mod splits;
mod subscribers;

use bytes::Bytes;
use clap::ValueEnum;
use pontoon_kv::ClusterMode;

use crate::{
    check::{Violation, ensure},
    cluster::{Cluster, Server, put, reply, wait_until},
    linearizability::Action,
    settle::settle,
    time::{MS, SECOND},
    trace::Trace,
    world::{Setup, World},
};

/// Size at which the log is trimmed in scripts with snapshots.
const LOG_BYTES_MAX: u64 = 1_000;

/// Duration of a step of [`until`], in microseconds. Shorter than the delay of a message.
const STEP_US: u64 = 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Script {
    /// A read on any server waits for an uncommitted write of its key
    ArrivalOrder,
    /// Requests to a deposed leader end within a second after the partition heals
    BlockedCallsEnd,
    /// Members that are two changes behind can't elect a leader under the old membership
    CandidateBehind,
    /// A new shard whose first term repeats its parent's commits only entries that it has synced
    ChildRepeatsTerm,
    /// A new and a restarted cluster repair clocks that were ahead at boot, despite an election
    ClockAheadAtBoot,
    /// The cluster undoes a jump of all clocks despite an election, but follows no other step back
    ClockRepair,
    /// An operator resets a clock that ran a year ahead, and keys keep their TTLs
    ClockReset,
    /// A proxy quickly leaves a cut-off leader, and a subscription misses no message meanwhile
    DelayedSubscription,
    /// At any moment of a failover, a subscription gets a message that reaches the leader after it
    DelayedSubscriptionRaces,
    /// Exactly the subscribers that miss keyspace notifications lose their proxy connections
    DroppedEvents,
    /// A request in an expired session is refused
    ExpiredStaysExpired,
    /// Scans and queries on any server return no key that had expired when they began
    ExpiringKeys,
    /// Servers agree on which sessions have expired, whatever their clocks show
    ExpiryIsTheSameEverywhere,
    /// A majority doesn't commit an entry of an earlier term (Raft paper, figure 8)
    Figure8,
    /// A new server that replays its split at startup keeps the log in case of another crash
    InitialMemberRestarts,
    /// A leader with a hanging disk hands over, and clients of all servers continue
    HangingDisk,
    /// Every server answers reads while both followers' log disks hang after an announcement
    HangingFollowers,
    /// A read that hangs in a server's disk ends at its deadline
    HangingReads,
    /// A split holds writes for at most two seconds plus an election, and refuses none
    HeldWrites,
    /// An import writes each operation once, and lets no key expire, whatever fails
    Import,
    /// The sessions that a new shard inherits leave room for those of a proxy's blocked workers
    InheritedSessions,
    /// The answer to an earlier ReadIndex round doesn't count for a later one
    LateRound,
    /// A learner's read doesn't confirm that a deposed leader still leads
    LearnerReads,
    /// A late snapshot doesn't replace a newer state
    LateSnapshot,
    /// Local reads never go back in time while the proxy changes servers
    LocalReads,
    /// Entries that are appended during a snapshot transfer stay in the log
    LongSnapshot,
    /// A consumer gets all of its pending entries in one call, on any server
    PendingEntries,
    /// A single voter loses its first writes as the leader after a learner has received them
    PowerCuts,
    /// A proxy that crashes and restarts loses and repeats no job, and no write of its lands late
    ProxyCrashes,
    /// Every accepted document is found, with the score that the query has asked for
    Search,
    /// While one shard is down, no error makes a library repeat the writes to another
    ShardOutage,
    /// Writes that share a pipeline run once and in order, whatever fails
    SharedWrites,
    /// A split completes even if its new servers lag by more than the log's length
    ShortLogSplit,
    /// One slow clock shortens no lock, whichever servers are down
    SlowClock,
    /// New servers don't stop writes before they have the data
    SlowLearners,
    /// Slow writes on the leader don't starve the writes of followers
    SlowWrites,
    /// An old leader's announcement commits no entry of the next leader
    StaleAnnouncement,
    /// A new leader's announcement commits no entry of the old leader
    StaleTail,
    /// Standbys never vote, delay no write, and can't make the log grow without limit
    Standbys,
    /// A crashed member's subscribers leave the counts at once, but a paused member's stay
    StoppedSubscribers,
    /// A voter gets its vote back from a spare, even after restarts, and later after a relapse
    VoteReturns,
}

impl Script {
    pub fn run(self, seed: u64, trace: Trace) -> Result<(), Violation> {
        let servers = match self {
            Script::Figure8 => 5,
            Script::PowerCuts | Script::SlowLearners => 1,
            _ => 3,
        };
        let mut setup = Setup::new(seed, servers);
        setup.config.member_check_ticks = 4;
        setup.config.limits.session_ttl_ms = 5_000;
        match self {
            Script::ArrivalOrder | Script::DelayedSubscription | Script::DelayedSubscriptionRaces => {
                setup.scheduling_us_max = MS;
                setup.steady_proxy_links = true;
                if self == Script::ArrivalOrder {
                    setup.sync_us = (arrival_order::SYNC_US, arrival_order::SYNC_US);
                    // The script takes the next entry for its own write.
                    setup.config.limits.session_ttl_ms = 60_000;
                }
            }
            // With one entry per message, the old entry arrives before the new leader's own entry.
            Script::Figure8 => setup.config.append_bytes_max = 1,
            Script::Import | Script::LateSnapshot | Script::LongSnapshot | Script::Standbys => {
                setup.config.log_bytes_max = Some(LOG_BYTES_MAX)
            }
            // Syncs take long enough for a crash between two writes.
            Script::PowerCuts => setup.sync_us = (MS, 20 * MS),
            Script::InitialMemberRestarts | Script::HeldWrites | Script::ShortLogSplit => {
                setup.config.limits.cluster_mode = ClusterMode::Strict;
                setup.config.log_bytes_max = Some(LOG_BYTES_MAX);
            }
            Script::ChildRepeatsTerm => {
                setup.config.limits.cluster_mode = ClusterMode::Strict;
                setup.scheduling_us_max = MS;
            }
            Script::ProxyCrashes | Script::ShardOutage | Script::SharedWrites => {
                setup.config.limits.cluster_mode = ClusterMode::Strict;
                setup.config.limits.session_ttl_ms = 300_000;
                setup.steady_proxy_links = true;
            }
            Script::InheritedSessions => {
                setup.config.limits.cluster_mode = ClusterMode::Strict;
                setup.config.limits.session_ttl_ms = 300_000;
                setup.config.limits.sessions_max = inherited_sessions::SESSIONS_MAX;
                setup.steady_proxy_links = true;
            }
            // The lowest budget lowers the limit on deliveries.
            Script::PendingEntries => setup.config.limits.write_steps_max = 1 << 17,
            Script::HangingDisk => {
                setup.config.uncommitted_bytes_max = hanging_disk::UNCOMMITTED_BYTES_MAX;
                setup.config.append_bytes_max = hanging_disk::UNCOMMITTED_BYTES_MAX;
            }
            _ => {}
        }
        let world = &mut World::new(setup, trace);
        if self == Script::ClockAheadAtBoot {
            clocks::set_all(world, clocks::BOOT_ERROR_S);
        }
        world.run_for(3 * SECOND)?;
        let leader = world.leader();
        let leader = leader.ok_or_else(|| Violation::new("a cluster has a leader", "none".to_string()))?;
        match self {
            Script::ArrivalOrder => arrival_order::reads(world, leader),
            Script::BlockedCallsEnd => blocked_calls_end(world, leader),
            Script::CandidateBehind => membership::candidate_behind(world, leader),
            Script::ChildRepeatsTerm => follower_commit::child_repeats_term(world, leader),
            Script::ClockAheadAtBoot => clocks::ahead_at_boot(world, leader),
            Script::ClockRepair => clocks::clock_repair(world, leader),
            Script::ClockReset => clocks::clock_reset(world, leader),
            Script::DelayedSubscription => arrival_order::delayed_subscription(world, leader),
            Script::DelayedSubscriptionRaces => arrival_order::subscription_races(world, leader),
            Script::DroppedEvents => complete_results::dropped_events(world, leader),
            Script::ExpiredStaysExpired => sessions::expired_stays_expired(world, leader),
            Script::ExpiringKeys => complete_results::expiring_keys(world, leader),
            Script::ExpiryIsTheSameEverywhere => sessions::expiry_is_the_same_everywhere(world, leader),
            Script::Figure8 => figure_8::run(world, leader),
            Script::InitialMemberRestarts => splits::initial_member_restarts(world, leader),
            Script::HangingDisk => hanging_disk::run(world, leader),
            Script::HangingFollowers => follower_commit::hanging_followers(world, leader),
            Script::HangingReads => hanging_reads::run(world, leader),
            Script::HeldWrites => splits::held_writes(world, leader),
            Script::Import => import::run(world, seed),
            Script::InheritedSessions => inherited_sessions::run(world),
            Script::LateRound => late_round::run(world, leader),
            Script::LocalReads => local_reads::run(world),
            Script::LearnerReads => membership::learner_reads(world, leader),
            Script::LateSnapshot => late_snapshot::run(world, leader),
            Script::LongSnapshot => long_snapshot::run(world, leader),
            Script::PendingEntries => complete_results::pending_entries(world, leader),
            Script::PowerCuts => membership::power_cuts(world, leader),
            Script::ProxyCrashes => proxy_crashes::run(world, seed),
            Script::Search => complete_results::search(world, leader),
            Script::ShardOutage => splits::shard_outage(world),
            Script::SharedWrites => shared_writes::run(world, seed),
            Script::ShortLogSplit => splits::short_log(world, leader),
            Script::SlowClock => clocks::slow_clock(world, leader),
            Script::SlowLearners => membership::slow_learners(world, leader),
            Script::SlowWrites => slow_writes::run(world, leader, seed),
            Script::StaleAnnouncement => follower_commit::stale_announcement(world, leader),
            Script::StaleTail => follower_commit::stale_tail(world, leader),
            Script::Standbys => membership::standbys(world, leader),
            Script::StoppedSubscribers => subscribers::run(world, leader),
            Script::VoteReturns => membership::vote_returns(world),
        }?;
        settle(world).map(drop)
    }
}

/// Returns the server with the next number. After the last server, that's the first.
fn next(world: &World, server: Server) -> Server {
    (server + 1) % world.servers().len()
}

/// Has a plain client of this server append to one value, `count` times.
fn append(world: &mut World, server: Server, count: u64) -> Result<(), Violation> {
    let client = world.add_plain_client(None, &[server]);
    for number in 0..count {
        let token = Bytes::from(format!("{client}.{number}{:-<60};", ""));
        let op = world.call(client, &Bytes::from_static(b"k"), Action::Append(token));
        reply(world, op)?;
    }
    Ok(())
}

/// Cuts a follower off until it needs a snapshot, and stalls the transfer once it has begun.
fn begin_snapshot(world: &mut World, leader: Server, lagging: Server) -> Result<(), Violation> {
    world.partition(&[lagging]);
    append(world, leader, 60)?;
    world.stall_transfers(leader, true);
    world.connect();
    let begun = wait_until(world, 5 * SECOND, |world| world.transfers_of(leader) > 0)?;
    ensure!(begun, "the script continues", "no snapshot is on its way");
    Ok(())
}

fn blocked_calls_end(world: &mut World, old: Server) -> Result<(), Violation> {
    let client = world.add_plain_client(None, &[old]);
    let other = world.add_plain_client(None, &[next(world, old)]);
    put(world, client, "first", "x;")?;
    world.partition(&[old]);
    for number in 0..100 {
        let (key, token) = (Bytes::from(format!("k{number}")), Bytes::from(format!("{number};")));
        world.call(client, &key, Action::Append(token));
    }
    world.run_for(2 * SECOND)?;
    put(world, other, "elsewhere", "y;")?;
    world.connect();
    let ended = wait_until(world, SECOND, |world| world.in_flight() == 0)?;
    ensure!(ended, "blocked requests end", "{} don't, after a second", world.in_flight());
    Ok(())
}

/// Waits for a condition in steps that are shorter than a message's delay.
fn until(world: &mut World, limit_us: u64, mut holds: impl FnMut(&World) -> bool) -> Result<(), Violation> {
    let end = world.now() + limit_us;
    while !holds(world) {
        ensure!(world.now() < end, "the script continues", "a condition isn't met in time");
        world.run_for(STEP_US)?;
    }
    Ok(())
}
