//! A rolling 15-minute history of the samples collected from all members.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use pontoon_admin::{Fault, Health, Proxy};
use serde::{Deserialize, Serialize};

use super::{
    load::{LoadSample, RecentLoad},
    platform::Platform,
};

pub(crate) const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
pub(crate) const HISTORY_TIME: Duration = Duration::from_secs(15 * 60);
const FRAMES_MAX: usize = (HISTORY_TIME.as_secs() / SAMPLE_INTERVAL.as_secs()) as usize;
/// A member counts as gone after this many frames without its sample. A single sample may be late.
pub(crate) const SILENT_FRAMES: usize = 3;

/// The metrics of one server for one [`SAMPLE_INTERVAL`]. Members exchange them as JSON. A missing
/// field is 0, so that servers of different versions understand each other.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Sample {
    pub(crate) server: u64,
    pub(crate) version: String,
    /// Client address, `host:port`.
    pub(crate) address: String,
    /// Address of the admin port, `host:port`.
    pub(crate) admin_address: Option<String>,
    pub(crate) uptime_s: u64,
    /// Whether the server's previous run ended without a clean shutdown.
    pub(crate) follows_crash: bool,
    pub(crate) platform: Platform,
    pub(crate) clients: u64,
    pub(crate) proxies: Vec<Proxy>,
    /// Requests of this server's clients, per second.
    pub(crate) reads: u64,
    pub(crate) writes: u64,
    /// Latency at p50, p99 and p99.9, or 0 if there were no such requests.
    pub(crate) read_us: [u64; 3],
    pub(crate) write_us: [u64; 3],
    #[serde(skip_serializing_if = "LoadSample::is_empty")]
    pub(crate) load: LoadSample,
    /// Median time of a write to the log. `None`: the server wrote nothing.
    pub(crate) fsync_us: Option<u64>,
    pub(crate) fsync_us_max: u64,
    /// Mean delay of the core loop's ticks.
    pub(crate) late_us: u64,
    /// Age of the oldest committed entry that isn't applied.
    pub(crate) apply_wait_us: u64,
    /// Whether the current write is far beyond its time or memory budget.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_runaway_write: bool,
    /// Whether the current write is long because it is reading data that isn't in memory.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_cold_write: bool,
    /// The state store's background work that writes are waiting for, as a phrase for people.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) stalled_by: Option<String>,
    /// Reads of records that have waited for the disk, per second.
    pub(crate) disk_reads: u64,
    /// Size of the data on the disk, and the memory of the state store.
    pub(crate) state_bytes: u64,
    pub(crate) store_bytes: u64,
    /// The memory that the server's container or machine needs, and the memory that it has.
    pub(crate) needed_memory_bytes: u64,
    pub(crate) usable_memory_bytes: u64,
    /// Both are 0 if the disk hasn't been measured.
    pub(crate) disk_free_bytes: u64,
    pub(crate) disk_size_bytes: u64,
    pub(crate) corrupt_keys: u64,
    /// The limits that have refused requests, by the name of their setting.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) limits: BTreeMap<String, LimitSample>,
    /// Requests refused because of overload since the server started, by the name of the cause.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) overloads: BTreeMap<String, u64>,
    /// Time until the certificate for clients expires.
    pub(crate) certificate_left_s: Option<u64>,
    /// Whether that certificate is invalid for `address`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_certificate_mismatch: bool,
    /// Whether a changed TLS or password file is unusable.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_failed_reload: bool,
    /// Seconds until the first client certificate expires, and that client's IP address.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) client_certificate: Option<(u64, String)>,
    /// The IP address of a running server from the cluster that this one has replaced.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) predecessor: Option<String>,
    /// The first slot of the new shard, if a split holds writes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) cut_at: Option<u16>,
    /// Index of the last entry of the log.
    pub(crate) last: u64,
    /// The leader that the server knows.
    pub(crate) leader: Option<u64>,
    /// The server's Unix time when it sent the sample.
    pub(crate) clock_ms: u64,
    /// Set by the receiver: the time from its question to this answer.
    pub(crate) round_trip_us: u64,
    /// Set by the receiver: `clock_ms` minus its own clock, accurate to half of the round trip.
    pub(crate) clock_offset_ms: i64,
    pub(crate) leadership: Option<Leadership>,
}

/// A cluster limit as one server sees it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct LimitSample {
    /// The current value of the setting.
    pub(crate) value: u64,
    /// Refused requests since the server started. A total survives the loss of a sample.
    pub(crate) refusals: u64,
}

/// The metrics that only a leader knows.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Leadership {
    pub(crate) term: u64,
    pub(crate) health: Health,
    /// For each member whose progress is known: the age of the oldest entry that it lacks.
    pub(crate) lag_ms: BTreeMap<u64, u64>,
    /// For each follower that is getting a snapshot: the bytes so far.
    pub(crate) snapshot_bytes: BTreeMap<u64, u64>,
    /// Time by which the cluster's Unix time is ahead of most servers' clocks.
    pub(crate) clock_ahead_ms: u64,
    /// The latest entry's time for fsync, replication and apply. `None`: there was no new entry.
    pub(crate) entry_us: Option<[u64; 3]>,
}

/// The samples of all members at one time.
#[derive(Debug, Clone)]
pub(crate) struct Frame {
    pub(crate) at: Instant,
    /// `None`: the member didn't answer in time.
    pub(crate) members: BTreeMap<u64, Option<Sample>>,
}

impl Frame {
    pub(crate) fn get(&self, server: u64) -> Option<&Sample> {
        self.members.get(&server)?.as_ref()
    }

