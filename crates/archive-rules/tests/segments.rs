//! Segment boundaries, and replaying segments.

use bytes::Bytes;
use pontoon_archive_rules::{
    Catalog, Chain, ChainError, Cutter, Kind, Moment, Object, ReplayCost, Segment, Target, Timeline,
};
use pontoon_kv::{
    ArchiveRecord, CallId, Change, ClockState, ClusterTime, Command, Database, DiskSpace, Entry, Index,
    NodeId, Proposal, Proposals, Proposer, Seq, SessionId, Term,
};

fn entry(index: u64, changes: &[Change]) -> Entry {
    let call = CallId { node: NodeId(1), nonce: index };
    let proposals: Vec<_> =
        changes.iter().map(|change| Proposal::Admin { call, change: change.clone() }).collect();
    let (index, clock) = (Index(index), ClusterTime(1_000 * index));
    Entry { index, term: Term(1), clock, data: Proposals::encode(&proposals) }
}

#[test]
fn archiver_reports_alone_do_not_need_a_segment() {
    let report = || Change::RecordArchive(ArchiveRecord::default());
    let mut cutter = Cutter::new(Moment::default(), usize::MAX);
    assert_eq!((cutter.push(entry(1, &[report(), report()])), cutter.has_writes()), (None, false));
    assert_eq!((cutter.push(entry(2, &[report(), Change::ResetClock])), cutter.has_writes()), (None, true));
    assert_eq!(cutter.cut().unwrap().entries().len(), 2);
    assert_eq!((cutter.cut(), cutter.has_writes(), cutter.last_cut().index), (None, false, Index(2)));
}

#[test]
fn a_clock_correction_starts_a_new_segment() {
    let mut cutter = Cutter::new(Moment::default(), usize::MAX);
    assert_eq!(cutter.push(entry(1, &[Change::ResetClock])), None);
    let correction = Change::SetClock(ClockState { offset_ms: 1_500, ..ClockState::default() });
    assert_eq!(cutter.push(entry(2, &[correction])).unwrap().last().unix_ms, 1_000);
    assert_eq!(
        cutter.cut().unwrap().first(),
        Moment { index: Index(2), term: Term(1), unix_ms: 500, offset_ms: 1_500 }
    );
}

#[test]
fn an_earlier_timestamp_is_raised_to_the_state_machines_time() {
    let mut cutter = Cutter::new(Moment::new(Index(1), Term(1), ClusterTime(2_500), 0), usize::MAX);
    assert_eq!(cutter.push(entry(2, &[Change::ResetClock])), None);
    assert_eq!(cutter.cut().unwrap().last().unix_ms, 2_500);
}

#[test]
fn a_segment_is_cut_when_it_is_full() {
    let mut cutter = Cutter::new(Moment::default(), 1);
    assert_eq!(cutter.push(entry(1, &[Change::ResetClock])), None);
    assert_eq!(cutter.push(entry(2, &[Change::ResetClock])).unwrap().last().index, Index(1));
}

/// Entries `first` to `last` of a history whose timestamps diverge at `fork`.
fn segment(first: u64, last: u64, fork: u64) -> Segment {
    let clock = |index| ClusterTime(1_000 * index + u64::from(index >= fork));
    let mut cutter = Cutter::new(Moment::new(Index(first - 1), Term(1), clock(first - 1), 0), usize::MAX);
    for index in first..=last {
        assert_eq!(cutter.push(Entry { clock: clock(index), ..entry(index, &[Change::ResetClock]) }), None);
    }
    cutter.cut().unwrap()
}

#[test]
fn a_replay_never_mixes_two_histories() {
    let all = segment(3, 9, 99);
    let objects = [(Kind::Base, all.previous(), all.previous()), (Kind::Log, all.first(), all.last())];
    let catalog =
        Catalog::new(objects.map(|(kind, first, last)| Object::empty(kind, Timeline::FIRST, first, last)));
    let plan = catalog.plan(Target::Newest).unwrap();
    let add = |second: Segment| {
        let mut chain = Chain::new(&plan);
        chain.add(&segment(2, 6, 99)).unwrap();
        chain.add(&second).map(<[Entry]>::len)
    };
    assert_eq!([add(segment(7, 9, 99)), add(segment(4, 9, 99))], [Ok(3), Ok(3)]);
    assert_eq!(add(segment(7, 9, 5)), Err(ChainError::Foreign(Index(6))));
    assert_eq!(add(segment(4, 5, 5)), Err(ChainError::Foreign(Index(5))));
    assert_eq!(add(segment(8, 9, 99)), Err(ChainError::Hole(Index(6))));
    assert_eq!(Chain::new(&plan).add(&segment(3, 9, 2)), Err(ChainError::Foreign(Index(2))));
}

#[test]
fn many_or_slow_requests_cost_more_than_their_size_implies() {
    let estimate_ms = |requests: usize, steps: u64| {
        let mut cutter = Cutter::new(Moment::default(), usize::MAX);
        for index in 1..=20 {
            let entry = entry(index, &vec![Change::ResetClock; requests]);
            let proposer = Proposer { slow_steps: index * steps, disk_space: DiskSpace::Enough };
            let data =
                Proposals::encode_with_proposer(Some(proposer), &Proposals::decode(entry.data).unwrap());
            assert_eq!(cutter.push(Entry { data, ..entry }), None);
        }
        ReplayCost::default().estimate_ms(&cutter.cut().unwrap())
    };
    assert_eq!(estimate_ms(1, 0), 1);
    assert!(estimate_ms(10_000, 0) >= 2_000 && estimate_ms(1, 100_000) >= 2_000);
}

#[test]
fn an_import_costs_about_as_much_as_the_writes_that_it_replaces() {
    let estimate_ms = |requests: Vec<Vec<Bytes>>| {
        let command = |words: &Vec<Bytes>| Command::parse(Database::FIRST, words).unwrap();
        let write = |words| Proposal::plain_write(SessionId(1), Seq(1), command(words));
        let data = Proposals::encode(&Vec::from_iter(requests.iter().map(write)));
        let mut cutter = Cutter::new(Moment::default(), usize::MAX);
        assert_eq!(cutter.push(Entry { data, ..entry(1, &[Change::ResetClock]) }), None);
        ReplayCost::default().estimate_ms(&cutter.cut().unwrap())
    };
    let words = |text: &'static str| Vec::from_iter(text.split(' ').map(Bytes::from));
    let import_ms = |rdb_type: u8, bytes: usize| {
        let operation = [words("0 4 RESTORE key 0"), vec![vec![rdb_type; bytes].into()]].concat();
        estimate_ms(vec![
            [vec![words("IMPORT APPLY 1 0 0 position")], vec![operation; 1000]].concat().concat(),
        ])
    };
    let direct_ms = |request: Vec<Bytes>| estimate_ms(vec![request; 1000]);
    let string = |bytes: usize| [words("SET key"), vec![vec![b'x'; bytes].into()]].concat();
    let members = [words("ZADD key"), vec![words("1000000 sixteen-byte-name"); 100].concat()].concat();
    for (import, direct) in [
        (import_ms(0, 100), direct_ms(string(100))),
        (import_ms(0, 10_000), direct_ms(string(10_000))),
        (import_ms(17, 2_400), direct_ms(members)),
    ] {
        assert!(direct >= 10 && (direct / 2..direct * 2).contains(&import), "{import} ms and {direct} ms");
    }
}
