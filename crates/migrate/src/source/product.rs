//! What each product and version of a source can do. Later versions of a known product count as
//! known, and nothing is assumed about any other product.

use std::{collections::BTreeMap, fmt};

/// A field of `INFO` that only KeyDB has. It names no version of its own.
const OF_KEYDB: &str = "mvcc_depth";
/// The version fields in `INFO` on Redis, Valkey and Pontoon. Other products add their own.
const KNOWN_VERSIONS: [&str; 4] = ["redis_version", "valkey_version", "pontoon_version", "gcc_version"];

type Version = [u64; 3];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Product {
    Redis(Version),
    Valkey(Version),
    Pontoon,
    Unknown,
}

impl Product {
    /// Identifies a server by the fields of its `INFO`. `INFO server` alone takes KeyDB for Redis.
    pub(crate) fn of(info: &BTreeMap<String, String>) -> Product {
        let is_foreign = |name: &String| {
            name == OF_KEYDB || name.ends_with("_version") && !KNOWN_VERSIONS.contains(&name.as_str())
        };
        let version = |name: &str| {
            let numbers: Option<Vec<u64>> =
                info.get(name)?.split('.').map(|part| part.parse().ok()).collect();
            Version::try_from(numbers?).ok()
        };
        if info.contains_key("pontoon_version") {
            Product::Pontoon
        } else if info.keys().any(is_foreign) {
            Product::Unknown
        } else if info.contains_key("valkey_version") {
            version("valkey_version").map_or(Product::Unknown, Product::Valkey)
        } else {
            version("redis_version").map_or(Product::Unknown, Product::Redis)
        }
    }

    /// Whether `DUMP` is lossless. Kvrocks 2.14, for example, dumps the string `007` as the number 7.
    pub(crate) fn has_exact_dumps(self) -> bool {
        self != Product::Unknown
    }

    /// Whether `min-replicas-to-write` also stops scripts (redis/redis#9993).
    pub(crate) fn stops_scripts(self) -> bool {
        match self {
            Product::Redis(version) => version >= [6, 2, 7] || ([6, 0, 20]..[6, 1, 0]).contains(&version),
            Product::Valkey(_) => true,
            Product::Pontoon | Product::Unknown => false,
        }
    }

    /// Whether a restart keeps all data although `default` may not write. Other versions replay the
    /// transactions of an append-only file with that user's permissions (redis/redis#14545,
    /// valkey-io/valkey#3983).
    pub(crate) fn can_fence_default(self) -> bool {
        match self {
            Product::Redis(version) => version >= [8, 6, 0] || ([8, 4, 10]..[8, 5, 0]).contains(&version),
            Product::Valkey(version) => version >= [9, 1, 2],
            Product::Pontoon | Product::Unknown => false,
        }
    }

    /// Whether `CONFIG GET notify-keyspace-events` leaves out `n` next to `A` (redis/redis#16142).
    pub(crate) fn hides_new_key_events(self) -> bool {
        match self {
            Product::Redis(version) => ([7, 0, 0]..[8, 12, 0]).contains(&version),
            Product::Valkey(version) => version < [9, 2, 0],
            Product::Pontoon | Product::Unknown => false,
        }
    }
}

impl fmt::Display for Product {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Product::Redis([major, minor, patch]) => write!(f, "Redis {major}.{minor}.{patch}"),
            Product::Valkey([major, minor, patch]) => write!(f, "Valkey {major}.{minor}.{patch}"),
            Product::Pontoon => f.write_str("Pontoon"),
            Product::Unknown => f.write_str("an unknown product"),
        }
    }
}

/// Parses the reply to `INFO`.
pub(crate) fn info_fields(info: &str) -> BTreeMap<String, String> {
    let fields = info.lines().filter_map(|line| line.split_once(':'));
    fields.map(|(name, value)| (name.to_string(), value.to_string())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fence_is_trusted_only_on_the_products_and_versions_that_enforce_it() {
        for (info, stops_scripts, can_fence_default) in [
            ("redis_version:5.0.14", false, false),
            ("redis_version:6.0.16", false, false),
            ("redis_version:6.0.20", true, false),
            ("redis_version:6.2.6", false, false),
            ("redis_version:6.2.7", true, false),
            ("redis_version:8.4.9", true, false),
            ("redis_version:8.4.10", true, true),
            ("redis_version:12.0.0\r\ngcc_version:15.1.0", true, true),
            ("redis_version:7.2.4\r\nvalkey_version:9.1.0", true, false),
            ("redis_version:7.2.4\r\nvalkey_version:9.1.2", true, true),
            ("redis_version:6.3.4\r\nmvcc_depth:0", false, false),
            ("redis_version:8.8.0\r\nother_version:1.0.0", false, false),
            ("redis_version:latest", false, false),
            ("", false, false),
        ] {
            let product = Product::of(&info_fields(info));
            assert_eq!(
                (product.stops_scripts(), product.can_fence_default()),
                (stops_scripts, can_fence_default),
                "{info}"
            );
        }
    }
}
