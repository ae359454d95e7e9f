//! Shares the thread for long reads between connections.
//!
//! Connections take turns, round robin. A read can't be paused, only interrupted and restarted, so
//! two more rules keep the thread useful when reads take about as long as the request timeout:
//!
//! - After a turn that ended in a timeout, the newest connection goes next. In an overloaded FIFO
//!   queue, every read would start just before its deadline, and none would finish. (This is
//!   adaptive LIFO: Maurer, "Fail at Scale", ACM Queue 2015.)
//! - A connection that has held the thread for most of a request timeout is a *hog* for the next
//!   timeout. A hog gets the thread only while no other connection wants it.
//!
//! A thread per connection would need neither rule, but each running read may take as much memory
//! as the largest reply.

use std::{
    collections::{HashMap, VecDeque},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

/// The connections that have long reads. Each is either in `queue` or `running`.
pub(super) struct Turns {
    request_timeout: Duration,
    connections: HashMap<u32, Account>,
    queue: VecDeque<u32>,
    running: Option<Running>,
    /// The latest hog, and the time until which it yields.
    hog: Option<(u32, Instant)>,
}

/// A connection's permission to use the thread.
pub(crate) struct Turn {
    pub(super) connection: u32,
    pub(super) account: Account,
    /// Set when the thread must abandon its read and end the turn.
    pub(super) interrupt: Arc<AtomicBool>,
}

/// A connection's history since it joined the queue.
#[derive(Clone, Copy)]
pub(super) struct Account {
    pub(super) joined_at: Instant,
    pub(super) reply_bytes: u64,
}

struct Running {
    connection: u32,
    since: Instant,
    has_timed_out: bool,
    interrupt: Arc<AtomicBool>,
}

impl Turns {
    pub(super) fn new(request_timeout: Duration) -> Turns {
        Turns {
            request_timeout,
            connections: HashMap::new(),
            queue: VecDeque::new(),
            running: None,
            hog: None,
        }
    }

    pub(super) fn contains(&self, connection: u32) -> bool {
        !self.connections.is_empty() && self.connections.contains_key(&connection)
    }

    pub(super) fn joined_at(&self, connection: u32) -> Option<Instant> {
        self.connections.get(&connection).map(|account| account.joined_at)
    }

    /// Queues a connection, unless it's already queued or running.
    pub(super) fn join(&mut self, connection: u32, now: Instant) {
        if self.contains(connection) {
            return;
        }
        self.connections.insert(connection, Account { joined_at: now, reply_bytes: 0 });
        self.queue.push_back(connection);
        if self.running.as_ref().is_some_and(|running| self.is_hog(running.connection, now)) {
            self.interrupt();
        }
    }

    /// Removes a connection from the queue. A running connection stays until its turn ends.
    pub(super) fn leave(&mut self, connection: u32) {
        if let Some(at) = self.queue.iter().rposition(|queued| *queued == connection) {
            self.queue.remove(at);
            self.connections.remove(&connection);
        }
    }

    /// Begins the next turn, if the thread is free and a connection is waiting for it.
    pub(super) fn begin(&mut self, now: Instant) -> Option<Turn> {
        if self.running.is_some() {
            return None;
        }
        let at = self.queue.iter().position(|queued| !self.is_hog(*queued, now)).unwrap_or(0);
        let connection = self.queue.remove(at)?;
        let interrupt = Arc::new(AtomicBool::new(false));
        self.running =
            Some(Running { connection, since: now, has_timed_out: false, interrupt: interrupt.clone() });
        Some(Turn { connection, account: self.connections[&connection], interrupt })
    }

    /// Interrupts a connection's turn, if it's running, because nobody needs the result any more.
    pub(super) fn on_timeout(&mut self, connection: u32) {
        if let Some(running) = self.running.as_mut().filter(|running| running.connection == connection) {
            running.has_timed_out = true;
            self.interrupt();
        }
    }

    /// Ends the running turn, moves its connection to the back of the queue, and returns it.
    pub(super) fn end(&mut self, reply_bytes: u64, now: Instant) -> u32 {
        let Running { connection, since, has_timed_out, .. } = self.running.take().expect("a turn ends once");
        if now - since > self.request_timeout * 3 / 4 {
            self.hog = Some((connection, now + self.request_timeout));
        }
        if has_timed_out && let Some(newest) = self.queue.pop_back() {
            self.queue.push_front(newest);
        }
        self.connections.entry(connection).and_modify(|account| account.reply_bytes = reply_bytes);
        self.queue.push_back(connection);
        connection
    }

    fn is_hog(&self, connection: u32, now: Instant) -> bool {
        self.hog.is_some_and(|(hog, until)| hog == connection && now < until)
    }

    fn interrupt(&self) {
        if let Some(running) = &self.running {
            running.interrupt.store(true, Ordering::Relaxed);
        }
    }
}

impl Drop for Turns {
    /// Lets the thread end when the server stops, because a long read has no deadline of its own.
    fn drop(&mut self) {
        self.interrupt();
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
            assert!(turns.begin(now).is_some() && turns.begin(now).is_none(), "one turn runs at a time");
            turns.end(0, now)
        })
    }

    #[test]
    fn after_a_timeout_the_newest_connection_goes_first() {
        let now = Instant::now();
        let mut turns = queue_of(4, now);
        assert_eq!(order(&mut turns, now), [1, 2, 3, 4]);
        turns.begin(now);
        turns.on_timeout(1);
        turns.end(0, now);
        assert_eq!(order(&mut turns, now), [4, 2, 3, 1]);
    }

    #[test]
    fn a_hog_yields_to_other_connections_for_one_timeout() {
        let start = Instant::now();
        let (mut turns, now) = (queue_of(1, start), start + TIMEOUT);
        turns.begin(start);
        turns.end(0, now);
        let turn = turns.begin(now).expect("a hog may use the idle thread");
        turns.join(2, now);
        assert!(turn.interrupt.load(Ordering::Relaxed));
        turns.end(0, now);
        assert_eq!(order(&mut turns, now), [2, 2]);
        assert_eq!(order(&mut turns, now + TIMEOUT), [1, 2]);
    }
}
