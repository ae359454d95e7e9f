//! The shape of a run: everything about its requests that stays the same from start to end.

use std::fmt;

use pontoon_kv::{
    ClusterMode, Database, FeatureLevel, Levels, Limits, Quota, SIZE_THRESHOLDS,
    layout::{CHUNK_BYTES, USER_KEY_PREFIX_BYTES},
};
use pontoon_resp::cluster::{Pins, Slot};

use crate::{Rng, Syntax};

/// Families whose commands work on keys of one type. The others work on any key.
const TYPES: [&str; 9] =
    ["strings", "bits", "hashes", "lists", "sets", "sorted sets", "geo", "hyperloglogs", "streams"];

/// Families with most of the code, and most of the thresholds.
const COLLECTIONS: [&str; 5] = ["hashes", "lists", "sets", "sorted sets", "streams"];

/// The family that only `tests/work.rs` uses.
const SEARCH: &str = "search";
/// The family of documents has keys of its own, too. A plain `redis-server` lacks it.
const JSON: &str = "json";
/// Like [`JSON`], and it needs feature level 3.
const BLOOM: &str = "bloom filters";

const KEY_PREFIX_BYTES: u64 = USER_KEY_PREFIX_BYTES as u64;

/// The receiver of the requests, which determines the commands that a run may use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Target {
    /// A state machine whose clock the test controls: all commands on data.
    Machine,
    /// Two servers whose replies are compared: also commands about the connection, and no commands
    /// with random replies.
    Redis,
    /// A cluster that has other clients, too: only commands whose replies depend on nothing but the
    /// keys that they name.
    Simulator,
    /// A real server: a few keys and members with sizes up to its limits, and just above them. No
    /// key expires during a run.
    Server,
    /// A state machine with low limits, for the short runs of a fuzzer: every command on data, on a
    /// few keys, and often with hostile arguments.
    Fuzzer,
}

/// Parameters of a run. Shares are probabilities from 0 to 1.
#[derive(Debug, Clone)]
pub struct Shape {
    pub seed: u64,
    pub target: Target,
    pub commands: Commands,
    /// Families in [`Shape::commands`] that have keys of their own.
    pub(crate) types: Vec<&'static str>,
    /// Whether all families use the same keys, so that commands meet values of other types.
    pub(crate) mixes_types: bool,
    pub(crate) databases: u64,
    pub(crate) keys: u64,
    pub(crate) key_sizes: Sizes,
    /// Number of different `{tags}` in the keys. 0: most keys have none.
    pub(crate) tags: u64,
    /// Share of requests after which the shard loses slots.
    pub(crate) splits: f64,
    pub(crate) pins: Pins,
    /// The prefix of all keys: empty, or a `{tag}` that puts them into one slot.
    pub key_prefix: String,
    /// Number of different members, fields or elements.
    pub(crate) members: u64,
    pub(crate) member_sizes: Sizes,
    /// Number of bytes at the start of a member that all members share, if they are long enough.
    pub(crate) member_prefix_bytes: usize,
    pub(crate) value_sizes: Sizes,
    /// Number of different scores.
    pub(crate) scores: u64,
    /// Maximum number of times that a `{...}` is repeated.
    pub(crate) repeats_max: u64,
    /// Share of removed members that never come back. A new member of another length replaces each.
    pub(crate) renewals: f64,
    /// Share of removals and lookups that name a member which is never added.
    pub(crate) misses: f64,
    /// Share of arguments that are special values, such as an empty string or the largest integer.
    pub(crate) special: f64,
    /// Share of requests with a wrong argument, one too many, or one too few.
    pub(crate) malformed: f64,
    /// Share of requests that are transactions, and the same share are scripts.
    pub(crate) programs: f64,
    pub limits: Limits,
    /// Maximum time between two log entries, in ms.
    pub(crate) pause_ms_max: u64,
    pub(crate) requests_max: u64,
    /// Maximum number of log entries that a second replica applies at once.
    pub batch_entries_max: u64,
}

