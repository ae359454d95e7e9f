//! Commands, alone and in the blocks that enter the log, into bytes and back.

mod common;

use bytes::Bytes;
use common::{REQUESTS, Sessions, block, set};
use divan::{
    AllocProfiler, Bencher, black_box,
    counter::{BytesCount, ItemsCount},
};
use mimalloc::MiMalloc;
use pontoon_kv::{Command, Encoding, Proposals, SessionId, codec::Decoder};

const SESSIONS: Sessions = Sessions { server: SessionId(1 << 16), client: None };

/// That of the server, counted.
#[global_allocator]
static ALLOCATOR: AllocProfiler<MiMalloc> = AllocProfiler::new(MiMalloc);

fn main() {
    divan::main();
}

#[divan::bench]
fn encode_command(bencher: Bencher) {
    let command = set(1);
    let mut out = Vec::new();
    command.write(&mut out);
    bencher.counter(BytesCount::new(out.len())).bench_local(|| {
        out.clear();
        black_box(&command).write(&mut out);
        black_box(&out);
    });
}

#[divan::bench]
fn decode_command(bencher: Bencher) {
    let mut out = Vec::new();
    set(1).write(&mut out);
    let bytes = Bytes::from(out);
    bencher.counter(BytesCount::new(bytes.len())).bench(|| {
        drop(black_box(Command::read(&mut Decoder::new(bytes.clone())).unwrap()));
    });
}

#[divan::bench]
fn encode_block(bencher: Bencher) {
    let proposals = block(SESSIONS, 1, set);
    let bytes = Proposals::encode(&proposals).len();
    bencher
        .counter(ItemsCount::new(REQUESTS))
        .counter(BytesCount::new(bytes))
        .bench(|| Proposals::encode(black_box(&proposals)));
}

#[divan::bench]
fn decode_block(bencher: Bencher) {
    let bytes = Proposals::encode(&block(SESSIONS, 1, set));
    bencher
        .counter(ItemsCount::new(REQUESTS))
        .counter(BytesCount::new(bytes.len()))
        .bench(|| drop(black_box(Proposals::decode(bytes.clone()).unwrap())));
}
