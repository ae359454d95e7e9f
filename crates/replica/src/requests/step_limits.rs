//! Chooses the step limits of this server's proposals, so that writes which keep failing take only
//! a small share of the time. `docs/internals/design/budgets.md` states the guarantees.
//!
//! A costly failure starts a *cooldown* in proportion to its steps, during which the sender has a
//! lower limit. Every write is still tried, because requests that look alike can differ in cost by
//! any factor. A throttled write may be valid, so only real failures keep the throttling going.

use std::{
    cmp::Ordering,
    collections::BTreeMap,
    hash::{DefaultHasher, Hash, Hasher},
};

use pontoon_kv::{
    Command, CostlyFailure, Database, FailureCause, FeatureLevel, Limits, Principal, registry::RUNS_SCRIPT,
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
    /// The number of connections that are [`History::Failing`].
    failing: u64,
}

#[derive(Clone, Copy, Default)]
struct KindFailures {
    /// The end of the cooldown for the reduced attempts of new connections.
    cooldown_until: u64,
    /// Whether a write of this kind has failed by itself, rather than being throttled.
    is_at_fault: bool,
}

/// The limit under which a write has failed, judging by the steps that it took.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Attempt {
    /// The write took more steps than the reduced limit allows.
    Full,
    /// The write used up the reduced limit.
    Reduced,
    /// The write took fewer steps, because it had the minimal limit or failed early by itself.
    Minimal,
}

/// A connection's recent failures.
///
/// Invariant: only a [`History::Failing`] connection is demoted or has its own cooldown.
#[derive(Clone, Copy)]
struct Connection {
    history: History,
    standing: Standing,
    cooldown: Cooldown,
    /// Whether one of its writes has failed by itself, rather than being throttled.
    is_at_fault: bool,
    /// The time at which the connection gets its latest error.
    failed_at: u64,
}

/// How often a connection has failed recently.
#[derive(Clone, Copy, PartialEq, Eq)]
enum History {
    Clean,
    FailedOnce,
    /// The connection has failed at least twice, so each failure can start a cooldown.
    Failing,
}

/// Decides when a connection gets the minimal limit.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Standing {
    /// The connection shares the reduced attempts of each [`Kind`] with all other new connections.
    New,
    /// The reduced limit hasn't helped this connection, so it has its own time at the minimal one.
    Demoted { minimal_until: u64 },
}

