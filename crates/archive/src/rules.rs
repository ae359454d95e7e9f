//! Archive formats and policies, free of clocks and I/O.
//!
//! Object names and encodings are specified under "Archive" in `docs/formats.md`.

mod catalog;
mod cost;
mod cutter;
mod object;
mod refusal;
mod replay;
mod retention;
mod segment;
mod timelines;

pub(crate) use self::cutter::PAUSE_MS_MAX;
pub use self::{
    catalog::{Catalog, Fit, Plan, Target, Window},
    cost::ReplayCost,
    cutter::Cutter,
    object::{Kind, Moment, Object, Protection, Recipients, Timeline, time},
    refusal::Refusal,
    replay::{Chain, ChainError, apply},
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
