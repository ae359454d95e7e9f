//! The restore points that a set of objects provides, and which of them retention keeps.

use pontoon_archive_rules::{
    Catalog, Fit, Kind, Moment, Object, Refusal, Retention, Target, Timeline, Timelines,
};
use pontoon_kv::{ClusterTime, Index};

/// Entry N has timestamp 10 × N.
fn moment(index: u64) -> Moment {
    Moment { index: Index(index), unix_ms: 10 * index, ..Moment::default() }
}

fn base(index: u64) -> Object {
    Object::empty(Kind::Base, Timeline::FIRST, moment(index), moment(index))
}

fn log(first: u64, last: u64) -> Object {
    Object::empty(Kind::Log, Timeline::FIRST, moment(first), moment(last))
}

fn end(index: u64, unix_ms: u64) -> Object {
    let moment = Moment { unix_ms, ..moment(index) };
    Object::empty(Kind::End, Timeline::FIRST, moment, moment)
}

/// Entries 21 to 29 are missing. Two archivers have stored entries 8 to 12.
fn with_gap() -> Vec<Object> {
    let segments = [(3, 7), (8, 12), (8, 9), (10, 15), (16, 20), (30, 33), (34, 40)];
    [5, 14, 31].map(base).into_iter().chain(segments.map(|(first, last)| log(first, last))).collect()
}

#[test]
fn a_plan_uses_the_newest_base_before_its_target() {
    let catalog = Catalog::new(with_gap());
    let plan = |target| catalog.plan(target).map(|plan| (plan.base, plan.segments));
    assert_eq!(plan(Target::Newest), Ok((base(31), vec![log(30, 33), log(34, 40)])));
    assert_eq!(plan(Target::Before(Index(15))), Ok((base(14), vec![])));
    assert_eq!(
        plan(Target::Before(Index(12))),
        Ok((base(5), vec![log(3, 7), log(8, 9), log(8, 12), log(10, 15)]))
    );
    assert_eq!(plan(Target::Until(175)), Ok((base(14), vec![log(10, 15), log(16, 20)])));
}

#[test]
fn only_times_within_a_restore_window_can_be_restored() {
    let catalog = Catalog::new(with_gap());
    let windows: Vec<_> =
        catalog.windows().iter().map(|window| window.first.index.0..=window.last.index.0).collect();
    assert_eq!(windows, [5..=20, 31..=40]);
    for index in 0..=40 {
        let is_inside = windows.iter().any(|window| window.contains(&index));
        assert_eq!(catalog.plan(Target::Before(Index(index + 1))).is_ok(), is_inside, "entry {index}");
        // There is no way to tell when entry 21 was written.
        assert_eq!(
            catalog.plan(Target::Until(10 * index + 5)).is_ok(),
            is_inside && index != 20,
            "after {index}"
        );
    }
}

#[test]
fn a_refusal_suggests_the_nearest_restore_points() {
    let catalog = Catalog::new(with_gap());
    let refusal = |target| catalog.plan(target).unwrap_err().to_string();
    let gap = refusal(Target::Until(250));
    for part in ["entries 21 to 29", "--before-entry 21 (", "--before-entry 32 ("] {
        assert!(gap.contains(part), "{gap}");
    }
    assert!(refusal(Target::Until(49)).ends_with("--before-entry 6 (1970-01-01T00:00:00.050Z)"));
    assert_eq!(Catalog::new([log(3, 7)]).plan(Target::Newest), Err(Refusal::NoBase));
}

#[test]
fn only_a_target_past_the_end_gets_a_warning() {
    let catalog = Catalog::new([base(5), log(6, 9), end(7, 75), end(9, 500)]);
    let warns = |target| catalog.plan(target).unwrap().fit == Fit::AfterEnd;
    assert_eq!([500, 501].map(|unix_ms| warns(Target::Until(unix_ms))), [false, true]);
    assert_eq!([10, 11].map(|index| warns(Target::Before(Index(index)))), [false, true]);
}

#[test]
fn an_end_marker_reveals_a_missing_last_segment() {
    let catalog = Catalog::new([base(5), log(6, 9), end(12, 500)]);
    assert!(matches!(catalog.plan(Target::Newest), Err(Refusal::Gap { after: None, .. })));
    assert_eq!(catalog.gaps().len(), 1);
}

#[test]
fn a_time_is_not_restored_if_its_last_write_is_missing() {
    let catalog = Catalog::new([base(5), log(6, 9), end(10, 500)]);
    assert!(matches!(catalog.plan(Target::Until(400)), Err(Refusal::Gap { .. })));
    assert!(catalog.plan(Target::Until(89)).is_ok());
}

