//! Snapshots arrive complete or not at all, and don't delay messages.

use std::{
    sync::{Arc, mpsc},
    time::{Duration, Instant},
};

use bytes::Bytes;
use crossbeam_channel::TrySendError;
use pontoon_kv::{GroupId, Index};
use pontoon_replica::{Input, Message, MessageKind};
use pontoon_server::{
    core::Event,
    peer::{PeerSink, SnapshotSource},
};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

use crate::peer_support::*;

pub(crate) const BLOCK_BYTES: usize = 256 << 10;

pub(crate) fn blocks(count: usize) -> Vec<Bytes> {
    (0..count).map(|number| Bytes::from(vec![number as u8; BLOCK_BYTES - number])).collect()
}

/// The results of transfers that the sender reported.
fn ends(events: &[Event]) -> Vec<bool> {
    let end = |input: &Input| if let Input::SnapshotSent { ok, .. } = input { Some(*ok) } else { None };
    inputs(events).filter_map(end).collect()
}

fn arrivals(events: &[Event]) -> Vec<Message> {
    let arrival = |event: &Event| match event {
        Event::Snapshot(_, message) => Some(Message::clone(message)),
        _ => None,
    };
    events.iter().filter_map(arrival).collect()
}

pub(crate) fn end_of_transfer(sender: &Member) -> Vec<bool> {
    ends(&sender.events_until("the transfer ends", |events| !ends(events).is_empty()))
}

fn pair() -> (Member, Member) {
    let (one, two) = connect_two(&members(2));
    two.reaches(&one);
    (one, two)
}

#[test]
fn a_snapshot_arrives_whole_while_messages_go_both_ways() {
    let (one, two) = pair();
    // The source waits after its fifth block until messages have gone both ways.
    let (go_on, wait) = mpsc::channel();
    let contents = blocks(40);
    let mut rest = contents.clone().into_iter().enumerate();
    let source = Blocks(move || {
        let next = rest.next();
        if matches!(next, Some((5, _))) {
            wait.recv().map(Some).map_err(|error| error.to_string())?;
        }
        Ok(next.map(|(_, block)| block))
    });
    let announced = snapshot_message(one.node, two.node, 3, 100);
    one.peers.send_snapshot(GROUP, announced.clone(), Box::new(source));
    await_that("it has begun", || *two.snapshots.stages_open.lock().unwrap() == 1);
    for (from, to) in [(&one, &two), (&two, &one)] {
        let heartbeat = message(MessageKind::Heartbeat, from.node, to.node, 1);
        from.peers.send(GROUP, vec![heartbeat.clone()]);
        let events = to.events_until("a heartbeat meanwhile", |events| !received(events).is_empty());
        assert_eq!((received(&events), arrivals(&events).len()), (vec![heartbeat], 0));
    }
    go_on.send(()).unwrap();
    let events = two.events_until("the snapshot", |events| !arrivals(events).is_empty());
    assert_eq!(arrivals(&events), [announced]);
    assert_eq!(end_of_transfer(&one), [true]);
    assert_eq!(two.snapshots.finished(), [(Index(100), contents)]);
}

#[test]
fn a_broken_transfer_is_reported_and_can_be_repeated() {
    let settings = members(2);
    let (one, two) = connect_two(&settings);
    // An endless source, so only cutting the connection ends the transfer.
    let block = Bytes::from(vec![1; BLOCK_BYTES]);
    let source_of_all = Blocks(move || Ok(Some(block.clone())));
    let (sender, third) = mpsc::channel();
    two.snapshots.on_block(move |number| {
        if number == 3 {
            sender.send(()).map_err(|error| error.to_string())?;
        }
        Ok(())
    });
    one.peers.send_snapshot(GROUP, snapshot_message(one.node, two.node, 3, 100), Box::new(source_of_all));
    third.recv_timeout(TIMEOUT).unwrap();
    drop(two);
    assert_eq!(end_of_transfer(&one), [false]);
    let two = Member::start(&settings[1]);
    one.reaches(&two);
    one.peers.send_snapshot(GROUP, snapshot_message(one.node, two.node, 3, 101), source(blocks(9)));
    assert_eq!(end_of_transfer(&one), [true]);
    assert_eq!(two.snapshots.finished(), [(Index(101), blocks(9))]);
}

