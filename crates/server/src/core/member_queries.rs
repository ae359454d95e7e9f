//! Scatter-gather queries to the other members, such as for `CLIENT LIST` and diagnostics.
//!
//! Queries use the peer connections. A member is omitted from the result if it's disconnected or
//! doesn't respond in time. The same messages carry the news of this server's queued writes.

use std::{
    collections::HashMap,
    future::poll_fn,
    sync::atomic::{AtomicU64, Ordering},
    time::{Duration, Instant},
};

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use pontoon_kv::NodeId;
use pontoon_replica::{Message, MessageKind};
use pontoon_resp::{Protocol, Reply, ReplyLimits, ReplyParser, encode};
use tokio::{
    sync::mpsc::{UnboundedSender, unbounded_channel},
    time::timeout,
};

use super::{CoreHandle, handle::QUEUED_WRITES};

/// The usual timeout for the answers of all other members.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(500);

/// First element of a question, before its number and the words of a command.
const QUESTION: Reply = Reply::Integer(0);
/// First element of an answer, before the question's number and the reply.
const ANSWER: Reply = Reply::Integer(1);

/// Questions of this server to other members.
pub(crate) struct MemberQueries {
    core: CoreHandle,
    node: NodeId,
    unanswered: Mutex<HashMap<u64, UnboundedSender<(NodeId, Reply)>>>,
    next: AtomicU64,
}

/// A member's reply, and the time that it took.
struct Response {
    from: NodeId,
    reply: Reply,
    delay: Duration,
}

/// An unanswered question. Dropping this value removes the question from [`MemberQueries`].
struct Unanswered<'a>(&'a MemberQueries, u64);

impl MemberQueries {
    /// Questions are numbered from `first`, which must grow with each restart. Otherwise late
    /// answers could match new questions.
    pub(crate) fn new(core: CoreHandle, node: NodeId, first: u64) -> MemberQueries {
        MemberQueries { core, node, unanswered: Mutex::default(), next: AtomicU64::new(first) }
    }

    /// Whether there are other members to ask.
    pub(crate) fn are_needed(&self) -> bool {
        !self.others().is_empty()
    }

    /// The connected members except for standbys, which would keep clients waiting.
    fn others(&self) -> Vec<NodeId> {
        let mut others = self.core.update_status(|status| status.connected.clone());
        let members = self.core.members();
        others.retain(|node| !members.is_standby(*node));
        others
    }

    /// Makes all other members except for standbys execute a command, and returns the replies that
    /// arrive in time.
    pub(crate) async fn ask(&self, words: Vec<Bytes>) -> Vec<Reply> {
        let responses = self.gather(&self.others(), ANSWER_TIMEOUT, words).await;
        responses.into_iter().map(|response| response.reply).collect()
    }

    /// All other members, including standbys and those that aren't connected.
    pub(crate) fn all_others(&self) -> Vec<NodeId> {
        self.core.members().iter().map(|(node, _)| node).filter(|node| *node != self.node).collect()
    }

    /// Makes every connected member execute a command. Returns the replies that arrive within
    /// `limit`, and the members whose replies are missing.
    pub(crate) async fn ask_all_within(
        &self,
        limit: Duration,
        words: Vec<Bytes>,
    ) -> (Vec<Reply>, Vec<NodeId>) {
        let mut missing = self.all_others();
        let responses = self.gather(&self.core.status().connected, limit, words).await;
        missing.retain(|node| responses.iter().all(|response| response.from != *node));
        (responses.into_iter().map(|response| response.reply).collect(), missing)
    }

    /// Like [`MemberQueries::ask`], but includes standbys, and returns the time that each reply
    /// took.
    pub(crate) async fn ask_timed(&self, words: Vec<Bytes>) -> Vec<(Reply, Duration)> {
        self.ask_some(&self.core.status().connected, words).await
    }

