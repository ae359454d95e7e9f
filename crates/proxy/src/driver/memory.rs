//! The proxy-wide limit on client memory.
//!
//! The maximum request and reply sizes depend on cluster settings that the proxy doesn't know, so a
//! single client's replies and largest request are **exempt** from the limit. Replies are bounded
//! by the servers. Since anyone can send a request, the exemption for requests is capped at the
//! largest size that any cluster can allow.
//!
//! A broadcast reaches all subscribers at once, and each needs a copy. Replies and messages
//! therefore share a [`Pool`], and stay on the server while it has no room for them. Requests are
//! outside the pool, because it takes a reply to free their memory.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    rc::Rc,
    task::Waker,
    time::Instant,
};

use pontoon_kv::{Limits, limits::COMMAND_PARTS_MAX};
use pontoon_net::memory::{Holding, Pool, REVIEW_INTERVAL, SHARE_BYTES_MIN};
use tokio::{sync::Notify, time::sleep};

use crate::Relay;

/// Enough memory for any client library's handshake.
const LOGIN_BYTES_MAX: usize = 4 << 10;

/// The pool gets half of the memory. The rest is for requests and the streams' uncounted windows.
const POOL_DIVISOR: usize = 2;

pub(super) struct Memory {
    replies: RefCell<Pool>,
    /// Notified while clients are waiting for room in `replies`.
    shortage: Notify,
    bytes_max: usize,
    /// The sum over `clients`.
    bytes: Cell<usize>,
    /// The clients that aren't evicted, by their numbers.
    clients: RefCell<BTreeMap<u64, Rc<Client>>>,
    next_number: Cell<u64>,
}

#[derive(Default)]
struct Client {
    bytes: Cell<usize>,
    /// The part of `bytes` that may be exempt.
    exempt_bytes: Cell<usize>,
    /// Whether the client is unauthenticated but using more memory than a login needs. Such clients
    /// are evicted first.
    is_suspect: Cell<bool>,
    is_evicted: Cell<bool>,
    waker: Option<Waker>,
}

/// One client's part of the memory. Dropping it frees that part.
pub(super) struct Share<'a> {
    memory: &'a Memory,
    number: u64,
    client: Rc<Client>,
    /// The bytes of the client's replies, as of the latest [`Share::pace`].
    reply_bytes: usize,
    reader: Reader,
    reception: Reception,
}

/// Decides how a client waits once the pool is three quarters full.
#[derive(Clone, Copy)]
enum Reader {
    /// The client has read everything, and only gets replies that it has asked for. It never waits,
    /// because a whole broadcast could be ahead of it.
    Requester,
    /// The subscriber has read everything, and waits in the pool's queue.
    Subscriber,
    /// The client must read first. It stays out of the queue, where a stall would be tolerated.
    Behind,
}

/// A client's status in the pool.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reception {
    /// The client's replies are so small that the pool doesn't know of it.
    Unpooled,
    Pooled,
    /// The relay is paused until it may receive this many bytes.
    Refused(usize),
    /// The pause is over, so the relay needn't ask for those bytes again.
    Granted,
}

impl Memory {
    pub(super) fn new(bytes_max: usize) -> Memory {
        let mut replies = Pool::default();
        replies.set_capacity(bytes_max / POOL_DIVISOR);
        Memory {
            replies: RefCell::new(replies),
            shortage: Notify::new(),
            bytes_max,
            bytes: Cell::new(0),
            clients: RefCell::default(),
            next_number: Cell::new(0),
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes.get()
    }

    /// Adds a client. `waker` is called if it's evicted, or may receive again.
    pub(super) fn share(&self, waker: Waker) -> Share<'_> {
        let number = self.next_number.replace(self.next_number.get() + 1);
        let client = Rc::new(Client { waker: Some(waker), ..Client::default() });
        self.clients.borrow_mut().insert(number, client.clone());
        Share {
            memory: self,
            number,
            client,
            reply_bytes: 0,
            reader: Reader::Requester,
            reception: Reception::Unpooled,
        }
    }

    /// Keeps evicting the clients that hold up others by not reading, and never returns.
    pub(super) async fn review(&self) {
        loop {
            self.shortage.notified().await;
            sleep(REVIEW_INTERVAL).await;
            if self.replies.borrow().waiting() > 0 {
                let review = self.with_pool(|pool, now| pool.review(now));
                review.wake.into_iter().for_each(|number| self.wake(number));
                review.close.into_iter().for_each(|number| self.remove(number));
            }
        }
    }

    /// Runs `work` with the pool, then wakes the waiting clients that now have room.
    fn with_pool<T>(&self, work: impl FnOnce(&mut Pool, Instant) -> T) -> T {
        let mut pool = self.replies.borrow_mut();
        let now = Instant::now();
        let result = work(&mut pool, now);
        while let Some(number) = pool.admit(now) {
            self.wake(number);
        }
        if pool.waiting() > 0 {
            self.shortage.notify_one();
        }
        result
    }

    fn wake(&self, number: u64) {
        if let Some(waker) = self.clients.borrow().get(&number).and_then(|client| client.waker.as_ref()) {
            waker.wake_by_ref();
        }
    }

