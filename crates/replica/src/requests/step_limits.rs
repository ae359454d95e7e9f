//! Chooses the step limits of this server's proposals, so that writes which keep failing take only
//! a small share of the time. `docs/design/budgets.md` states the guarantees.
//!
//! A costly failure starts a *cooldown* in proportion to its steps, during which the sender has a
//! lower limit. Every write is still tried, because requests that look alike can differ in cost by
//! any factor. A throttled write may be valid, so only real failures keep the throttling going.

use std::{
    collections::BTreeMap,
    hash::{DefaultHasher, Hash, Hasher},
};

use pontoon_kv::{
    Command, Database, FeatureLevel, Limits, Principal, Waste, WasteCause, registry::RUNS_SCRIPT,
};

use crate::{Config, Sender};

/// The *reduced* limit is this fraction of `write-steps-max`.
const REDUCED_DIVISOR: u64 = 16;
/// The *minimal* limit divides this many steps among the known connections, within these bounds.
const MINIMAL_STEPS_TOTAL: u64 = 48 << 10;
const MINIMAL_STEPS_MIN: u64 = 1 << 10;
const MINIMAL_STEPS_MAX: u64 = 1 << 12;
/// The minimal limit grows by a step for this many bytes of the request.
const BYTES_PER_STEP: u64 = 8;
/// New connections may spend this many steps, or a budget if that is more, on failed writes of one
/// [`Kind`].
const NEW_CONNECTION_STEPS: u64 = 1 << 22;
/// A connection's failures are forgotten once it has had none for this long.
const MEMORY_MS: u64 = 120_000;
/// The longest delay of an error, counted from the write's arrival.
const DELAY_MS_MAX: u64 = 1_500;
/// A proxy suspects a server after 0.5 to 1.8 s without an answer, depending on its timeout. So a
/// write in a session waits longer than this only if many connections are failing.
const SESSION_DELAY_MS: u64 = 400;
const SESSION_DELAY_MS_PER_CONNECTION: u64 = 15;
/// Maximum number of remembered connections. The one with the oldest failure makes room.
const CONNECTIONS_MAX: usize = 4_096;

/// The recent failures of this server's clients. All times are in ticks.
pub(crate) struct StepLimits {
    cooldown_factor: u64,
    tick_ms: u64,
    delay_max: u64,
    limits: Limits,
    /// Each server knows only its own clients, so it tolerates an equal part of the failures.
    servers: u64,
    /// The end of each user's cooldown in a database.
    users: BTreeMap<(Principal, Database), u64>,
    /// Without this bound, many pollers would cause timeouts, reconnect, and count as new again.
    kinds: BTreeMap<Kind, KindFailures>,
    connections: BTreeMap<u32, Connection>,
    /// The number of connections that have [`Cooldowns`].
    failing: u64,
}

#[derive(Clone, Copy, Default)]
struct KindFailures {
    /// The end of the cooldown for the reduced attempts of new connections.
    cooldown_until: u64,
    /// Whether a write of this kind has failed by itself, rather than being throttled.
    is_at_fault: bool,
}

#[derive(Clone, Copy)]
struct Connection {
    /// Whether one of its writes has failed by itself, rather than being throttled.
    is_at_fault: bool,
    /// The time at which the connection gets its latest error.
    failed_at: u64,
    /// Set from the second failure on, which makes the connection *failing*.
    cooldowns: Option<Cooldowns>,
}

#[derive(Clone, Copy, Default)]
struct Cooldowns {
    /// A connection counts as *new* until this is set.
    minimal_until: Option<u64>,
    /// Once this is set, a connection that is at fault ignores its user's cooldowns. Otherwise a tight
    /// loop would take all of its user's full attempts.
    reduced_until: Option<u64>,
}

impl StepLimits {
    pub(crate) fn new(config: &Config) -> StepLimits {
        let tick_ms = config.tick_ms.max(1);
        StepLimits {
            cooldown_factor: config.cooldown_factor,
            tick_ms,
            delay_max: (DELAY_MS_MAX / tick_ms).min(config.request_timeout_ticks / 2),
            limits: Limits { level: FeatureLevel::FIRST, ..config.limits },
            servers: 1,
            users: BTreeMap::new(),
            kinds: BTreeMap::new(),
            connections: BTreeMap::new(),
            failing: 0,
        }
    }