/// The commands of a run. A command that occurs several times is drawn more often.
#[derive(Clone)]
pub struct Commands(pub Vec<&'static Syntax>);

/// Ranges of lengths in bytes, inclusive. Each range is drawn equally often.
#[derive(Debug, Clone)]
pub(crate) struct Sizes(Vec<(u64, u64)>);

impl Shape {
    /// Draws a shape. The same seed and target give the same shape.
    pub fn draw(seed: u64, target: Target) -> Shape {
        let rng = &mut Rng::new(seed);
        let wide = Shape::wide(seed, target, rng);
        let mut shape = match target {
            // Only a bare state machine is fast enough for the long runs of a narrow shape.
            Target::Machine if rng.chance(0.6) => wide.narrow(rng),
            Target::Machine => wide.with_slots(rng).with_quotas(rng).with_expiry_streams(rng),
            Target::Server => wide.heavy(rng),
            Target::Fuzzer => wide.hostile(rng),
            _ => wide,
        };
        if shape.level() == FeatureLevel::FIRST {
            shape.commands.0.retain(|syntax| !syntax.has_mark('2'));
        }
        shape
    }

    /// Draws each parameter independently.
    fn wide(seed: u64, target: Target, rng: &mut Rng) -> Shape {
        let mut types = [&TYPES[..], &COLLECTIONS, &COLLECTIONS].concat();
        rng.shuffle(&mut types);
        types.truncate(*rng.pick(&[1, 1, 1, 2, 3, 19]));
        if target != Target::Redis && seed % 7 == 3 {
            types[0] = JSON;
        } else if target != Target::Redis && seed % 11 == 5 && level_of(seed, target).rules().bloom_filters {
            types[0] = BLOOM;
        }
        types.sort_unstable();
        types.dedup();
        let key_sizes = match rng.below(40) {
            0 if target == Target::Machine => Sizes(vec![
                (0, 0),
                around(KEY_PREFIX_BYTES, 40),
                around(KEY_PREFIX_BYTES + CHUNK_BYTES as u64, 2),
            ]),
            1..4 => Sizes(vec![(0, 0), (0, 300)]),
            _ => Sizes(vec![(0, 0)]),
        };
        // The behavior of a HyperLogLog that `SETBIT` has modified is undefined.
        let may_mix = target != Target::Redis || types.len() == 1 || !types.contains(&"hyperloglogs");
        Shape {
            seed,
            target,
            commands: draw_commands(rng, &types, target),
            types,
            mixes_types: rng.chance(0.2) && may_mix,
            databases: *rng.pick(&[1, 1, 1, 3]),
            keys: *rng.pick(&[1, 1, 2, 2, 3, 4, 10, 100]),
            key_sizes,
            tags: 0,
            splits: 0.0,
            pins: Pins::default(),
            key_prefix: String::new(),
            members: draw_count(rng, 11),
            member_sizes: Sizes::draw(rng),
            member_prefix_bytes: [0, 0, *rng.pick(&SIZE_THRESHOLDS) - 2, usize::MAX][rng.below(4) as usize],
            value_sizes: Sizes::draw(rng),
            scores: *rng.pick(&[1, 3, 1_000]),
            repeats_max: *rng.pick(&[1, 1, 3, 3, 10, if target == Target::Simulator { 10 } else { 100 }]),
            renewals: *rng.pick(&[0.0, 0.3, 1.0]),
            misses: *rng.pick(&[0.0, 0.1, 0.5]),
            special: *rng.pick(&[0.0, 0.0, 0.0, 0.1, 1.0]),
            // A missing or wrong argument can make a reply depend on time or chance: `XADD key *`.
            malformed: *rng.pick(&[0.0, 0.0, if target == Target::Simulator { 0.0 } else { 0.06 }]),
            programs: *rng.pick(&[0.0, 0.0, 0.02, 0.2]),
            limits: if target == Target::Machine { draw_limits(rng) } else { Limits::default() },
            pause_ms_max: *rng.pick(&[0, 2, 200, 5_000]),
            requests_max: 2_000,
            batch_entries_max: *rng.pick(&[1, 5, 50, 1_000]),
        }
    }

    /// Draws `cluster-mode`, the pins, and how often the shard splits.
    fn with_slots(mut self, rng: &mut Rng) -> Shape {
        self.limits.cluster_mode = *rng.pick(&[ClusterMode::No, ClusterMode::Yes, ClusterMode::Strict]);
        if self.limits.cluster_mode == ClusterMode::Strict {
            self.keys = self.keys.max(*rng.pick(&[1, 10, 100]));
            self.tags = *rng.pick(&[0, 2, 5]);
            self.splits = *rng.pick(&[0.0, 0.01, 0.03]);
            for database in 0..self.databases as u8 {
                if rng.chance(0.3) {
                    self.pins.set(database, Slot::new(*rng.pick(&[0, 5_000, 11_000, 16_383])));
                }
            }
        }
        self
    }

    /// Sometimes draws size limits that the databases soon reach.
    fn with_quotas(mut self, rng: &mut Rng) -> Shape {
        if rng.chance(0.25) {
            for database in Database::all().take(3) {
                let bytes_max = *rng.pick(&[1, 300, 3_000, 30_000]);
                self.limits.quotas.set(database, Quota { bytes_max, ..Quota::NONE });
            }
        }
        self
    }

    /// Sometimes lets databases record their expired keys, and makes many keys expire.
    fn with_expiry_streams(mut self, rng: &mut Rng) -> Shape {
        // With a lower limit, a short string can be sparse, and the model doesn't know if it is.
        let has_inline_strings = self.limits.value_bytes_max as usize > CHUNK_BYTES;
        if !self.level().includes(FeatureLevel::THIRD) || !has_inline_strings || rng.chance(0.6) {
            return self;
        }
        for database in Database::all().take(rng.within((1, 3)) as usize) {
            self.limits.recording_databases |= 1 << database.number();
            if self.limits.quotas.of(database) == Quota::NONE {
                self.limits.quotas.set(database, Quota { bytes_max: 1 << 30, ..Quota::NONE });
            }
            if self.limits.cluster_mode == ClusterMode::Strict && self.pins.get(database.number()).is_none() {
                self.pins.set(database.number(), Slot::new(11_000));
            }
        }
        let expire = Syntax::all().iter().find(|syntax| syntax.line == "PEXPIRE key soon-ms");
        let times = 1 + self.commands.0.len() / 4;
        self.commands.0.extend(vec![expire.expect("commands.txt has this line"); times]);
        // A third of these times have passed.
        self.commands.0.extend(Syntax::all().iter().filter(|syntax| {
            ["SET key value PXAT time-ms", "PEXPIREAT key time-ms"]
                .iter()
                .any(|line| syntax.line.starts_with(line))
        }));
        self.pause_ms_max = self.pause_ms_max.max(2);
        self
    }

    /// Turns a shape into one collection with a few members that come and go, one at a time. Such a
    /// run crosses the same thresholds thousands of times, which parameters that are drawn one by
    /// one would almost never allow.
    fn narrow(self, rng: &mut Rng) -> Shape {
        let module = [JSON, BLOOM].into_iter().find(|family| self.types.contains(family));
        let family = module.unwrap_or_else(|| *rng.pick(&COLLECTIONS));
        let is_drawn = |syntax: &&Syntax| {
            syntax.family == family && (syntax.has_mark('+') || syntax.has_mark('-') || rng.chance(0.02))
        };
        Shape {
            commands: Commands(Syntax::all().iter().filter(is_drawn).collect()),
            types: vec![family],
            databases: 1,
            keys: 1,
            key_sizes: Sizes(vec![(0, 0)]),
            members: rng.within((3, 8)),
            member_sizes: Sizes(vec![draw_range(rng)]),
            repeats_max: 1,
            renewals: 1.0,
            special: 0.0,
            programs: 0.0,
            requests_max: 6_000,
            ..self
        }
    }

    /// Turns a shape into a few keys and members of any size that a server permits.
    fn heavy(self, rng: &mut Rng) -> Shape {
        let limits = Limits {
            write_steps_max: *rng.pick(&[1 << 17, 1 << 20, Limits::DEFAULT.write_steps_max]),
            write_memory_max: *rng.pick(&[16 << 20, 64 << 20, Limits::DEFAULT.write_memory_max]),
            ..Limits::DEFAULT
        };
        let mut sizes = |max: u32| {
            let mut range = |_| match rng.below(8) {
                0..2 => (0, 20),
                2 => around(max.into(), 1),
                _ => around(u64::from(max) / draw_count(rng, 10), 1),
            };
            Sizes((0..2).map(&mut range).collect())
        };
        Shape {
            databases: 1,
            keys: 2,
            key_sizes: sizes(limits.key_bytes_max),
            members: 2,
            member_sizes: sizes(limits.value_bytes_max),
            value_sizes: sizes(limits.value_bytes_max),
            repeats_max: 2,
            renewals: 0.0,
            misses: 0.0,
            special: 0.0,
            limits,
            ..self
        }
    }

    /// Turns a shape into one in which a few hundred choices can reach any command and any limit.
    fn hostile(mut self, rng: &mut Rng) -> Shape {
        self.commands
            .0
            .extend(Syntax::all().iter().filter(|syntax| !["connection", SEARCH].contains(&syntax.family)));
        let limits = Limits {
            key_bytes_max: 64,
            value_bytes_max: 18_000,
            reply_bytes_max: 4_000,
            chunks_freed_max: 1,
            ..Limits::DEFAULT
        };
        Shape {
            // With shared keys, most commands end with `WRONGTYPE`.
            mixes_types: rng.one_in(4),
            types: [&TYPES[..], &[JSON, BLOOM]].concat(),
            keys: self.keys.min(4),
            members: self.members.min(8),
            repeats_max: 3,
            special: 0.3,
            malformed: *rng.pick(&[0.05, 0.1, 0.4]),
            programs: 0.1,
            limits,
            ..self
        }
    }

    /// The run's feature level. Every sixth seed of [`Target::Machine`] uses an older level.
    pub fn level(&self) -> FeatureLevel {
        level_of(self.seed, self.target)
    }

    /// Whether the run has commands on Bloom filters.
    pub fn has_bloom_filters(&self) -> bool {
        self.types.contains(&BLOOM)
    }

    /// Whether the run should also [change indexes](crate::Generator::index_command).
    pub fn has_indexes(&self) -> bool {
        let has_documents = self.types.contains(&"hashes") || self.types.contains(&JSON);
        has_documents
            && matches!(self.target, Target::Machine | Target::Simulator)
            && self.level().includes(FeatureLevel::SECOND)
            && !self.seed.is_multiple_of(3)
    }

    /// Whether all members and values are short, and no hash, set or sorted set has more than a
    /// few.
    pub fn is_tiny(&self) -> bool {
        self.special == 1.0
    }

    /// Whether no read has a reason to look at a long value that it doesn't return. A long field
    /// shares the pages of its value, and a full reply ends before a value that doesn't fit.
    pub(crate) fn needs_only_returned_values(&self) -> bool {
        !self.has_low_limits() && self.member_sizes.0.iter().all(|(_, max)| *max < 200)
    }

    /// Whether a valid command may be refused for the size of its arguments or of its reply.
    pub(crate) fn has_low_limits(&self) -> bool {
        let Limits { chunks_freed_max, quotas, recording_databases, .. } = Limits::DEFAULT;
        Limits { chunks_freed_max, quotas, recording_databases, ..self.limits } != Limits::DEFAULT
    }
}

fn level_of(seed: u64, target: Target) -> FeatureLevel {
    let newest = Levels::KNOWN.highest;
    if target == Target::Machine && seed % 6 == 3 {
        FeatureLevel(1 + (seed / 6) as u32 % (newest.0 - 1))
    } else {
        newest
    }
}

fn draw_commands(rng: &mut Rng, types: &[&str], target: Target) -> Commands {
    let left_out: (&[&str], &[char]) = match target {
        Target::Machine | Target::Server | Target::Fuzzer => (&["connection"], &[]),
        Target::Redis => (&[], &['?', '!']),
        Target::Simulator => (&["connection", "databases", "scripts"], &['?', '@', '2']),
    };
    let (share, share_of_others) = (*rng.pick(&[0.0, 0.1, 0.3, 1.0]), *rng.pick(&[0.0, 0.0, 0.05, 0.3]));
    let growth = *rng.pick(&[1, 1, 1, 3, 10]);
    // A run on a server has time for few commands. They need data, and must read it.
    let (share, growth) = if target == Target::Server { (1.0, 10) } else { (share, growth) };
    let mut commands = Vec::new();
    for syntax in Syntax::all() {
        let is_allowed = syntax.family != SEARCH
            && !left_out.0.contains(&syntax.family)
            && !left_out.1.iter().any(|mark| syntax.has_mark(*mark));
        let times = match (
            types.contains(&syntax.family),
            TYPES.contains(&syntax.family) || [JSON, BLOOM].contains(&syntax.family),
        ) {
            _ if !is_allowed || target == Target::Server && syntax.line.contains("soon-ms") => 0,
            (true, _) if syntax.has_mark('+') => growth * rng.within((1, 4)),
            (true, _) if syntax.has_mark('-') && rng.chance(0.8) => rng.within((1, 6)),
            (true, _) if rng.chance(share) => rng.within((1, 4)),
            (false, false) if rng.chance(share_of_others) => 1,
            _ => 0,
        };
        commands.extend((0..times).map(|_| syntax));
    }
    Commands(commands)
}

/// Draws a number from 1 to 2^`bits`. Each power of two is equally likely.
fn draw_count(rng: &mut Rng, bits: u64) -> u64 {
    let low = 1 << rng.below(bits);
    rng.within((low, 2 * low))
}

fn draw_limits(rng: &mut Rng) -> Limits {
    let usual = Limits { chunks_freed_max: *rng.pick(&[1, 10, 4_096]), ..Limits::default() };
    if rng.chance(0.85) {
        return usual;
    }
    Limits {
        key_bytes_max: *rng.pick(&[100, usual.key_bytes_max]),
        value_bytes_max: *rng.pick(&[300, 5_000, 20_000]),
        reply_bytes_max: *rng.pick(&[0, 4_000, usual.reply_bytes_max]),
        ..usual
    }
}

impl Sizes {
    fn draw(rng: &mut Rng) -> Sizes {
        let range = |rng: &mut Rng| if rng.chance(0.3) { (0, 20) } else { draw_range(rng) };
        Sizes((0..*rng.pick(&[1, 1, 2, 3])).map(|_| range(rng)).collect())
    }

    pub(crate) fn len(&self, rng: &mut Rng) -> usize {
        let range = *rng.pick(&self.0);
        rng.within(range) as usize
    }
}

/// Draws a range of lengths at or around a threshold.
fn draw_range(rng: &mut Rng) -> (u64, u64) {
    let threshold = *rng.pick(&SIZE_THRESHOLDS) as u64;
    match rng.below(12) {
        0..3 => around(threshold, *rng.pick(&[2, 40])),
        3..6 => (0, 2 * threshold),
        6..8 => (threshold / 2, threshold),
        8..11 => (threshold, 2 * threshold),
        _ => around(CHUNK_BYTES as u64 * rng.within((1, 3)), 20),
    }
}

fn around(threshold: u64, distance: u64) -> (u64, u64) {
    (threshold.saturating_sub(distance), threshold + distance)
}

impl fmt::Debug for Commands {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut names: Vec<_> = self.0.iter().filter_map(|syntax| syntax.line.split(' ').next()).collect();
        names.dedup();
        f.write_str(&names.join(" "))
    }
}
