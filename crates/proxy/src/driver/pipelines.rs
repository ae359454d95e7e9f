//! Auto-pipelining: under load, the short reads of many clients share one [`Relay`].
//!
//! A server handles a pipeline several times more cheaply than the same reads on separate streams.
//! Reads have no effect, so whenever anything unusual happens, the pipeline simply drops them, and
//! each client's own relay sends its read again.

use std::{
    cell::{Cell, RefCell},
    collections::VecDeque,
    pin::pin,
    rc::Rc,
    sync::Arc,
    task::Waker,
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use pontoon_clerk::transport::{Reader, Writer};
use pontoon_net::task::{Interrupt, if_ready};
use pontoon_resp::FrameParser;
use tokio::{
    sync::{Notify, oneshot},
    task::spawn_local,
    time::{Instant, sleep},
};

use super::{
    Proxy,
    client::{LinkStreams, Registered, read, write},
};
use crate::{
    Buffers, Relay, RelayId,
    relay::{Identity, SHARED_BYTES_MAX, is_shareable},
    timing::{DOUBT_AFTER, TICK},
};

/// A pipeline starts once this many clients are waiting for reads at the same time. It ends after
/// a [`PAUSE`] in which it never carried a quarter as many.
const CROWD: usize = 32;

/// How long a pipeline, or a client that didn't suit one, waits before it tries again.
const PAUSE: Duration = Duration::from_secs(1);

/// Maximum number of identities that have a pipeline.
const PIPELINES_MAX: usize = 16;

/// A pipeline ends once it has this much of one reply, because the others would wait for the rest.
const INCOMPLETE_BYTES_MAX: usize = 64 << 10;

/// The pipelines' relay ids start here, far above those of the clients.
pub(super) const FIRST_ID: RelayId = RelayId(1 << 50);

#[derive(Default)]
pub(super) struct Pipelines {
    all: RefCell<Vec<Rc<Pipeline>>>,
    started: Cell<u64>,
    /// Reference count of the clients whose own relays are waiting for a read.
    readers: Rc<()>,
}

pub(super) struct Pipeline {
    identity: Identity,
    is_open: Cell<bool>,
    /// The requests that the relay hasn't taken yet.
    requests: RefCell<BytesMut>,
    has_requests: Notify,
    /// The arrival time and the recipient of each unanswered read, oldest first.
    waiting: RefCell<VecDeque<(Duration, oneshot::Sender<Bytes>)>>,
}

/// One client's use of the pipelines.
#[derive(Default)]
pub(super) struct Sharing {
    /// See [`Pipelines::readers`].
    reader: Option<Rc<()>>,
    paused_until: Duration,
}

impl Sharing {
    /// Returns the pipeline for the client's next reads, if any, and until when it may use it.
    /// Call this after each step of the relay.
    pub(super) fn find(
        &mut self,
        proxy: &Rc<Proxy>,
        relay: &Relay,
        now: Duration,
    ) -> Option<(Rc<Pipeline>, Duration)> {
        let Pipelines { all, readers, .. } = &proxy.pipelines;
        self.reader = relay.awaits_lone_read().then(|| readers.clone());
        let is_crowded = proxy.settings.auto_pipelines && Rc::strong_count(readers) >= CROWD;
        let mut all = all.borrow_mut();
        if !is_crowded && all.is_empty() || now < self.paused_until || proxy.drains_from.get().is_some() {
            return None;
        }
        let (identity, until) = relay.may_share(now, &proxy.router.borrow())?;
        if let Some(pipeline) = all.iter().find(|pipeline| pipeline.identity == identity) {
            return pipeline.is_open.get().then(|| (pipeline.clone(), until));
        }
        if is_crowded && all.len() < PIPELINES_MAX {
            all.push(Pipeline::start(proxy, identity));
        }
        None
    }

    /// Serves the client through a pipeline until it needs its own relay, which gets any unanswered
    /// input and unwritten output. Returns whether `writer` needs a flush.
    pub(super) async fn serve(
        &mut self,
        (pipeline, until): (Rc<Pipeline>, Duration),
        (reader, writer): (&mut Reader, &mut Writer),
        relay: &mut Relay,
        interrupt: &Interrupt,
        start: Instant,
    ) -> bool {
        let Buffers { mut from_client, mut to_client } = Buffers::default();
        let (mut needs_flush, mut shared_at) = (false, None);
        let received = loop {
            let received = tokio::select! {
                biased;
                () = interrupt.raised() => break Ok(()),
                received = read(reader, &mut from_client) => received,
            };
            let now = start.elapsed();
            if received.is_err() || until <= now || !pipeline.is_open.get() || !is_shareable(&from_client) {
                break received;
            }
            let reply = tokio::select! {
                biased;
                reply = pipeline.send(&from_client, now) => reply,
                // A later request must not wait, and the relay must notice if the client leaves.
                received = read(reader, &mut from_client) => {
                    self.paused_until = now + PAUSE;
                    break received;
                }
            };
            let Ok(reply) = reply else { break Ok(()) };
            (from_client, to_client, shared_at) = (BytesMut::new(), reply[..].into(), Some(now));
            if reply.len() >= SHARED_BYTES_MAX {
                self.paused_until = now + PAUSE;
                break Ok(());
            }
            // An error recurs when the relay's output is written.
            drop(if_ready(write(writer, &mut to_client, &mut needs_flush)).await);
            if !to_client.is_empty() || needs_flush {
                break Ok(());
            }
            to_client = BytesMut::new();
        };
        *relay.buffers() = Buffers { from_client, to_client };
        shared_at.inspect(|at| relay.on_shared_read(*at));
        received.unwrap_or_else(|_| relay.on_input_ended(start.elapsed()));
        needs_flush
    }
}

impl Pipeline {
    fn start(proxy: &Rc<Proxy>, identity: Identity) -> Rc<Pipeline> {
        let (requests, has_requests, waiting) = Default::default();
        let pipeline =
            Rc::new(Pipeline { identity, is_open: Cell::new(true), requests, has_requests, waiting });
        let (own, proxy) = (pipeline.clone(), proxy.clone());
        spawn_local(async move {
            proxy.pipelines.started.update(|count| count + 1);
            own.run(&proxy, RelayId(FIRST_ID.0 + proxy.pipelines.started.get())).await;
            own.is_open.set(false);
            drop((own.requests.take(), own.waiting.take()));
            sleep(PAUSE).await;
            proxy.pipelines.all.borrow_mut().retain(|other| !Rc::ptr_eq(other, &own));
        });
        pipeline
    }

    /// Adds a read. The receiver fails if the client's own relay must send it again.
    fn send(&self, request: &[u8], now: Duration) -> oneshot::Receiver<Bytes> {
        let (sender, reply) = oneshot::channel();
        self.requests.borrow_mut().extend_from_slice(request);
        self.waiting.borrow_mut().push_back((now, sender));
        self.has_requests.notify_one();
        reply
    }

    /// Drives the relay until a read is late or huge, the link breaks, or the crowd is gone.
    async fn run(&self, proxy: &Proxy, id: RelayId) {
        let interrupt = Arc::<Interrupt>::default();
        let mut own = Registered::new(proxy, id, Relay::shared(id, self.identity.clone()), &interrupt).await;
        let (relay, share) = (&mut own.relay, proxy.memory.share(Waker::from(interrupt.clone())));
        let (mut streams, mut frames) = (LinkStreams::default(), FrameParser::default());
        let (mut tick, mut crowded_at) = (pin!(sleep(TICK)), proxy.start.elapsed());
        loop {
            let now = proxy.start.elapsed();
            interrupt.take();
            if self.waiting.borrow().len() >= CROWD / 4 {
                crowded_at = now;
            }
            relay.buffers().from_client.unsplit(self.requests.take());
            proxy.with_router(|router| {
                relay.advance(now, router);
                router.counts.pipelined_reads += self.deliver(&mut frames, &mut relay.buffers().to_client);
            });
            let is_late = self.waiting.borrow().front().is_some_and(|(at, _)| *at + DOUBT_AFTER <= now);
            let [_, _, incomplete_bytes] = relay.buffered_bytes();
            if is_late
                || incomplete_bytes > INCOMPLETE_BYTES_MAX
                || crowded_at + PAUSE <= now
                || relay.is_done()
                || relay.is_refusing()
                || !share.set(relay)
            {
                return;
            }
            streams.follow(relay, proxy, now);
            tokio::select! {
                biased;
                passed = streams.transfer(relay.ends().1, true) => if passed.is_err() {
                    return;
                },
                () = self.has_requests.notified() => {}
                () = interrupt.raised() => {}
                () = &mut tick => tick.as_mut().reset(Instant::now() + TICK),
            }
        }
    }

    /// Hands replies to their clients, and returns how many. An error may concern only the shared
    /// link, so no client gets one from here.
    fn deliver(&self, frames: &mut FrameParser, replies: &mut BytesMut) -> u64 {
        let mut delivered = 0;
        while let Ok(Some(reply)) = frames.parse(replies) {
            if reply[0] != b'>'
                && let Some((_, client)) = self.waiting.borrow_mut().pop_front()
                && reply[0] != b'-'
            {
                delivered += u64::from(client.send(reply).is_ok());
            }
        }
        delivered
    }
}
