//! Finds full databases, neglected expiry streams and incomplete indexes, and relates database
//! sizes and limits to the disks.

use pontoon_admin::{Cause, DatabaseStatus, Eviction, ExpiryStream, Fault, Problem, name_all};
use pontoon_kv::EXPIRY_STREAM;

use super::Case;
use crate::stats::status::IndexStatus;

/// Data that is constantly replaced takes up to this many times its size on disk.
const SPACE_AMPLIFICATION: u64 = 3;

pub(super) fn problems(case: &Case) -> Vec<Problem> {
    // The sizes and limits are this server's, so they are stale if it isn't keeping up.
    match (case.health.leader, case.health.fault(case.own)) {
        (Some(_), None | Some(Fault::DiskFull)) => [
            full,
            expiry_backlog,
            unrecorded_expiry,
            small_disk,
            indexing_failures,
            corrupt_index,
            small_vector_cache,
        ]
        .iter()
        .filter_map(|rule| rule(case))
        .collect(),
        _ => Vec::new(),
    }
}

/// Returns the advice for a disk that is filling up, which names the largest database.
pub(super) fn disk_advice(case: &Case) -> String {
    let advice = "add space or delete data";
    let total = case.databases.iter().map(|database| database.bytes).fold(0, u64::saturating_add);
    match case.databases.iter().max_by_key(|database| database.bytes) {
        Some(&DatabaseStatus { number, bytes: bytes @ 1.., bytes_max, .. }) => format!(
            "{advice}. Database {number} holds {} of the {} of data, and {}",
            size(bytes),
            size(total),
            bytes_max.map_or("has no size limit".to_string(), |max| format!("is limited to {}", size(max)))
        ),
        _ => advice.to_string(),
    }
}

fn full(case: &Case) -> Option<Problem> {
    // At level 1, such a cache keeps accepting writes, and evicts them at once.
    let cannot_evict = |database: &DatabaseStatus| {
        database.eviction == Eviction::Volatile
            && database.bytes_max.is_some_and(|max| database.persistent_bytes >= max)
    };
    let mut full = case.databases.iter().filter(|database| database.is_full || cannot_evict(database));
    let &DatabaseStatus { number, bytes, bytes_max, eviction, is_full, persistent_bytes, .. } =
        full.next()?;
    let advice = match eviction {
        Eviction::Never => "Delete keys, let its queues drain,".into(),
        Eviction::AllKeys => "Wait for eviction to catch up,".into(),
        Eviction::Volatile => format!(
            "Only keys with a TTL can be evicted, and at least {} have none, so set TTLs, delete keys,",
            size(persistent_bytes)
        ),
    };
    let effect = if is_full { "writes that would grow it are refused" } else { "it can't cache anything" };
    let mut sentence = format!(
        "Database {number} is full ({}, with a limit of {}), so {effect}. {advice} or raise the limit.",
        size(bytes),
        size(bytes_max?)
    );
    let others: Vec<u8> = full.map(|database| database.number).collect();
    if !others.is_empty() {
        sentence += &format!(" Also full: {}.", name_all("database", &others));
    }
    let raise = format!("config db{number}-bytes-max {}MiB", 2 * (bytes >> 20).max(1));
    Some(Problem::new(Cause::DatabaseFull, sentence, case.pontoon(&raise)))
}

/// Reports an expiry stream that takes half of its database, before it stops the writers.
fn expiry_backlog(case: &Case) -> Option<Problem> {
    case.databases.iter().find_map(|&DatabaseStatus { number, bytes_max, expiry_stream, .. }| {
        let ExpiryStream { entries, bytes, is_blocked } = expiry_stream?;
        let bytes_max = bytes_max?;
        if is_blocked || bytes < bytes_max / 2 {
            return None;
        }
        let sentence = format!(
            "The stream {EXPIRY_STREAM} in database {number} has {entries} entries and takes {}, with a limit \
             of {} for the database. Check that its consumers are running and delete entries with XACKDEL, \
             or turn off db{number}-record-expired and delete the stream.",
            size(bytes),
            size(bytes_max)
        );
        let next = case.redis_command(number, &format!("xinfo groups {EXPIRY_STREAM}"));
        Some(Problem::new(Cause::ExpiryBacklog, sentence, next))
    })
}

fn unrecorded_expiry(case: &Case) -> Option<Problem> {
    let is_blocked =
        |database: &&DatabaseStatus| database.expiry_stream.is_some_and(|stream| stream.is_blocked);
    let number = case.databases.iter().find(is_blocked)?.number;
    let sentence = format!(
        "Keys in database {number} expire without being recorded, because {EXPIRY_STREAM} isn't a stream or \
         has used its last id. Rename or delete that key."
    );
    let next = case.redis_command(number, &format!("type {EXPIRY_STREAM}"));
    Some(Problem::new(Cause::UnrecordedExpiry, sentence, next))
}