    /// Like [`MemberQueries::ask_timed`], but asks only these members.
    pub(crate) async fn ask_some(&self, others: &[NodeId], words: Vec<Bytes>) -> Vec<(Reply, Duration)> {
        let responses = self.gather(others, ANSWER_TIMEOUT, words).await;
        responses.into_iter().map(|response| (response.reply, response.delay)).collect()
    }

    async fn gather(&self, others: &[NodeId], limit: Duration, words: Vec<Bytes>) -> Vec<Response> {
        let asked = Instant::now();
        if others.is_empty() {
            return Vec::new();
        }
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        let (sender, mut answers) = unbounded_channel();
        self.unanswered.lock().insert(number, sender);
        let _unanswered = Unanswered(self, number);
        let words = Reply::Array(words.into_iter().map(Reply::Bytes).collect());
        self.send(others, vec![QUESTION, Reply::Integer(number.cast_signed()), words]);
        let mut replies = Vec::new();
        let all_answers = async {
            while replies.len() < others.len() {
                replies.extend(answers.recv().await.map(|(from, reply)| Response {
                    from,
                    reply,
                    delay: asked.elapsed(),
                }));
            }
        };
        // After a timeout, earlier answers still count.
        let _ = timeout(limit, all_answers).await;
        replies
    }

    /// Answers the questions of other members, and receives their answers, as long as the server
    /// runs. `answer` returns `None` for a question that it doesn't know.
    pub(crate) async fn serve(&self, answer: impl Fn(&[Bytes]) -> Option<Reply>) {
        let mut messages = self.core.messages_about_clients();
        while let Some(message) = messages.recv().await {
            self.on_message(&message, &answer);
            tokio::task::yield_now().await;
        }
    }

    /// Tells the other members about this server's queued writes, as long as the server runs.
    pub(crate) async fn report_queued_writes(&self) {
        loop {
            let news = poll_fn(|context| self.core.queued_writes().poll_news(context)).await;
            self.send_bytes(&self.others(), [QUEUED_WRITES, &news].concat().into());
            tokio::task::coop::consume_budget().await;
        }
    }

    /// Sends a message to members. The message may get lost.
    fn send(&self, members: &[NodeId], parts: Vec<Reply>) {
        let mut text = BytesMut::new();
        encode(&Reply::Array(parts), Protocol::Resp3, &mut text);
        self.send_bytes(members, text.freeze());
    }

    fn send_bytes(&self, members: &[NodeId], text: Bytes) {
        if members.is_empty() {
            return;
        }
        let message = |to: &NodeId| {
            let context = text.clone();
            Message { context, ..Message::new(MessageKind::ClientQuery, self.node, *to) }
        };
        self.core.send(members.iter().map(message).collect());
    }

    /// Executes another member's question, or delivers the answer to one of this server's
    /// questions.
    fn on_message(&self, message: &Message, answer: impl Fn(&[Bytes]) -> Option<Reply>) {
        let mut text = BytesMut::from(&message.context[..]);
        let Ok(Some(Reply::Array(parts))) = ReplyParser::new(ReplyLimits::default()).parse(&mut text) else {
            return;
        };
        match &parts[..] {
            [QUESTION, number, Reply::Array(words)] => {
                let words = words.iter().map(|word| match word {
                    Reply::Bytes(word) => word.clone(),
                    _ => Bytes::new(),
                });
                let words: Vec<Bytes> = words.collect();
                if let Some(reply) = answer(&words) {
                    self.send(&[message.from], vec![ANSWER, number.clone(), reply]);
                }
            }
            [ANSWER, Reply::Integer(number), reply] => {
                if let Some(waiting) = self.unanswered.lock().get(&number.cast_unsigned()) {
                    let _ = waiting.send((message.from, reply.clone()));
                }
            }
            _ => {}
        }
    }
}

impl Drop for Unanswered<'_> {
    fn drop(&mut self) {
        self.0.unanswered.lock().remove(&self.1);
    }
}
