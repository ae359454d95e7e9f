//! Handles on the core: [`CoreHandle`] for the whole server, [`ClientHandle`] for one client
//! connection.
//!
//! ```text
//!  connection ── ClientHandle::submit ──► Reactor ──► Inbox ──► core loop
//!  connection ◄─────── answers ────────── Reactor ◄── CoreHandle::answer
//! ```

use std::{
    future::poll_fn,
    mem,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
    task::{Context, Poll},
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use crossbeam_channel::TrySendError;
use parking_lot::{Mutex, RwLock};
use pontoon_connection::notify::{BlockedClients, Notifier, QueuedWrites, Subscribers, Trackers};
use pontoon_kv::{ClusterTime, Command, Database, Limits, Members, Principal, ReadContext, acl::Users};
use pontoon_replica::{Answer, Health, Input, Message, NotExecuted, Overload, Request, Ticket};
use pontoon_resp::cluster::Pins;
use tokio::sync::{
    Notify,
    mpsc::{Receiver, Sender, channel},
    watch,
};

use super::{
    Event,
    admission::{Permit, TicketPermits},
    memory::{Memory, answer_bytes},
    reactor::{AnswerBatch, Reactor},
    read_context::SharedContext,
    throttle::Throttle,
};
use crate::{
    Status,
    stats::{
        CorruptKeys, Metrics,
        command_counters::CommandTotals,
        ledger::{Executor, LoadTotals},
    },
};

/// The start of a message about clients that has news of [`QueuedWrites`] rather than a query.
pub(super) const QUEUED_WRITES: &[u8] = b"+queued\r\n";

/// Server conditions under which clients should switch to another server.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Notice {
    /// Why the server is out of service, or `None` if it's serving. See
    /// [`pontoon_replica::Replica::outage`].
    pub outage: Option<pontoon_replica::Outage>,
    /// Where clients should move. `None` until shortly before a planned shutdown.
    pub successor: Option<Successor>,
}

/// The server to which clients move before this one stops.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Successor {
    /// Sequence number of the `MOVING` push, which distinguishes this shutdown from earlier ones.
    pub number: u64,
    /// The server's client address, `host:port`.
    pub address: String,
}

/// A handle on the core that is cheap to clone. Connections use it to send requests and get
/// answers. The core's threads use it to report results and publish metrics.
#[derive(Clone)]
pub struct CoreHandle {
    shared: Arc<Shared>,
}

struct Shared {
    /// One reactor per network thread. Connection `id` belongs to reactor `id % reactors.len()`.
    reactors: Vec<Arc<Reactor>>,
    last_connection: AtomicU32,
    permits: TicketPermits,
    throttle: Throttle,
    memory: Arc<Memory>,
    status: Mutex<Status>,
    metrics: Metrics,
    corrupt_keys: CorruptKeys,
    read_context: SharedContext,
    members: RwLock<Arc<Members>>,
    users: watch::Sender<Arc<Users>>,
    notice: watch::Sender<Notice>,
    leader_news: Notify,
    /// The cluster's health, or `None` if this server isn't the leader.
    health: Mutex<Option<Health>>,
    is_disk_full: AtomicBool,
    notifier: Notifier,
    about_clients: Sender<Message>,
    /// The receiving end of `about_clients`, until a task takes it.
    messages_about_clients: Mutex<Option<Receiver<Message>>>,
    /// Holds a message after a client has asked to stop this server.
    stop_request: (crossbeam_channel::Sender<()>, crossbeam_channel::Receiver<()>),
}

