//! Cluster settings: the replicated limits on keys, values, sessions and replies.
//!
//! Each setting is one row in the table below, which drives the `pontoon serve` flags, their
//! environment variables, the configuration file, `pontoon config` and `CONFIG`.

mod conflict;
mod exceeded;

use std::ops::RangeInclusive;

use bytes::Bytes;

pub use self::{conflict::SettingConflict, exceeded::LimitExceeded};
use crate::{Database, EvictionPolicy, FeatureLevel, Limit, Quota, Quotas, redis::event_flags::EventFlags};

/// Defines [`Limits`] and [`Setting::ALL`] from rows of this form:
///
/// ```text
/// /// Help for operators.
/// field: type = "name", unit, default, minimum, maximum, feature level;
/// ```
macro_rules! settings {
    ($($(#[doc = $help:literal])+
       $field:ident: $type:ty = $name:literal, $unit:ident, $default:expr, $min:expr, $max:expr, $since:literal;
    )+ databases: $($database:literal)+) => {
        /// The values of the cluster's settings. They are part of the replicated state: a log entry
        /// changes them ([`Change::Set`](crate::Change)), and every replica obeys them from that
        /// entry on. Durations are in milliseconds of the cluster clock.
        ///
        /// Lowering a limit affects only later writes. Longer keys and values stay, and can be read
        /// and deleted.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub struct Limits {
            /// The cluster's feature level. Commands and settings of later levels are refused.
            pub level: FeatureLevel,
            /// The values of `dbN-bytes-max` and `dbN-eviction`.
            pub quotas: Quotas,
            /// The values of `dbN-reads`: bit N is set if database N has `local` reads.
            pub local_databases: u16,
            /// The values of `dbN-record-expired`: bit N is set if database N has `yes`.
            pub recording_databases: u16,
            $($(#[doc = $help])+ pub $field: $type,)+
        }

        impl Limits {
            /// Values of the settings that have no record in the state. All replicas need the same
            /// defaults, to compute the same state.
            pub const DEFAULT: Limits = Limits {
                level: FeatureLevel::FIRST,
                quotas: Quotas::all(Quota::NONE),
                local_databases: 0,
                recording_databases: 0,
                $($field: $default,)+
            };
            /// The maximum of each setting.
            pub const LARGEST: Limits = Limits {
                level: FeatureLevel(u32::MAX),
                quotas: Quotas::all(Quota::LARGEST),
                local_databases: u16::MAX,
                recording_databases: u16::MAX,
                $($field: $max,)+
            };

            /// The value of a setting, in its [unit](Setting::unit).
            pub fn get(&self, setting: Setting) -> u64 {
                match setting.name {
                    $($name => self.$field.into(),)+
                    _ => self.database_value(setting),
                }
            }

            /// The limits with one setting changed. `None`: the value is out of range.
            pub fn with_value(mut self, setting: Setting, value: u64) -> Option<Limits> {
                match setting.name {
                    $($name => self.$field = <$type>::try_from(value).ok()?,)+
                    _ => self.set_database_value(setting, value)?,
                }
                setting.range().contains(&value).then_some(self)
            }
        }

        impl Setting {
            /// All settings, in the order of the table.
            pub const ALL: [Setting; [$($name),+].len() + 4 * Database::COUNT as usize] = [$(Setting {
                name: $name,
                unit: Unit::$unit,
                min: $min,
                since: FeatureLevel($since),
                help: concat!($($help),+),
                database: None,
            },)+ $(
                Setting { name: concat!("db", $database, "-bytes-max"), database: Some($database), ..BYTES_MAX },
                Setting { name: concat!("db", $database, "-eviction"), database: Some($database), ..EVICTION },
                Setting { name: concat!("db", $database, "-reads"), database: Some($database), ..READS },
                Setting { name: concat!("db", $database, "-record-expired"), database: Some($database), ..RECORD },
            )+];
        }
    };
}

// Keys and values have a maximum because each must fit as a whole into a log entry, and into the
// memory of each member.
settings! {
    /// Maximum length of a key.
    key_bytes_max: u32 = "key-bytes-max", Bytes, 64 << 10, 1, 1 << 20, 1;
    /// Maximum length of a value, including one that grows through `APPEND`.
    value_bytes_max: u32 = "value-bytes-max", Bytes, 16 << 20, 1, 128 << 20, 1;
    /// Maximum number of open client sessions. At the limit, new sessions are refused and existing
    /// ones are never evicted.
    sessions_max: u32 = "sessions-max", Count, 100_000, 1, 10_000_000, 1;
    /// Maximum number of in-flight requests per session. A change affects only new sessions.
    session_window: u32 = "session-window", Count, 1_024, 1, 4_096, 1;
    /// Time until an idle session expires. An outage, however long, uses up at most half of it.
    session_ttl_ms: u64 = "session-ttl", Milliseconds, 5 * 60_000, 1_000, 30 * 86_400_000, 1;
    /// Maximum size of the reply to a write, in addition to `value-bytes-max`. Once the replies to
    /// a log entry exceed this size, its remaining requests move to a later entry.
    reply_bytes_max: u32 = "reply-bytes-max", Bytes, 64 << 20, 0, 512 << 20, 1;
    /// Maximum number of 4 KiB chunks of deleted values to free per 100 ms, in addition to one per
    /// newly written chunk.
    chunks_freed_max: u32 = "chunks-freed-max", Count, 4_096, 1, 64 << 10, 1;
    /// Time budget of a write, a script or a transaction, in steps of about a microsecond. Other
    /// requests wait while it runs: with the default, for up to a few seconds.
    write_steps_max: u32 = "write-steps-max", Count, 1 << 22, 1 << 17, 1 << 28, 1;
    /// Memory budget of a write, a script or a transaction: its changes, its intermediate results
    /// and its Lua heap. Every server needs 1.5 times this amount on top of its other memory.
    write_memory_max: u64 = "write-memory-max", Bytes, 512 << 20, 16 << 20, 4 << 30, 1;
    /// Whether the servers present themselves as a Redis Cluster to cluster-aware clients. With
    /// `yes`, other clients work as before unless they detect cluster mode automatically. With
    /// `strict`, which splitting a shard requires, each command, transaction and script may use
    /// only one slot.
    cluster_mode: ClusterMode = "cluster-mode", Mode, ClusterMode::No, 0, ClusterMode::Strict, 1;
    /// The keyspace notifications to publish, using the same letters as Redis. `Ex` publishes each
    /// expired key to `__keyevent@0__:expired`, and `KEA` enables most events.
    keyspace_events: u16 = "notify-keyspace-events", Events, 0, 0, EventFlags::MAX.0, 1;
    /// Bytes per second that each server reads to compare its data with the other servers, and
    /// again to verify its files' checksums. 0 turns both checks off.
    check_rate: u64 = "consistency-check-rate", Bytes, 4 << 20, 0, 1 << 30, 2;
    // Each database also has the four settings below.
    databases: 0 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15
}

const BYTES_MAX: Setting = Setting {
    name: "",
    unit: Unit::Bytes,
    min: 0,
    since: FeatureLevel::FIRST,
    help: "Size limit of the database in each shard: at least 1 MiB, or 0 for no limit. The size is the \
           sum of `MEMORY USAGE` over all keys, plus their search indexes.",
    database: None,
};

const EVICTION: Setting = Setting {
    unit: Unit::Eviction,
    help: "How the database stays within its size limit. `noeviction` refuses writes that would grow it, \
           `allkeys` evicts any key, and `volatile` evicts only keys that have a TTL.",
    ..BYTES_MAX
};

const READS: Setting = Setting {
    unit: Unit::Reads,
    since: FeatureLevel::SECOND,
    help: "Whether a quorum confirms each read. With `local`, a server answers a proxy's plain reads on its \
           own, so they can miss about a second of writes from outside that proxy. Use it for caches, \
           never for locks or sessions.",
    ..BYTES_MAX
};

const RECORD: Setting = Setting {
    unit: Unit::Switch,
    since: FeatureLevel::THIRD,
    help: "Whether each key that expires is appended to the database's stream `__expired__`, exactly once. \
           This requires a size limit and `noeviction`, and in `cluster-mode strict`, a pinned database.",
    ..BYTES_MAX
};

/// The description of one setting of the cluster. [`Limits`] has the values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Setting {
    name: &'static str,
    unit: Unit,
    min: u64,
    since: FeatureLevel,
    help: &'static str,
    database: Option<u8>,
}

/// The unit of a setting's value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unit {
    /// A plain number.
    Count,
    /// A size in bytes.
    Bytes,
    /// A duration in milliseconds.
    Milliseconds,
    /// A [`ClusterMode`] discriminant, displayed as `no`, `yes` or `strict`.
    Mode,
    /// The bits of [`EventFlags`], displayed as letters.
    Events,
    /// The number of an [`EvictionPolicy`], shown as its name.
    Eviction,
    /// 0 or 1, displayed as `linearizable` or `local`.
    Reads,
    /// 0 or 1, displayed as `no` or `yes`.
    Switch,
}

