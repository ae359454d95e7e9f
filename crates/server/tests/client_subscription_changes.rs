//! Subscription changes take effect on arrival, and only their confirmations wait for the cluster.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use pontoon_connection::protocol::{Notice, Position};
use pontoon_kv::{Audience, ClusterTime, Entry, Index, Message, Observer, Reply, WriteBatch};
use pontoon_replica::{Answer, NotExecuted, Request, RoundTime, Ticket};
use pontoon_resp::{FrameParser, cluster::SlotRange};
use pontoon_server::core::Event;
use tokio::io::AsyncReadExt;

use crate::client_support::{Client, Server, patient_settings, read_index};

const TIMED_OUT: Answer = Answer::NotExecuted(NotExecuted::TimedOut);

/// A server whose reports of subscriber counts succeed whenever the test waits for a read index.
struct Scene {
    server: Server,
    client: Client,
    received: BytesMut,
}

impl Scene {
    async fn direct() -> Scene {
        let server = Server::with(patient_settings(), 1024).await;
        Scene { client: server.connect().await, server, received: BytesMut::new() }
    }

    /// Sends batches of requests, which are separated by `;`. Each batch must have one valid
    /// change, whose request for a read index is returned.
    async fn send(&mut self, batches: &[&str]) -> Vec<Ticket> {
        let mut reads = Vec::new();
        for (sent, batch) in batches.iter().enumerate() {
            self.client.send(format!("{}\r\n", batch.replace(';', "\r\n"))).await;
            while reads.len() == sent {
                for (ticket, request) in self.server.next().await {
                    match request {
                        Request::ReadIndex => reads.push(ticket),
                        _ => self.server.answer(ticket, Reply::Integer(0)),
                    }
                }
            }
        }
        reads
    }

    /// Answers these read indexes, and executes all requests from now on.
    fn answer(&self, reads: Vec<Ticket>, answers: impl IntoIterator<Item = Answer>) {
        self.server.core.answer(reads.into_iter().zip(answers).collect());
        self.server.run_machine();
    }

    /// Like [`answer`](Self::answer), but without a state machine, whose own entries would break
    /// the order of the backlog.
    fn answer_without_log(&self, reads: Vec<Ticket>, answers: impl IntoIterator<Item = Answer>) {
        self.server.core.answer(reads.into_iter().zip(answers).collect());
        self.server.spawn_core(|events, core| {
            for event in events {
                let Event::Requests(_, reports) = event else { continue };
                core.answer(
                    reports.iter().map(|(ticket, _)| (*ticket, Answer::Reply(Reply::Integer(0)))).collect(),
                );
            }
        });
    }