impl CoreHandle {
    /// Creates a handle for the threads of these reactors, of which there must be at least one.
    pub fn new(reactors: Vec<Arc<Reactor>>) -> CoreHandle {
        /// Capacity of the queue for queries between members. Overflow is dropped, in which case a
        /// reply such as `CLIENT LIST` omits some servers.
        const QUESTIONS_MAX: usize = 256;
        assert!(!reactors.is_empty(), "connections need a thread");
        let (about_clients, messages_about_clients) = channel(QUESTIONS_MAX);
        CoreHandle {
            shared: Arc::new(Shared {
                reactors,
                last_connection: AtomicU32::new(0),
                permits: TicketPermits::default(),
                throttle: Throttle::default(),
                memory: Arc::default(),
                status: Mutex::default(),
                metrics: Metrics::default(),
                corrupt_keys: CorruptKeys::default(),
                read_context: SharedContext::new(),
                members: RwLock::default(),
                users: watch::Sender::default(),
                notice: watch::Sender::default(),
                leader_news: Notify::new(),
                health: Mutex::default(),
                is_disk_full: AtomicBool::new(false),
                notifier: Notifier::default(),
                about_clients,
                messages_about_clients: Mutex::new(Some(messages_about_clients)),
                stop_request: crossbeam_channel::bounded(1),
            }),
        }
    }

    /// Registers a connection for the server's own requests.
    pub(crate) fn connect(&self) -> ClientHandle {
        self.connect_on(&self.shared.reactors[0])
    }

    /// Registers a connection on a thread, with the next id that belongs to that thread.
    pub(crate) fn connect_on(&self, wanted: &Arc<Reactor>) -> ClientHandle {
        loop {
            let id = self.shared.last_connection.fetch_add(1, Ordering::Relaxed).wrapping_add(1);
            let reactor = self.reactor(id);
            // After 2^32 connections, ids start again, and an old connection may still have this
            // id.
            if Arc::ptr_eq(wanted, reactor) && reactor.connect(id) {
                let reactor = reactor.clone();
                let core = self.clone();
                return ClientHandle { id, user: None, batch: Vec::new(), last_batch_len: 0, reactor, core };
            }
        }
    }

    /// Runs a read barrier: an empty read that completes only once this server has applied every
    /// entry committed so far.
    pub(crate) async fn probe(&self) -> Answer {
        self.connect().ask(Request::Plain(Command::barrier())).await
    }

    /// Submits commands, and returns their answers in the same order.
    pub(crate) async fn execute(&self, commands: Vec<Command>) -> Vec<Answer> {
        let mut handle = self.connect();
        let count = commands.len();
        for (command, number) in commands.into_iter().zip(0..) {
            handle.add(number, Request::Plain(command), None);
        }
        if handle.submit().is_err() {
            return vec![Answer::NotExecuted(NotExecuted::Busy(Overload::Inbox)); count];
        }
        let mut answers = Vec::with_capacity(count);
        while answers.len() < count {
            answers.extend(poll_fn(|context| handle.poll_answers(context)).await.list);
        }
        answers.sort_by_key(|(number, _)| *number);
        answers.into_iter().map(|(_, answer)| answer).collect()
    }

    /// Delivers answers to the connections that wait for them.
    pub fn answer(&self, answers: Vec<(Ticket, Answer)>) {
        self.shared.permits.release(answers.iter().map(|(ticket, _)| *ticket));
        let deliver = |reactor: &Reactor, answers: Vec<(Ticket, Answer)>| {
            let bytes = answers.iter().map(|(_, answer)| answer_bytes(answer)).sum();
            reactor.deliver(answers, self.memory().send(bytes));
        };
        let reactors = &self.shared.reactors;
        if let [reactor] = &reactors[..] {
            return deliver(reactor, answers);
        }
        let mut by_thread: Vec<Vec<(Ticket, Answer)>> = reactors.iter().map(|_| Vec::new()).collect();
        for (ticket, answer) in answers {
            by_thread[connection_of(ticket) as usize % reactors.len()].push((ticket, answer));
        }
        for (reactor, answers) in reactors.iter().zip(by_thread) {
            if !answers.is_empty() {
                deliver(reactor, answers);
            }
        }
    }

    /// Submits an event to the core, or fails if the core's inbox is full.
    pub(crate) fn try_submit(&self, event: Event) -> Result<(), TrySendError<Event>> {
        self.shared.reactors[0].try_submit(event)
    }

    /// Submits an event to the core, and blocks while the core's inbox is full. Async tasks must
    /// not call this. After the core has ended, the event is dropped.
    pub(crate) fn blocking_submit(&self, event: impl Into<Event>) {
        self.shared.reactors[0].blocking_submit(event.into());
    }