#[test]
fn any_archivers_end_marker_counts_until_a_clock_reset() {
    // The second archiver has also stored two reports, and has stopped.
    assert_eq!(Catalog::new([base(5), log(6, 7), log(6, 9), end(7, 900)]).end_ms(), 900);
    let reset = Moment { unix_ms: 40, offset_ms: 870, ..moment(8) };
    let catalog = Catalog::new([
        base(5),
        log(6, 7),
        end(7, 900),
        Object::empty(Kind::Log, Timeline::FIRST, reset, reset),
    ]);
    assert_eq!(catalog.end_ms(), 40);
}

#[test]
fn a_listing_that_misses_new_segments_shows_no_gap() {
    let list = |listings: [Vec<Object>; 2]| {
        let mut listings = listings.into_iter();
        Catalog::new(Timelines::list(|| listings.next().ok_or("a third listing")).unwrap())
    };
    let segments =
        |indexes: &[u64]| indexes.iter().map(|index| log(*index, *index)).chain([base(5)]).collect();
    let growing = list([segments(&[6, 8]), segments(&[6, 7, 8, 10])]);
    assert_eq!(growing.plan(Target::Newest).map(|plan| plan.last), Ok(Index(8)));
    assert_eq!(list([with_gap(), with_gap()]).gaps().len(), 1);
}

#[test]
fn a_time_that_has_occurred_twice_is_refused() {
    let reset = |index: u64| Moment { unix_ms: 10 * index - 50, offset_ms: 50, ..moment(index) };
    let catalog =
        Catalog::new([base(5), log(6, 20), Object::empty(Kind::Log, Timeline::FIRST, reset(21), reset(40))]);
    let is_ambiguous = |unix_ms| matches!(catalog.plan(Target::Until(unix_ms)), Err(Refusal::Ambiguous(_)));
    assert_eq!([159, 160, 209, 210].map(is_ambiguous), [false, true, true, false]);
}

#[test]
fn retention_keeps_every_promised_restore_point() {
    let (all, now) = (with_gap(), 400);
    let before = Catalog::new(all.clone());
    for keep_ms in 0..=now {
        let retention = Retention::new(before.objects(Kind::Base), keep_ms, 100, ClusterTime(now), now);
        let kept = all.iter().filter(|object| !retention.is_some_and(|retention| retention.deletes(object)));
        let after = Catalog::new(kept.copied());
        for target in (now - keep_ms..=now).map(Target::Until) {
            assert_eq!(after.plan(target).ok(), before.plan(target).ok(), "{target:?} with {keep_ms} ms");
        }
    }
    let retention = Retention::new(before.objects(Kind::Base), 260, 100, ClusterTime(now), now).unwrap();
    let deleted: Vec<_> = all.into_iter().filter(|object| retention.deletes(object)).collect();
    assert_eq!(deleted, [base(5), log(3, 7), log(8, 12), log(8, 9)]);
}

#[test]
fn one_wrong_clock_deletes_nothing() {
    let bases = [base(5), base(14)];
    assert_eq!(Retention::new(&bases, 100, u64::MAX, ClusterTime(1_000_000), 140), None);
    assert_eq!(Retention::new(&bases, 100, u64::MAX, ClusterTime(140), 1_000_000), None);
}

#[test]
fn a_jump_of_both_clocks_deletes_no_promised_restore_point() {
    let mut bases = [10, 20, 30, 40].map(base).to_vec();
    let oldest = |bases: &[Object], now| Retention::new(bases, 200, 100, ClusterTime(now), now).unwrap().base;
    assert_eq!([oldest(&bases, 450), oldest(&bases, 1_000_000)], [base(20); 2]);
    bases.extend([100_000, 100_010].map(base));
    assert_eq!(oldest(&bases, 1_000_150), base(30));
}

