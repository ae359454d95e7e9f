//! The archive's formats and policies: object names, segments, restore plans, retention and replay.
//!
//! This crate has no clocks or I/O, so the simulator runs it too. `pontoon-archive` adds the storage.
//! Object names and encodings are specified under "Archive" in `docs/internals/formats.md`.

#![warn(missing_docs, clippy::missing_errors_doc)]

mod catalog;
mod cost;
mod cutter;
mod object;
mod period;
mod refusal;
mod replay;
mod retention;
mod segment;
mod timelines;

pub use self::{
    catalog::{Catalog, Fit, Plan, Target, Window},
    cost::ReplayCost,
    cutter::{Cutter, PAUSE_MS_MAX},
    object::{Kind, Moment, Object, Protection, Recipients, Timeline, time},
    period::Period,
    refusal::Refusal,
    replay::{Chain, ChainError},
    retention::Retention,
    segment::{Origin, Segment, SegmentError, Shard},
    timelines::Timelines,
};

/// Entry point for fuzzers: parses any bytes as a segment and as the name of an object.
///
/// # Panics
///
/// If a parser accepts bytes that its encoder wouldn't write.
#[cfg(feature = "fuzz")]
pub fn fuzz(data: &[u8]) {
    if let Ok((origin, segment)) = Segment::decode(bytes::Bytes::copy_from_slice(data)) {
        assert!(segment.first().index <= segment.last().index);
        assert_eq!(segment.encode(&origin), data);
    }
    let Ok(names) = str::from_utf8(data) else { return };
    let objects: Vec<_> = names.lines().filter_map(Object::parse).collect();
    assert!(objects.iter().all(|object| names.lines().any(|name| name == object.to_string())));
    let timelines = Timelines::new(objects);
    timelines.gaps();
    for target in [Target::Newest, Target::Until(1_000), Target::Before(pontoon_kv::Index(10))] {
        let _ = timelines.plan(target).map_err(|refusal| refusal.to_string());
    }
}
