//! A snapshot transfer resumes after its connection is cut. A transfer that can't resume releases
//! its view and its stage, and its failure is reported, which releases the log.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
    thread,
    time::Duration,
};

use pontoon_kv::{Index, NodeId, Term};
use pontoon_server::{Settings, peer::Peers};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, copy},
    net::{TcpListener, TcpStream},
    runtime::{Builder, Runtime},
    sync::mpsc::unbounded_channel,
    time,
};

use crate::{
    peer_snapshots::{BLOCK_BYTES, Ends, blocks, end_of_transfer},
    peer_support::*,
};

const BLOCKS: usize = 40;
/// Enough for a handshake, but not for a block.
const SMALL_BYTES: u64 = 20_000;
const SOME_BLOCKS_BYTES: u64 = 7 * BLOCK_BYTES as u64 / 2;

/// Two members. The connections to the second one are cut after a number of bytes.
struct Network {
    settings: Vec<Settings>,
    bytes_max: Arc<AtomicU64>,
    _runtime: Runtime,
}

/// The members that notice a cut.
#[derive(Clone, Copy, PartialEq)]
enum Noticed {
    ByBoth,
    BySender,
}

impl Network {
    /// The first cut comes after some blocks. Later connections carry `later_bytes`.
    fn new(later_bytes: u64, noticed: Noticed) -> Network {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
        let mut settings = members(2);
        for member in &mut settings {
            member.cluster.initial_members.insert(NodeId(2), listener.local_addr().unwrap().to_string());
        }
        let bytes_max = Arc::new(AtomicU64::new(SOME_BLOCKS_BYTES));
        let (target, limit) = (settings[1].peer_listen.clone(), bytes_max.clone());
        runtime.spawn(async move {
            while let Ok((mut near, _)) = listener.accept().await {
                let Ok(mut far) = TcpStream::connect(&target).await else { continue };
                let limit = limit.clone();
                tokio::spawn(async move {
                    if relay(&mut near, &mut far, limit.load(SeqCst)).await == SOME_BLOCKS_BYTES {
                        limit.store(later_bytes, SeqCst);
                    }
                    drop(near);
                    if noticed == Noticed::ByBoth {
                        let _ = far.shutdown().await;
                    }
                    // Closing a socket with unread bytes could discard the relayed ones.
                    let _ = copy(&mut far, &mut tokio::io::sink()).await;
                });
            }
        });
        Network { settings, bytes_max, _runtime: runtime }
    }

    fn is_cut(&self) -> bool {
        self.bytes_max.load(SeqCst) != SOME_BLOCKS_BYTES
    }
}

/// Returns the number of bytes that have gone to `far`.
async fn relay(near: &mut TcpStream, far: &mut TcpStream, bytes_max: u64) -> u64 {
    let ((from_near, mut to_near), (mut from_far, mut to_far)) = (near.split(), far.split());
    let mut from_near = from_near.take(bytes_max);
    tokio::select! {
        bytes = copy(&mut from_near, &mut to_far) => bytes.unwrap_or(0),
        _ = copy(&mut from_far, &mut to_near) => 0,
    }
}

/// Sends a snapshot in term 3. The returned function says whether its view was released.
fn send(peers: &Peers) -> impl Fn() -> bool + use<> {
    let (view, mut rest) = (Arc::new(()), blocks(BLOCKS).into_iter());
    let watched = Arc::downgrade(&view);
    let source = Blocks(move || {
        let _held = &view;
        Ok(rest.next())
    });
    peers.send_snapshot(GROUP, snapshot_message(NodeId(1), NodeId(2), 3, 100), Box::new(source));
    move || watched.strong_count() == 0
}

fn has_stage(store: &SnapshotStore) -> bool {
    *store.stages_open.lock().unwrap() == 1
}

#[test]
fn a_transfer_resumes_after_each_interruption() {
    for noticed in [Noticed::ByBoth, Noticed::BySender] {
        let network = Network::new(SOME_BLOCKS_BYTES, noticed);
        let (one, two) = connect_two(&network.settings);
        let is_released = send(&one.peers);
        await_that("the snapshot arrives", || !two.snapshots.finished().is_empty());
        assert!(two.snapshots.finished() == [(Index(100), blocks(BLOCKS))]);
        assert_eq!(end_of_transfer(&one), [true]);
        await_that("the view is released", is_released);
    }
}

#[test]
fn a_restarted_receiver_does_not_resume_a_transfer() {
    let network = Network::new(0, Noticed::ByBoth);
    let (one, two) = connect_two(&network.settings);
    let is_released = send(&one.peers);
    await_that("the link is cut", || network.is_cut());
    drop(two);
    let two = Member::start(&network.settings[1]);
    network.bytes_max.store(u64::MAX, SeqCst);
    assert_eq!(end_of_transfer(&one), [false]);
    await_that("the view is released", is_released);
    assert!(!has_stage(&two.snapshots));
    let _ = send(&one.peers);
    assert_eq!(end_of_transfer(&one), [true]);
}

#[test]
fn a_later_term_ends_both_sides_of_an_interrupted_transfer() {
    let network = Network::new(0, Noticed::ByBoth);
    let (one, two) = connect_two(&network.settings);
    [&one, &two].iter().for_each(|member| member.peers.set_term(Term(3)));
    let is_released = send(&one.peers);
    await_that("the link is cut", || network.is_cut());
    assert!(has_stage(&two.snapshots) && !is_released());
    [&one, &two].iter().for_each(|member| member.peers.set_term(Term(4)));
    assert_eq!(end_of_transfer(&one), [false]);
    await_that("all is released", || is_released() && !has_stage(&two.snapshots));
    await_that("the term is the reason", || log().matches("its sender's term has ended").count() == 2);
}

#[test]
fn a_transfer_that_cannot_resume_is_abandoned() {
    // The second link carries each `SnapshotResume`, but no block.
    for later_bytes in [0, SMALL_BYTES] {
        let network = Network::new(later_bytes, Noticed::ByBoth);
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        let (store, (end, mut ended)) = (Arc::new(SnapshotStore::default()), unbounded_channel());
        let _two = start_peers(&network.settings[1], &runtime, Arc::new(TestSink::default()), store.clone());
        let one = start_peers(&network.settings[0], &runtime, Arc::new(Ends(end)), store.clone());
        let is_released = send(&one);
        let run_a_moment = || runtime.block_on(async { time::sleep(Duration::from_millis(5)).await });
        await_that("the link is cut", || {
            run_a_moment();
            network.is_cut()
        });
        runtime.block_on(async {
            time::pause();
            // Three minutes: one for each side, and one to spare.
            for step in 0..1800 {
                assert!(step > 500 || has_stage(&store) && !is_released(), "given up at step {step}");
                time::advance(Duration::from_millis(100)).await;
                thread::sleep(Duration::from_millis(1));
            }
        });
        assert_eq!(ended.try_recv(), Ok(false));
        await_that("all is released", || is_released() && !has_stage(&store));
    }
}