/// The value of `cluster-mode`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClusterMode {
    /// Standalone behavior: a request may use keys from any slots.
    No,
    /// The servers answer `CLUSTER`, and count the requests that `Strict` would refuse.
    Yes,
    /// A request may use only one slot.
    Strict,
}

/// The words for the values of a [`Unit::Mode`].
const MODES: [&str; 3] = ["no", "yes", "strict"];

/// The words for the values of a [`Unit::Reads`].
const READ_MODES: [&str; 2] = ["linearizable", "local"];

/// The words for the values of a [`Unit::Switch`].
const SWITCH_WORDS: [&str; 2] = ["no", "yes"];

impl From<ClusterMode> for u64 {
    fn from(mode: ClusterMode) -> u64 {
        mode as u64
    }
}

impl TryFrom<u64> for ClusterMode {
    type Error = ();

    fn try_from(number: u64) -> Result<ClusterMode, ()> {
        let all = [ClusterMode::No, ClusterMode::Yes, ClusterMode::Strict];
        all.into_iter().find(|mode| *mode as u64 == number).ok_or(())
    }
}

impl Setting {
    /// The setting with this name, in lower case.
    pub fn find(name: &[u8]) -> Option<Setting> {
        Setting::ALL.into_iter().find(|setting| setting.name.as_bytes() == name)
    }

