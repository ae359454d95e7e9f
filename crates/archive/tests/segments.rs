//! The places where the log is cut into segments, and their compression.

use pontoon_archive::{
    compression::{compress, decompress},
    rules::{Cutter, Moment},
};
use pontoon_kv::{
    ArchiveRecord, CallId, Change, ClockState, ClusterTime, Entry, Index, NodeId, Proposal, Proposals, Term,
};

fn entry(index: u64, changes: &[Change]) -> Entry {
    let call = CallId { node: NodeId(1), nonce: index };
    let proposals: Vec<_> =
        changes.iter().map(|change| Proposal::Admin { call, change: change.clone() }).collect();
    let (index, clock) = (Index(index), ClusterTime(1_000 * index));
    Entry { index, term: Term(1), clock, data: Proposals::encode(&proposals) }
}

#[test]
fn reports_of_archivers_alone_need_no_segment() {
    let report = || Change::RecordArchive(ArchiveRecord::default());
    let mut cutter = Cutter::new(Moment::default(), usize::MAX);
    assert_eq!((cutter.push(entry(1, &[report(), report()])), cutter.has_writes()), (None, false));
    assert_eq!((cutter.push(entry(2, &[report(), Change::ResetClock])), cutter.has_writes()), (None, true));
    assert_eq!(cutter.cut().unwrap().entries().len(), 2);
    assert_eq!((cutter.cut(), cutter.has_writes(), cutter.last_cut()), (None, false, Index(2)));
}

#[test]
fn a_correction_of_the_time_begins_a_segment() {
    let mut cutter = Cutter::new(Moment::default(), usize::MAX);
    assert_eq!(cutter.push(entry(1, &[Change::ResetClock])), None);
    let correction = Change::SetClock(ClockState { offset_ms: 1_500, ..ClockState::default() });
    assert_eq!(cutter.push(entry(2, &[correction])).unwrap().last().unix_ms, 1_000);
    assert_eq!(cutter.cut().unwrap().first(), Moment { index: Index(2), unix_ms: 500, offset_ms: 1_500 });
}

#[test]
fn an_earlier_stamp_gets_the_time_of_the_state_machine() {
    let mut cutter = Cutter::new(Moment::new(Index(1), ClusterTime(2_500), 0), usize::MAX);
    assert_eq!(cutter.push(entry(2, &[Change::ResetClock])), None);
    assert_eq!(cutter.cut().unwrap().last().unix_ms, 2_500);
}

#[test]
fn a_full_segment_ends() {
    let mut cutter = Cutter::new(Moment::default(), 1);
    assert_eq!(cutter.push(entry(1, &[Change::ResetClock])), None);
    assert_eq!(cutter.push(entry(2, &[Change::ResetClock])).unwrap().last().index, Index(1));
}

#[test]
fn only_one_whole_frame_is_decompressed() {
    let bytes = b"LPUSH jobs payload".repeat(20_000);
    let frame = compress(&bytes);
    assert!(frame.len() < bytes.len() / 10);
    assert_eq!(decompress(&frame).unwrap(), bytes);
    for other in [&frame[..0], &frame[..frame.len() - 1], &[&frame[..], b"x"].concat(), &bytes] {
        assert!(decompress(other).is_err(), "{} bytes", other.len());
    }
}
