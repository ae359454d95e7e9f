//! Shares the two threads for long reads between connections.
//!
//! Connections take turns on the long [`ReadThread`], round robin. A read can't be paused, only
//! interrupted and restarted, so more rules are needed when reads take about as long as the request
//! timeout:
//!
//! - While the long thread is busy, each waiting read gets one attempt on the express thread.
//!   Connections that have recently been too slow for it wait longer.
//! - After a turn that ended in a timeout, the newest connection goes next. In an overloaded FIFO
//!   queue, every read would start just before its deadline, and none would finish. (This is
//!   adaptive LIFO: Maurer, "Fail at Scale", ACM Queue 2015.)
//! - A connection that has held the long thread for most of a request timeout is deprioritized for
//!   the next timeout: it gets that thread only while no other connection needs it.
//!
//! A thread per connection would need no rules, but each running read may take as much memory
//! as the largest reply.

use std::{
    collections::{HashMap, VecDeque},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

/// A read on the express thread gets this fraction of the request timeout and the reply memory.
pub(crate) const EXPRESS_DIVISOR: u32 = 16;
/// A slow connection's penalty shrinks by one second in this many seconds.
const PENALTY_DECAY: u32 = 16;

/// A thread for long reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReadThread {
    /// `pontoon-long`, on which a read runs until its deadline.
    Long,
    /// `pontoon-express`, on which a read gets a fraction of the time and memory, so it can't hold
    /// up the others for long.
    Express,
}

/// The connections that have long reads. Each is either in `queue` or `running`.
pub(crate) struct Turns {
    request_timeout: Duration,
    connections: HashMap<u32, Account>,
    queue: VecDeque<u32>,
    /// Indexed by [`ReadThread`].
    running: [Option<Running>; 2],
    /// The connection that last held the long thread for too long, and the time until which it
    /// yields.
    deprioritized: Option<(u32, Instant)>,
    /// The time at which each slow connection's penalty on the express thread reaches zero.
    penalties: HashMap<u32, Instant>,
}

/// A connection's permission to use a thread. The thread returns it with an updated account.
#[derive(Debug)]
pub struct Turn {
    pub(crate) thread: ReadThread,
    pub(crate) connection: u32,
    pub(crate) account: Account,
    /// Set when the thread must abandon its read and end the turn.
    pub(crate) interrupt: Arc<AtomicBool>,
}

/// A connection's history since it joined the queue.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Account {
    pub(crate) joined_at: Instant,
    queued_at: Instant,
    pub(crate) reply_bytes: u64,
    /// Whether the connection's next read was abandoned in its last turn.
    pub(crate) needs_long_thread: bool,
}

struct Running {
    connection: u32,
    since: Instant,
    has_timed_out: bool,
    interrupt: Arc<AtomicBool>,
}

impl Turns {
    pub(crate) fn new(request_timeout: Duration) -> Turns {
        Turns {
            request_timeout,
            connections: HashMap::new(),
            queue: VecDeque::new(),
            running: [None, None],
            deprioritized: None,
            penalties: HashMap::new(),
        }
    }

    pub(crate) fn contains(&self, connection: u32) -> bool {
        !self.connections.is_empty() && self.connections.contains_key(&connection)
    }

    pub(crate) fn joined_at(&self, connection: u32) -> Option<Instant> {
        self.connections.get(&connection).map(|account| account.joined_at)
    }

    /// Queues a connection, unless it's already queued or running.
    pub(crate) fn join(&mut self, connection: u32, now: Instant) {
        if self.contains(connection) {
            return;
        }
        self.connections.insert(
            connection,
            Account { joined_at: now, queued_at: now, reply_bytes: 0, needs_long_thread: false },
        );
        self.queue.push_back(connection);
    }

    /// Removes a connection from the queue. A running connection stays until its turn ends.
    pub(crate) fn leave(&mut self, connection: u32) {
        if let Some(at) = self.queue.iter().rposition(|queued| *queued == connection) {
            self.queue.remove(at);
            self.connections.remove(&connection);
        }
    }

    /// Begins the next turn, if a thread is free and a connection is waiting for it.
    pub(crate) fn begin(&mut self, now: Instant) -> Option<Turn> {
        let mut queued = self.queue.iter().enumerate();
        let (thread, at) = match self.running {
            [None, _] => (
                ReadThread::Long,
                queued.position(|(_, next)| !self.is_deprioritized(*next, now)).unwrap_or(0),
            ),
            [Some(_), None] => {
                let untried = queued.filter(|(_, next)| !self.connections[next].needs_long_thread);
                (ReadThread::Express, untried.min_by_key(|(_, next)| self.express_rank(**next, now))?.0)
            }
            [Some(_), Some(_)] => return None,
        };
        let connection = self.queue.remove(at)?;
        let interrupt = Arc::new(AtomicBool::new(false));
        self.running[thread as usize] =
            Some(Running { connection, since: now, has_timed_out: false, interrupt: interrupt.clone() });
        Some(Turn { thread, connection, account: self.connections[&connection], interrupt })
    }

    /// Interrupts a connection's turn, if it's running, because nobody needs the result any more.
    pub(crate) fn on_timeout(&mut self, connection: u32) {
        if let Some(running) =
            self.running.iter_mut().flatten().find(|running| running.connection == connection)
        {
            running.has_timed_out = true;
            running.interrupt();
        }
    }

