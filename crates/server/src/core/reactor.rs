//! The reactors: one event loop per network thread. A reactor serves sockets, and runs the core
//! loop to handle the events that arrive there.
//!
//! Each network thread has its own tokio runtime, and a connection stays on one thread, as in
//! memcached and Envoy. A poll often finds many readable sockets. Their tasks parse the requests
//! and submit them to the thread's [`Reactor`]. After all these tasks have run, the reactor runs
//! the core loop once for all their events. Answers are batched, too: a thread wakes up once for
//! the answers to all of its connections.
//!
//! **No network thread ever waits for a disk.** Disk work belongs to the threads in
//! [`workers`](crate::workers).

use std::{
    collections::HashMap,
    io,
    num::NonZero,
    sync::Arc,
    task::{Context, Poll, Waker},
    thread::{self, JoinHandle},
    time::Duration,
};

use ahash::RandomState;
use crossbeam_channel::TrySendError;
use parking_lot::Mutex;
use pontoon_kv::Principal;
use pontoon_replica::{Answer, Ticket};
use tokio::{
    runtime::{Builder, Handle},
    sync::{Notify, Semaphore, oneshot},
};

use super::{Event, InTransit, Inbox, connection_of, number_of};
use crate::stats::command_counters::CommandCounters;

/// How long a stopping network thread waits for its blocking tasks, such as DNS lookups and writes
/// of snapshot files.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// Tasks that a busy thread runs before it polls its sockets again. (With tokio's default of 61,
/// the median `PING` during a flood of `GET`s took 8 ms. With 16, it takes 3 ms.)
const TASKS_PER_POLL: u32 = 16;

/// Maximum number of new streams that start between two polls of the sockets.
const ARRIVALS_MAX: usize = 64;

/// Maximum number of connections that are woken at once. After an election, thousands get their
/// answers together, and heartbeats would have to wait for all of them.
const WOKEN_MAX: usize = 512;

/// Answers on their way to connections, each with the id of its request.
pub(crate) struct Answers<T> {
    pub(crate) list: Vec<(T, Answer)>,
    /// Counts the memory of the replies. Empty if none of them is large.
    pub(crate) in_transit: Vec<Arc<InTransit>>,
}

/// Answers to one connection, with the numbers of their requests.
pub(crate) type AnswerBatch = Answers<u32>;

impl<T> Default for Answers<T> {
    fn default() -> Answers<T> {
        Answers { list: Vec::new(), in_transit: Vec::new() }
    }
}

/// The answers that a connection hasn't taken yet. There's no limit, because the connection limits
/// its requests in flight.
#[derive(Default)]
struct Recipient {
    answers: AnswerBatch,
    waker: Option<Waker>,
    /// The user of the latest requests. `None` for the server's own connections.
    user: Option<Principal>,
}

/// Handle on the event loop of one network thread, for the thread's tasks and for the core.
pub struct Reactor {
    runtime: Handle,
    inbox: Inbox,
    /// Notified when there are events for the core, or answers from it.
    work: Notify,
    /// Answers from the core that haven't reached their connections yet.
    answers: Mutex<Answers<Ticket>>,
    /// The connections on this thread, by id.
    connections: Mutex<HashMap<u32, Recipient, RandomState>>,
    /// Counts the requests of the connections on this thread.
    pub(crate) counters: CommandCounters,
    /// Held by the task that [`Reactor::yield_to_others`] resumes next.
    yielding: tokio::sync::Mutex<()>,
    arrivals: Semaphore,
}

impl Reactor {
    /// Starts the event loop on `runtime`, which must have a single thread. Events go to `inbox`.
    pub fn start(runtime: Handle, inbox: Inbox) -> Arc<Reactor> {
        let reactor = Arc::new(Reactor {
            runtime,
            inbox,
            work: Notify::new(),
            answers: Mutex::default(),
            connections: Mutex::new(HashMap::with_hasher(RandomState::new())),
            counters: CommandCounters::default(),
            yielding: tokio::sync::Mutex::default(),
            arrivals: Semaphore::new(ARRIVALS_MAX),
        });
        reactor.runtime.spawn(reactor.clone().run());
        reactor
    }

    /// Runs the core loop and distributes answers whenever there's work. All ready tasks of this
    /// thread run first, so that one iteration takes the events of all of them.
    async fn run(self: Arc<Reactor>) {
        loop {
            self.work.notified().await;
            self.inbox.run_if_idle();
            if !self.distribute_answers() {
                self.work.notify_one();
                tokio::task::yield_now().await;
            }
        }
    }

