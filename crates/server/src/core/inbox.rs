//! The core's inbox, and the rule that decides which thread runs the core loop.
//!
//! All events for the core go into one bounded queue. A network thread that has added events runs
//! the core loop itself, so a request usually stays on one thread. If another thread is already
//! running the loop, a later iteration takes the events. The core thread runs the loop on clock
//! ticks, and for events that no network thread takes. (This is flat combining: Hendler et al.,
//! SPAA 2010.)

use std::{
    mem,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering, fence},
    },
    thread::{self, Thread},
    time::Instant,
};

use crossbeam_channel::{Receiver, SendError, Sender, TrySendError, bounded};
use parking_lot::Mutex;
use pontoon_kv::{ClusterTime, Command, Index, Outcome, WaitKey, WriteCost};
use pontoon_replica::{Answer, Gossip, Input, Message, Request, Ticket};
use pontoon_resp::cluster::ShardId;
use tokio::sync::oneshot;

use super::{CommittedEntries, InTransit, Turn};

/// Input for the core loop.
#[derive(Debug)]
pub enum Event {
    /// Requests from one connection, in order.
    Requests(pontoon_replica::Sender, Vec<(Ticket, Request)>),
    /// Messages from one member, in order, with the shard that the member has named in its
    /// handshake. This server may have left that shard since.
    Messages(Option<ShardId>, Vec<Message>),
    /// The message of a snapshot that is complete and durable, with its sender's shard.
    Snapshot(Option<ShardId>, Box<Message>),
    /// Gossip from another server, with a channel for the response.
    Gossip(Box<Gossip>, oneshot::Sender<Box<Gossip>>),
    /// Messages to other members that don't come from the replica.
    Send(Vec<Message>),
    /// The state machine has applied a batch of entries.
    Applied {
        /// The last applied entry.
        index: Index,
        /// The results of the applied proposals, each with the key that its request waits on.
        outcomes: Vec<(WaitKey, Outcome)>,
        /// When the state machine will next have data to remove, for which the leader must append
        /// an entry. `None` if no such work is scheduled.
        next_work: Option<ClusterTime>,
        /// Whether expired keys are waiting to be removed.
        has_overdue_keys: bool,
        /// Total steps spent on slow writes in the entries applied so far.
        slow_steps: u64,
        /// The work of each of this server's writes.
        costs: Box<[WriteCost]>,
        /// The mean time of a step in this batch, in nanoseconds.
        step_ns: u64,
        /// Memory used by `outcomes`.
        bytes: u64,
    },
    /// A read thread has executed these reads.
    ReadsDone(Vec<(Ticket, Answer)>, Option<InTransit>),
    /// The read thread hands back reads that take too long for it, with their time of submission.
    ReadsLeft(Vec<(Ticket, Command)>, Instant),
    /// A long-read thread has ended a connection's turn, and hands back the unfinished reads.
    TurnEnded(Turn, Vec<(Ticket, Command)>),
    /// Requests committed entries from the on-disk log.
    ReadCommitted {
        /// The first entry to read.
        low: Index,
        /// Approximate limit on the total size of the entries.
        bytes_max: u64,
        /// Receives the result.
        answer: oneshot::Sender<CommittedEntries>,
    },
    /// Any other input for the replica. (Boxed, because every slot of the queue is as large as the
    /// largest event.)
    Input(Box<Input>),
}

impl From<Input> for Event {
    fn from(input: Input) -> Event {
        Event::Input(Box::new(input))
    }
}

/// Maximum number of events that one iteration of the core loop takes on a network thread. The
/// thread's sockets wait meanwhile.
const NETWORK_THREAD_EVENTS_MAX: usize = 64;
/// Maximum number of events that one iteration of the core loop takes on the core thread. The
/// replica's outputs wait for the end of the iteration.
const CORE_THREAD_EVENTS_MAX: usize = 4096;

/// Interface between the core and the threads that run its loop.
pub(crate) trait CoreLoop: Send {
    /// Runs one iteration with at most `events_max` events. Must never wait for a disk or a socket.
    /// Returns the time at which the next iteration must run even if there are no events.
    fn run_once(&mut self, events_max: usize) -> Instant;
}

/// A handle on the core's event queue, and on the core itself. Cheap to clone.
#[derive(Clone)]
pub struct Inbox {
    queue: Sender<Event>,
    shared: Arc<Shared>,
}

#[derive(Default)]
struct Shared {
    /// `None` before [`Inbox::open`] and after [`Inbox::stop`].
    core: Mutex<Option<Open>>,
    core_thread: OnceLock<Thread>,
    is_stopping: AtomicBool,
}

