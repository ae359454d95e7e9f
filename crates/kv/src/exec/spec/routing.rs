//! Routing: which shards execute a command, and how their replies are merged. The terms come from
//! Redis's [command tips](https://redis.io/docs/latest/develop/reference/command-tips/).
//!
//! A command with keys goes to the shard that owns them. Every other command needs a row in this
//! file, which is checked at compile time. The rows live here because the proxy doesn't have the
//! specs of server commands.

use bytes::Bytes;

use self::{Reach::*, RequestPolicy::*, ResponsePolicy::*};
use super::{INTERNAL, Keys, Spec};

/// The shards that must get a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestPolicy {
    /// The shard of the request's keys.
    Key,
    /// Like `Key`, but a client may split the request by slot, giving up atomicity.
    MultiShard(ResponsePolicy),
    /// Every shard within the given [`Reach`].
    AllShards(Reach, ResponsePolicy),
    /// The command acts on per-server state. The proxy sends it to its server in each shard.
    AllNodes(ResponsePolicy),
    /// The command concerns the connection or one server, or all shards give the same reply.
    AnyShard,
    /// A fixed shard, so that messages and timestamps stay ordered: the shard of a pinned database,
    /// or else the lowest available shard.
    HomeShard,
    /// Shard 0, which owns the cluster metadata and propagates changes to it.
    Owner,
    /// The shard of the connection's next key.
    NextKey,
    /// The client must choose a shard itself. With `cluster-mode strict`, that rules out the proxy.
    Direct,
}

/// The shards of [`RequestPolicy::AllShards`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reach {
    /// All shards. The request fails if any is unavailable.
    Cluster,
    /// Like `Cluster`, but a pinned database has only one shard.
    Database,
    /// The available shards, for commands that must keep working during a partial outage.
    Serving,
}

/// How the replies of several shards are merged. `Cursor` and later variants are `special` in
/// Redis.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ResponsePolicy {
    /// Concatenates the arrays, in key order if the command has keys.
    Concatenate,
    /// Succeeds only if every shard succeeds.
    AllSucceeded,
    /// Succeeds if at least one shard succeeds.
    OneSucceeded,
    /// The sum of the integer replies.
    AggSum,
    /// The largest integer, element by element for arrays.
    AggMax,
    /// The logical AND of 0/1 replies, element by element for arrays.
    AggLogicalAnd,
    /// One shard answers at a time. When it is exhausted, the cursor points to the next shard.
    Cursor,
    /// One of the replies that aren't null.
    Random,
    /// The union of the arrays, without duplicates.
    Union,
    /// The first shard's `INFO`, with the `Keyspace` section summed over all shards.
    Info,
    /// The combined `CLIENT LIST` lines, listing each proxy client only once.
    Clients,
    /// The number of closed connections, or `OK` if any shard had the address.
    Killed,
    /// The first shard's confirmations. Only the proxy subscribes in all shards.
    Subscription,
}