    pub(crate) fn samples(&self) -> impl Iterator<Item = &Sample> {
        self.members.values().flatten()
    }

    /// The leader with the highest term. Earlier leaders may not know that they were replaced.
    pub(crate) fn leader(&self) -> Option<(u64, &Leadership)> {
        let leaders = self.samples().filter_map(|sample| Some((sample.server, sample.leadership.as_ref()?)));
        leaders.max_by_key(|(_, leadership)| leadership.term)
    }

    /// Whether a member answers this server or the leader. A member that is still receiving its
    /// first snapshot answers only the leader.
    pub(crate) fn is_up(&self, server: u64) -> bool {
        self.get(server).is_some()
            || self.leader().is_some_and(|(_, leader)| {
                leader.health.member(server).is_some_and(|member| member.fault != Some(Fault::Silent))
                    || leader.health.standby(server).is_some_and(|standby| standby.is_responsive)
            })
    }
}

/// A change in the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Event {
    Leads { server: u64, term: u64 },
    Gone(u64),
    Back(u64),
    Joined(u64),
    Removed(u64),
}

/// The latest frames, and this server's own latest sample and recent load.
#[derive(Debug, Default)]
pub(crate) struct History {
    frames: Mutex<VecDeque<Arc<Frame>>>,
    pub(crate) own: Mutex<Option<Sample>>,
    pub(crate) load: RecentLoad,
}

impl History {
    pub(crate) fn add(&self, frame: Frame) {
        let mut frames = self.frames.lock();
        if frames.len() == FRAMES_MAX {
            frames.pop_front();
        }
        frames.push_back(Arc::new(frame));
    }

    /// All frames, the oldest first.
    pub(crate) fn frames(&self) -> Vec<Arc<Frame>> {
        self.frames.lock().iter().cloned().collect()
    }
}

/// Finds the changes between the frames, the oldest first.
pub(crate) fn events(frames: &[Arc<Frame>]) -> Vec<(Instant, Event)> {
    let mut events = Vec::new();
    let mut known_term = None;
    // For each member: the number of frames since its last sample, and whether it counts as gone.
    let mut absences = BTreeMap::<u64, (usize, bool)>::new();
    for (number, frame) in frames.iter().enumerate() {
        let before = &frames[number.saturating_sub(1)].members;
        let removed = before.keys().filter(|server| !frame.members.contains_key(server));
        events.extend(removed.map(|server| (frame.at, Event::Removed(*server))));
        for &server in frame.members.keys() {
            // A server that has just joined doesn't know the older members at first.
            if !before.contains_key(&server) && known_term.is_some() {
                events.push((frame.at, Event::Joined(server)));
            }
            let (missing, is_gone) = absences.entry(server).or_default();
            *missing = if frame.get(server).is_some() { 0 } else { *missing + 1 };
            if *missing >= SILENT_FRAMES && !*is_gone && !frame.is_up(server) {
                *is_gone = true;
                events.push((frames[number + 1 - *missing].at, Event::Gone(server)));
            } else if *missing == 0 && std::mem::take(is_gone) {
                events.push((frame.at, Event::Back(server)));
            }
        }
        if let Some((server, &Leadership { term, .. })) = frame.leader()
            && known_term < Some(term)
            && known_term.replace(term).is_some()
        {
            events.push((frame.at, Event::Leads { server, term }));
        }
    }
    // A failure is noticed later than the election that it causes.
    events.sort_by_key(|(at, event)| (*at, !matches!(event, Event::Gone(_))));
    events
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Frames of three healthy servers, of which the first leads. `change` gets their numbers.
    pub(crate) fn frames(count: u32, change: impl Fn(u32, &mut Frame)) -> Vec<Arc<Frame>> {
        let start = Instant::now();
        let sample = |server| Sample {
            server,
            address: format!("10.0.0.{server}:7001"),
            platform: Platform::Systemd,
            fsync_us: Some(900),
            disk_free_bytes: 50 << 30,
            disk_size_bytes: 100 << 30,
            store_bytes: 128 << 20,
            leadership: (server == 1).then(|| Leadership { term: 1, ..Leadership::default() }),
            ..Sample::default()
        };
        let frame = |number| {
            let members = (1..=3).map(|server| (server, Some(sample(server)))).collect();
            let mut frame = Frame { at: start + SAMPLE_INTERVAL * number, members };
            change(number, &mut frame);
            Arc::new(frame)
        };
        (0..count).map(frame).collect()
    }

    pub(crate) fn sample(frame: &mut Frame, server: u64) -> &mut Sample {
        frame.members.get_mut(&server).unwrap().as_mut().unwrap()
    }

    #[test]
    fn a_failover_has_three_events_and_a_late_sample_none() {
        let frames = frames(20, |number, frame| {
            if number >= 6 {
                sample(frame, 1).leadership = None;
                sample(frame, 2).leadership = Some(Leadership { term: 2, ..Leadership::default() });
            }
            match number {
                5..10 => drop(frame.members.insert(1, None)),
                15 => drop(frame.members.insert(3, None)),
                _ => {}
            }
        });
        let expected = [(5, Event::Gone(1)), (6, Event::Leads { server: 2, term: 2 }), (10, Event::Back(1))];
        assert_eq!(events(&frames), expected.map(|(number, event)| (frames[number].at, event)));
    }

    #[test]
    fn the_history_covers_fifteen_minutes() {
        let history = History::default();
        frames(1_000, |_, _| {}).iter().for_each(|frame| history.add(Frame::clone(frame)));
        assert_eq!(history.frames().len(), FRAMES_MAX);
    }
}
