//! Says which period a search has covered, because a write outside the archive is never found.

use pontoon_archive_rules::{Moment, Timeline, Timelines, Window, time};

use crate::{archive::Archive, args::FilterArgs, selection::describe_end};

/// Returns a line for each unbroken stretch of a shard's log that the filters overlap, or one line
/// that says why there is none. `oldest` is the moment of the shard's oldest base backup.
pub(super) fn describe(
    archive: &Archive,
    timelines: &Timelines,
    oldest: Option<Moment>,
    filter: &FilterArgs,
) -> Vec<String> {
    let mut lines = Vec::new();
    let mut end_ms = None;
    for (timeline, catalog) in timelines.iter() {
        for Window { first, last } in catalog.windows() {
            // While the cluster is idle, the archive advances without entries.
            let last_ms = if Some(last) == catalog.last() { catalog.end_ms() } else { last.unix_ms };
            end_ms = Some(last_ms);
            if let Some(period) = overlap(first, Moment { unix_ms: last_ms, ..last }, filter) {
                let name = |timeline: Timeline| format!(" in timeline {}", archive.qualify(timeline));
                let timeline = if timelines.are_several() { name(timeline) } else { String::new() };
                lines.push(format!("searched {period}{timeline}"));
            }
        }
    }
    let Some((oldest, end_ms)) = oldest.zip(end_ms) else {
        return vec!["the search may have missed writes, because the archive has no base backup".into()];
    };
    let mut limits = Vec::new();
    if lines.is_empty() || filter.entry.is_none() && filter.since.is_none_or(|since| since < oldest.unix_ms) {
        limits.push(format!("the archive starts at {}", time(oldest.unix_ms)));
    }
    if lines.is_empty() || filter.entry.is_none() && filter.until.is_none_or(|until| until > end_ms) {
        limits.push(describe_end(end_ms));
    }
    let mut last = lines.pop().unwrap_or_else(|| "the selected period isn't in the archive".into());
    if !limits.is_empty() {
        last += &format!(": {}", limits.join(", and "));
    }
    lines.push(last);
    lines
}

/// Describes the part of the log after `base` and up to `last` that the filters select, if any.
fn overlap(base: Moment, last: Moment, filter: &FilterArgs) -> Option<String> {
    let from_ms = filter.since.unwrap_or(0).max(base.unix_ms);
    let to_ms = filter.until.unwrap_or(u64::MAX).min(last.unix_ms);
    match filter.entry.map(|entry| entry.number) {
        Some(entry) => (base.index.0 < entry && entry <= last.index.0).then(|| format!("entry {entry}")),
        None if from_ms <= to_ms => Some(format!("from {} to {}", time(from_ms), time(to_ms))),
        // Across a correction of the clock, times can't tell which entries are selected.
        None => (base.offset_ms != last.offset_ms).then(|| format!("from {base} to {last}")),
    }
}