    /// Forgets all failures if a setting has changed, because the writes may succeed now.
    pub(crate) fn configure(&mut self, limits: &Limits, servers: usize) {
        self.servers = servers.max(1) as u64;
        if self.limits != *limits {
            self.limits = *limits;
            self.users.clear();
            self.kinds.clear();
            self.connections.clear();
            self.failing = 0;
        }
    }

    pub(crate) fn on_tick(&mut self, now: u64) {
        self.users.retain(|_, cooldown_until| now < *cooldown_until);
        self.kinds.retain(|kind, failures| {
            now < failures.cooldown_until
                || failures.is_at_fault && self.users.contains_key(&(kind.user, kind.database))
        });
        self.connections.retain(|_, connection| now < connection.failed_at + MEMORY_MS / self.tick_ms);
        self.failing =
            self.connections.values().filter(|connection| connection.cooldowns.is_some()).count() as u64;
    }

    /// Returns the step limit of a write that is proposed now, or `None` for the full budget.
    #[inline]
    pub(crate) fn choose(&self, sender: Sender, command: &Command, now: u64) -> Option<u32> {
        if self.users.is_empty() && self.connections.is_empty() || !command.may_be_throttled() {
            return None;
        }
        let connection = self.connections.get(&sender.connection);
        // The first full budget of a user's cooldown is free, so a single mistake has no effect.
        let cooldown_until = self.users.get(&(sender.user, database_of(command))).copied().unwrap_or(0);
        let user_reduced_until = cooldown_until.saturating_sub(self.cooldown(self.full(), self.servers));
        if user_reduced_until <= now && connection.is_none_or(|connection| !connection.is_at_fault) {
            return None;
        }
        let cooldowns = connection.and_then(|connection| connection.cooldowns).unwrap_or_default();
        match cooldowns.minimal_until {
            Some(until) if now < until => Some(self.minimal(command)),
            // Only a full attempt can show that the kind is at fault.
            None if let Some(kind) = self.exhausted(sender, command, now) => {
                kind.is_at_fault.then(|| self.minimal(command))
            }
            _ => {
                (now < cooldowns.reduced_until.unwrap_or(user_reduced_until)).then_some(self.reduced() as u32)
            }
        }
    }

    /// Records the failure of a write, and returns the time at which its client may get the error.
    pub(crate) fn on_failure(&mut self, write: Origin, Waste { steps, cause, .. }: Waste, now: u64) -> u64 {
        if self.limits.level == FeatureLevel::FIRST {
            return now;
        }
        let earlier = self.connections.get(&write.connection).copied();
        let cooldowns = earlier.and_then(|earlier| earlier.cooldowns);
        let was_at_fault = earlier.is_some_and(|earlier| earlier.is_at_fault);
        if steps > self.reduced() {
            self.kinds.entry(write.kind).or_default().is_at_fault = true;
            if !was_at_fault || cooldowns.is_none_or(|cooldowns| cooldowns.reduced_until.is_none()) {
                self.charge_user(write, steps, now);
            }
        }
        if steps == self.reduced() && cooldowns.is_none_or(|cooldowns| cooldowns.minimal_until.is_none()) {
            let added = self.kind_cooldown(steps);
            let kind = self.kinds.entry(write.kind).or_default();
            kind.cooldown_until = now.max(kind.cooldown_until) + added;
        }
        self.failing += u64::from(earlier.is_some() && cooldowns.is_none());
        let cooldowns =
            earlier.is_some().then(|| self.extend(cooldowns.unwrap_or_default(), steps, cause, now));
        // The delay counts from the previous error, so it slows only a tight loop.
        let paced =
            earlier.map_or(now, |earlier| earlier.failed_at) + self.cooldown(steps, self.known_senders());
        let failed_at = match cause {
            WasteCause::Throttled => paced.min(write.arrived_at + self.longest_delay(write)).max(now),
            WasteCause::Failed(_) => now,
        };
        if earlier.is_none()
            && self.connections.len() == CONNECTIONS_MAX
            && let Some((&oldest, _)) = self.connections.iter().min_by_key(|(_, other)| other.failed_at)
        {
            self.connections.remove(&oldest);
        }
        let is_at_fault = was_at_fault || cause != WasteCause::Throttled;
        self.connections.insert(write.connection, Connection { is_at_fault, failed_at, cooldowns });
        failed_at
    }

