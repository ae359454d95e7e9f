//! Keeps evicting databases within their limits. The leader proposes evictions, and every server
//! slows its own clients down if they write faster than that.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use pontoon_kv::{Database, EvictionPolicy, Evictor, Machine, Quota, Reply, Store, StoreError, Sweep};
use pontoon_replica::{Answer, Role};
use pontoon_storage::state::StateHandle;
use tokio::{
    sync::Notify,
    task::spawn_blocking,
    time::{sleep, sleep_until},
};

use crate::{core::CoreHandle, net::time::next_period};

/// Time after which the leader checks the sizes even without a write.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// Pause after a sweep that evicted nothing, so that a hopeless overrun costs little.
const PAUSE: Duration = Duration::from_millis(10);
/// If a database has evicted nothing for this long, delaying its writers wouldn't help. A sweep
/// over many tombstones takes seconds, and releasing the writers then would starve it.
const STUCK_AFTER: Duration = Duration::from_secs(10);

/// Proposes evictions while this server is the leader. `overrun` is notified by a [`QuotaWatch`].
pub(crate) async fn evict(mut evictor: Evictor, core: CoreHandle, state: StateHandle, overrun: Arc<Notify>) {
    loop {
        let mut sweep = Ok(Sweep::Idle);
        if core.limits().quotas.has_limit() && core.status().replica.role == Role::Leader {
            let context = core.read_context();
            let state = state.clone();
            let swept = spawn_blocking(move || {
                let view = state.view();
                (context.on_view(&view).and_then(|context| evictor.sweep(&view, &context)), evictor)
            });
            // The task only fails when the runtime is stopping.
            let Ok(swept) = swept.await else { return };
            (sweep, evictor) = swept;
            core.memory().set_reserved(evictor.memory_bytes());
        }
        match sweep {
            Ok(Sweep::Evict(commands)) => {
                let answers = core.execute(commands).await;
                let has_evicted = |answer| matches!(answer, &Answer::Reply(Reply::Integer(1..)));
                if !answers.is_empty() && !answers.iter().any(has_evicted) {
                    sleep(PAUSE).await;
                }
            }
            Ok(Sweep::Idle) => {
                let pause_end = tokio::time::Instant::now() + PAUSE;
                tokio::select! {
                    () = overrun.notified() => sleep_until(pause_end).await,
                    () = next_period(IDLE_INTERVAL) => {}
                }
            }
            Err(error) => {
                tracing::warn!(%error, "can't pick keys to evict");
                sleep(IDLE_INTERVAL).await;
            }
        }
    }
}

/// Follows the sizes of the evicting databases from batch to batch, on the apply thread.
pub(crate) struct QuotaWatch {
    overrun: Arc<Notify>,
    paces: BTreeMap<Database, Pace>,
}

/// Above its throttle size, a database may only grow by half of the bytes it evicted. Stopping its
/// writers until it fits would stall them for minutes after a limit is lowered.
#[derive(Debug)]
struct Pace {
    bytes: u64,
    evicted_keys: u64,
    /// Growth that eviction hasn't made up for yet. Writers wait while there is any.
    debt_bytes: u64,
    /// The last time at which eviction made progress, or the database passed its throttle size.
    progressed_at: Instant,
    /// The database's size at that time.
    progress_bytes: u64,
}

impl QuotaWatch {
    pub(crate) fn new(overrun: Arc<Notify>) -> QuotaWatch {
        QuotaWatch { overrun, paces: BTreeMap::new() }
    }

    /// Wakes [`evict`] and sets the throttle. Call this after each batch of entries.
    pub(crate) fn update(
        &mut self,
        machine: &Machine<impl Store>,
        core: &CoreHandle,
    ) -> Result<(), StoreError> {
        let quotas = &machine.limits().quotas;
        if !quotas.has_limit() && self.paces.is_empty() {
            return Ok(());
        }
        self.paces.retain(|database, _| quotas.of(*database).evicts());
        let now = Instant::now();
        for (database, quota) in quotas.evicting() {
            let bytes = machine.database_bytes(database)?;
            let evicted_keys = machine.evicted_keys()[usize::from(database.number())];
            let first =
                Pace { bytes, evicted_keys, debt_bytes: 0, progressed_at: now, progress_bytes: bytes };
            let pace = self.paces.entry(database).or_insert(first);
            pace.update(quota, bytes, evicted_keys, now);
            // No delay can help a database that would be full even after evicting all that it may.
            if pace.debt_bytes > 0
                && quota.policy == EvictionPolicy::Volatile
                && machine.persistent_bytes(database)? >= quota.bytes_max
            {
                pace.debt_bytes = 0;
            }
            if bytes > quota.bytes_max {
                self.overrun.notify_one();
            }
        }
        let indebted = self.paces.iter().filter(|(_, pace)| pace.debt_bytes > 0);
        core.throttle().set(indebted.map(|(database, _)| *database));
        Ok(())
    }
}

impl Pace {
    fn update(&mut self, quota: Quota, bytes: u64, evicted_keys: u64, now: Instant) {
        // A `volatile` database may be evicting only the keys that have just been written.
        let has_progressed = evicted_keys > self.evicted_keys
            && (quota.policy == EvictionPolicy::AllKeys || bytes < self.progress_bytes);
        if has_progressed || self.bytes <= quota.throttle_bytes() {
            self.progress_bytes = bytes;
            self.progressed_at = now;
        }
        let grown = bytes.saturating_sub(self.bytes);
        let shrunk = self.bytes.saturating_sub(bytes);
        self.debt_bytes = match bytes > quota.throttle_bytes() && now < self.progressed_at + STUCK_AFTER {
            true => (self.debt_bytes + grown).saturating_sub(shrunk / 2),
            false => 0,
        };
        self.bytes = bytes;
        self.evicted_keys = evicted_keys;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writers_wait_only_while_eviction_is_catching_up() {
        let quota = Quota { bytes_max: 100 << 20, policy: EvictionPolicy::AllKeys };
        let start = Instant::now();
        let mut pace =
            Pace { bytes: 0, evicted_keys: 0, debt_bytes: 0, progressed_at: start, progress_bytes: 0 };
        let mut waits = |mib: u64, evicted_keys, seconds| {
            pace.update(quota, mib << 20, evicted_keys, start + Duration::from_secs(seconds));
            pace.debt_bytes > 0
        };
        assert!(!waits(105, 0, 0));
        assert!(waits(150, 0, 10));
        assert!(!waits(151, 0, 20), "nothing is being evicted");
        assert!(waits(155, 1, 21));
        assert!(waits(150, 2, 22));
        assert!(!waits(147, 3, 23), "twice the growth is gone");
    }

    #[test]
    fn evicting_only_the_newest_keys_is_no_progress() {
        let quota = Quota { bytes_max: 8 << 20, policy: EvictionPolicy::Volatile };
        let start = Instant::now();
        let mut pace =
            Pace { bytes: 0, evicted_keys: 0, debt_bytes: 0, progressed_at: start, progress_bytes: 0 };
        for second in 0..12 {
            let now = start + Duration::from_secs(second);
            pace.update(quota, (20 << 20) + 500, second, now);
            assert_eq!(pace.debt_bytes > 0, second < 10);
            pace.update(quota, 20 << 20, second + 1, now);
        }
    }
}
