//! Compares the imported data with `dbN-bytes-max`.
//!
//! Eviction is suspended during an import, so an excess would otherwise show only after the cutover.

use std::collections::BTreeMap;

use indicatif::HumanBytes;
use pontoon_cli_support::{
    remote::import::text,
    terminal::{failure::Failure, output::print_warning},
};
use pontoon_kv::{Limits, Setting};

use super::cluster::ImportClient;
use crate::args::{Loss, Losses};

/// Warns about each database that is too small. `sizes` has the bytes of each, over all `shards`.
pub(super) fn losses(sizes: &BTreeMap<u64, u64>, shards: usize, limits: &Limits) -> Losses {
    let mut losses = Losses::new();
    for (database, bytes) in sizes {
        let name = format!("db{database}-bytes-max");
        let max = Setting::find(name.as_bytes()).map_or(0, |setting| limits.get(setting));
        let bytes = bytes / shards as u64;
        if max > 0 && bytes > max {
            print_warning(format_args!(
                "database {database} needs about {}, but its limit is {}, so it would evict keys or refuse \
                 writes: raise {name} with `pontoon config`",
                HumanBytes(bytes),
                HumanBytes(max)
            ));
            losses.insert(Loss::Capacity);
        }
    }
    losses
}

/// Checks the actual sizes, because the estimate lacks each element's overhead and all later writes.
pub(super) fn check_loaded(cluster: &mut ImportClient, accepted: &[Loss]) -> Result<(), Failure> {
    let size = |line: &str| {
        let (database, bytes) = line.strip_prefix("bytes_db")?.split_once(':')?;
        Some((database.parse().ok()?, bytes.parse().ok()?))
    };
    let mut sizes: BTreeMap<u64, u64> =
        text(cluster.call(&["INFO", "databases"])?).lines().filter_map(size).collect();
    sizes.retain(|database, _| cluster.databases.is_empty() || cluster.databases.contains(database));
    Loss::check(&losses(&sizes, 1, &cluster.limits()?), accepted, "the import is still open")
}