#[test]
fn a_failing_stage_or_source_ends_the_transfer() {
    let (one, two) = pair();
    two.snapshots.on_block(|number| if number == 6 { Err("the disk is full".to_string()) } else { Ok(()) });
    one.peers.send_snapshot(GROUP, snapshot_message(one.node, two.node, 3, 100), source(blocks(40)));
    assert_eq!(end_of_transfer(&one), [false]);
    two.snapshots.on_block(|_| Ok(()));
    let mut left = 3;
    let failing = Blocks(move || {
        left -= 1;
        if left == 0 { Err("a corrupt table".to_string()) } else { Ok(Some(Bytes::from_static(b"block"))) }
    });
    one.peers.send_snapshot(GROUP, snapshot_message(one.node, two.node, 3, 100), Box::new(failing));
    assert_eq!(end_of_transfer(&one), [false]);
    let panicking = Blocks(|| panic!("a bug in the source"));
    one.peers.send_snapshot(GROUP, snapshot_message(one.node, two.node, 3, 100), Box::new(panicking));
    assert_eq!(end_of_transfer(&one), [false]);
    await_that("the reasons are logged", || {
        ["the disk is full", "a corrupt table", "reading it panicked"]
            .iter()
            .all(|reason| log().contains(reason))
    });
    assert!(arrivals(&two.take_events()).is_empty() && two.snapshots.finished().is_empty());
}

#[test]
fn a_newer_snapshot_replaces_an_older_one() {
    let settings = members(3);
    let running: Vec<Member> = settings.iter().map(Member::start).collect();
    let [one, two, three] = &running[..] else { unreachable!("three members") };
    one.reaches(two);
    three.reaches(two);
    let block = Bytes::from(vec![1; BLOCK_BYTES]);
    let endless = || {
        Box::new(Blocks({
            let block = block.clone();
            move || Ok(Some(block.clone()))
        }))
    };
    one.peers.send_snapshot(GROUP, snapshot_message(one.node, two.node, 3, 100), endless());
    await_that("it has begun", || *two.snapshots.stages_open.lock().unwrap() == 1);
    // From a former leader.
    three.peers.send_snapshot(GROUP, snapshot_message(three.node, two.node, 2, 90), source(blocks(5)));
    assert_eq!(end_of_transfer(three), [false]);
    // From the next leader.
    three.peers.send_snapshot(GROUP, snapshot_message(three.node, two.node, 4, 110), source(blocks(5)));
    assert_eq!(end_of_transfer(three), [true]);
    assert_eq!(end_of_transfer(one), [false]);
    assert_eq!(two.snapshots.finished(), [(Index(110), blocks(5))]);
}

#[test]
fn transfers_without_blocks_or_receiver_end_too() {
    let settings = members(3);
    let (one, two) = connect_two(&settings);
    one.peers.send_snapshot(GROUP, snapshot_message(one.node, two.node, 3, 100), source(Vec::new()));
    assert_eq!(end_of_transfer(&one), [true]);
    let absent = snapshot_message(one.node, settings[2].node, 3, 100);
    one.peers.send_snapshot(GROUP, absent, source(blocks(5)));
    assert_eq!(end_of_transfer(&one), [false]);
}

#[test]
fn a_canceled_transfer_releases_its_view() {
    let (one, two) = pair();
    let (held, released) = mpsc::channel::<()>();
    let endless = Blocks(move || {
        // Dropped with the source.
        let _ = &held;
        Ok(Some(Bytes::from_static(b"block")))
    });
    one.peers.send_snapshot(GROUP, snapshot_message(one.node, two.node, 3, 100), Box::new(endless));
    await_that("it has begun", || *two.snapshots.stages_open.lock().unwrap() == 1);
    one.peers.cancel_snapshot(GROUP, two.node);
    assert_eq!(released.recv_timeout(TIMEOUT), Err(mpsc::RecvTimeoutError::Disconnected));
}

