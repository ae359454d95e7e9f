//! Gray faults: a server runs and sends heartbeats, but some of its work hangs or is slow.

use pontoon_swarm::Rng;

use super::{Hangs, World};
use crate::{cluster::Server, time::MS, trace::trace};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GrayFault {
    pub server: Server,
    pub symptom: Symptom,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Symptom {
    /// Some of the server's connections have a defect.
    Network(Scope, Defect),
    /// The process runs only at the start of each period, as under a CPU quota.
    SlowCpu {
        running_us: u64,
        period_us: u64,
    },
    /// Each sync of the log takes longer.
    SlowLog {
        by_us: u64,
    },
    /// Each read of a key, and each batch of applied entries, takes longer.
    SlowState {
        by_us: u64,
    },
    /// The next entry of at least `bytes` takes longer to execute, as a long script does.
    SlowWrite {
        bytes: usize,
        by_us: u64,
    },
    HangingDisk(Hangs),
}

/// The connections of a server that a [`Defect`] affects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Scope {
    /// The other end, or `None` for any.
    pub peer: Option<Host>,
    pub channels: &'static [Channel],
    pub direction: Direction,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Host {
    Server(Server),
    Proxy,
}

/// A kind of connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Channel {
    /// Entries, probes and snapshots.
    Bulk,
    /// Heartbeats, votes and responses.
    Urgent,
    Proxy,
}

/// The direction of the affected bytes, as the degraded server sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Direction {
    Incoming,
    Outgoing,
    Both,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Defect {
    /// All packets get lost, as at a firewall.
    Blocked,
    /// Larger packets get lost, as with a wrong MTU.
    LosesAbove {
        bytes: u64,
    },
    /// Random packets get lost.
    Lossy {
        percent: u64,
    },
    /// The bandwidth to or from each other host is limited.
    Thin {
        mbit_per_s: u64,
    },
    Delayed {
        by_us: u64,
    },
}

/// The path that a connection's bytes take in one direction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Path {
    pub(super) from: Host,
    pub(super) to: Host,
    pub(super) channel: Channel,
}

/// The active faults.
#[derive(Debug, Default)]
pub(super) struct GrayFaults(Vec<GrayFault>);

impl Symptom {
    /// Draws any symptom. `other` is the server at the other end, if only one link is affected.
    pub fn draw(other: Server, rng: &mut Rng) -> Symptom {
        let by_us =
            *rng.pick(&[5 * MS, 30 * MS, 100 * MS, 200 * MS, 500 * MS, 700 * MS, 900 * MS, 1_200 * MS]);
        match rng.below(16) {
            0 => Symptom::SlowCpu {
                running_us: *rng.pick(&[MS, 10 * MS]),
                period_us: *rng.pick(&[20 * MS, 100 * MS, 250 * MS, 350 * MS, 500 * MS, 700 * MS]),
            },
            1 => Symptom::SlowLog { by_us },
            2 => Symptom::SlowState { by_us },
            3..6 => Symptom::HangingDisk(*rng.pick(&[Hangs::LOG, Hangs::READS, Hangs::STATE, Hangs::ALL])),
            _ => Symptom::Network(Scope::draw(other, rng), Defect::draw(rng)),
        }
    }
}

impl Scope {
    /// All connections of a server.
    pub const ALL: Scope = Scope {
        peer: None,
        channels: &[Channel::Bulk, Channel::Urgent, Channel::Proxy],
        direction: Direction::Both,
    };

    /// A server's connections to other servers.
    pub const PEERS: Scope = Scope { channels: &[Channel::Bulk, Channel::Urgent], ..Scope::ALL };

    fn draw(other: Server, rng: &mut Rng) -> Scope {
        let (all, peers) = (Scope::ALL.channels, Scope::PEERS.channels);
        let channels =
            *rng.pick(&[all, all, peers, peers, &[Channel::Bulk], &[Channel::Urgent], &[Channel::Proxy]]);
        Scope {
            peer: (!channels.contains(&Channel::Proxy) && rng.chance(0.4)).then_some(Host::Server(other)),
            channels,
            direction: *rng.pick(&[Direction::Incoming, Direction::Outgoing, Direction::Both]),
        }
    }

    fn covers(self, server: Server, path: Path) -> bool {
        let joins = |own, other| own == Host::Server(server) && self.peer.is_none_or(|peer| peer == other);
        let is_outgoing = self.direction != Direction::Incoming && joins(path.from, path.to);
        let is_incoming = self.direction != Direction::Outgoing && joins(path.to, path.from);
        self.channels.contains(&path.channel) && (is_outgoing || is_incoming)
    }
}