    /// Returns advice for an unknown name that looks like an attempt to limit a database.
    pub fn advice_for(name: &str) -> Option<&'static str> {
        let is_similar = matches!(name.as_bytes(), [b'd', b'b', b'0'..=b'9' | b'N' | b'n' | b'-', ..])
            || matches!(name, "maxmemory" | "maxmemory-policy");
        is_similar.then_some(
            "each database has its own settings: use dbN-bytes-max, dbN-eviction, dbN-reads or \
             dbN-record-expired, with N from 0 to 15",
        )
    }

    /// The setting that raises a limit.
    pub fn of_limit(limit: Limit) -> Setting {
        Setting::find(limit.name().as_bytes()).expect("each limit is in the table")
    }

    /// The name in flags, files, commands and the state.
    pub fn name(self) -> &'static str {
        self.name
    }

    /// The unit in which the value is stored.
    pub fn unit(self) -> Unit {
        self.unit
    }

    /// The valid values of this setting.
    pub fn range(self) -> RangeInclusive<u64> {
        self.min..=Limits::LARGEST.get(self)
    }

    /// Whether an operator may choose this value. A database's limit has a gap in its range.
    pub fn accepts(self, value: u64) -> bool {
        let is_size_limit = self.database.is_some() && self.unit == Unit::Bytes;
        self.range().contains(&value) && !(is_size_limit && (1..Quota::BYTES_MIN).contains(&value))
    }

    /// Describes the [accepted](Setting::accepts) values of a numeric setting: `from 1 to 1MiB`.
    pub fn describe_range(self) -> String {
        let max = self.format(*self.range().end());
        match self.database {
            Some(_) => format!("from {} to {max}, or 0 for no limit", self.format(Quota::BYTES_MIN)),
            None => format!("from {} to {max}", self.format(self.min)),
        }
    }

    /// Whether lists for operators show the setting. They omit unchanged per-database settings.
    pub fn is_listed(self, value: u64) -> bool {
        self.database.is_none() || value != Limits::DEFAULT.get(self)
    }

    /// The database that the setting applies to, or `None` if it applies to all of them.
    pub fn database(self) -> Option<Database> {
        self.database.and_then(Database::new)
    }

    /// The feature level that introduced the setting.
    pub fn since(self) -> FeatureLevel {
        self.since
    }

    /// A description for operators, in whole sentences.
    pub fn help(self) -> &'static str {
        self.help.trim_start()
    }

    /// Formats a value for `CONFIG`: as a plain number, as a word, or as letters.
    pub fn to_config(self, value: u64) -> String {
        match self.unit {
            Unit::Mode | Unit::Eviction | Unit::Reads | Unit::Switch => self.format(value),
            Unit::Events => EventFlags(value as u16).letters(),
            _ => value.to_string(),
        }
    }

    /// Parses a value for `CONFIG SET`, without checking the range.
    pub fn parse_config(self, text: &str) -> Option<u64> {
        match self.unit {
            Unit::Mode => parse_word(&MODES, text),
            Unit::Reads => parse_word(&READ_MODES, text),
            Unit::Switch => parse_word(&SWITCH_WORDS, text),
            Unit::Eviction => EvictionPolicy::ALL
                .into_iter()
                .find(|policy| policy.name().eq_ignore_ascii_case(text))
                .map(|policy| policy as u64),
            Unit::Events => EventFlags::parse(text).map(|flags| flags.0.into()),
            Unit::Bytes => parse_size(text),
            Unit::Count | Unit::Milliseconds => parse_number(text),
        }
    }

    /// Formats a value exactly, as the command line accepts it: `64MiB`, `5m`, `256`, `yes`.
    pub fn format(self, value: u64) -> String {
        let units: &[(&str, u64)] = match self.unit {
            Unit::Mode if value < 3 => return MODES[value as usize].to_string(),
            Unit::Events if self.range().contains(&value) => return EventFlags(value as u16).letters(),
            Unit::Eviction if value < 3 => return EvictionPolicy::ALL[value as usize].name().to_string(),
            Unit::Reads if value < 2 => return READ_MODES[value as usize].to_string(),
            Unit::Switch if value < 2 => return SWITCH_WORDS[value as usize].to_string(),
            Unit::Count | Unit::Mode | Unit::Events | Unit::Eviction | Unit::Reads | Unit::Switch => &[],
            Unit::Bytes => &[("TiB", 1 << 40), ("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)],
            Unit::Milliseconds => {
                &[("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1_000), ("ms", 1)]
            }
        };
        let unit = units.iter().find(|(_, factor)| value > 0 && value.is_multiple_of(*factor));
        unit.map_or(value.to_string(), |(name, factor)| format!("{}{name}", value / factor))
    }
}

fn parse_word(words: &[&str], text: &str) -> Option<u64> {
    words.iter().position(|word| word.eq_ignore_ascii_case(text)).map(|value| value as u64)
}

fn parse_number(text: &str) -> Option<u64> {
    text.parse().ok().filter(|value: &u64| value.to_string() == text)
}

/// Parses a size in a flag, a file or `CONFIG SET`, such as `100mb` or `1.5 GiB`. As in Redis, `1m`
/// is a million bytes and `1mb` is 1 MiB, in upper or lower case.
pub fn parse_size(text: &str) -> Option<u64> {
    let number = text.trim_end_matches(|letter: char| letter.is_ascii_alphabetic());
    let factor: u64 = match &*text[number.len()..].to_ascii_lowercase() {
        "" | "b" => 1,
        "k" => 1_000,
        "m" => 1_000_000,
        "g" => 1_000_000_000,
        "kb" | "ki" | "kib" => 1 << 10,
        "mb" | "mi" | "mib" => 1 << 20,
        "gb" | "gi" | "gib" => 1 << 30,
        "tb" | "ti" | "tib" => 1 << 40,
        _ => return None,
    };
    let number = number.trim_end();
    // Without a unit, a point is more likely to separate thousands.
    let (whole, fraction) = number.split_once('.').filter(|_| factor > 1).unwrap_or((number, ""));
    let digits = format!("{whole}{fraction}");
    if !digits.bytes().all(|digit| digit.is_ascii_digit()) {
        return None;
    }
    let scaled = digits.parse::<u128>().ok()?.checked_mul(factor.into())?;
    (scaled / 10_u128.checked_pow(fraction.len().try_into().ok()?)?).try_into().ok()
}

impl Default for Limits {
    fn default() -> Limits {
        Limits::DEFAULT
    }
}

impl Limits {
    /// The name and decimal value of each setting at this feature level, for
    /// [`Change::Set`](crate::Change).
    pub fn settings(&self) -> Vec<(Bytes, Bytes)> {
        let known = Setting::ALL.into_iter().filter(|setting| self.level.includes(setting.since));
        known.map(|setting| (setting.name.into(), self.get(setting).to_string().into())).collect()
    }

    /// The limits with one setting changed. None: there is no such setting, or it can't have this
    /// value.
    pub(crate) fn with(self, name: &[u8], text: &[u8]) -> Option<Limits> {
        let setting = Setting::find(name).filter(|setting| self.level.includes(setting.since))?;
        let value: u64 = std::str::from_utf8(text).ok()?.parse().ok()?;
        // Each value has only one text: `08` isn't valid.
        self.with_value(setting, value).filter(|_| value.to_string().as_bytes() == text)
    }

    fn database_value(&self, setting: Setting) -> u64 {
        let database = setting.database().expect("all other settings have a field");
        match setting.unit {
            Unit::Reads => self.has_local_reads(database).into(),
            Unit::Switch => self.records_expired(database).into(),
            Unit::Eviction => self.quotas.of(database).policy as u64,
            _ => self.quotas.of(database).bytes_max,
        }
    }

    fn set_database_value(&mut self, setting: Setting, value: u64) -> Option<()> {
        let database = setting.database()?;
        let mut quota = self.quotas.of(database);
        match setting.unit {
            Unit::Eviction => quota.policy = *EvictionPolicy::ALL.get(usize::try_from(value).ok()?)?,
            Unit::Reads if value == 0 => self.local_databases &= !(1 << database.number()),
            Unit::Reads => self.local_databases |= 1 << database.number(),
            Unit::Switch if value == 0 => self.recording_databases &= !(1 << database.number()),
            Unit::Switch => self.recording_databases |= 1 << database.number(),
            _ => quota.bytes_max = value,
        }
        self.quotas.set(database, quota);
        Some(())
    }

    /// Checks that the cluster may use a command or setting that the level `since` has added.
    ///
    /// # Errors
    ///
    /// Returns an error if the cluster's feature level is lower.
    pub fn check_level(&self, name: &'static str, since: FeatureLevel) -> Result<(), LimitExceeded> {
        match self.level.includes(since) {
            true => Ok(()),
            false => Err(LimitExceeded::Level { name, since, level: self.level }),
        }
    }

    /// Whether a database's `dbN-reads` is `local`.
    pub fn has_local_reads(&self, database: Database) -> bool {
        self.local_databases & (1 << database.number()) != 0
    }

    /// Whether a database's `dbN-record-expired` is `yes`.
    pub fn records_expired(&self, database: Database) -> bool {
        self.recording_databases & (1 << database.number()) != 0
    }

    /// The value of `notify-keyspace-events`.
    pub fn event_flags(&self) -> EventFlags {
        EventFlags(self.keyspace_events)
    }

    /// Maximum length in bytes of any argument except a `DUMP` payload. It is at least the highest
    /// possible `key-bytes-max`, so every stored key stays addressable.
    pub(crate) fn argument_bytes_max(&self) -> u32 {
        self.value_bytes_max.max(Limits::LARGEST.key_bytes_max)
    }

    /// Maximum total length of the keys and values of a command. This also bounds the size of a log
    /// entry.
    pub fn command_bytes_max(&self) -> u64 {
        2 * (u64::from(Limits::LARGEST.key_bytes_max) + u64::from(self.value_bytes_max))
    }

    /// Maximum size of the reply to a read: its values, and a few bytes for each value.
    pub fn read_reply_bytes_max(&self) -> u64 {
        u64::from(self.value_bytes_max).saturating_add(512 << 20)
    }

    /// Maximum size of the reply to a command in the log: its values, and a few bytes for each
    /// value. Always large enough for the longest possible value.
    pub fn write_reply_bytes_max(&self) -> u64 {
        u64::from(self.value_bytes_max) + u64::from(self.reply_bytes_max)
    }
}

/// Maximum number of arguments of a command. In a `BATCH`, the arguments of all commands count, and
/// each command counts as one more.
pub const COMMAND_PARTS_MAX: usize = 524_288;