#[test]
fn a_stalled_transfer_is_abandoned() {
    let (one, two) = pair();
    let (release, wait) = mpsc::channel::<()>();
    two.snapshots.on_block(move |_| wait.recv().map_err(|error| error.to_string()));
    let (held, released) = mpsc::channel::<()>();
    let block = Bytes::from(vec![1; BLOCK_BYTES]);
    let endless = Blocks(move || {
        // Dropped with the source.
        let _ = &held;
        Ok(Some(block.clone()))
    });
    let begun = Instant::now();
    one.peers.send_snapshot(GROUP, snapshot_message(one.node, two.node, 3, 100), Box::new(endless));
    assert_eq!(end_of_transfer(&one), [false]);
    assert!(begun.elapsed() < TIMEOUT, "{:?}", begun.elapsed());
    assert_eq!(released.recv_timeout(TIMEOUT), Err(mpsc::RecvTimeoutError::Disconnected));
    drop(release);
}

/// Sends the results of transfers to a channel.
pub(crate) struct Ends(pub(crate) UnboundedSender<bool>);

impl PeerSink for Ends {
    fn deliver(&self, _: Option<GroupId>, event: Event) -> Result<(), TrySendError<Event>> {
        for ok in ends(&[event]) {
            self.0.send(ok).expect("the test waits for the end");
        }
        Ok(())
    }

    fn knows_leader(&self) -> bool {
        true
    }

    fn clients_need_password(&self) -> bool {
        false
    }
}

#[test]
fn a_transfer_may_take_hours_while_it_makes_progress() {
    const HOUR: Duration = Duration::from_secs(60 * 60);
    /// Shorter than the transfer's stall timeout.
    const STEP: Duration = Duration::from_secs(9);
    // Only the test advances time, because tokio doesn't auto-advance while the source's thread
    // runs.
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    let settings = members(2);
    let two = Member::start(&settings[1]);
    let (staged, mut blocks_staged) = unbounded_channel();
    two.snapshots.on_block(move |_| staged.send(()).map_err(|error| error.to_string()));
    let (next, wait) = mpsc::channel();
    let source = Blocks(move || wait.recv().map(Some).map_err(|error| error.to_string()));
    let (end, mut ended) = unbounded_channel();
    let one = start_peers(&settings[0], &runtime, Arc::new(Ends(end)), two.snapshots.clone());
    one.send_snapshot(GROUP, snapshot_message(settings[0].node, two.node, 3, 100), Box::new(source));
    runtime.block_on(async {
        for step in 0..2 * HOUR.as_secs() / STEP.as_secs() {
            next.send(Bytes::from_static(b"block")).unwrap();
            tokio::select! {
                _ = ended.recv() => panic!("the transfer has ended after {:?}", STEP * step as u32),
                _ = blocks_staged.recv() => {}
            }
            tokio::time::advance(STEP).await;
        }
    });
    drop(next);
    drop(one);
}

/// A source that blocks when it's dropped. The last view of a replaced state does so, because it
/// removes files.
struct SlowToDrop(mpsc::Receiver<()>);

impl SnapshotSource for SlowToDrop {
    fn next_block(&mut self) -> Result<Option<Bytes>, String> {
        Ok(None)
    }
}

impl Drop for SlowToDrop {
    fn drop(&mut self) {
        let _ = self.0.recv();
    }
}

#[test]
fn dropping_a_source_never_blocks_the_network() {
    let settings = members(3);
    let (one, two) = (Member::start(&settings[0]), Member::start(&settings[1]));
    let (releases, sources): (Vec<_>, Vec<_>) = (0..8).map(|_| mpsc::channel()).unzip();
    // The third member is absent, so each transfer fails, unless the next one replaces it first.
    for source in sources {
        let announced = snapshot_message(one.node, settings[2].node, 3, 100);
        one.peers.send_snapshot(GROUP, announced, Box::new(SlowToDrop(source)));
    }
    assert!(!end_of_transfer(&one).contains(&true), "an absent member has received a snapshot");
    one.reaches(&two);
    drop(releases);
}