    /// The memory of all client connections.
    pub(crate) fn memory(&self) -> &Arc<Memory> {
        &self.shared.memory
    }

    /// The databases whose writers are being slowed down.
    pub fn throttle(&self) -> &Throttle {
        &self.shared.throttle
    }

    pub(crate) fn corrupt_keys(&self) -> &CorruptKeys {
        &self.shared.corrupt_keys
    }

    pub(crate) fn reactors(&self) -> &[Arc<Reactor>] {
        &self.shared.reactors
    }

    fn reactor(&self, connection: u32) -> &Arc<Reactor> {
        &self.shared.reactors[connection as usize % self.shared.reactors.len()]
    }

    pub(crate) fn blocked_clients(&self) -> &Arc<BlockedClients> {
        &self.shared.notifier.blocked
    }

    pub(crate) fn subscribers(&self) -> &Arc<Subscribers> {
        &self.shared.notifier.subscribers
    }

    pub(crate) fn queued_writes(&self) -> &Arc<QueuedWrites> {
        &self.shared.notifier.queued_writes
    }

    pub(crate) fn trackers(&self) -> &Arc<Trackers> {
        &self.shared.notifier.trackers
    }

    /// Whether clients of this server wait for data or messages. If so, this server must learn of
    /// commits immediately.
    pub(crate) fn has_listeners(&self) -> bool {
        self.shared.notifier.has_listeners()
    }

    /// Returns a receiver of this server's notice. The current notice counts as unseen.
    pub(crate) fn notices(&self) -> watch::Receiver<Notice> {
        let mut notices = self.shared.notice.subscribe();
        notices.mark_changed();
        notices
    }

    /// Changes the notice, and wakes the client port and all of its connections.
    pub fn update_notice(&self, change: impl FnOnce(&mut Notice)) {
        self.shared.notice.send_modify(change);
    }

    /// Sends messages to other members. The messages may get lost.
    pub(crate) fn send(&self, messages: Vec<Message>) {
        let _ = self.try_submit(Event::Send(messages));
    }

    pub(crate) fn deliver_about_clients(&self, message: Message) {
        match message.context.strip_prefix(QUEUED_WRITES) {
            Some(news) => self.queued_writes().on_news(message.from, news, Instant::now()),
            None => _ = self.shared.about_clients.try_send(message),
        }
    }

    /// Takes the receiver of other members' questions and answers about clients. Only one task can
    /// have it.
    pub(crate) fn messages_about_clients(&self) -> Receiver<Message> {
        let messages = self.shared.messages_about_clients.lock().take();
        messages.expect("one task receives them")
    }

    /// Returns an observer through which the state machine notifies this server's clients.
    pub fn notifier(&self) -> Notifier {
        self.shared.notifier.clone()
    }

    /// Asks the process to stop this server.
    pub(crate) fn request_stop(&self) {
        // One request is enough.
        let _ = self.shared.stop_request.0.try_send(());
    }

    /// Returns a channel that gets a message when a client asks this server to stop.
    pub(crate) fn stop_requested(&self) -> crossbeam_channel::Receiver<()> {
        self.shared.stop_request.1.clone()
    }

    /// Returns the most recently published server status.
    pub fn status(&self) -> Status {
        self.shared.status.lock().clone()
    }

    /// Whether a later recovery or restore has replaced this server's shard.
    pub fn is_superseded(&self) -> bool {
        self.notices().borrow().outage == Some(pontoon_replica::Outage::Superseded)
    }

    pub(crate) fn metrics(&self) -> &Metrics {
        &self.shared.metrics
    }

    /// Client requests since the server started, by command.
    pub(crate) fn command_totals(&self) -> CommandTotals {
        let mut totals = CommandTotals::default();
        self.shared.reactors.iter().for_each(|reactor| totals.add(&reactor.counters));
        totals
    }

    /// The load of this server's clients since it started.
    pub(crate) fn load_totals(&self) -> LoadTotals {
        let users = self.shared.users.borrow().clone();
        let mut totals = LoadTotals::new(&users);
        self.shared.reactors.iter().for_each(|reactor| totals.add(&reactor.counters.ledger));
        totals.add(&self.metrics().execution);
        totals
    }