    /// Passes answers to their connections, in batches. Returns false if some are left.
    fn distribute_answers(&self) -> bool {
        let Answers { list: answers, in_transit } = std::mem::take(&mut *self.answers.lock());
        if answers.is_empty() {
            return true;
        }
        let mut connections = self.connections.lock();
        let mut answers = answers.into_iter();
        for _ in 0..WOKEN_MAX {
            let rest @ [(first, _), ..] = answers.as_slice() else { return true };
            let connection = connection_of(*first);
            let count = rest.iter().take_while(|(ticket, _)| connection_of(*ticket) == connection).count();
            let batch = answers.by_ref().take(count).map(|(ticket, answer)| (number_of(ticket), answer));
            match connections.get_mut(&connection) {
                Some(recipient) => recipient.receive(batch, &in_transit),
                None => batch.for_each(drop),
            }
        }
        drop(connections);
        let mut left = self.answers.lock();
        left.list.splice(..0, answers);
        left.in_transit.extend(in_transit);
        false
    }

    pub(crate) fn runtime(&self) -> &Handle {
        &self.runtime
    }

    /// Submits an event to the core, or fails if the core's inbox is full. The core loop runs
    /// later, so the caller may hold locks.
    pub(crate) fn try_submit(&self, event: Event) -> Result<(), TrySendError<Event>> {
        self.try_submit_and_wake(event, [])
    }

    /// Like [`Reactor::try_submit`], but lets some of this thread's tasks run before the core loop
    /// does, so that their events follow this one in the same iteration.
    pub(crate) fn try_submit_and_wake(
        &self,
        event: Event,
        tasks: impl IntoIterator<Item = Waker>,
    ) -> Result<(), TrySendError<Event>> {
        self.inbox.try_push(event)?;
        tasks.into_iter().for_each(Waker::wake);
        self.work.notify_one();
        Ok(())
    }

    /// Submits an event to the core, and blocks while the core's inbox is full. Async tasks must
    /// not call this. After the core has ended, the event is dropped.
    pub(crate) fn blocking_submit(&self, event: Event) {
        if self.inbox.push(event).is_ok() {
            self.work.notify_one();
        }
    }

    /// Delivers the core's answers to connections of this thread.
    pub(crate) fn deliver(&self, answers: Vec<(Ticket, Answer)>, in_transit: Option<InTransit>) {
        let mut queued = self.answers.lock();
        match queued.list.is_empty() {
            true => queued.list = answers,
            false => queued.list.extend(answers),
        }
        queued.in_transit.extend(in_transit.map(Arc::new));
        drop(queued);
        self.work.notify_one();
    }

    /// Adds a connection. Returns false if another connection has this id.
    pub(crate) fn connect(&self, id: u32) -> bool {
        let mut connections = self.connections.lock();
        !connections.contains_key(&id) && connections.insert(id, Recipient::default()).is_none()
    }

    /// Takes all answers that have arrived for a connection.
    pub(crate) fn poll_answers(&self, id: u32, context: &Context<'_>) -> Poll<AnswerBatch> {
        let mut connections = self.connections.lock();
        let Recipient { answers, waker, .. } =
            connections.get_mut(&id).expect("the connection is registered");
        if answers.list.is_empty() {
            waker.get_or_insert_with(|| context.waker().clone()).clone_from(context.waker());
            return Poll::Pending;
        }
        Poll::Ready(std::mem::take(answers))
    }

    pub(crate) fn set_user(&self, id: u32, user: Principal) {
        self.connections.lock().get_mut(&id).expect("the connection is registered").user = Some(user);
    }

    /// Replaces the id of each connection on this thread with its user, and drops all other items.
    pub(crate) fn with_users<T: Copy>(&self, items: &[(u32, T)], found: &mut Vec<(Principal, T)>) {
        let connections = self.connections.lock();
        found.extend(items.iter().filter_map(|(id, item)| Some((connections.get(id)?.user?, *item))));
    }

    /// The number of connections and streams on this thread, including the server's own.
    pub(crate) fn connection_count(&self) -> usize {
        self.connections.lock().len()
    }

    pub(crate) fn disconnect(&self, id: u32) {
        self.connections.lock().remove(&id);
    }

    /// Delays a new stream while many others are starting, so that taking over the clients of a
    /// failed server doesn't silence this one.
    pub(crate) async fn pace_arrival(&self) {
        let _starting = self.arrivals.acquire().await;
        tokio::task::yield_now().await;
    }

