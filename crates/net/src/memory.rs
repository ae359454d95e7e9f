//! The rule by which the clients of a server or proxy share its memory. It does no I/O.
//!
//! A **transfer** is a request or message that is useless until all of it has arrived. Only memory
//! that exists is counted, so announcing a large transfer takes nothing from anyone.
//!
//! 1. Any client may grow until the pool is three quarters full.
//! 2. Beyond that, a client may only grow to an equal share of the free memory. Otherwise it waits.
//! 3. The oldest waiting transfer may finish regardless, or a pool full of halves would deadlock.
//!    If it stalls, the newest ones go first for a while, because others of its age may stall too.
//! 4. While clients wait, those that exceed their share and make too little progress are closed.
//!    A client that pauses between the requests of a transaction only loses its turn to finish.
//!
//! Some memory grows without asking, so the pool's owner must also enforce a hard limit.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

/// The smallest share. Clients that hold no more than this don't reduce the shares of others.
pub const SHARE_BYTES_MIN: usize = 16 << 10;

/// While clients wait, [`Pool::review`] must be called at this interval.
pub const REVIEW_INTERVAL: Duration = Duration::from_millis(100);

/// The time in which a client must send or read an eighth of what it holds, while others wait.
pub const PROGRESS_PERIOD: Duration = Duration::from_secs(2);

/// The minimum progress per period of the transfer that all others are waiting for.
const FINISHER_PROGRESS_BYTES_MIN: usize = 256 << 10;

/// How long an overfull pool waits for a complete transfer's memory before it risks an eviction.
const OVERFULL_WAIT_MAX: Duration = Duration::from_secs(10);

/// A client's state, as reported to the pool.
#[derive(Debug, Clone, Copy, Default)]
pub struct Holding {
    /// The memory that the client holds.
    pub bytes: usize,
    /// The bytes that the client has sent or read since it connected, if it must send or read more
    /// for its memory to be freed. `None` if the delay is ours, or if there is none.
    pub progress: Option<u64>,
    /// Whether the client is between two requests of a transfer, where a pause is legitimate.
    pub is_paused: bool,
}

/// The memory of all clients, which are identified by numbers that the owner chooses.
#[derive(Debug, Default)]
pub struct Pool {
    capacity: usize,
    bytes: usize,
    /// Number of clients that hold more than [`SHARE_BYTES_MIN`].
    holders: usize,
    clients: BTreeMap<u64, Client>,
    /// The waiting clients and the bytes that they asked for, by ticket.
    line: BTreeMap<u64, (u64, usize)>,
    last_ticket: u64,
    /// When the line last formed.
    line_since: Option<Instant>,
    finisher: Option<Finisher>,
    /// When a finisher last made too little progress.
    stalled_at: Option<Instant>,
}

#[derive(Debug, Default)]
struct Client {
    held: usize,
    /// Memory that the client has been granted while it waited, and hasn't yet claimed.
    granted: usize,
    /// Orders the incomplete transfers by age.
    ticket: Option<u64>,
    /// The start of the client's current period, and its progress at that time.
    period: Option<(Instant, u64)>,
    is_paused: bool,
}

/// The client that may exceed its share to finish a transfer.
#[derive(Debug, Clone, Copy)]
enum Finisher {
    Receiving(u64),
    /// The transfer is complete, but its memory may still be in use.
    Draining {
        id: u64,
        bytes: usize,
        since: Instant,
    },
}

impl Pool {
    /// Sets the memory that all clients may use together.
    pub fn set_capacity(&mut self, bytes: usize) {
        self.capacity = bytes;
    }

    /// The memory of all clients.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Number of clients that are waiting to grow.
    pub fn waiting(&self) -> usize {
        self.line.len()
    }

    /// Records a client's state, and adds the client if it's new.
    pub fn set(&mut self, id: u64, Holding { bytes, progress, is_paused }: Holding, now: Instant) {
        let is_finishing = self.is_finishing(id);
        let due = (bytes / 8).max(if is_finishing { FINISHER_PROGRESS_BYTES_MIN } else { 1 });
        self.update(id, |client| {
            // A pause counts only against the client that all others are waiting for.
            if client.is_paused && !is_finishing {
                client.period = None;
            }
            client.is_paused = is_paused;
            client.held = bytes;
            client.period = progress.map(|progress| {
                client.period.filter(|(_, start)| progress < start + due as u64).unwrap_or((now, progress))
            });
        });
    }

    /// Asks for `bytes` more for a transfer. If granted, they count until the next [`Pool::set`].
    /// Otherwise the client waits in line, and should ask again when [`Pool::admit`] names it.
    pub fn grow(&mut self, id: u64, bytes: usize, now: Instant) -> bool {
        self.last_ticket += 1;
        let next = self.last_ticket;
        let (ticket, granted) = self
            .update(id, |client| (*client.ticket.get_or_insert(next), std::mem::take(&mut client.granted)));
        if granted >= bytes || self.allows(id, bytes) {
            self.leave_line(ticket);
            self.update(id, |client| client.held += bytes);
            return true;
        }
        if self.line.is_empty() {
            self.line_since = Some(now);
        }
        self.line.insert(ticket, (id, bytes));
        false
    }