/// Decides when a connection gets the reduced limit instead of the full budget.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Cooldown {
    /// The connection follows its user's cooldown, and its failed full attempts extend that.
    Shared,
    /// A connection that is at fault now ignores its user's cooldown. Otherwise a tight loop would
    /// take all of its user's full attempts.
    Own { reduced_until: u64 },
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
        let is_failing = |connection: &&Connection| connection.history == History::Failing;
        self.failing = self.connections.values().filter(is_failing).count() as u64;
    }

    /// Returns the step limit of a write that is proposed now, or `None` for the full budget.
    #[inline]
    pub(crate) fn choose(&self, sender: Sender, command: &Command, now: u64) -> Option<u32> {
        if self.users.is_empty() && self.connections.is_empty() || !command.may_be_throttled() {
            return None;
        }
        let connection = self.connection(sender.connection, now);
        // The first full budget of a user's cooldown is free, so a single mistake has no effect.
        let cooldown_until = self.users.get(&(sender.user, database_of(command))).copied().unwrap_or(0);
        let user_reduced_until = cooldown_until.saturating_sub(self.cooldown(self.full(), self.servers));
        if user_reduced_until <= now && !connection.is_at_fault {
            return None;
        }
        let reduced_until = match connection.cooldown {
            Cooldown::Shared => user_reduced_until,
            Cooldown::Own { reduced_until } => reduced_until,
        };
        match connection.standing {
            Standing::Demoted { minimal_until } if now < minimal_until => Some(self.minimal(command)),
            // Only a full attempt can show that the kind is at fault.
            Standing::New if let Some(kind) = self.exhausted(sender, command, now) => {
                kind.is_at_fault.then(|| self.minimal(command))
            }
            _ => (now < reduced_until).then_some(self.reduced() as u32),
        }
    }

    /// Records the failure of a write, and returns the time at which its client may get the error.
    pub(crate) fn on_failure(&mut self, write: Origin, failure: CostlyFailure, now: u64) -> u64 {
        let CostlyFailure { steps, cause, .. } = failure;
        if !self.limits.level.rules().step_limits {
            return now;
        }
        let is_throttled = cause == FailureCause::Throttled;
        let mut connection = self.connection(write.connection, now);
        match self.attempt(steps) {
            Attempt::Full => {
                self.kinds.entry(write.kind).or_default().is_at_fault = true;
                if !connection.is_at_fault || connection.cooldown == Cooldown::Shared {
                    self.charge_user(write, steps, now);
                }
            }
            Attempt::Reduced if connection.standing == Standing::New => self.charge_kind(write, steps, now),
            Attempt::Reduced | Attempt::Minimal => {}
        }
        match connection.history {
            History::Clean => connection.history = History::FailedOnce,
            History::FailedOnce => {
                connection.history = History::Failing;
                self.failing += 1;
                self.start_cooldown(&mut connection, steps, is_throttled, now);
            }
            History::Failing => self.start_cooldown(&mut connection, steps, is_throttled, now),
        }
        if is_throttled {
            // The delay counts from the previous error, so it slows only a tight loop.
            let paced = connection.failed_at + self.cooldown(steps, self.known_senders());
            connection.failed_at = paced.min(write.arrived_at + self.longest_delay(write)).max(now);
        } else {
            connection.failed_at = now;
            connection.is_at_fault = true;
        }
        self.remember(write.connection, connection);
        connection.failed_at
    }

    /// Returns a connection's record, which is clean if it has had no recent failure.
    fn connection(&self, id: u32, now: u64) -> Connection {
        self.connections.get(&id).copied().unwrap_or(Connection {
            history: History::Clean,
            standing: Standing::New,
            cooldown: Cooldown::Shared,
            is_at_fault: false,
            failed_at: now,
        })
    }

    fn remember(&mut self, id: u32, connection: Connection) {
        if self.connections.len() == CONNECTIONS_MAX
            && !self.connections.contains_key(&id)
            && let Some((&oldest, _)) = self.connections.iter().min_by_key(|(_, other)| other.failed_at)
        {
            self.connections.remove(&oldest);
        }
        self.connections.insert(id, connection);
    }

    fn attempt(&self, steps: u64) -> Attempt {
        match steps.cmp(&self.reduced()) {
            Ordering::Greater => Attempt::Full,
            Ordering::Equal => Attempt::Reduced,
            Ordering::Less => Attempt::Minimal,
        }
    }

    /// Returns a kind's failures, if new connections have used up its reduced attempts.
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
        let added = self.cooldown(steps, self.servers);
        let full = self.cooldown(self.full(), self.servers);
        let cooldown_until = self.users.entry((write.kind.user, write.kind.database)).or_default();
        *cooldown_until = (now.max(*cooldown_until) + added).min(now + 2 * full);
    }

    fn charge_kind(&mut self, write: Origin, steps: u64, now: u64) {
        let added = self.kind_cooldown(steps);
        let kind = self.kinds.entry(write.kind).or_default();
        kind.cooldown_until = now.max(kind.cooldown_until) + added;
    }

    /// Takes away the limit under which a connection has failed. Failures under lower limits don't
    /// lengthen that cooldown, so retrying never postpones the next full attempt.
    fn start_cooldown(&self, connection: &mut Connection, steps: u64, is_throttled: bool, now: u64) {
        let end_for = |steps| now + self.cooldown(steps, self.failing_senders());
        match self.attempt(steps) {
            Attempt::Full => connection.cooldown = Cooldown::Own { reduced_until: end_for(steps) },
            Attempt::Reduced => {
                connection.standing = Standing::Demoted { minimal_until: end_for(steps) };
                if is_throttled && connection.cooldown == Cooldown::Shared {
                    connection.cooldown = Cooldown::Own { reduced_until: end_for(self.full()) };
                }
            }
            Attempt::Minimal if is_throttled => {}
            Attempt::Minimal => connection.standing = Standing::Demoted { minimal_until: end_for(steps) },
        }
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

    pub(crate) fn user(&self) -> Principal {
        self.kind.user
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
