//! Space: the size limit and eviction policy of each database, and how full the disks are.

use crate::Database;

const DATABASES: usize = Database::COUNT as usize;

/// Free disk space, of one server or of a whole cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum DiskSpace {
    /// All writes are possible.
    #[default]
    Enough,
    /// The disk is down to its reserve. If no majority of the voters has more, the cluster only
    /// stores new data for requests that drain a queue.
    Low,
    /// Half of the reserve is gone, too. The server drops log entries, unless the cluster can't
    /// commit without it. In that case, the cluster stores no new data at all.
    Exhausted,
}

/// The keys that a database may evict: the value of `dbN-eviction`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EvictionPolicy {
    /// None. A full database refuses to grow.
    NoEviction,
    /// Any key.
    AllKeys,
    /// Keys that have an expiry time.
    Volatile,
}

/// The size limit of a database in one shard, and the sizes that follow from it, all in bytes.
///
/// ```text
///  ── target ── bytes_max ───── throttle ───────────── hard limit ──►
///     eviction  eviction starts, writers are slowed    nothing may
///     stops     or growth ends   to eviction's pace    grow any more
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Quota {
    /// The value of `dbN-bytes-max`. 0 means no limit.
    pub bytes_max: u64,
    /// The value of `dbN-eviction`.
    pub policy: EvictionPolicy,
}

/// The quotas of all databases.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Quotas {
    bytes_max: [u64; DATABASES],
    policies: [EvictionPolicy; DATABASES],
    /// Whether any database has a limit, which every write needs to know.
    has_limit: bool,
}

impl EvictionPolicy {
    /// All policies, in the order of their numbers in the state.
    pub const ALL: [EvictionPolicy; 3] =
        [EvictionPolicy::NoEviction, EvictionPolicy::AllKeys, EvictionPolicy::Volatile];

    /// The policy's name in settings.
    pub fn name(self) -> &'static str {
        match self {
            EvictionPolicy::NoEviction => "noeviction",
            EvictionPolicy::AllKeys => "allkeys",
            EvictionPolicy::Volatile => "volatile",
        }
    }

    /// The closest `maxmemory-policy` of Redis 8.8, for `INFO`. *LRM* is least recently modified.
    pub fn redis_name(self) -> &'static str {
        match self {
            EvictionPolicy::NoEviction => "noeviction",
            EvictionPolicy::AllKeys => "allkeys-lrm",
            EvictionPolicy::Volatile => "volatile-lrm",
        }
    }

    pub(crate) fn covers(self, has_expiry: bool) -> bool {
        self == EvictionPolicy::AllKeys || self == EvictionPolicy::Volatile && has_expiry
    }
}

impl Quota {
    /// The lowest limit that operators may set. Tests use lower ones, so the state accepts those.
    pub const BYTES_MIN: u64 = 1 << 20;
    /// No limit and no eviction, which is the default.
    pub const NONE: Quota = Quota { bytes_max: 0, policy: EvictionPolicy::NoEviction };
    pub(super) const LARGEST: Quota = Quota { bytes_max: 1 << 50, policy: EvictionPolicy::Volatile };

    /// Whether the database evicts keys when it exceeds its limit.
    pub fn evicts(self) -> bool {
        self.bytes_max > 0 && self.policy != EvictionPolicy::NoEviction
    }

    /// The size at which eviction stops. It's a little below the limit, so that one log entry makes
    /// room for many writes.
    pub fn target_bytes(self) -> u64 {
        self.bytes_max - (self.bytes_max / 64).min(4 << 20)
    }

    /// The size above which servers slow down the writers of an evicting database.
    pub fn throttle_bytes(self) -> u64 {
        self.bytes_max + self.headroom_bytes() / 8
    }

    /// The size from which a request that grows the database is refused, or `u64::MAX`. Eviction
    /// needs headroom because it follows the writes, and so does a request that `drains` a queue.
    pub fn full_bytes(self, drains: bool) -> u64 {
        match self.bytes_max {
            0 => u64::MAX,
            _ if drains || self.evicts() => self.bytes_max + self.headroom_bytes(),
            bytes_max => bytes_max,
        }
    }

    /// A quarter of the limit, but at least 64 MiB. That minimum shrinks with the limits of tests.
    fn headroom_bytes(self) -> u64 {
        (self.bytes_max / 4).max(64 * self.bytes_max.min(Quota::BYTES_MIN))
    }
}

impl Quotas {
    /// Gives every database the same quota.
    pub const fn all(quota: Quota) -> Quotas {
        Quotas {
            bytes_max: [quota.bytes_max; DATABASES],
            policies: [quota.policy; DATABASES],
            has_limit: quota.bytes_max > 0,
        }
    }

    /// The quota of one database.
    pub fn of(&self, database: Database) -> Quota {
        let at = usize::from(database.number());
        Quota { bytes_max: self.bytes_max[at], policy: self.policies[at] }
    }

    /// Replaces the quota of one database.
    pub fn set(&mut self, database: Database, quota: Quota) {
        let at = usize::from(database.number());
        self.bytes_max[at] = quota.bytes_max;
        self.policies[at] = quota.policy;
        self.has_limit = self.bytes_max != [0; DATABASES];
    }

    /// Whether any database has a limit.
    pub fn has_limit(&self) -> bool {
        self.has_limit
    }

    /// The databases that [evict](Quota::evicts), with their quotas.
    pub fn evicting(&self) -> impl Iterator<Item = (Database, Quota)> {
        Database::all().map(|database| (database, self.of(database))).filter(|(_, quota)| quota.evicts())
    }
}
