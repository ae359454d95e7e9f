//! Summarizes the next keys of a scan for the overview on the Keys page: their number and size per
//! prefix, and the longest queues. `assets/prefixes.js` adds up the replies and extrapolates.

use std::{cmp::Reverse, collections::BTreeMap};

use bytes::Bytes;
use pontoon_kv::ValueType;
use serde::Serialize;
use serde_json::{Value as Json, json};

use super::{
    Browser, Refusal, key_row, parse_type,
    scan::{Scan, has_hash_tag},
    size_command, to_json,
};
use crate::{client::permissions, diagnosis::status, net::text::escape};

/// A request runs up to this many `SCAN`s, which take turns between as many ranges of slots. Otherwise
/// the keys of one hash tag, which are adjacent, could use up the whole sample.
const RANGES: u64 = 8;
/// Number of keys per `SCAN`. It's small enough that other clients' reads barely wait for a step.
const SCAN_COUNT: usize = 500;
/// Limits on the part of a key's name that counts as its prefix.
const SEGMENTS_MAX: usize = 8;
const PREFIX_BYTES_MAX: usize = 256;
/// The types that serve as queues, and the number of keys of each type that a reply ranks.
const QUEUE_TYPES: [ValueType; 3] = [ValueType::List, ValueType::Stream, ValueType::SortedSet];
const LONGEST_MAX: usize = 5;
/// The smallest size in each class of keys.
const CLASS_BYTES_MIN: [u64; 4] = [0, 4 << 10, 64 << 10, 1 << 20];

#[derive(Default)]
struct Summary {
    /// Each key counts toward its longest prefix only.
    prefixes: BTreeMap<Vec<Bytes>, Tally>,
    queues: Vec<Queue>,
    /// Keys that may be missing from `queues`, because the user may not read their type or length.
    unmeasured: u64,
}

/// The number of keys and their size, as in `MEMORY USAGE`. Sizes are 0 if the user may not run it.
#[derive(Default, Serialize)]
struct Tally {
    keys: u64,
    bytes: u64,
    /// The part of the keys that have a hash tag, of which a scan sees either none or all.
    tagged_keys: u64,
    tagged_bytes: u64,
    /// The other keys by [size class](CLASS_BYTES_MIN), so that an estimate needn't multiply a few
    /// large keys along with many small ones.
    class_keys: [u64; CLASS_BYTES_MIN.len()],
    class_bytes: [u64; CLASS_BYTES_MIN.len()],
}

struct Queue {
    key: Bytes,
    value_type: ValueType,
    length: u64,
}

/// Advances the scan, and summarizes the keys that it finds.
pub(in crate::admin::console) async fn summarize(browser: &Browser<'_>) -> Result<Json, Refusal> {
    let mut scan = Scan::new(browser, RANGES)?;
    let mut summary = Summary::default();
    let mut scanned = 0;
    for _ in 0..RANGES {
        summary.add(browser, &scan.advance(SCAN_COUNT).await?).await?;
        scanned += SCAN_COUNT;
        if scan.should_reply() {
            break;
        }
    }
    let prefixes = summary.prefixes.iter().map(|(segments, tally)| {
        json!({ "segments": segments.iter().map(|segment| escape(segment)).collect::<Json>(), "tally": tally })
    });
    summary.queues.sort_by_key(|queue| Reverse(queue.length));
    let longest = QUEUE_TYPES.map(|value_type| {
        let queues = summary.queues.iter().filter(|queue| queue.value_type == value_type).take(LONGEST_MAX);
        queues
            .map(|queue| key_row(&queue.key, &json!(value_type.name()), &json!(queue.length)))
            .collect::<Json>()
    });
    let total_keys = total_keys(browser).await?;
    let may_measure = browser.key_command("memory usage", &Bytes::new()).is_some();
    let database =
        status::databases(browser.core).into_iter().find(|own| own.number == browser.database.number());
    Ok(json!({
        "prefixes": prefixes.collect::<Json>(),
        "longest": longest,
        "unmeasured": summary.unmeasured,
        "total_bytes": database.filter(|_| may_measure && !total_keys.is_null()).map(|database| database.bytes),
        "total_keys": total_keys,
        "scanned": scanned,
        "covered": scan.covered(),
        "next": scan.next_cursor(),
    }))
}

/// The number of keys that a complete scan would find. It's known only if the scan is unfiltered,
/// and the user may read every key.
async fn total_keys(browser: &Browser<'_>) -> Result<Json, Refusal> {
    let is_unfiltered = browser.key.is_empty() && browser.value_type.is_none();
    match browser.command("dbsize", &[]) {
        Ok(command) if is_unfiltered && permissions::may_read_all_keys(browser.user) => {
            browser.read(command).await.map(to_json)
        }
        _ => Ok(Json::Null),
    }
}

impl Summary {
    async fn add(&mut self, browser: &Browser<'_>, keys: &[Bytes]) -> Result<(), Refusal> {
        let types = browser.read_each(keys.iter().map(|key| ("type", key))).await?;
        let sizes = browser.read_each(keys.iter().map(|key| ("memory usage", key))).await?;
        let is_forbidden = |name, key| browser.key_command(name, key).is_none();
        let mut queues = Vec::new();
        for ((key, type_name), size) in keys.iter().zip(&types).zip(sizes) {
            // The key has been deleted since the scan.
            if size.is_null() && !is_forbidden("memory usage", key) {
                continue;
            }
            match parse_type(type_name) {
                Some(value_type) if QUEUE_TYPES.contains(&value_type) => queues.push((key, value_type)),
                Some(_) => {}
                None if type_name.is_null() => self.unmeasured += 1,
                None => continue,
            }
            self.prefixes.entry(segments(key)).or_default().add(key, size.as_u64().unwrap_or(0));
        }
        let reads: Vec<_> =
            queues.iter().map(|(key, value_type)| (size_command(Some(*value_type)), *key)).collect();
        let lengths = browser.read_each(reads.into_iter()).await?;
        for ((key, value_type), length) in queues.into_iter().zip(lengths) {
            match length.as_u64() {
                Some(length @ 1..) => self.queues.push(Queue { key: key.clone(), value_type, length }),
                None if is_forbidden(size_command(Some(value_type)), key) => self.unmeasured += 1,
                // The key is empty, or has been deleted or replaced meanwhile.
                _ => {}
            }
        }
        Ok(())
    }
}

impl Tally {
    fn add(&mut self, key: &[u8], bytes: u64) {
        self.keys += 1;
        self.bytes += bytes;
        if has_hash_tag(key) {
            self.tagged_keys += 1;
            self.tagged_bytes += bytes;
        } else {
            let class = CLASS_BYTES_MIN.partition_point(|min| *min <= bytes) - 1;
            self.class_keys[class] += 1;
            self.class_bytes[class] += bytes;
        }
    }
}

/// Splits a key's prefix into segments, each with its separator. The rest of the name is left out.
///
/// Where a segment ends depends only on the bytes before it, so a prefix counts exactly the keys
/// that a search for it finds.
fn segments(key: &Bytes) -> Vec<Bytes> {
    let mut segments = Vec::new();
    let mut start = 0;
    for (at, byte) in key.iter().enumerate().take(PREFIX_BYTES_MAX) {
        let is_separator = match byte {
            b':' | b'/' => true,
            // These also occur inside ids, dates and addresses, which would each become a prefix.
            b'-' | b'_' | b'.' => !key[start..at].iter().any(u8::is_ascii_digit),
            _ => false,
        };
        if is_separator && segments.len() < SEGMENTS_MAX {
            segments.push(key.slice(start..=at));
            start = at + 1;
        }
    }
    segments
}