struct Open {
    core: Box<dyn CoreLoop>,
    /// The time at which the core thread will wake up at the latest.
    wake_at: Instant,
}

impl Inbox {
    /// Creates an inbox for up to `events_max` events, and the receiver from which the core takes
    /// them.
    pub fn new(events_max: usize) -> (Inbox, Receiver<Event>) {
        let (queue, events) = bounded(events_max);
        (Inbox { queue, shared: Arc::default() }, events)
    }

    /// Adds an event, or fails if the inbox is full. The caller must make sure that
    /// [`Inbox::run_if_idle`] is called afterwards.
    pub(crate) fn try_push(&self, event: Event) -> Result<(), TrySendError<Event>> {
        self.queue.try_send(event)
    }

    /// Adds an event like [`Inbox::try_push`], but waits while the inbox is full.
    pub(crate) fn push(&self, event: Event) -> Result<(), SendError<Event>> {
        self.queue.send(event)
    }

    /// Lets threads run the core loop from now on.
    pub(crate) fn open(&self, core: Box<dyn CoreLoop>) {
        *self.shared.core.lock() = Some(Open { core, wake_at: Instant::now() });
    }

    /// Runs the core loop on the core thread, whenever an iteration is due or events are left.
    /// Calls `after_each` after each iteration. After [`Inbox::stop`], drops the core and returns.
    /// (Dropping the core may close files, so no network thread may do it.)
    pub(crate) fn run_core_thread(&self, mut after_each: impl FnMut()) {
        self.shared.core_thread.set(thread::current()).expect("there is one core thread");
        loop {
            let next = {
                let mut open = self.shared.core.lock();
                let Open { core, wake_at } = open.as_mut().expect("the inbox is open");
                *wake_at = core.run_once(CORE_THREAD_EVENTS_MAX);
                *wake_at
            };
            after_each();
            fence(Ordering::SeqCst);
            if self.shared.is_stopping.load(Ordering::SeqCst) {
                let core = self.shared.core.lock().take();
                return drop(core);
            }
            if self.queue.is_empty() {
                thread::park_timeout(next.saturating_duration_since(Instant::now()));
            }
        }
    }

    /// Runs one iteration of the core loop if there are events and no other thread is running it.
    /// The caller must not hold a lock that the core may need.
    pub(crate) fn run_if_idle(&self) {
        // A thread that ends an iteration checks the queue after it has released the lock. The
        // fences make sure that either that thread sees the caller's events, or the caller gets the
        // lock.
        fence(Ordering::SeqCst);
        if self.queue.is_empty() {
            return;
        }
        let Some(mut open) = self.shared.core.try_lock() else { return };
        // The events may have ended an idle period, through which the core thread meant to sleep.
        let would_oversleep = open.as_mut().is_some_and(|Open { core, wake_at }| {
            let next = core.run_once(NETWORK_THREAD_EVENTS_MAX);
            mem::replace(wake_at, next.min(*wake_at)) > next
        });
        drop(open);
        fence(Ordering::SeqCst);
        if would_oversleep || !self.queue.is_empty() {
            self.wake_core_thread();
        }
    }

    /// Ends the core thread, which drops the core and the events that are still in the queue.
    pub(crate) fn stop(&self) {
        self.shared.is_stopping.store(true, Ordering::SeqCst);
        fence(Ordering::SeqCst);
        self.wake_core_thread();
    }