    /// Returns the failures of a write's kind, if new connections have used up its reduced attempts.
    fn exhausted(&self, sender: Sender, command: &Command, now: u64) -> Option<&KindFailures> {
        let limit = now + self.kind_cooldown(NEW_CONNECTION_STEPS.max(self.full()));
        self.kinds.get(&Kind::of(sender, command)).filter(|kind| kind.cooldown_until > limit)
    }

    /// A kind's cooldown is half as long as others, because it can affect innocent connections.
    fn kind_cooldown(&self, steps: u64) -> u64 {
        self.cooldown(steps / 2, self.servers)
    }

    fn longest_delay(&self, write: Origin) -> u64 {
        let session_ms = SESSION_DELAY_MS.max(SESSION_DELAY_MS_PER_CONNECTION * self.known_senders());
        if write.has_session { self.delay_max.min(session_ms / self.tick_ms) } else { self.delay_max }
    }

    fn charge_user(&mut self, write: Origin, steps: u64, now: u64) {
        let [added, full] = [steps, self.full()].map(|steps| self.cooldown(steps, self.servers));
        let cooldown_until = self.users.entry((write.kind.user, write.kind.database)).or_default();
        *cooldown_until = (now.max(*cooldown_until) + added).min(now + 2 * full);
    }

    /// Takes away the limit under which a connection has failed. Failures under lower limits don't
    /// lengthen that cooldown, so retrying never postpones the next full attempt.
    fn extend(&self, mut cooldowns: Cooldowns, steps: u64, cause: WasteCause, now: u64) -> Cooldowns {
        let ticks = self.cooldown(steps, self.failing_senders());
        if steps > self.reduced() {
            cooldowns.reduced_until = Some(now + ticks);
        } else if steps == self.reduced() || cause != WasteCause::Throttled {
            cooldowns.minimal_until = Some(now + ticks);
        }
        if cause == WasteCause::Throttled && steps == self.reduced() {
            cooldowns.reduced_until.get_or_insert(now + self.cooldown(self.full(), self.failing_senders()));
        }
        cooldowns
    }

    /// Returns the length of the cooldown for these steps, for one of `senders` equal senders.
    fn cooldown(&self, steps: u64, senders: u64) -> u64 {
        (steps * self.cooldown_factor * senders).div_ceil(1_000 * self.tick_ms)
    }

    /// Estimates the number of failing connections in the whole cluster.
    fn failing_senders(&self) -> u64 {
        self.servers * self.failing.max(1)
    }

    /// Like `failing_senders`, but also counts the connections that have failed only once.
    fn known_senders(&self) -> u64 {
        self.servers * self.connections.len().max(1) as u64
    }

    fn full(&self) -> u64 {
        self.limits.write_steps_max.into()
    }

    fn reduced(&self) -> u64 {
        self.full() / REDUCED_DIVISOR
    }

    fn minimal(&self, command: &Command) -> u32 {
        let share = (MINIMAL_STEPS_TOTAL / self.known_senders()).clamp(MINIMAL_STEPS_MIN, MINIMAL_STEPS_MAX);
        (share + command.bytes() / BYTES_PER_STEP).min(self.reduced() / 2) as u32
    }
}

/// Where and when a write was sent.
#[derive(Clone, Copy)]
pub(crate) struct Origin {
    connection: u32,
    kind: Kind,
    has_session: bool,
    arrived_at: u64,
}

impl Origin {
    /// Returns `None` for an exempt command, whose failures don't count either.
    pub(crate) fn of(
        sender: Sender,
        command: &Command,
        has_session: bool,
        arrived_at: u64,
    ) -> Option<Origin> {
        command.may_be_throttled().then(|| Origin {
            connection: sender.connection,
            kind: Kind::of(sender, command),
            has_session,
            arrived_at,
        })
    }
}

/// One user's calls of one script or command in one database.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Kind {
    user: Principal,
    database: Database,
    name_hash: u64,
}

impl Kind {
    /// A transaction is named after its first script, or else its first command.
    fn of(sender: Sender, command: &Command) -> Kind {
        let mut hasher = DefaultHasher::new();
        match command.parts().iter().find(|part| part.spec().has(RUNS_SCRIPT)) {
            Some(script) => script.args().first().hash(&mut hasher),
            None => command.parts().first().map(Command::name).hash(&mut hasher),
        }
        Kind { user: sender.user, database: database_of(command), name_hash: hasher.finish() }
    }
}

/// A transaction counts toward the database of its first command.
fn database_of(command: &Command) -> Database {
    command.parts().first().unwrap_or(command).database()
}