    /// Charges the time of reads to the users of their connections.
    pub(crate) fn charge_reads(&self, times: &[(u32, (Database, Duration))]) {
        let mut found = Vec::with_capacity(times.len());
        self.shared.reactors.iter().for_each(|reactor| reactor.with_users(times, &mut found));
        let times = found.into_iter().map(|(user, (database, time))| (user, database, time));
        self.metrics().execution.charge(Executor::Read, times);
    }

    /// The cluster's limits, as of the entries that this server has applied. They may change before
    /// a command is applied, so the state machine checks each command again.
    pub fn limits(&self) -> Limits {
        self.shared.read_context.limits()
    }

    /// A number that changes with the [limits](CoreHandle::limits), and is much cheaper to read.
    pub(crate) fn limits_version(&self) -> u32 {
        self.shared.read_context.limits_version()
    }

    /// Everything that a read depends on apart from the data, such as the time.
    pub(crate) fn read_context(&self) -> ReadContext {
        self.shared.read_context.now()
    }

    /// Makes reads use at least this [time](pontoon_replica::Replica::read_time).
    pub(crate) fn set_read_time(&self, time: ClusterTime) {
        self.shared.read_context.set_read_time(time);
    }

    /// Publishes the context for reads of the current state. Call this before reporting the state's
    /// last entry to the core as applied.
    pub fn publish_read_context(&self, context: ReadContext) {
        self.shared.read_context.publish(context);
    }

    /// The members of the cluster, as of the entries that this server has applied.
    pub(crate) fn members(&self) -> Arc<Members> {
        self.shared.members.read().clone()
    }

    pub(crate) fn pins(&self) -> Pins {
        self.shared.members.read().pins
    }

    /// The users of the cluster, as of the entries that this server has applied.
    pub(crate) fn users(&self) -> watch::Receiver<Arc<Users>> {
        self.shared.users.subscribe()
    }

    /// Publishes the users if they have changed. Call this before reporting the log entry that
    /// changed them to the core as applied.
    pub fn publish_users(&self, users: &Arc<Users>) {
        self.shared.users.send_if_modified(|known| {
            let has_changed = !Arc::ptr_eq(known, users);
            known.clone_from(users);
            has_changed
        });
    }

    /// The group's health at the last tick, or `None` if this server isn't the leader.
    pub(crate) fn health(&self) -> Option<Health> {
        self.shared.health.lock().clone()
    }

    pub(crate) fn publish_health(&self, health: Option<Health>) {
        *self.shared.health.lock() = health;
    }

    /// Whether the cluster has no disk space for more data.
    pub(crate) fn is_disk_full(&self) -> bool {
        self.shared.is_disk_full.load(Ordering::Relaxed)
    }

    pub(crate) fn publish_disk_full(&self, is_full: bool) {
        self.shared.is_disk_full.store(is_full, Ordering::Relaxed);
    }

    /// Publishes the member records as of the last applied entry.
    pub fn publish_members(&self, members: Arc<Members>) {
        *self.shared.members.write() = members;
        self.leader_news().notify_one();
    }

    /// Wakes one task when the leader or its member record may have changed.
    pub(crate) fn leader_news(&self) -> &Notify {
        &self.shared.leader_news
    }

    /// Changes the published status under its lock, so `change` must be quick.
    pub fn update_status<T>(&self, change: impl FnOnce(&mut Status) -> T) -> T {
        change(&mut self.shared.status.lock())
    }
}

/// A client connection's handle on the core. Answers that arrive after the handle is dropped are
/// discarded.
pub(crate) struct ClientHandle {
    id: u32,
    /// The user to whom the next batch is attributed. `None` for the server's own requests.
    user: Option<Principal>,
    /// Requests that aren't submitted yet.
    batch: Vec<(Ticket, Request)>,
    /// Capacity hint for the next batch.
    last_batch_len: usize,
    pub(crate) reactor: Arc<Reactor>,
    core: CoreHandle,
}

impl ClientHandle {
    /// The connection's id on this server, from 1.
    pub(crate) fn id(&self) -> u32 {
        self.id
    }

