//! Two multiplexers back to back. Streams and drivers act only when their wakers have been called.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    task::Wake,
};

use pontoon_random::Rng;

use super::*;

const FRAME: FrameBytes = FrameBytes(64);

struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Woken>) {
        self.0.store(true, Relaxed);
    }
}

impl Woken {
    fn new() -> Arc<Woken> {
        Arc::new(Woken(true.into()))
    }

    fn take(self: &Arc<Woken>) -> Option<Waker> {
        self.0.swap(false, Relaxed).then(|| self.clone().into())
    }
}

/// A server and a proxy with the streams `0..count`.
fn connected(count: u64) -> (Multiplexer, Multiplexer) {
    let [mut server, mut proxy] = [Side::Server, Side::Proxy].map(|side| Multiplexer::new(side, FRAME));
    (0..count).for_each(|id| proxy.open(id));
    pass(&mut proxy, &mut server);
    (server, proxy)
}

fn pass(from: &mut Multiplexer, to: &mut Multiplexer) -> usize {
    let mut bytes = BytesMut::new();
    from.take_output(&mut bytes, Waker::noop());
    let length = bytes.len();
    while !bytes.is_empty() {
        to.receive(&mut bytes).unwrap();
    }
    length
}

fn write(end: &mut Multiplexer, id: StreamId, data: &[u8], is_shared: bool) -> bool {
    matches!(end.poll_write(id, &[IoSlice::new(data)], is_shared, Waker::noop()), Poll::Ready(Ok(_)))
}

fn read(end: &mut Multiplexer, id: StreamId) -> Option<BytesMut> {
    let mut bytes = BytesMut::new();
    end.poll_read(id, Waker::noop(), |inbox| bytes = inbox.split()).is_ready().then_some(bytes)
}

#[test]
fn an_unread_stream_does_not_block_other_streams() {
    for seed in 0..200 {
        let rng = &mut Rng::new(seed);
        let count = 2 + rng.below(40);
        let (mut server, mut proxy) = connected(count);
        let text = |id: u64| Vec::from_iter((0..3_000u64).map(|at| (at * (id % 3 + 1) % 251) as u8));
        let mut streams =
            Vec::from_iter((0..count).map(|id| (text(id), Vec::new(), Woken::new(), Woken::new())));
        let driver = Woken::new();
        let mut sending = BytesMut::new();
        let mut input = BytesMut::new();
        for step in 0.. {
            assert!(step < 200_000, "seed {seed} is stuck");
            let id = rng.below(count);
            let (unsent, received, writer, reader) = &mut streams[id as usize];
            if !unsent.is_empty()
                && let Some(waker) = writer.take()
            {
                let length = unsent.len().min(*rng.pick(&[1, 64, 64, 64, 64, 200]));
                let data = [&unsent[..length / 2], &unsent[length / 2..length]].map(IoSlice::new);
                if let Poll::Ready(written) = server.poll_write(id, &data, id % 2 == 1, &waker) {
                    unsent.drain(..written.unwrap());
                    waker.wake();
                }
            }
            let take = |inbox: &mut BytesMut| received.extend(inbox.split_to(inbox.len().min(100)));
            if id > 0
                && let Some(waker) = reader.take()
                && proxy.poll_read(id, &waker, take).is_ready()
            {
                waker.wake();
            }
            if sending.is_empty()
                && let Some(waker) = driver.take()
            {
                server.take_output(&mut sending, &waker);
            }
            input.unsplit(sending.split_to(sending.len().min(rng.below(20 + seed) as usize)));
            proxy.receive(&mut input).unwrap();
            pass(&mut proxy, &mut server);
            if streams[1..].iter().all(|(_, received, ..)| received.len() == 3_000) {
                break;
            }
        }
        assert!((1..count).all(|id| streams[id as usize].1 == text(id)), "seed {seed}");
        assert!(proxy.unread_bytes <= FRAME.window(Side::Proxy));
    }
}

#[test]
fn a_large_reply_is_interleaved_with_other_streams() {
    let (mut server, mut proxy) = connected(3);
    while write(&mut server, 0, &[0; 64], false) {}
    assert!(write(&mut server, 1, b"ok", false) && !write(&mut server, 2, &[2; 64], false));
    assert!(pass(&mut server, &mut proxy) < FRAME.congested() + 2 * FRAME.0);
    while write(&mut server, 0, &[0; 64], false) {}
    assert!(write(&mut server, 2, &[2; 64], false));
}

#[test]
fn a_shared_frame_crosses_the_connection_once() {
    let (mut server, mut proxy) = connected(100);
    pass(&mut server, &mut proxy);
    proxy.close(0);
    assert!((0..100).all(|id| write(&mut server, id, &[7; 64], true)));
    assert_eq!(pass(&mut server, &mut proxy), 64 + 100 * 3);
    assert!((1..100).all(|id| read(&mut proxy, id).unwrap() == [7; 64][..]));
}

#[test]
fn references_are_expanded_incrementally() {
    let (mut server, mut proxy) = connected(100);
    let mut bytes = BytesMut::new();
    assert!((0..100).all(|id| write(&mut server, id, &[7; 64], true)));
    server.take_output(&mut bytes, Waker::noop());
    proxy.receive(&mut bytes).unwrap();
    assert_eq!(proxy.unread_bytes(), FRAME.full());
}