    /// Ends a client's transfer, if any, because it's complete or no longer wanted.
    pub fn finish(&mut self, id: u64, now: Instant) {
        let (ticket, bytes) = self.update(id, |client| {
            client.granted = 0;
            (client.ticket.take(), client.held)
        });
        if let Some(ticket) = ticket {
            self.leave_line(ticket);
        }
        if self.is_finishing(id) {
            self.finisher = Some(Finisher::Draining { id, bytes, since: now });
        }
    }

    /// Notes that a client's complete transfers have been processed, so nobody should wait for it
    /// to free more memory.
    pub fn settle(&mut self, id: u64) {
        self.finisher
            .take_if(|finisher| matches!(finisher, Finisher::Draining { id: own, .. } if *own == id));
    }

    /// Forgets a client, and frees its memory.
    pub fn remove(&mut self, id: u64) {
        if let Some(ticket) = self.update(id, std::mem::take).ticket {
            self.line.remove(&ticket);
        }
        self.clients.remove(&id);
        self.finisher.take_if(|(Finisher::Receiving(own) | Finisher::Draining { id: own, .. })| *own == id);
    }

    /// Returns a waiting client to wake, whose memory is now granted. After any other call that
    /// changes the pool, call this until it returns `None`.
    pub fn admit(&mut self, now: Instant) -> Option<u64> {
        let (&ticket, &(id, bytes)) = match self.stalled_at {
            Some(time) if now < time + PROGRESS_PERIOD => self.line.last_key_value()?,
            _ => self.line.first_key_value()?,
        };
        if !self.allows(id, bytes) {
            if !self.needs_finisher(now) {
                return None;
            }
            self.finisher = Some(Finisher::Receiving(id));
        }
        self.leave_line(ticket);
        self.update(id, |client| client.granted = bytes);
        Some(id)
    }

    /// Finds the clients whose situation has changed with time. This visits every client.
    pub fn review(&mut self, now: Instant) -> Review {
        let is_over = |since| now.saturating_duration_since(since) >= PROGRESS_PERIOD;
        let is_urgent = !self.line.is_empty() && self.line_since.is_some_and(is_over);
        let mut review = Review::default();
        for (&id, client) in &self.clients {
            if let Some(&(_, bytes)) = client.ticket.and_then(|ticket| self.line.get(&ticket)) {
                review.wake.extend(self.allows(id, bytes).then_some(id));
            } else if is_urgent
                && (client.held > self.share() && !client.is_paused || self.is_finishing(id))
                && client.period.is_some_and(|(since, _)| is_over(since))
            {
                review.close.push(id);
            }
        }
        if let Some(&id) = review.close.iter().find(|id| self.is_finishing(**id)) {
            self.stalled_at = Some(now);
            if self.clients[&id].is_paused {
                review.close.retain(|other| *other != id);
                self.finish(id, now);
                self.settle(id);
            }
        }
        review
    }

    fn share(&self) -> usize {
        (self.capacity.saturating_sub(self.bytes) / (self.holders + 1)).max(SHARE_BYTES_MIN)
    }

    fn allows(&self, id: u64, bytes: usize) -> bool {
        self.bytes + bytes <= self.capacity / 4 * 3
            || self.clients[&id].held + bytes <= self.share()
            || self.is_finishing(id)
    }

    fn is_finishing(&self, id: u64) -> bool {
        matches!(self.finisher, Some(Finisher::Receiving(own)) if own == id)
    }

    fn needs_finisher(&self, now: Instant) -> bool {
        match self.finisher {
            None => true,
            Some(Finisher::Receiving(_)) => false,
            // Complete transfers mustn't pile up to the hard limit. But some stay indefinitely, for
            // example in a blocking command.
            Some(Finisher::Draining { id, bytes, since }) => {
                let patience = if self.bytes <= self.capacity { PROGRESS_PERIOD } else { OVERFULL_WAIT_MAX };
                self.bytes <= self.capacity / 8 * 7
                    || self.clients[&id].held <= bytes / 2
                    || now.saturating_duration_since(since) >= patience
            }
        }
    }

    /// Ends a wait, which doesn't count against the client's progress.
    fn leave_line(&mut self, ticket: u64) {
        if let Some((id, _)) = self.line.remove(&ticket) {
            self.update(id, |client| client.period = None);
        }
    }

    /// Changes a client, and keeps the sums current.
    fn update<T>(&mut self, id: u64, change: impl FnOnce(&mut Client) -> T) -> T {
        let client = self.clients.entry(id).or_default();
        let before = client.held + client.granted;
        let result = change(client);
        let after = client.held + client.granted;
        self.bytes = self.bytes - before + after;
        self.holders =
            self.holders + usize::from(after > SHARE_BYTES_MIN) - usize::from(before > SHARE_BYTES_MIN);
        result
    }
}

/// The result of [`Pool::review`].
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Review {
    /// Waiting clients that should ask again, because they now fit.
    pub wake: Vec<u64>,
    /// Clients that make too little progress. Close and [remove](Pool::remove) them.
    pub close: Vec<u64>,
}

#[cfg(test)]
mod tests;