    /// Applies an entry that publishes its index on each of these channels.
    fn publish(&self, index: u64, channels: &[&'static str]) {
        self.publish_padded(index, channels, 0);
    }

    /// The entry is logged at ten times its index, in milliseconds.
    fn publish_padded(&self, index: u64, channels: &[&'static str], padding: usize) {
        let entry = Entry { index: Index(index), clock: ClusterTime(10 * index), ..Entry::default() };
        self.server.core.notifier().subscribers.on_committed(&[entry]);
        let message = |channel: &&'static str| Message {
            index: Index(index),
            audience: Audience::Channel,
            channel: (*channel).into(),
            text: format!("{index}{}", ".".repeat(padding)).into(),
        };
        let messages = channels.iter().map(message).collect();
        self.server.core.notifier().on_entries(Index(index), &WriteBatch::new(), messages);
    }

    /// Number of channels for which the server counts a subscriber.
    async fn counted_channels(&self) -> usize {
        self.server.connect().await.figure("stats", "pubsub_channels").await
    }

    async fn frame(&mut self) -> Bytes {
        loop {
            if let Some(frame) = FrameParser::default().parse(&mut self.received).expect("replies are RESP") {
                return frame;
            }
            assert!(self.client.stream.read_buf(&mut self.received).await.expect("a reply") > 0);
        }
    }

    async fn expect(&mut self, expected: &[&str]) {
        for expected in expected {
            let found = summary(&self.frame().await);
            assert!(found.starts_with(expected), "{found:?} comes instead of {expected:?}");
        }
    }
}

/// The lines of RESP without their headers, such as `subscribe a :1`.
fn summary(frames: &[u8]) -> String {
    let text = String::from_utf8_lossy(frames);
    text.lines().filter(|line| !line.starts_with(['*', '$', '>', '%'])).collect::<Vec<_>>().join(" ")
}

#[tokio::test]
async fn changes_take_effect_before_the_first_is_confirmed() {
    let mut scene = Scene::direct().await;
    let mut reads = scene.send(&["SUBSCRIBE a", "PING;SUBSCRIBE b"]).await;
    scene.publish(101, &["a", "b", "c"]);
    reads.extend(scene.send(&["UNSUBSCRIBE a", "SUBSCRIBE c"]).await);
    scene.publish(102, &["a", "b", "c"]);
    assert_eq!(scene.counted_channels().await, 2);
    scene.answer(reads, [100, 100, 101, 101].map(read_index));
    scene.expect(&["subscribe a :1", "pong", "subscribe b :2", "message a 101", "message b 101"]).await;
    scene.expect(&["unsubscribe a :1", "subscribe c :2", "message b 102", "message c 102"]).await;
}

#[tokio::test]
async fn a_lagging_server_skips_messages_up_to_the_read_index() {
    let mut scene = Scene::direct().await;
    let reads = scene.send(&["SUBSCRIBE old", "SUBSCRIBE new"]).await;
    (101..=103).for_each(|index| scene.publish(index, &["old", "new"]));
    scene.answer(reads, [100, 102].map(read_index));
    scene.expect(&["subscribe old :1", "message old 101", "message old 102", "subscribe new :2"]).await;
    scene.expect(&["message old 103", "message new 103"]).await;
}

/// The read index of a request that arrived right after entry `arrived` was logged.
fn delayed(arrived: u64, index: u64) -> Answer {
    let time =
        RoundTime { clock: ClusterTime(10 * index), delay: Duration::from_millis(10 * (index - arrived)) };
    Answer::ReadIndex { index: Index(index), time, slots: SlotRange::ALL }
}

#[tokio::test]
async fn a_delayed_subscription_gets_the_messages_since_it_was_sent() {
    let mut scene = Scene::direct().await;
    let reads = scene.send(&["SUBSCRIBE a", "PSUBSCRIBE b*"]).await;
    (100..=103).for_each(|index| scene.publish(index, &["a", "b", "c"]));
    scene.answer_without_log(reads, [delayed(101, 103), delayed(102, 103)]);
    scene.expect(&["subscribe a :1", "message a 102", "message a 103"]).await;
    scene.expect(&["psubscribe b* :2", "pmessage b* b 103"]).await;
    scene.publish(104, &["a"]);
    scene.expect(&["message a 104"]).await;
}

#[tokio::test]
async fn a_subscription_gets_the_messages_that_passed_it_at_the_leader() {
    let mut scene = Scene::direct().await;
    let reads = scene.send(&["SUBSCRIBE a"]).await;
    (100..=103).for_each(|index| scene.publish(index, &["a"]));
    let time = RoundTime { clock: ClusterTime(10 * 101), delay: Duration::ZERO };
    scene.answer_without_log(reads, [Answer::ReadIndex { index: Index(103), time, slots: SlotRange::ALL }]);
    scene.expect(&["subscribe a :1", "message a 102", "message a 103"]).await;
}

#[tokio::test]
async fn a_replay_repeats_no_message_of_an_earlier_subscription() {
    let mut scene = Scene::direct().await;
    scene.publish(100, &[]);
    let reads = scene.send(&["SUBSCRIBE a b", "UNSUBSCRIBE b", "SUBSCRIBE a b c"]).await;
    scene.publish(101, &["a", "b", "c"]);
    scene.answer_without_log(reads, [read_index(100), delayed(100, 101), delayed(100, 101)]);
    scene
        .expect(&["subscribe a :1", "subscribe b :2", "message a 101", "message b 101", "unsubscribe b"])
        .await;
    scene.expect(&["subscribe a :1", "subscribe b :2", "subscribe c :3", "message c 101"]).await;
    scene.client.send("PING\r\n").await;
    scene.expect(&["pong"]).await;
}

#[tokio::test]
async fn the_time_in_a_proxy_counts_toward_a_replay() {
    let mut scene = Scene::direct().await;
    scene.client = scene.server.connect_proxy().await;
    (100..=103).for_each(|index| scene.publish(index, &["a"]));
    let reads = scene.send(&["PROXY AGAIN +10 SUBSCRIBE a"]).await;
    scene.answer_without_log(reads, [delayed(102, 103)]);
    scene.expect(&["subscribe a :1", "message a 102", "message a 103"]).await;
}

#[tokio::test]
async fn a_retry_gets_no_replay_unless_the_proxy_asks_for_it() {
    let mut scene = Scene::direct().await;
    scene.client = scene.server.connect_proxy().await;
    (100..=103).for_each(|index| scene.publish(index, &["a"]));
    let reads = scene.send(&["PROXY AGAIN 10 SUBSCRIBE a"]).await;
    scene.answer_without_log(reads, [delayed(103, 103)]);
    scene.expect(&["subscribe a :1", "+proxy +messages"]).await;
}

#[tokio::test]
async fn a_large_replay_keeps_the_newest_messages() {
    let mut scene = Scene::direct().await;
    (100..=103).for_each(|index| scene.publish_padded(index, &["a"], 400 << 10));
    let reads = scene.send(&["SUBSCRIBE a"]).await;
    scene.answer_without_log(reads, [delayed(100, 103)]);
    scene.expect(&["subscribe a :1", "message a 102", "message a 103"]).await;
}

#[tokio::test]
async fn acknowledged_messages_precede_a_later_unsubscription() {
    let mut scene = Scene::direct().await;
    let reads = scene.send(&["SUBSCRIBE a", "UNSUBSCRIBE a;PING"]).await;
    (101..=102).for_each(|index| scene.publish(index, &["a"]));
    scene.answer(reads, [100, 101].map(read_index));
    scene.expect(&["subscribe a :1", "message a 101", "unsubscribe a :0", "+PONG"]).await;
}

#[tokio::test]
async fn a_proxy_can_resume_between_any_two_confirmations() {
    let mut scene = Scene::direct().await;
    scene.client = scene.server.connect_proxy().await;
    let last = ["PROXY STATE;UNSUBSCRIBE old", "PROXY STATE;SUBSCRIBE last"];
    let reads = scene.send(&[["SUBSCRIBE old", "PROXY STATE;SUBSCRIBE new"], last].concat()).await;
    (101..=103).for_each(|index| scene.publish(index, &["old", "new"]));
    scene.answer(reads, [100, 102, 100, 102].map(read_index));
    let (mut seen, mut position) = (Vec::new(), Position::default());
    while seen.last().is_none_or(|last| last != "subscribe new :2") {
        seen.extend(on_frame(&scene.frame().await, &mut position));
    }
    assert_eq!(seen, ["subscribe old :1", "message old 101 message old 102", "subscribe new :2"]);
    assert_eq!(position, Position(103 << 64), "a renewal would replay an old message or leave a gap");
    while seen.len() == 3 {
        seen.extend(on_frame(&scene.frame().await, &mut position));
    }
    assert_eq!((&seen[3][..], position), ("unsubscribe old :1", Position(103 << 64)));
}

/// Returns the replies or messages in a frame for a proxy, and tracks the subscriber's position.
fn on_frame(frame: &Bytes, position: &mut Position) -> Option<String> {
    match Notice::decode(frame) {
        None => Some(summary(frame)),
        Some(Ok(Notice::Messages(reached, messages))) => {
            *position = reached;
            (!messages.is_empty()).then(|| summary(&messages))
        }
        Some(_) => None,
    }
}

#[tokio::test]
async fn a_refused_subscription_undoes_only_itself() {
    let mut scene = Scene::direct().await;
    let reads = scene.send(&["SUBSCRIBE a b", "PING;UNSUBSCRIBE x", "SUBSCRIBE b"]).await;
    scene.publish(101, &["a", "b"]);
    scene.answer(reads, [TIMED_OUT, TIMED_OUT, read_index(100)]);
    scene.expect(&["-", "+PONG", "unsubscribe x :0", "subscribe b :1", "message b 101"]).await;
    assert_eq!(scene.counted_channels().await, 1);
}

/// The client may retry the whole pipeline, because its first request wasn't executed.
#[tokio::test]
async fn a_write_behind_a_refused_subscription_is_refused_too() {
    let mut scene = Scene::direct().await;
    let mut reads = scene.send(&["SUBSCRIBE a", "SUBSCRIBE b", "UNSUBSCRIBE;INCR n"]).await;
    scene.server.core.answer(vec![(reads.remove(0), TIMED_OUT)]);
    scene.expect(&["-"]).await;
    scene.answer(reads, [0, 0].map(read_index));
    scene.expect(&["subscribe b :1", "unsubscribe b :0", "-"]).await;
}

#[tokio::test]
async fn errors_and_other_requests_wait_for_earlier_confirmations() {
    let mut scene = Scene::direct().await;
    let long = "x".repeat(5000);
    let requests = format!("SUBSCRIBE;SUBSCRIBE {long};SUBSCRIBE b;GET k;RESET;SUBSCRIBE c;*x");
    let reads = scene.send(&["SUBSCRIBE a", &requests]).await;
    scene.answer(reads, [0, 0].map(read_index));
    scene.expect(&["subscribe a :1", "-ERR wrong number", "-ERR not executed", "subscribe b :2"]).await;
    scene.expect(&["-ERR Can't execute 'get'", "+RESET", "subscribe c :1", "-ERR Protocol error"]).await;
}

#[tokio::test]
async fn unconfirmed_changes_are_bounded_and_share_read_indexes() {
    let mut scene = Scene::direct().await;
    scene.client.send((0..3000).map(|number| format!("SUBSCRIBE {number}\r\n")).collect::<String>()).await;
    let (mut reads, mut reports) = (0, Vec::new());
    while scene.counted_channels().await < 2049 {
        for event in scene.server.inbox.try_iter() {
            let Event::Requests(_, requests) = event else { continue };
            for (ticket, request) in requests {
                match request {
                    Request::ReadIndex => scene.server.core.answer(vec![(ticket, read_index(0))]),
                    _ => reports.push(ticket),
                }
                reads += usize::from(request == Request::ReadIndex);
            }
        }
    }
    assert_eq!(scene.counted_channels().await, 2049);
    assert!(reads < 1024, "{reads} read indexes");
    scene.answer(reports, [Answer::Reply(Reply::Integer(0))]);
    for number in 0..3000 {
        scene.expect(&[&format!("subscribe {number} :{}", number + 1)]).await;
    }
}

/// Otherwise a few clients could fill the core's queue during an election.
#[tokio::test]
async fn read_indexes_count_toward_the_limit_on_requests_in_flight() {
    let mut scene = Scene::direct().await;
    let reads = scene.send(&["SUBSCRIBE a"; 128]).await;
    scene.client.send("SUBSCRIBE b\r\n").await;
    assert_eq!(scene.counted_channels().await, 1);
    scene.answer(reads, std::iter::repeat(read_index(0)));
    scene.expect(&["subscribe a :1"; 128]).await;
    scene.expect(&["subscribe b :2"]).await;
}

#[tokio::test]
async fn a_subscription_obeys_the_users_at_its_read_index() {
    for (rules, error) in [("on >sesame +@all &other", "-NOPERM"), ("on >changed +@all &*", "-NOAUTH")] {
        let mut scene = Scene::direct().await;
        scene.server.publish_user("app", "on >sesame +@all &*");
        let reads = scene.send(&["AUTH app sesame;SUBSCRIBE secret"]).await;
        scene.server.publish_user("app", rules);
        scene.publish(101, &["secret"]);
        scene.answer(reads, [read_index(100)]);
        scene.expect(&["+OK", error]).await;
        assert_eq!(scene.counted_channels().await, 0);
    }
}