    /// Makes the core thread check the queue. (A core thread that hasn't started yet will check the
    /// queue anyway.)
    fn wake_core_thread(&self) {
        if let Some(thread) = self.shared.core_thread.get() {
            thread.unpark();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{
        collections::BTreeSet,
        sync::mpsc,
        thread::{JoinHandle, ThreadId},
        time::Duration,
    };

    use pontoon_kv::NodeId;
    use pontoon_watchdog::Watchdog;

    use super::*;

    /// Timeout for each wait in these tests.
    const TIMEOUT: Duration = Duration::from_secs(20);

    /// Reports which thread takes each event.
    struct Witness {
        events: Receiver<Event>,
        taken: mpsc::Sender<(u64, ThreadId)>,
        _watchdog: Watchdog,
    }

    impl CoreLoop for Witness {
        fn run_once(&mut self, events_max: usize) -> Instant {
            for event in self.events.try_iter().take(events_max) {
                let Event::Input(input) = event else { panic!("{event:?}") };
                let Input::Unreachable(number) = *input else { panic!("{input:?}") };
                self.taken.send((number.0, thread::current().id())).expect("the test listens");
            }
            // No iteration is due during a test, so each event must trigger one.
            Instant::now() + 2 * TIMEOUT
        }
    }

    type Taken = mpsc::Receiver<(u64, ThreadId)>;

    fn event(number: u64) -> Event {
        Event::from(Input::Unreachable(NodeId(number)))
    }

    /// An open inbox without a core thread.
    fn open() -> (Inbox, Taken) {
        let (inbox, events) = Inbox::new(2 * NETWORK_THREAD_EVENTS_MAX);
        let (sender, taken) = mpsc::channel();
        inbox.open(Box::new(Witness { events, taken: sender, _watchdog: Watchdog::start() }));
        (inbox, taken)
    }

    fn start_core_thread(inbox: &Inbox) -> JoinHandle<()> {
        let inbox = inbox.clone();
        thread::spawn(move || inbox.run_core_thread(|| ()))
    }

    #[test]
    fn an_idle_core_loop_runs_on_the_thread_with_the_event() {
        let (inbox, taken) = open();
        inbox.push(event(1)).expect("the inbox is open");
        inbox.run_if_idle();
        assert_eq!(taken.try_recv(), Ok((1, thread::current().id())));
    }

    #[test]
    fn events_during_an_iteration_are_left_to_the_core_thread() {
        let (inbox, taken) = open();
        let running = inbox.shared.core.lock();
        let core_thread = start_core_thread(&inbox);
        inbox.push(event(1)).expect("the inbox is open");
        inbox.run_if_idle();
        assert_eq!(taken.try_recv(), Err(mpsc::TryRecvError::Empty));
        drop(running);
        assert_eq!(taken.recv_timeout(TIMEOUT), Ok((1, core_thread.thread().id())));
        inbox.stop();
        core_thread.join().expect("no panic");
        assert!(inbox.push(event(2)).is_err(), "the core is gone");
    }

    #[test]
    fn the_core_thread_handles_events_left_over_by_an_iteration() {
        let (inbox, taken) = open();
        let core_thread = start_core_thread(&inbox);
        let events = 0..=NETWORK_THREAD_EVENTS_MAX as u64;
        events.clone().for_each(|number| inbox.push(event(number)).expect("the inbox is open"));
        inbox.run_if_idle();
        for _ in events {
            taken.recv_timeout(TIMEOUT).expect("every event is taken");
        }
        inbox.stop();
        core_thread.join().expect("no panic");
    }

    /// Reports each iteration, and needs another one only after an event.
    struct Sleeper {
        events: Receiver<Event>,
        iterations: mpsc::Sender<(ThreadId, bool)>,
    }

    impl CoreLoop for Sleeper {
        fn run_once(&mut self, _: usize) -> Instant {
            let has_event = self.events.try_recv().is_ok();
            self.iterations.send((thread::current().id(), has_event)).expect("the test listens");
            Instant::now() + if has_event { Duration::ZERO } else { 2 * TIMEOUT }
        }
    }

    #[test]
    fn the_core_thread_wakes_up_when_an_event_ends_an_idle_period() {
        let (inbox, events) = Inbox::new(1);
        let (sender, iterations) = mpsc::channel();
        inbox.open(Box::new(Sleeper { events, iterations: sender }));
        let core_thread = start_core_thread(&inbox);
        let next = || iterations.recv_timeout(TIMEOUT).expect("the loop runs");
        assert_eq!(next(), (core_thread.thread().id(), false));
        inbox.push(event(1)).expect("the inbox is open");
        inbox.run_if_idle();
        // Either thread may take the event.
        while !next().1 {}
        while next().0 != core_thread.thread().id() {}
        inbox.stop();
        core_thread.join().expect("no panic");
    }

    #[test]
    fn every_event_is_handled_however_threads_race() {
        const EACH: u64 = 20_000;
        let (inbox, taken) = open();
        let core_thread = start_core_thread(&inbox);
        thread::scope(|scope| {
            for first in [0, EACH, 2 * EACH] {
                let inbox = &inbox;
                scope.spawn(move || {
                    for number in first..first + EACH {
                        inbox.push(event(number)).expect("the inbox is open");
                        inbox.run_if_idle();
                    }
                });
            }
            let numbers: BTreeSet<u64> =
                (0..3 * EACH).map(|_| taken.recv_timeout(TIMEOUT).expect("every event is taken").0).collect();
            assert_eq!(numbers, (0..3 * EACH).collect());
        });
        inbox.stop();
        core_thread.join().expect("no panic");
    }
}