/// Reports the smallest disk, if the databases could fill it without exceeding their limits.
fn small_disk(case: &Case) -> Option<Problem> {
    let limits: u64 = case.databases.iter().filter_map(|database| database.bytes_max).sum();
    let disks = case.frames.last()?.samples().map(|sample| (sample.disk_size_bytes, sample.server));
    let (disk_bytes, server) = disks.filter(|(bytes, _)| *bytes > 0).min()?;
    let sentence = format!(
        "The database size limits add up to {}, more than a third of the {} disk on server {server}, so \
         the disk may fill up first. Lower the limits or add space.",
        size(limits),
        size(disk_bytes)
    );
    (limits > disk_bytes / SPACE_AMPLIFICATION)
        .then(|| Problem::new(Cause::SmallDisk, sentence, case.pontoon("config")).of(server))
}

/// Reports the backfill that is furthest from its end. This rule applies even if the server isn't
/// keeping up, because the backfill may be the reason.
pub(super) fn backfill(case: &Case) -> Option<Problem> {
    let running = || case.indexes.iter().filter_map(|index| Some((index.backfill_percent?, index)));
    let (percent, IndexStatus { database, name, .. }) = running().min_by_key(|(percent, _)| *percent)?;
    let mut sentence = format!(
        "Index \"{name}\" in database {database} is being built ({percent}% done), which can delay writes. \
         Wait for it, or stop it with FT.DROPINDEX."
    );
    if let others @ 1.. = running().count() - 1 {
        sentence += &format!(" Other indexes being built: {others}.");
    }
    Some(Problem::new(Cause::Backfill, sentence, case.redis_command(*database, "ft.info NAME")))
}

/// Reports an index that refuses queries, or else the one with the most failures. Keys are left to
/// the search commands, which check permissions.
fn indexing_failures(case: &Case) -> Option<Problem> {
    let failing = || case.indexes.iter().filter(|index| index.failures > 0);
    let IndexStatus { database, name, failures, is_blocked, .. } =
        failing().max_by_key(|index| (index.is_blocked, index.failures))?;
    let mut sentence = if *is_blocked {
        format!(
            "Index \"{name}\" in database {database} refuses queries, because a document is too large to \
             index. Each query's error names such a document: shorten or delete it."
        )
    } else {
        format!(
            "Index \"{name}\" in database {database} is missing documents that can't be indexed ({failures} \
             in total), so searches don't find them. FT.INFO shows the last one and the reason."
        )
    };
    if let others @ 1.. = failing().count() - 1 {
        sentence += &format!(" Other indexes with failures: {others}.");
    }
    Some(Problem::new(Cause::IndexingFailures, sentence, case.redis_command(*database, "ft.info NAME")))
}

fn corrupt_index(case: &Case) -> Option<Problem> {
    let IndexStatus { database, name, .. } = case.indexes.iter().find(|index| index.is_corrupt)?;
    let sentence = format!(
        "Index \"{name}\" in database {database} is corrupt: drop it without DD, and create it again."
    );
    Some(Problem::new(Cause::CorruptIndex, sentence, case.redis_command(*database, "ft.info NAME")))
}

fn small_vector_cache(case: &Case) -> Option<Problem> {
    let needed = case.indexes.iter().map(|index| index.sketch_bytes).fold(0, u64::saturating_add);
    let IndexStatus { database, name, .. } = case.indexes.iter().max_by_key(|index| index.sketch_bytes)?;
    let sentence = format!(
        "Caching all vectors takes {}, but server {} has room for {}, so vector searches may have to read \
         from disk. Index \"{name}\" in database {database} needs the most. Raise --memory-bytes.",
        size(needed),
        case.own,
        size(case.vector_cache_bytes)
    );
    let next = case.redis_command(*database, "ft.info NAME");
    (needed > case.vector_cache_bytes)
        .then(|| Problem::new(Cause::SmallVectorCache, sentence, next).of(case.own))
}

/// Formats a size for a sentence: `1.5 GiB`.
fn size(bytes: u64) -> String {
    let units = [("TiB", 1_u64 << 40), ("GiB", 1 << 30), ("MiB", 1 << 20)];
    let (unit, factor) = units.into_iter().find(|(_, factor)| bytes >= *factor).unwrap_or(("KiB", 1 << 10));
    format!("{:.1} {unit}", bytes as f64 / factor as f64)
}