type Table = &'static [(RequestPolicy, &'static [&'static str])];

#[rustfmt::skip]
const ON_DATA: Table = &[
    (Key, &["batch"]),
    // In a sharded cluster, only a pinned database has indexes, and its pin takes the key's place.
    (Key, &[
        "ft._list", "ft.aggregate", "ft.aliasadd", "ft.aliasdel", "ft.aliasupdate", "ft.alter", "ft.create",
        "ft.drop", "ft.dropindex", "ft.info", "ft.search", "ft.tagvals",
    ]),
    (MultiShard(Concatenate), &["json.mget", "mget"]),
    (MultiShard(AllSucceeded), &["json.mset", "mset"]),
    (MultiShard(AggSum), &["del", "exists", "touch", "unlink"]),
    (AllShards(Database, Cursor), &["scan"]),
    (AllShards(Database, Concatenate), &["keys"]),
    (AllShards(Database, AggSum), &["dbsize"]),
    (AllShards(Database, Random), &["randomkey"]),
    (AllShards(Database, AllSucceeded), &["flushdb"]),
    (AllShards(Cluster, AllSucceeded), &["flushall", "script|flush"]),
    (AllShards(Serving, AllSucceeded), &["script|load"]),
    (AllShards(Serving, AggLogicalAnd), &["script|exists"]),
    (AllShards(Serving, Union), &["pubsub|channels", "pubsub|shardchannels"]),
    // A sum would count a proxy's subscriber once for each shard.
    (AllShards(Serving, AggMax), &["pubsub|numpat", "pubsub|numsub", "pubsub|shardnumsub"]),
    (HomeShard, &["publish", "time"]),
    (Owner, &["function|delete", "function|flush", "function|load", "function|restore"]),
    (AnyShard, &["function|dump", "function|kill", "function|list", "function|stats", "script|kill"]),
    // Each shard refuses it.
    (AnyShard, &["swapdb"]),
    (Direct, &["import|abort", "import|apply", "import|begin", "import|cutover", "import|finish", "import|status"]),
];

/// All commands that a server answers without the state machine. The frequent ones come first.
#[rustfmt::skip]
const OF_SERVER: Table = &[
    (NextKey, &["multi", "client|caching"]),
    (AnyShard, &["exec", "ping", "select", "unwatch", "discard", "auth", "hello", "echo", "quit", "reset"]),
    (Key, &["watch", "once"]),
    (AllShards(Serving, Subscription), &[
        "subscribe", "psubscribe", "ssubscribe", "unsubscribe", "punsubscribe", "sunsubscribe",
    ]),
    (AllShards(Serving, Info), &["info"]),
    (AllShards(Serving, Clients), &["client|list"]),
    (AllShards(Serving, Killed), &["client|kill"]),
    (AllShards(Serving, AggMax), &["client|unblock"]),
    (AllShards(Cluster, Concatenate), &["acl|log"]),
    // A new shard inherits the sessions of its parent.
    (AllShards(Cluster, OneSucceeded), &["session|close", "session|keepalive"]),
    (AllNodes(Concatenate), &["slowlog|get"]),
    (AllNodes(AggSum), &["slowlog|len"]),
    (AllNodes(AllSucceeded), &["config|resetstat", "config|set", "slowlog|reset"]),
    (Owner, &["acl|deluser", "acl|setuser"]),
    (Direct, &[
        "debug|digest", "monitor", "pontoon|archived", "pontoon|backup", "pontoon|forget-archive", "pontoon|log",
        "pontoon|meet", "pontoon|remove", "pontoon|reset-clock", "pontoon|split", "pontoon|transfer",
        "pontoon|compare", "pontoon|dismiss", "pontoon|trust",
        "pontoon|pin", "pontoon|upgrade", "session|open", "shutdown",
    ]),
    (AnyShard, &[
        "acl|cat", "acl|dryrun", "acl|genpass", "acl|getuser", "acl|list", "acl|load", "acl|save", "acl|users",
        "acl|whoami", "asking", "bgrewriteaof", "bgsave", "client|getname", "client|getredir", "client|id",
        "client|info", "client|maint_notifications", "client|no-evict", "client|no-touch", "client|reply",
        "client|setinfo", "client|setname", "client|tracking", "client|trackinginfo", "client|unpause",
        "cluster|info", "cluster|keyslot", "cluster|myid", "cluster|nodes", "cluster|shards", "cluster|slots",
        "command|count", "command|docs", "command|getkeys", "command|getkeysandflags", "command|info",
        "command|list", "config|get", "config|rewrite", "debug|set-active-expire", "debug|sleep", "lastsave",
        "latency|doctor", "latency|graph", "latency|histogram", "latency|history", "latency|latest",
        "latency|reset", "module|list", "pontoon|doctor", "pontoon|health", "pontoon|id", "pontoon|members",
        "pontoon|ready", "pontoon|shards", "pontoon|slow", "pontoon|status", "readonly", "readwrite", "role",
        "save", "sentinel|get-master-addr-by-name", "sentinel|master", "sentinel|masters", "sentinel|replicas",
        "sentinel|sentinels", "sentinel|slaves", "wait", "waitaof",
    ]),
];

impl RequestPolicy {
    /// Looks up the policy of a server command, ignoring case. Returns `None` if there is no such
    /// command. An unknown subcommand is routed to any shard, which rejects it.
    pub fn of_server(name: &[u8], subcommand: Option<&Bytes>) -> Option<RequestPolicy> {
        let mut found = None;
        for (row, policy) in server_policies() {
            let Some((command, rest)) = row.as_bytes().split_at_checked(name.len()) else { continue };
            match rest {
                [] | [b'|', ..] if !command.eq_ignore_ascii_case(name) || name.contains(&b'|') => {}
                [] => return Some(policy),
                [b'|', own @ ..] if subcommand.is_some_and(|it| it.eq_ignore_ascii_case(own)) => {
                    return Some(policy);
                }
                [b'|', ..] => found = Some(AnyShard),
                _ => {}
            }
        }
        found
    }

    /// How to merge the replies, or `None` if the request goes to a single shard.
    pub fn response_policy(self) -> Option<ResponsePolicy> {
        match self {
            MultiShard(response) | AllShards(_, response) | AllNodes(response) => Some(response),
            Key | AnyShard | HomeShard | Owner | NextKey | Direct => None,
        }
    }

    /// The tips of `COMMAND INFO`, such as `request_policy:all_shards`.
    pub fn tips(self) -> Vec<String> {
        let (request, response) = match self {
            Key | AnyShard | HomeShard | Owner | NextKey | Direct => return Vec::new(),
            MultiShard(response) => ("multi_shard", response),
            AllShards(_, Cursor) => ("special", Cursor),
            AllShards(_, response) => ("all_shards", response),
            AllNodes(response) => ("all_nodes", response),
        };
        let request = format!("request_policy:{request}");
        let response = match response {
            Subscription => return Vec::new(),
            Concatenate => return vec![request],
            AllSucceeded => "all_succeeded",
            OneSucceeded => "one_succeeded",
            AggSum => "agg_sum",
            AggMax => "agg_max",
            AggLogicalAnd => "agg_logical_and",
            Cursor | Random | Union | Info | Clients | Killed => "special",
        };
        vec![request, format!("response_policy:{response}")]
    }

    /// Looks up a command's row at compile time.
    pub(super) const fn declared_for(name: &str) -> Option<RequestPolicy> {
        match (name.as_bytes(), find(ON_DATA, name)) {
            ([.., b'|', b'h', b'e', b'l', b'p'], _) => Some(AnyShard),
            (_, None) => find(OF_SERVER, name),
            (_, found) => found,
        }
    }
}

impl Spec {
    /// The shards that must get this command.
    #[inline]
    pub fn request_policy(&self) -> RequestPolicy {
        self.policy.unwrap_or(Key)
    }

    /// The number of arguments per key, if the command can be split by key. Trailing arguments,
    /// such as the path of `JSON.MGET`, apply to every key.
    pub fn arguments_per_key(&self) -> Option<usize> {
        match (self.policy, self.keys) {
            (Some(MultiShard(_)), Keys::Range { step, .. }) => Some(step as usize),
            _ => None,
        }
    }

    /// Asserts, at compile time, that the command and its subcommands have keys or a policy.
    pub const fn assert_routed(&self) {
        let needs_row = self.number == 0 || matches!(self.keys, Keys::Any | Keys::Range { first: 0, .. });
        assert!(
            self.policy.is_some() || !needs_row || self.has(INTERNAL) || !self.subcommands.is_empty(),
            "a command without keys needs a row in exec/spec/routing.rs"
        );
        let mut rest = self.subcommands;
        while let [first, others @ ..] = rest {
            first.assert_routed();
            rest = others;
        }
    }
}

/// The names and policies of all commands and subcommands that a server answers, without `HELP`.
pub fn server_policies() -> impl Iterator<Item = (&'static str, RequestPolicy)> {
    OF_SERVER.iter().flat_map(|(policy, names)| names.iter().map(|name| (*name, *policy)))
}

/// Whether a server answers this command itself, without the state machine. Ignores case.
pub(crate) fn is_of_server(name: &[u8]) -> bool {
    RequestPolicy::of_server(name, None).is_some()
}

const fn find(mut table: Table, name: &str) -> Option<RequestPolicy> {
    while let [(policy, names), rows @ ..] = table {
        let mut rest = *names;
        while let [first, others @ ..] = rest {
            if first.eq_ignore_ascii_case(name) {
                return Some(*policy);
            }
            rest = others;
        }
        table = rows;
    }
    None
}