    fn remove(&self, number: u64) {
        self.wake(number);
        if let Some(client) = self.clients.borrow_mut().remove(&number) {
            self.bytes.set(self.bytes.get() - client.bytes.get());
            client.is_evicted.set(true);
        }
        self.with_pool(|pool, _| pool.remove(number));
    }
}

impl Share<'_> {
    /// Sets the client's memory, and evicts the largest clients until all others fit. Returns false
    /// if this client is evicted.
    pub(super) fn set(&self, relay: &Relay) -> bool {
        let bytes = relay.bytes();
        let Memory { bytes: total, bytes_max, clients, .. } = self.memory;
        if !self.client.is_evicted.get() {
            total.set(total.get() - self.client.bytes.replace(bytes) + bytes);
        }
        self.client.exempt_bytes.set(exempt_bytes(relay, bytes));
        self.client.is_suspect.set(bytes > LOGIN_BYTES_MAX && !relay.is_authenticated());
        let exempt = || clients.borrow().values().map(|client| client.exempt_bytes.get()).max().unwrap_or(0);
        while total.get() > *bytes_max && total.get() - exempt() > *bytes_max {
            let largest = clients
                .borrow()
                .iter()
                .max_by_key(|(_, client)| (client.is_suspect.get(), client.bytes.get()))
                .map(|(at, _)| *at);
            self.memory.remove(largest.expect("the memory belongs to clients"));
        }
        !self.client.is_evicted.get()
    }

    /// Reports the relay's replies to the pool, and pauses or resumes the relay. `progress` is the
    /// number of bytes that the client has sent and read.
    pub(super) fn pace(&mut self, relay: &mut Relay, progress: u64) {
        let [_, _, bytes] = relay.buffered_bytes();
        let id = self.number;
        let has_output = !relay.buffers().to_client.is_empty();
        self.reply_bytes = bytes;
        self.reader = match has_output {
            true => Reader::Behind,
            false if relay.is_subscriber() => Reader::Subscriber,
            false => Reader::Requester,
        };
        if self.reception == Reception::Unpooled && bytes <= SHARE_BYTES_MIN {
            return;
        }
        self.reception = self.memory.with_pool(|pool, now| {
            pool.set(id, Holding { bytes, progress: has_output.then_some(progress), is_paused: false }, now);
            let next = match self.reception {
                Reception::Refused(wanted) => match self.ask(pool, wanted, now) {
                    true => Reception::Granted,
                    false => Reception::Refused(wanted),
                },
                _ if bytes <= SHARE_BYTES_MIN => Reception::Unpooled,
                _ => Reception::Pooled,
            };
            if next == Reception::Unpooled {
                pool.remove(id);
            } else if has_output || next == Reception::Pooled && !relay.has_partial_reply() {
                pool.finish(id, now);
            }
            // Only a complete message shows whether its subscriber reads. While the hard limit is
            // far, start the next one, or frozen subscribers would be found one at a time.
            if !has_output || self.memory.bytes() < self.memory.bytes_max / 4 * 3 {
                pool.settle(id);
            }
            next
        });
        relay.set_paused(matches!(self.reception, Reception::Refused(_)));
        // The relay must advance even if the bytes were lost with their link meanwhile.
        if self.reception == Reception::Granted {
            self.memory.wake(id);
        }
    }

    /// Whether the relay may take these bytes from a stream. If not, it must be paced again.
    pub(super) fn may_receive(&mut self, bytes: usize) -> bool {
        match self.reception {
            Reception::Granted => true,
            Reception::Refused(_) => false,
            _ if self.reply_bytes + bytes <= SHARE_BYTES_MIN => true,
            Reception::Unpooled | Reception::Pooled => {
                let fits = self.memory.with_pool(|pool, now| self.ask(pool, bytes, now));
                self.reception = if fits { Reception::Pooled } else { Reception::Refused(bytes) };
                fits
            }
        }
    }

    fn ask(&self, pool: &mut Pool, bytes: usize, now: Instant) -> bool {
        match self.reader {
            Reader::Requester => true,
            Reader::Subscriber => pool.grow(self.number, bytes, now),
            Reader::Behind => pool.bytes() + bytes <= self.memory.bytes_max / POOL_DIVISOR / 4 * 3,
        }
    }
}

impl Drop for Share<'_> {
    fn drop(&mut self) {
        self.memory.remove(self.number);
    }
}

/// The part of a relay's `bytes` that may be exempt. A relay holds a request twice: for the present
/// link, and to retry it on the next one.
fn exempt_bytes(relay: &Relay, bytes: usize) -> usize {
    let request_bytes_max = Limits::LARGEST.command_bytes_max() as usize + 64 * COMMAND_PARTS_MAX;
    let [from_client, to_server, replies] = relay.buffered_bytes();
    // The input of a client that reads no replies isn't one request, but a pipeline of any length.
    let waiting = if relay.takes_replies() { 0 } else { from_client };
    let kept = bytes - replies - to_server - waiting;
    replies + kept.min(request_bytes_max) + to_server.min(request_bytes_max)
}
