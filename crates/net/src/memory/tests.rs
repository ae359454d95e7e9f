use pontoon_random::{Rng, for_seeds, short_or_long};

use super::*;

const MIB: usize = 1 << 20;

fn holding(bytes: usize, progress: Option<u64>) -> Holding {
    Holding { bytes, progress, is_paused: false }
}

/// A pool of 64 MiB, in which clients 0, 1 and so on hold this many MiB and must send more.
fn pool(holdings: &[usize]) -> (Pool, Instant) {
    let mut pool = Pool::default();
    let now = Instant::now();
    pool.set_capacity(64 * MIB);
    for (id, mib) in (0..).zip(holdings) {
        pool.set(id, holding(mib * MIB, Some(0)), now);
    }
    (pool, now)
}

#[test]
fn small_transfers_pass_large_ones_despite_idle_clients() {
    let (mut pool, now) = pool(&[16, 16, 16]);
    for id in 10..2010 {
        pool.set(id, holding(4 << 10, None), now);
    }
    assert!(!pool.grow(0, MIB, now));
    assert!(pool.grow(10, MIB, now));
}

#[test]
fn granted_memory_counts_before_its_client_wakes_up() {
    let (mut pool, now) = pool(&[48]);
    assert!((1..6).all(|id| !pool.grow(id, 20 * MIB, now)));
    pool.remove(0);
    assert_eq!([(); 4].map(|()| pool.admit(now)), [Some(1), Some(2), Some(3), None]);
    pool.set(1, Holding::default(), now);
    assert!(pool.grow(2, 20 * MIB, now));
    assert_eq!(pool.bytes(), 60 * MIB);
}

#[test]
fn only_slow_holders_are_closed_and_only_while_others_wait() {
    let (mut pool, start) = pool(&[12, 12, 12, 12, 1]);
    let now = start + 10 * PROGRESS_PERIOD;
    assert_eq!(pool.review(now), Review::default());
    assert!(!pool.grow(0, MIB, now));
    assert_eq!(pool.review(now), Review::default());
    let now = now + PROGRESS_PERIOD;
    for (id, progress) in [(1, Some(1000)), (2, Some(2 << 20)), (3, None)] {
        pool.set(id, holding(12 * MIB, progress), now);
    }
    assert_eq!(pool.review(now).close, [1]);
}

#[test]
fn a_nearly_full_pool_waits_until_a_transfer_is_processed() {
    let (mut pool, now) = pool(&[30, 30]);
    assert!(!pool.grow(0, MIB, now) && !pool.grow(1, MIB, now));
    assert_eq!(pool.admit(now), Some(0));
    pool.finish(0, now);
    assert_eq!(pool.admit(now), None);
    pool.settle(0);
    assert_eq!(pool.admit(now), Some(1));
}

#[test]
fn a_new_transfer_does_not_wait_for_others_to_stall_in_turn() {
    let (mut pool, now) = pool(&[1; 50]);
    assert!((0..=50).all(|id| !pool.grow(id, MIB, now)));
    assert_eq!(pool.admit(now), Some(0));
    pool.set(0, holding(2 * MIB, Some(0)), now);
    let now = now + PROGRESS_PERIOD;
    assert_eq!(pool.review(now).close, [0]);
    pool.remove(0);
    assert_eq!(pool.admit(now), Some(50));
    pool.remove(50);
    assert_eq!(pool.admit(now + PROGRESS_PERIOD), Some(1), "old transfers don't starve");
}

#[test]
fn a_pause_between_requests_costs_only_the_turn() {
    let (mut pool, now) = pool(&[25, 25]);
    assert!(!pool.grow(0, MIB, now) && !pool.grow(2, 20 * MIB, now) && !pool.grow(3, 20 * MIB, now));
    assert_eq!(pool.admit(now), Some(0));
    assert!(pool.grow(0, MIB, now));
    for id in [0, 1] {
        pool.set(id, Holding { is_paused: true, ..holding(25 * MIB, Some(0)) }, now);
    }
    assert_eq!(pool.admit(now), None);
    let now = now + PROGRESS_PERIOD;
    assert_eq!(pool.review(now), Review::default());
    assert_eq!(pool.admit(now), Some(3));
    // The next request gets a whole period.
    pool.set(1, holding(25 * MIB, Some(100)), now);
    assert_eq!(pool.review(now + PROGRESS_PERIOD / 2), Review::default());
    assert_eq!(pool.review(now + PROGRESS_PERIOD).close, [1]);
}

/// A client that doubles its buffer whenever it's full.
#[derive(Default)]
struct Upload {
    size: usize,
    /// The client sends nothing beyond this many bytes.
    sent_max: usize,
    held: usize,
    is_waiting: bool,
}

#[test]
fn healthy_transfers_all_finish_within_the_capacity() {
    for_seeds(0..short_or_long(30, 3000), |seed| {
        let mut rng = Rng::new(seed);
        let (mut pool, mut now) = pool(&[]);
        let size_max = MIB << rng.index(5);
        let mut uploads = BTreeMap::new();
        for id in 0..rng.within((20, 200)) {
            let size = 1 + rng.index(size_max);
            let sent_max = if rng.one_in(4) { rng.index(size) } else { size };
            uploads.insert(id, Upload { size, sent_max, ..Upload::default() });
        }
        let deadline = now + PROGRESS_PERIOD * uploads.len() as u32;
        while uploads.values().any(|upload| upload.sent_max == upload.size) {
            now += REVIEW_INTERVAL;
            assert!(now < deadline, "the pool is stuck");
            uploads.retain(|&id, upload| {
                if upload.held.min(upload.sent_max) == upload.size {
                    pool.finish(id, now);
                    pool.set(id, Holding::default(), now);
                    return false;
                }
                if !upload.is_waiting && upload.held <= upload.sent_max {
                    let more = upload.held.max(64 << 10).min(upload.size - upload.held);
                    upload.is_waiting = !pool.grow(id, more, now);
                    upload.held += if upload.is_waiting { 0 } else { more };
                    pool.set(id, holding(upload.held, Some(upload.held as u64)), now);
                }
                true
            });
            let Review { wake, close } = pool.review(now);
            for id in close {
                assert!(uploads.remove(&id).is_some_and(|upload| upload.sent_max < upload.size));
                pool.remove(id);
            }
            for id in wake.into_iter().chain(std::iter::from_fn(|| pool.admit(now))) {
                uploads.get_mut(&id).expect("it's waiting").is_waiting = false;
            }
            assert!(pool.bytes() <= 64 * MIB + size_max);
        }
    });
}