    /// Attributes the next batches to this user.
    pub(crate) fn set_user(&mut self, user: Principal) {
        if self.user.replace(user) != Some(user) {
            self.reactor.set_user(self.id, user);
        }
    }

    /// Adds a request to the next batch. Its number must be unique among the connection's requests
    /// in flight. A large write has a permit.
    pub(crate) fn add(&mut self, number: u32, request: Request, permit: Option<Permit>) {
        let ticket = ticket(self.id, number);
        if let Some(permit) = permit {
            self.core.shared.permits.insert(ticket, permit);
        }
        if self.batch.is_empty() {
            self.batch.reserve_exact(self.last_batch_len);
        }
        self.batch.push((ticket, request));
    }

    pub(crate) fn has_batch(&self) -> bool {
        !self.batch.is_empty()
    }

    /// Submits the batch to the core, in order. Each request gets one answer, but the answers may
    /// arrive in another order. If the core refuses the batch, the error has all answers.
    pub(crate) fn submit(&mut self) -> Result<(), Vec<(u32, Answer)>> {
        if self.batch.is_empty() {
            return Ok(());
        }
        self.last_batch_len = self.batch.len();
        let sender = pontoon_replica::Sender { connection: self.id, user: self.user.unwrap_or_default() };
        let commands = self.batch.iter().filter_map(|(_, request)| request.command());
        let followers = self.core.blocked_clients().on_submit(commands);
        // If this thread ran the core loop, a push would be proposed before another thread's client
        // could follow it.
        let reactor = followers.last().map_or(&self.reactor, |last| self.core.reactor(last.connection));
        let wakers = followers.into_iter().map(|follower| follower.waker);
        let event = Event::Requests(sender, mem::take(&mut self.batch));
        let (refusal, batch) = match reactor.try_submit_and_wake(event, wakers) {
            Ok(()) => return Ok(()),
            Err(TrySendError::Full(Event::Requests(_, batch))) => (NotExecuted::Busy(Overload::Inbox), batch),
            Err(TrySendError::Disconnected(Event::Requests(_, batch))) => (NotExecuted::Stopping, batch),
            Err(_) => unreachable!("the inbox returns the event that it refuses"),
        };
        self.release_permits(&batch);
        let answer = Answer::NotExecuted(refusal);
        Err(batch.iter().map(|(ticket, _)| (number_of(*ticket), answer.clone())).collect())
    }

    /// Submits a request, and waits for its answer. No other request may be in flight.
    pub(crate) async fn ask(&mut self, request: Request) -> Answer {
        self.add(0, request, None);
        if self.submit().is_err() {
            return Answer::NotExecuted(NotExecuted::Busy(Overload::Inbox));
        }
        poll_fn(|context| self.poll_answers(context)).await.list.remove(0).1
    }

    /// Takes all answers that have arrived, once there is at least one.
    pub(crate) fn poll_answers(&self, context: &Context<'_>) -> Poll<AnswerBatch> {
        self.reactor.poll_answers(self.id, context)
    }

    /// Tells the core that nobody waits for the answer to this [`Request::Take`] any more. If the
    /// core's inbox is full, the request just waits longer than necessary.
    pub(crate) fn leave(&self, number: u32) {
        let _ = self.reactor.try_submit(Input::ClientLeft(ticket(self.id, number)).into());
    }

    /// Drops the permits of requests that the core will never answer.
    fn release_permits(&self, requests: &[(Ticket, Request)]) {
        self.core.shared.permits.release(requests.iter().map(|(ticket, _)| *ticket));
    }
}

impl Drop for ClientHandle {
    fn drop(&mut self) {
        self.release_permits(&self.batch);
        self.reactor.disconnect(self.id);
    }
}

pub(crate) fn unix_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}

/// Combines a connection's id, which also determines its thread, with the number of a request.
fn ticket(connection: u32, number: u32) -> Ticket {
    Ticket(u64::from(connection) << 32 | u64::from(number))
}

pub(crate) fn connection_of(ticket: Ticket) -> u32 {
    (ticket.0 >> 32) as u32
}

pub(crate) fn number_of(ticket: Ticket) -> u32 {
    ticket.0 as u32
}

#[cfg(test)]
mod tests;
