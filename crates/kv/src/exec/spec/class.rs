//! The class of a command: its flags and its ACL categories.

use bitflags::bitflags;

use super::{Keys, Spec};
use crate::FeatureLevel;

/// Defines [`Flags`], and a constant for each flag, which keeps the tables of specs short.
macro_rules! flags {
    ($($(#[doc = $doc:literal])* $name:ident = $bit:literal;)*) => {
        bitflags! {
            /// Properties of a command. Each is also a constant of this module, such as [`WRITE`].
            #[derive(Debug, Clone, Copy, PartialEq, Eq)]
            pub struct Flags: u64 { $($(#[doc = $doc])* const $name = 1 << $bit;)* }
        }
        $($(#[doc = $doc])* pub const $name: Flags = Flags::$name;)*
    };
}

flags! {
    /// The command changes data, so it needs a log entry.
    WRITE = 0;
    /// The command never changes data, so it needs only a read index, and no log entry.
    READONLY = 1;
    /// The command may store more data than before, so the limits on keys and values apply.
    DENYOOM = 2;
    /// The command is for operators.
    ADMIN = 3;
    /// Scripts can't call the command.
    NOSCRIPT = 4;
    /// Redis allows the command while it loads data. Pontoon only shows this flag.
    LOADING = 5;
    /// Redis allows the command on a stale replica. Pontoon only shows this flag.
    STALE = 6;
    /// The command takes constant or logarithmic time.
    FAST = 7;
    /// Clients can use the command before they authenticate.
    NO_AUTH = 8;
    /// Redis allows the command during a slow script. Pontoon only shows this flag.
    ALLOW_BUSY = 9;
    /// The positions of the keys depend on the arguments. Most specs get this from their keys.
    MOVABLEKEYS = 10;
    /// The command may wait for data.
    BLOCKING = 11;
    /// The command is a pub/sub command.
    PUBSUB = 12;

    // Redis lacks the flags from here on, so `COMMAND` doesn't show them.
    /// The reply lists elements or keys, from which a script may form the keys that it uses next.
    LISTS_ELEMENTS = 13;
    /// The command uses the search indexes of its database. Only the index knows which keys that
    /// involves, so the user's key permissions are checked during execution.
    USES_INDEXES = 14;
    /// The command queries a search index, so it may take seconds on a healthy server.
    QUERY = 15;
    /// The command runs a script, with the permissions of the user that the log entry names.
    RUNS_SCRIPT = 16;
    /// The command executes other commands as one step.
    BATCH = 17;
    /// At the start of a batch, the command must reply 1, or no command is executed.
    CONDITION = 18;
    /// The reply contains stored values, so a connection can have fewer such requests in flight.
    RETURNS_VALUES = 19;
    /// The command changes the functions of all shards, so its reply waits until they have them.
    CHANGES_METADATA = 20;
    /// One argument is a `DUMP` payload. The value size limit applies to its elements instead.
    TAKES_DUMP = 21;
    /// The options `BY` and `GET` have patterns, which read keys that the arguments don't name.
    KEY_PATTERNS = 22;
    /// Only servers create the command. For clients and scripts, it doesn't exist.
    INTERNAL = 23;
    /// After `MULTI`, the command is executed at once.
    NOT_QUEUED = 24;
    /// The command is allowed on a subscribed connection, even in RESP2.
    FOR_SUBSCRIBERS = 25;
    /// The reply is not much longer than the request.
    SHORT_REPLY = 26;
    /// Every shard executes the command, whatever the slot of its key is.
    ANY_SLOT = 27;
    /// The command concerns all keys of its database, and nothing else.
    WHOLE_DATABASE = 28;
    /// The command takes, moves or acknowledges queue elements, so it works without free space.
    CONSUMES = 29;
    /// The command is fast here, but not in Redis, where it may have to free a large value.
    CHEAP = 30;
    /// The command moves keys to another database, so it needs room there, but no disk space.
    CROSSES_DATABASES = 31;
    /// Among the arguments after the command's keys, every number is a database.
    NAMES_DATABASES = 32;
    /// The command needs access only to the databases that it names, if any. Without this flag, a
    /// data command needs the selected database, and an admin command needs all of them.
    NO_DATABASE = 33;
    /// The command needs access to all databases.
    ALL_DATABASES = 34;
    /// The command normally adds an element to its first key that a blocked client can take.
    PUSHES = 35;
}

bitflags! {
    /// ACL categories, as in `+@hash`.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub struct Categories: u32 {
        /// Commands that change data.
        const WRITE = 1 << 0;
        /// Commands that read keys.
        const READ = 1 << 1;
        /// Administrative commands.
        const ADMIN = 1 << 2;
        /// Administrative and other potentially dangerous commands.
        const DANGEROUS = 1 << 3;
        /// Commands that may block the connection.
        const BLOCKING = 1 << 4;
        /// String commands.
        const STRING = 1 << 5;
        /// Bitmap commands.
        const BITMAP = 1 << 6;
        /// Hash commands.
        const HASH = 1 << 7;
        /// List commands.
        const LIST = 1 << 8;
        /// Set commands.
        const SET = 1 << 9;
        /// Sorted set commands.
        const SORTEDSET = 1 << 10;
        /// Pub/sub commands.
        const PUBSUB = 1 << 11;
        /// Geospatial commands.
        const GEO = 1 << 12;
        /// HyperLogLog commands.
        const HYPERLOGLOG = 1 << 13;
        /// Stream commands.
        const STREAM = 1 << 14;
        /// Scripting commands.
        const SCRIPTING = 1 << 15;
        /// Commands on keys of any type, or on whole databases.
        const KEYSPACE = 1 << 16;
        /// Transaction commands.
        const TRANSACTION = 1 << 17;
        /// JSON commands.
        const JSON = 1 << 18;
        /// Search commands.
        const SEARCH = 1 << 19;
        /// Bloom filter commands.
        const BLOOM = 1 << 20;
        /// Connection commands.
        const CONNECTION = 1 << 21;
        /// Commands that take constant or logarithmic time.
        const FAST = 1 << 22;
        /// All commands that are not in `FAST`.
        const SLOW = 1 << 23;
        /// Redis's array commands.
        const ARRAY = 1 << 24;
        /// Redis's count-min sketch commands.
        const CMS = 1 << 25;
        /// Redis's cuckoo filter commands.
        const CUCKOO = 1 << 26;
        /// Redis's t-digest commands.
        const TDIGEST = 1 << 27;
        /// Redis's time series commands.
        const TIMESERIES = 1 << 28;
        /// Redis's top-k commands.
        const TOPK = 1 << 29;
    }
}

impl Categories {
    /// The categories in which Pontoon has no commands. They exist so that Redis's users can be
    /// recreated with all of their rules.
    pub const EMPTY: Categories = Categories::ARRAY
        .union(Categories::CMS)
        .union(Categories::CUCKOO)
        .union(Categories::TDIGEST)
        .union(Categories::TIMESERIES)
        .union(Categories::TOPK);

    /// The categories that exist at a feature level.
    pub fn at_level(level: FeatureLevel) -> Categories {
        let mut categories = Categories::all();
        categories.set(Categories::SEARCH, level.rules().search);
        categories.set(Categories::BLOOM, level.rules().bloom_filters);
        categories.set(Categories::EMPTY, level.rules().empty_categories);
        categories
    }

    /// Finds a category by its name without `@`, in any case.
    pub fn find(name: &[u8]) -> Option<Categories> {
        Categories::from_name(str::from_utf8(&name.to_ascii_uppercase()).ok()?)
    }

    /// Names in lower case, without `@`.
    pub fn names(self) -> impl Iterator<Item = String> {
        self.iter_names().map(|(name, _)| name.to_lowercase())
    }
}

/// A command's flags, plus the ACL categories that they don't imply. The builder methods exist
/// because `|` isn't available for these types in constants.
#[derive(Debug, Clone, Copy)]
pub struct Class(Flags, Categories);

/// Returns the class with these flags.
pub const fn class(flags: &[Flags]) -> Class {
    match flags {
        [] => Class(Flags::empty(), Categories::empty()),
        [first, rest @ ..] => class(rest).and(*first),
    }
}

impl Class {
    /// Adds a flag.
    pub const fn and(self, flag: Flags) -> Class {
        Class(self.0.union(flag), self.1)
    }

    /// Adds a category.
    pub const fn of(self, category: Categories) -> Class {
        Class(self.0, self.1.union(category))
    }
}

impl Spec {
    /// Whether the command has any of these flags.
    pub const fn has(&self, flags: Flags) -> bool {
        self.class.0.intersects(flags)
    }

    /// Whether the command needs disk space for new data. A script depends on its commands.
    pub(crate) const fn stores_data(&self) -> bool {
        self.has(DENYOOM) && !self.has(RUNS_SCRIPT.union(CONSUMES))
    }

    /// Names of the command's flags in the reply to `COMMAND`.
    pub fn flag_names(&self) -> impl Iterator<Item = String> + use<> {
        let of_redis = self.class.0.iter_names().filter(|(_, flag)| flag.bits() <= PUBSUB.bits());
        of_redis.map(|(name, _)| name.to_lowercase())
    }

    /// The categories of the command's class, and those that follow from its flags.
    pub fn categories(&self) -> Categories {
        let mut all = self.class.1 | if self.has(FAST) { Categories::FAST } else { Categories::SLOW };
        // The commands that a script calls are checked instead of the script.
        all.set(Categories::WRITE, self.has(WRITE) && !self.has(RUNS_SCRIPT));
        let reads_keys = self.has(READONLY) && !matches!(self.keys, Keys::Range { first: 0, .. });
        all.set(Categories::READ, reads_keys && !self.has(RUNS_SCRIPT));
        all.set(Categories::BLOCKING, self.has(BLOCKING));
        all.set(Categories::PUBSUB, self.has(PUBSUB));
        if self.has(ADMIN) { all | Categories::ADMIN | Categories::DANGEROUS } else { all }
    }

    /// Whether the command is in any of these categories.
    pub fn is_in(&self, categories: Categories) -> bool {
        self.categories().intersects(categories)
    }

    /// The command's group, as `COMMAND DOCS` reports it.
    pub fn group(&self) -> String {
        let groups = Categories::STRING.bits()..=Categories::CONNECTION.bits();
        match self.categories().iter().find(|category| groups.contains(&category.bits())) {
            None => "server".into(),
            Some(Categories::SORTEDSET) => "sorted-set".into(),
            Some(Categories::KEYSPACE) => "generic".into(),
            Some(Categories::TRANSACTION) => "transactions".into(),
            Some(category) => category.names().collect(),
        }
    }
}