    /// Gives a connection's next read an attempt of its own, because a waiting read has timed out.
    pub(crate) fn on_read_dropped(&mut self, connection: u32) {
        self.connections.entry(connection).and_modify(|account| account.needs_long_thread = false);
    }

    /// Ends a turn, and moves its connection to the back of the queue.
    pub(crate) fn end(&mut self, turn: &Turn, now: Instant) {
        let Running { connection, since, has_timed_out, .. } =
            self.running[turn.thread as usize].take().expect("a turn ends once");
        if now - since >= self.request_timeout / EXPRESS_DIVISOR {
            self.penalties.retain(|_, end| now < *end);
            self.penalties.insert(connection, now + self.request_timeout * 3 / 4 * PENALTY_DECAY);
        }
        if now - since > self.request_timeout * 3 / 4 {
            self.deprioritized = Some((connection, now + self.request_timeout));
        }
        if has_timed_out {
            self.queue.rotate_right(self.queue.len().min(1));
        } else if turn.account.needs_long_thread
            && let Some(running) = &self.running[ReadThread::Long as usize]
            && self.is_deprioritized(running.connection, now)
        {
            running.interrupt();
        }
        let needs_long_thread = turn.account.needs_long_thread && !has_timed_out;
        self.connections.insert(connection, Account { queued_at: now, needs_long_thread, ..turn.account });
        self.queue.push_back(connection);
    }

    /// Orders the queue for the express thread. A penalty is shorter than the timeout, so it
    /// starves nobody.
    fn express_rank(&self, connection: u32, now: Instant) -> Instant {
        let remaining = self.penalties.get(&connection).map(|end| end.saturating_duration_since(now));
        self.connections[&connection].queued_at + remaining.unwrap_or_default() / PENALTY_DECAY
    }

    fn is_deprioritized(&self, connection: u32, now: Instant) -> bool {
        self.deprioritized.is_some_and(|(slow, until)| slow == connection && now < until)
    }
}

impl Running {
    fn interrupt(&self) {
        self.interrupt.store(true, Ordering::Relaxed);
    }
}

impl Drop for Turns {
    /// Lets the threads end when the server stops, because a long read has no deadline of its own.
    fn drop(&mut self) {
        self.running.iter().flatten().for_each(Running::interrupt);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(4);

    fn queue_of(connections: u32, now: Instant) -> Turns {
        let mut turns = Turns::new(TIMEOUT);
        (1..=connections).for_each(|connection| turns.join(connection, now));
        turns
    }

    fn order<const N: usize>(turns: &mut Turns, now: Instant) -> [u32; N] {
        [(); N].map(|()| {
            let turn = turns.begin(now).expect("a connection is waiting");
            turns.end(&turn, now);
            turn.connection
        })
    }

    fn exceed_express_limits(turns: &mut Turns, now: &mut Instant) -> u32 {
        let mut turn = turns.begin(*now).expect("a connection is waiting");
        assert!(turn.thread == ReadThread::Express && turns.begin(*now).is_none());
        *now += TIMEOUT / EXPRESS_DIVISOR;
        turn.account.needs_long_thread = true;
        turns.end(&turn, *now);
        turn.connection
    }

    #[test]
    fn after_a_timeout_the_newest_connection_goes_first() {
        let now = Instant::now();
        let mut turns = queue_of(4, now);
        assert_eq!(order(&mut turns, now), [1, 2, 3, 4]);
        let turn = turns.begin(now).expect("a connection is waiting");
        turns.on_timeout(1);
        turns.end(&turn, now);
        assert_eq!(order(&mut turns, now), [4, 2, 3, 1]);
    }

    #[test]
    fn slow_connections_go_last_on_the_express_thread() {
        let mut now = Instant::now();
        let mut turns = queue_of(3, now);
        turns.begin(now);
        assert_eq!([(); 2].map(|()| exceed_express_limits(&mut turns, &mut now)), [2, 3]);
        assert!(turns.begin(now).is_none(), "a read gets one attempt");
        for connection in [3, 2, 4] {
            turns.leave(connection);
            turns.join(connection, now);
        }
        assert_eq!([(); 3].map(|()| exceed_express_limits(&mut turns, &mut now)), [4, 2, 3]);
    }

    #[test]
    fn a_slow_read_only_delays_the_reads_behind_it() {
        let mut now = Instant::now();
        let mut turns = queue_of(3, now);
        turns.begin(now);
        exceed_express_limits(&mut turns, &mut now);
        turns.on_read_dropped(2);
        assert_eq!(order(&mut turns, now), [3, 3]);
        assert_eq!(order(&mut turns, now + TIMEOUT * 3 / 4), [3, 2]);
    }

    #[test]
    fn a_monopolizing_connection_yields_for_one_timeout() {
        let start = Instant::now();
        let mut turns = queue_of(1, start);
        let mut now = start + TIMEOUT;
        let turn = turns.begin(start).expect("a connection is waiting");
        turns.end(&turn, now);
        let turn = turns.begin(now).expect("a deprioritized connection may use the idle thread");
        turns.join(2, now);
        assert_eq!(order(&mut turns, now), [2]);
        assert!(!turn.interrupt.load(Ordering::Relaxed), "the express thread was enough");
        exceed_express_limits(&mut turns, &mut now);
        assert!(turn.interrupt.load(Ordering::Relaxed));
        turns.end(&turn, now);
        assert_eq!(order(&mut turns, now), [2, 2]);
        assert_eq!(order(&mut turns, now + TIMEOUT), [1, 2]);
    }
}