#[test]
fn a_time_skipped_by_a_clock_jump_has_not_occurred() {
    const DAY_MS: i64 = 86_400_000;
    let shifted = |object: Object, ahead_ms: i64, offset_ms| {
        let shift =
            |moment: Moment| Moment { unix_ms: moment.unix_ms + ahead_ms as u64, offset_ms, ..moment };
        Object { first: shift(object.first), last: shift(object.last), ..object }
    };
    // A running leader changes the offset. After a boot, the cluster clock itself jumps.
    for (wrong_offset_ms, reset_offset_ms) in [(-DAY_MS, 0), (0, DAY_MS)] {
        let (wrong, reset) =
            (shifted(log(11, 20), DAY_MS, wrong_offset_ms), shifted(log(21, 30), 0, reset_offset_ms));
        let catalog = Catalog::new([base(5), log(6, 10), wrong, reset]);
        let plan = |unix_ms| catalog.plan(Target::Until(unix_ms)).map(|plan| (plan.certain.0, plan.fit));
        assert_eq!(plan(250), Ok((21, Fit::Exact)));
        assert_eq!(plan(DAY_MS as u64 + 150), Ok((11, Fit::Exact)));
        let jumped = if wrong_offset_ms == 0 { Fit::InPause } else { Fit::Skipped };
        assert_eq!(plan(150), Ok((10, jumped)));
        assert_eq!(plan(301), Ok((30, Fit::AfterEnd)));

        let without_reset = Catalog::new([base(5), log(6, 10), wrong]);
        assert_eq!(without_reset.plan(Target::Until(250)).unwrap().fit, jumped);
        let further = shifted(log(31, 40), 2 * DAY_MS, reset_offset_ms);
        let second_reset = shifted(log(41, 50), 0, reset_offset_ms + 2 * DAY_MS);
        let twice = Catalog::new([base(5), log(6, 10), wrong, reset, further, second_reset]);
        assert_eq!(twice.plan(Target::Until(DAY_MS as u64 + 150)).unwrap().certain, Index(11));
    }
}

/// An object's counterpart in a forked history, whose entries were written this much later.
fn forked(object: Object, timeline: u32, later_ms: u64) -> Object {
    let shift = |moment: Moment| Moment { unix_ms: moment.unix_ms + later_ms, ..moment };
    Object { timeline: Timeline(timeline), first: shift(object.first), last: shift(object.last), ..object }
}

#[test]
fn a_plan_never_guesses_between_timelines() {
    let plan = |later_ms, target| {
        let objects = [base(5), log(6, 20), forked(base(10), 2, later_ms), forked(log(11, 15), 2, later_ms)];
        Timelines::new(objects).plan(target).map(|plan| plan.base.timeline.0)
    };
    let targets = [Target::Newest, Target::Until(1_120), Target::Until(120), Target::Before(Index(19))];
    assert_eq!(targets.map(|target| plan(1_000, target)), [2, 2, 1, 1].map(Ok));
    assert!(matches!(plan(1_000, Target::Until(500)), Err(Refusal::Break { .. })));
    for (later_ms, target) in
        [(1_000, Target::Before(Index(12))), (1, Target::Until(120)), (1, Target::Newest)]
    {
        assert!(matches!(plan(later_ms, target), Err(Refusal::Timelines(_))), "{target:?}");
    }
    let without_base = Timelines::new([base(5), log(6, 20), forked(log(11, 15), 2, 1_000)]);
    assert!(matches!(without_base.plan(Target::Newest), Err(Refusal::Break { after: None, .. })));
}

#[test]
fn object_names_reveal_a_fork_within_a_timeline() {
    let catalog = Catalog::new([base(5), log(6, 10), log(11, 20), forked(log(11, 15), 1, 3)]);
    assert_eq!(catalog.plan(Target::Newest), Err(Refusal::Forked(Index(11))));
    assert!(catalog.plan(Target::Before(Index(11))).is_ok());
}

#[test]
fn a_period_is_a_range_of_entries_even_if_the_clock_was_wrong() {
    // Entries 11 to 20 were written while the clock was ahead.
    let entries = |ahead_ms: u64, since_ms, until_ms| {
        let at = |index| match index {
            11..=20 => {
                Moment { unix_ms: 10 * index + ahead_ms, offset_ms: -ahead_ms.cast_signed(), ..moment(index) }
            }
            _ => moment(index),
        };
        let segment = |(first, last)| Object::empty(Kind::Log, Timeline::FIRST, at(first), at(last));
        let catalog = Catalog::new([(6, 10), (11, 20), (21, 30)].map(segment).into_iter().chain([base(5)]));
        let period = catalog.period(since_ms, until_ms);
        let inside = Vec::from_iter((6..=30).filter(|index| period.overlaps(at(*index), at(*index))));
        assert!(inside.is_sorted_by(|one, next| one + 1 == *next), "{inside:?}");
        (inside.first().copied().zip(inside.last().copied()), period.ambiguity.is_some())
    };
    assert_eq!(entries(9000, Some(250), None), (Some((25, 30)), false));
    assert_eq!(entries(9000, None, Some(250)), (Some((6, 25)), false));
    assert_eq!(entries(9000, Some(0), Some(80)), (Some((6, 8)), false));
    assert_eq!(entries(9000, Some(9150), Some(9170)), (Some((15, 17)), false));
    assert_eq!(entries(9000, Some(301), None), (None, false));
    assert_eq!(entries(9000, None, Some(10)), (None, false));
    assert_eq!(entries(50, Some(230), Some(240)), (Some((18, 24)), true));
    assert!(Catalog::default().period(Some(1), None).overlaps(moment(1), moment(1)));
}
