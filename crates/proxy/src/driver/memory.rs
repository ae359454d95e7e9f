//! The proxy-wide limit on client memory.
//!
//! The maximum request and reply sizes depend on cluster settings that the proxy doesn't know, so a
//! single client's replies and largest request are **exempt** from the limit. Replies are bounded
//! by the servers. Since anyone can send a request, the exemption for requests is capped at the
//! largest size that any cluster can allow.
//!
//! A broadcast reaches all subscribers at once, and each needs a copy. So when memory gets short,
//! they [take turns](Share::may_receive), and the rest of their messages stays on the server.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    rc::Rc,
    task::Waker,
    time::Duration,
};

use pontoon_kv::{Limits, limits::COMMAND_PARTS_MAX};
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::{Instant, sleep_until},
};

use crate::Relay;

/// Enough memory for any client library's handshake.
const LOGIN_BYTES_MAX: usize = 4 << 10;

/// A subscriber with fewer buffered bytes needs no turn.
const LISTENER_BYTES: usize = 32 << 10;
/// Number of subscribers that may complete a large message at the same time.
const TURNS: usize = 8;
/// A turn ends after this time, so that subscribers that don't read can't hold up the others.
const TURN_TIME: Duration = Duration::from_millis(250);

pub(super) struct Memory {
    turns: Semaphore,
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
    waker: Cell<Option<Waker>>,
}

/// One client's part of the memory. Dropping it frees that part.
pub(super) struct Share<'a> {
    memory: &'a Memory,
    number: u64,
    client: Rc<Client>,
    turn: Cell<Option<(SemaphorePermit<'a>, Instant)>>,
}

/// When a relay may receive more from its servers.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Reception {
    Open,
    /// Once the subscriber has read its complete messages.
    AfterClient,
    /// Once it's this subscriber's turn to complete a large message.
    AfterTurn,
}

impl Memory {
    pub(super) fn new(bytes_max: usize) -> Memory {
        Memory {
            turns: Semaphore::new(TURNS),
            bytes_max,
            bytes: Cell::new(0),
            clients: RefCell::default(),
            next_number: Cell::new(0),
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes.get()
    }

    /// Adds a client. `waker` is called if it's evicted.
    pub(super) fn share(&self, waker: Waker) -> Share<'_> {
        let (number, client) =
            (self.next_number.replace(self.next_number.get() + 1), Rc::<Client>::default());
        client.waker.set(Some(waker));
        self.clients.borrow_mut().insert(number, client.clone());
        Share { memory: self, number, client, turn: Cell::new(None) }
    }

    fn remove(&self, number: u64) {
        if let Some(client) = self.clients.borrow_mut().remove(&number) {
            self.bytes.set(self.bytes.get() - client.bytes.get());
            client.is_evicted.set(true);
            client.waker.take().into_iter().for_each(Waker::wake);
        }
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

    /// Whether the relay may receive more from its servers.
    pub(super) fn may_receive(&self, relay: &mut Relay) -> Reception {
        let turn = self.turn.take();
        let is_short = self.memory.bytes() > self.memory.bytes_max / 8;
        if !is_short || !relay.listens() || relay.buffered_bytes()[2] < LISTENER_BYTES {
            return Reception::Open;
        }
        let has_turn = turn.is_some();
        self.turn.set(turn);
        match relay.buffers().to_client.is_empty() {
            false => Reception::AfterClient,
            true if has_turn => Reception::Open,
            true => Reception::AfterTurn,
        }
    }

    /// Waits for the event that changes the client's turn.
    pub(super) async fn change_turn(&self, reception: Reception) {
        let turn = self.turn.take();
        let end = turn.as_ref().map(|(_, end)| *end);
        self.turn.set(turn);
        match (reception, end) {
            (Reception::AfterTurn, _) => {
                let permit = self.memory.turns.acquire().await.expect("the semaphore stays open");
                self.turn.set(Some((permit, Instant::now() + TURN_TIME)));
            }
            (_, Some(end)) => {
                sleep_until(end).await;
                self.turn.take();
            }
            _ => std::future::pending().await,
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
