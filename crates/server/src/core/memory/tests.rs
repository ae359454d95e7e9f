use super::*;

const MIB: usize = 1 << 20;
/// The largest request takes 100 MiB, and the largest reply 80 MiB.
const LIMITS: &Limits = &Limits::DEFAULT;

fn memory() -> Arc<Memory> {
    let memory = Arc::new(Memory::default());
    memory.set_share(10 * MIB);
    memory
}

fn buffers(mib: usize) -> Usage {
    Usage { buffers: mib * MIB, ..Usage::default() }
}

fn replies(mib: usize) -> Usage {
    Usage { large_replies: mib * MIB, ..Usage::default() }
}

fn is_evicted(share: &Share<'_>) -> bool {
    share.holder.evicted.get().is_some()
}

#[test]
fn reserved_memory_is_unavailable_to_buffers() {
    for reserved in [0, MIB] {
        let memory = memory();
        memory.set_reserved(reserved);
        let [mut largest, mut other] = [(); 2].map(|()| memory.open());
        largest.set(buffers(20), None, LIMITS);
        other.set(buffers(10), None, LIMITS);
        assert_eq!(is_evicted(&largest), reserved > 0);
    }
}

#[tokio::test(start_paused = true)]
async fn the_largest_client_that_is_not_reading_is_evicted_first() {
    let memory = memory();
    let [mut lazy, mut lazier, mut busy, mut busier, mut newcomer] = [(); 5].map(|()| memory.open());
    let then = Instant::now();
    lazy.set(buffers(2), Some(then), LIMITS);
    lazier.set(buffers(3), Some(then), LIMITS);
    tokio::time::advance(STALLED_AFTER).await;
    busy.set(buffers(4), Some(Instant::now()), LIMITS);
    busier.set(buffers(8), None, LIMITS);
    assert!(!is_evicted(&lazier), "there is room for all");
    newcomer.set(buffers(4), None, LIMITS);
    assert_eq!([&lazy, &lazier, &busy, &busier].map(is_evicted), [false, true, false, false]);
    lazier.evicted().await;
    newcomer.set(buffers(6), None, LIMITS);
    assert_eq!([&lazy, &busy, &busier].map(is_evicted), [true, false, false]);
    newcomer.set(buffers(7), None, LIMITS);
    assert_eq!([&busy, &busier, &newcomer].map(is_evicted), [false, true, false], "then the largest");
}

#[tokio::test]
async fn one_client_may_exceed_the_share_by_the_largest_request() {
    let memory = memory();
    let mut only = memory.open();
    only.set(buffers(110), None, LIMITS);
    assert!(!is_evicted(&only));
    only.set(buffers(111), None, LIMITS);
    assert!(is_evicted(&only));
}

#[tokio::test]
async fn small_replies_cannot_use_the_headroom_for_a_request() {
    let memory = memory();
    let mut only = memory.open();
    only.set(Usage { small_replies: 10 * MIB, ..buffers(50) }, None, LIMITS);
    assert!(!is_evicted(&only));
    only.set(Usage { small_replies: 11 * MIB, ..buffers(51) }, None, LIMITS);
    assert!(is_evicted(&only));
}

#[tokio::test]
async fn memory_released_by_a_client_is_available_to_others() {
    let memory = memory();
    let [mut first, mut second] = [(); 2].map(|()| memory.open());
    first.set(buffers(90), None, LIMITS);
    first.set(buffers(1), None, LIMITS);
    second.set(buffers(90), None, LIMITS);
    drop(second);
    let mut third = memory.open();
    third.set(buffers(90), None, LIMITS);
    assert!(!is_evicted(&first) && !is_evicted(&third));
}

#[tokio::test(start_paused = true)]
async fn new_replies_wait_for_clients_that_read_but_not_forever() {
    let memory = memory();
    let has_room = |waited| memory.make_room_for_replies(waited, LIMITS);
    let [mut lazy, mut fast, mut slow] = [(); 3].map(|()| memory.open());
    lazy.set(replies(80), Some(Instant::now()), LIMITS);
    tokio::time::advance(WAIT_MAX).await;
    assert!(has_room(Duration::ZERO) && !is_evicted(&lazy), "one reply may take its time");
    let in_transit = memory.send(60 * MIB);
    assert!(!has_room(Duration::ZERO));
    fast.set(replies(60), None, LIMITS);
    slow.set(replies(70), None, LIMITS);
    drop(in_transit);
    assert!(!has_room(Duration::ZERO));
    assert_eq!([&lazy, &fast, &slow].map(is_evicted), [true, false, false]);
    fast.set(replies(20), None, LIMITS);
    assert!(has_room(Duration::ZERO));
    fast.set(replies(60), None, LIMITS);
    assert!(has_room(WAIT_MAX));
    assert_eq!([&fast, &slow].map(is_evicted), [false, true]);
}