    /// Resolves once this thread has handled the socket events that have already occurred.
    pub(crate) fn catch_up(&self) -> impl Future + use<> {
        self.runtime.spawn(async {
            // Each yield polls the sockets. A new connection needs the first to register its own.
            tokio::task::yield_now().await;
            tokio::task::yield_now().await;
        })
    }

    /// Pauses a task that has run for a while, so that other tasks of this thread can run. Only one
    /// paused task resumes per poll of the sockets. So a short task, such as that of another
    /// member's connection, waits for one long task, not for all.
    pub(crate) async fn yield_to_others(&self) {
        let _yielding = self.yielding.lock().await;
        // The first yield runs the tasks whose sockets are ready, the second runs the core loop
        // with their events.
        tokio::task::yield_now().await;
        tokio::task::yield_now().await;
    }
}

impl Recipient {
    fn receive(
        &mut self,
        batch: impl ExactSizeIterator<Item = (u32, Answer)>,
        in_transit: &[Arc<InTransit>],
    ) {
        if self.answers.list.is_empty() {
            self.answers.list.reserve_exact(batch.len());
            self.waker.iter().for_each(Waker::wake_by_ref);
        }
        self.answers.list.extend(batch);
        self.answers.in_transit.extend_from_slice(in_transit);
    }
}

/// The network threads, each with a [`Reactor`] and a tokio runtime of its own.
pub struct Network {
    reactors: Vec<Arc<Reactor>>,
    threads: Vec<NetworkThread>,
}

struct NetworkThread {
    /// Dropping this sender ends the thread.
    end: oneshot::Sender<()>,
    thread: JoinHandle<()>,
}

impl Network {
    /// Starts `threads` network threads, whose events go to this inbox.
    ///
    /// # Errors
    ///
    /// Returns an error if the operating system refuses a thread or a file descriptor.
    pub fn start(threads: NonZero<usize>, inbox: &Inbox) -> io::Result<Network> {
        let mut network = Network { reactors: Vec::new(), threads: Vec::new() };
        for _ in 0..threads.get() {
            let runtime = Builder::new_current_thread()
                .enable_all()
                .event_interval(TASKS_PER_POLL)
                .thread_name("pontoon-block")
                .build()?;
            network.reactors.push(Reactor::start(runtime.handle().clone(), inbox.clone()));
            let (end, ended) = oneshot::channel::<()>();
            let thread = thread::Builder::new().name("pontoon-net".to_string()).spawn(move || {
                // The only possible result is an error: nothing is ever sent.
                let _ = runtime.block_on(ended);
                runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
            })?;
            network.threads.push(NetworkThread { end, thread });
        }
        Ok(network)
    }

    /// The reactors, one per network thread. Never empty.
    pub fn reactors(&self) -> &[Arc<Reactor>] {
        &self.reactors
    }

    /// Ends all tasks, and waits for the threads.
    pub fn stop(self) {
        for NetworkThread { end, thread } in self.threads {
            drop(end);
            let _ = thread.join();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use crossbeam_channel::Receiver;
    use pontoon_kv::NodeId;
    use pontoon_replica::Input;
    use pontoon_watchdog::Watchdog;
    use tokio::sync::mpsc;

    use super::*;
    use crate::core::CoreLoop;

    /// Reports how many events each iteration takes.
    struct Witness {
        events: Receiver<Event>,
        taken: mpsc::UnboundedSender<usize>,
        _watchdog: Watchdog,
    }

    impl CoreLoop for Witness {
        fn run_once(&mut self, events_max: usize) -> Instant {
            self.taken.send(self.events.try_iter().take(events_max).count()).expect("the test listens");
            Instant::now()
        }
    }

    #[tokio::test]
    async fn events_of_tasks_that_are_ready_together_share_an_iteration() {
        const TASKS: usize = 20;
        let (inbox, events) = Inbox::new(64);
        let (sender, mut taken) = mpsc::unbounded_channel();
        inbox.open(Box::new(Witness { events, taken: sender, _watchdog: Watchdog::start() }));
        let reactor = Reactor::start(Handle::current(), inbox);
        for _ in 0..TASKS {
            let reactor = reactor.clone();
            let event = Event::from(Input::Unreachable(NodeId(1)));
            tokio::spawn(async move { reactor.try_submit(event).expect("there is room") });
        }
        assert_eq!(taken.recv().await, Some(TASKS));
    }
}