#[test]
fn the_memory_of_closed_streams_counts_until_a_trim() {
    let (mut server, mut proxy) = connected(1_000);
    (0..1_000).for_each(|id| server.close(id));
    pass(&mut server, &mut proxy);
    assert!(server.bytes() > 10_000);
    server.trim();
    assert_eq!(server.bytes(), 0);
}

#[test]
fn shedding_ends_only_the_stream_with_the_most_input() {
    let (mut server, mut proxy) = connected(2);
    assert!(write(&mut proxy, 0, b"GET", false) && write(&mut proxy, 1, &[1; 64], false));
    pass(&mut proxy, &mut server);
    assert!(write(&mut server, 1, b"last", false));
    server.shed();
    pass(&mut server, &mut proxy);
    assert_eq!((server.unread_bytes(), read(&mut server, 0)), (3, Some("GET".into())));
    assert_eq!([1, 1, 0].map(|id| read(&mut proxy, id)), [Some("last".into()), Some("".into()), None]);
}

#[test]
fn arbitrary_frames_stay_within_the_windows() {
    for seed in 0..2_000 {
        let rng = &mut Rng::new(seed);
        let (server, proxy) = connected(1);
        for mut end in [server, proxy] {
            let mut input = BytesMut::new();
            for _ in 0..200 {
                let mut frame = [&[1, 0, 64][..], &[3; 64]].concat();
                frame[rng.below(67) as usize] = *rng.pick(&[0, 1, 2, 3, 4, 5, 6, 0x80, 0xff]);
                input.extend(frame);
                if end.receive(&mut input).is_err() {
                    break;
                }
                assert!(
                    input.len() < 2 * FRAME.0
                        && end.unread_bytes <= end.streams.len() * FRAME.window(end.side)
                );
            }
        }
    }
}

/// Released proxies and servers rely on these bytes and sizes, so they never change.
#[test]
fn frames_match_proxy_protocol_5() {
    let kinds = [Kind::Open, Kind::Data, Kind::Shared, Kind::Repeat, Kind::Credit, Kind::Close];
    for (number, kind) in (0_u8..).zip(kinds) {
        let released = [number, 0xac, 0x02, 7];
        let mut sent = BytesMut::new();
        Header(kind, 300, 7).encode(&mut sent);
        assert_eq!(sent[..], released);
        let header = Header::decode(&mut &released[..]).unwrap().unwrap();
        assert_eq!((header.0, header.1, header.2), (kind, 300, 7));
    }
    let windows = [Side::Server, Side::Proxy].map(|receiver| FrameBytes::DEFAULT.window(receiver));
    assert_eq!((FrameBytes::DEFAULT.0, windows, HISTORY_FRAMES), (32 << 10, [256 << 10, 1 << 20], 64));
}

/// Proxies and servers rely on these bytes and sizes.
#[test]
fn the_pool_keeps_its_frames_and_sizes() {
    let [mut server, mut proxy] = [Side::Server, Side::Proxy].map(|side| Multiplexer::new(side, FRAME));
    let mut bytes = BytesMut::new();
    proxy.open(7);
    proxy.take_output(&mut bytes, Waker::noop());
    assert_eq!(bytes[..], [0, 7, 0, 4, 7, 0], "an open, and a credit of 0");
    server.receive(&mut bytes).unwrap();
    server.take_output(&mut bytes, Waker::noop());
    assert_eq!(bytes[..], [4, 7, 0]);
    proxy.receive(&mut bytes).unwrap();
    assert_eq!((FrameBytes::DEFAULT.guaranteed(), FrameBytes::DEFAULT.pooled()), (16 << 10, 2 << 20));
}

/// Writes as much as the streams `0..count` may.
fn flood(proxy: &mut Multiplexer, server: &mut Multiplexer, count: u64) {
    for id in 0..count {
        while proxy.poll_write(id, &[IoSlice::new(&[0; 64])], false, Waker::noop()).is_ready() {
            pass(proxy, server);
        }
    }
}

#[test]
fn unread_uploads_share_a_pool_and_starve_no_stream() {
    let (mut server, mut proxy) = connected(100);
    pass(&mut server, &mut proxy);
    flood(&mut proxy, &mut server, 100);
    assert!(server.unread_bytes() <= FRAME.pooled() + FRAME.0 + 100 * FRAME.guaranteed());
    for _ in 0..100 {
        assert!(matches!(server.poll_read(99, Waker::noop(), BytesMut::clear), Poll::Ready(Ok(1..))));
        pass(&mut server, &mut proxy);
        flood(&mut proxy, &mut server, 100);
    }
    (0..100).for_each(|id| proxy.close(id));
    assert_eq!(proxy.pool.used_bytes, 0);
}

#[test]
fn a_server_takes_many_streams_in_small_steps() {
    let (mut server, mut proxy) = connected(0);
    let mut bytes = BytesMut::new();
    (0..10_000).for_each(|id| proxy.open(id));
    proxy.take_output(&mut bytes, Waker::noop());
    assert!(server.receive(&mut bytes).unwrap().len() <= STEP_FRAMES_MAX);
}