impl Defect {
    fn draw(rng: &mut Rng) -> Defect {
        match rng.below(7) {
            0 | 1 => Defect::Blocked,
            2 | 3 => Defect::LosesAbove { bytes: *rng.pick(&[1_200, 1_400, 8_900]) },
            4 => Defect::Lossy { percent: *rng.pick(&[1, 10, 30]) },
            5 => Defect::Thin { mbit_per_s: *rng.pick(&[1, 4, 20]) },
            _ => Defect::Delayed { by_us: *rng.pick(&[5 * MS, 20 * MS, 50 * MS, 150 * MS, 400 * MS]) },
        }
    }
}

impl Path {
    pub(super) fn between(from: Server, to: Server, channel: Channel) -> Path {
        Path { from: Host::Server(from), to: Host::Server(to), channel }
    }
}

impl GrayFaults {
    pub(super) fn affect(&self, path: Path) -> bool {
        self.defects(path).next().is_some()
    }

    /// Draws whether a burst of this many bytes loses a packet.
    pub(super) fn lose(&self, path: Path, size: u64, rng: &mut Rng) -> bool {
        self.defects(path).any(|defect| match defect {
            Defect::Blocked => true,
            Defect::LosesAbove { bytes } => size > bytes,
            Defect::Lossy { percent } => rng.below(100) < percent,
            Defect::Thin { .. } | Defect::Delayed { .. } => false,
        })
    }

    /// The time for which this many bytes occupy a link.
    pub(super) fn transmission_us(&self, path: Path, bytes: u64) -> u64 {
        let time = |defect| if let Defect::Thin { mbit_per_s } = defect { bytes * 8 / mbit_per_s } else { 0 };
        self.defects(path).map(time).max().unwrap_or(0)
    }

    pub(super) fn network_delay_us(&self, path: Path) -> u64 {
        self.defects(path).map(|defect| if let Defect::Delayed { by_us } = defect { by_us } else { 0 }).sum()
    }

    pub(super) fn log_delay_us(&self, server: Server) -> u64 {
        self.symptoms(server).map(|own| if let Symptom::SlowLog { by_us } = own { by_us } else { 0 }).sum()
    }

    pub(super) fn state_delay_us(&self, server: Server) -> u64 {
        self.symptoms(server).map(|own| if let Symptom::SlowState { by_us } = own { by_us } else { 0 }).sum()
    }

    /// Ends a server's [`Symptom::SlowWrite`] if an entry of this size triggers it. Returns its
    /// delay.
    pub(super) fn take_slow_write_us(&mut self, server: Server, entry_bytes: usize) -> Option<u64> {
        let (at, by_us) = self.0.iter().enumerate().find_map(|(at, fault)| match fault.symptom {
            Symptom::SlowWrite { bytes, by_us } if fault.server == server && entry_bytes >= bytes => {
                Some((at, by_us))
            }
            _ => None,
        })?;
        self.0.remove(at);
        Some(by_us)
    }

    /// The time until a server gets a CPU again, if it has none now.
    pub(super) fn cpu_wait_us(&self, server: Server, now: u64) -> Option<u64> {
        self.symptoms(server).find_map(|symptom| {
            let Symptom::SlowCpu { running_us, period_us } = symptom else { return None };
            // The periods of different machines begin at different times.
            let elapsed = (now + server as u64 * 37 * MS) % period_us;
            (elapsed >= running_us).then_some(period_us - elapsed)
        })
    }

    fn symptoms(&self, server: Server) -> impl Iterator<Item = Symptom> {
        self.0.iter().filter(move |fault| fault.server == server).map(|fault| fault.symptom)
    }

    fn defects(&self, path: Path) -> impl Iterator<Item = Defect> {
        self.0.iter().filter_map(move |fault| match fault.symptom {
            Symptom::Network(scope, defect) if scope.covers(fault.server, path) => Some(defect),
            _ => None,
        })
    }
}

impl World {
    /// Injects a fault, until [`heal`](crate::cluster::Cluster::heal).
    pub fn begin_gray_fault(&mut self, fault: GrayFault) {
        trace!(self, "a gray fault begins (from 0): {fault:?}");
        if let Symptom::HangingDisk(hangs) = fault.symptom {
            self.hang_disk(fault.server, hangs);
        }
        self.gray_faults.0.push(fault);
    }

    pub fn gray_faults(&self) -> &[GrayFault] {
        &self.gray_faults.0
    }

    pub(super) fn end_gray_fault(&mut self, fault: GrayFault) {
        trace!(self, "a gray fault ends (from 0): {fault:?}");
        self.gray_faults.0.retain(|other| *other != fault);
        if let Symptom::HangingDisk(_) = fault.symptom {
            self.release_disk(fault.server);
            self.boot(fault.server);
        }
    }
}
