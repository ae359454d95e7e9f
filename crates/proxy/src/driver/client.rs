//! The per-client task, which moves bytes between a [`Relay`], the client socket and the links.

use std::{
    cell::RefCell,
    future::{poll_fn, ready},
    io,
    mem::MaybeUninit,
    net::SocketAddr,
    pin::{Pin, pin},
    rc::Rc,
    sync::Arc,
    task::{Context, Poll, Waker, ready},
    time::Duration,
};

use bytes::{Buf, BytesMut};
use pontoon_clerk::transport::{Reader, Writer};
use pontoon_net::{
    memory::SHARE_BYTES_MIN,
    task::{Interrupt, if_ready},
    unauthenticated::Unauthenticated,
};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWriteExt, ReadBuf},
    task::yield_now,
    time::{sleep_until, timeout},
};
use tracing::{debug, warn};

use super::{Proxy, handshake::Incoming, links::LinkStreams, pipelines::PipelineClient};
use crate::{Admission, Buffers, Drain, Relay, RelayId, relay::REQUEST_BYTES_MAX};

/// Size of a read into an empty buffer. Reads grow with the buffer.
pub(super) const READ_BYTES: usize = 4 << 10;

/// An empty buffer with more memory than this is freed.
const IDLE_BYTES_MAX: usize = 64 << 10;

/// Time for which input is discarded before a connection closes. Unread input would reset the
/// connection, and the client could lose its last replies.
const LINGER: Duration = Duration::from_millis(250);

/// A guard that unregisters and ends a relay, even if its task is cancelled.
struct Registered<'a> {
    proxy: &'a Proxy,
    id: RelayId,
    relay: Relay,
}

impl<'a> Registered<'a> {
    /// Lets the router wake the current task through `interrupt`.
    async fn new(proxy: &'a Proxy, id: RelayId, relay: Relay, interrupt: &Arc<Interrupt>) -> Registered<'a> {
        interrupt.attach().await;
        proxy.wakers.borrow_mut().insert(id, interrupt.clone().into());
        Registered { proxy, id, relay }
    }
}

impl Drop for Registered<'_> {
    fn drop(&mut self) {
        self.proxy.wakers.borrow_mut().remove(&self.id);
        self.proxy.with_router(|router| self.relay.end(self.proxy.start.elapsed(), router));
    }
}

/// Returns the task that serves a client until it leaves, or its relay ends.
pub(super) fn serve(proxy: Rc<Proxy>, id: RelayId, incoming: Incoming) -> impl Future<Output = ()> {
    let must_authenticate = proxy.router.borrow().has_password
        || proxy.settings.tls.is_some()
        || incoming.admission(&proxy) != Admission::Always;
    let entry = must_authenticate.then(|| proxy.unauthenticated.enter());
    async move {
        let evicted = entry.as_ref().map(Unauthenticated::evicted);
        let entry = RefCell::new(entry);
        let replaced = async {
            evicted?.await;
            // The client may have logged in meanwhile.
            entry.take()
        };
        tokio::select! {
            biased;
            () = run(&proxy, id, &entry, incoming) => {}
            Some(_) = replaced => proxy.on_full(),
        }
    }
}

async fn run(proxy: &Rc<Proxy>, id: RelayId, entry: &RefCell<Option<Unauthenticated>>, incoming: Incoming) {
    let address = incoming.address();
    let admission = incoming.admission(proxy);
    let Some((mut reader, mut writer, _certificate)) = incoming.open(proxy).await else { return };
    let interrupt = Arc::default();
    let mut own = Registered::new(proxy, id, Relay::admitting(id, admission), &interrupt).await;
    if !relay_bytes(proxy, &mut own.relay, address, entry, interrupt, &mut reader, &mut writer).await {
        proxy.router.borrow_mut().counts.refused_clients += 1;
        return warn!(
            bytes = own.relay.bytes(),
            "memory limit reached, closing a large or stalled client: raise --memory-bytes, or read replies sooner"
        );
    }
    if own.relay.is_denied()
        && let Some(address) = address
        && proxy.refusal_log.allows("denied")
    {
        warn!(%address, error = admission.refusal().trim_matches(['-', '\r', '\n']), "refused a client");
    }
    drop(own);
    linger(reader, writer).await;
}

/// Closes a connection so that the client gets its last replies.
pub(super) async fn linger(mut reader: Reader, mut writer: Writer) {
    if writer.shutdown().await.is_ok() {
        drop(timeout(LINGER, tokio::io::copy(&mut reader, &mut tokio::io::sink())).await);
    }
}

/// Returns false if the client uses too much memory.
async fn relay_bytes(
    proxy: &Rc<Proxy>,
    relay: &mut Relay,
    address: Option<SocketAddr>,
    entry: &RefCell<Option<Unauthenticated>>,
    interrupt: Arc<Interrupt>,
    reader: &mut Reader,
    writer: &mut Writer,
) -> bool {
    let waker = Waker::from(interrupt.clone());
    let mut share = proxy.memory.share(waker.clone());
    let mut streams = LinkStreams::default();
    let mut is_gone = false;
    let mut timer = pin!(sleep_until(proxy.start));
    let mut timer_at = None;
    let mut needs_flush = false;
    let pipeline_client = PipelineClient::new(proxy).await;
    let mut progress = 0;
    loop {
        pontoon_os::prefetch(relay);
        if interrupt.take() {
            timer_at = None;
        }
        let now = proxy.start.elapsed();
        if relay.awaits_pop() {
            read_arrived(relay, reader, is_gone, now).await;
        }
        if is_gone {
            relay.on_output_failed();
        }
        let mut wake_at = proxy.with_router(|router| {
            relay.advance(now, router);
            relay.wake_at(now, router)
        });
        if let Some(user) = relay.take_refused_user() {
            log_refused_login(proxy, &user, address);
        }
        if !relay.buffers().to_client.is_empty()
            && !is_gone
            && relay.is_settled()
            // Larger output is written below, where the pool learns of the client's progress.
            && relay.buffers().to_client.len() <= SHARE_BYTES_MIN
            && let Some(written) =
                if_ready(write(writer, &mut relay.buffers().to_client, &mut needs_flush)).await
        {
            is_gone = written.is_err();
        }
        if let Some(began_at) = proxy.drains_from.get() {
            match drain(relay, reader, began_at, now).await {
                Drain::Until(at) => wake_at = wake_at.into_iter().chain(at).min(),
                Drain::Paused | Drain::Over => continue,
                Drain::Evict => return true,
            }
        }
        if relay.is_authenticated() {
            entry.take();
        }
        if is_gone && !relay.buffers().to_client.is_empty() {
            relay.buffers().to_client.clear();
            continue;
        }
        streams.follow(relay.ends().1.each(), proxy, now);
        if !share.set(relay) || relay.is_done() && relay.buffers().to_client.is_empty() {
            return relay.is_done();
        }
        // A timer that fires too early costs less than setting it for each request.
        if let Some(at) = wake_at.filter(|at| timer_at.is_none_or(|earlier| *at < earlier)) {
            timer_at = Some(at);
            timer.as_mut().reset(proxy.start + at);
            if timer.as_mut().poll(&mut Context::from_waker(&waker)).is_ready() {
                waker.wake_by_ref();
            }
        }
        share.pace(relay, progress);
        let takes_requests = relay.takes_requests();
        let takes_replies = relay.takes_replies();
        if proxy.drains_from.get().is_none() && pipeline_client.admit(relay, now) {
            if !(is_gone || needs_flush) && streams.are_quiet(&waker) {
                needs_flush = pipeline_client.serve(reader, writer, relay, &interrupt).await;
                continue;
            }
            pipeline_client.release(relay);
        }
        pipeline_client.send_earlier_writes(now);
        let is_refusing = relay.is_refusing();
        let (Buffers { from_client, to_client }, mut links) = relay.ends();
        let has_replies = !to_client.is_empty() || needs_flush;
        let input_bytes = from_client.len();
        let output_bytes = to_client.len();
        tokio::select! {
            biased;
            written = write(writer, to_client, &mut needs_flush), if has_replies => is_gone = written.is_err(),
            passed = poll_fn(|context| streams.poll_transfer(context, links.each(), takes_replies, |bytes| share.may_receive(bytes))) => {
                if let Err((id, error)) = passed {
                    debug!(%error, "link lost");
                    proxy.with_router(|router| relay.on_link_lost(id, &error.to_string(), proxy.start.elapsed(), router));
                }
            }
            received = read(reader, from_client), if takes_requests => {
                received.unwrap_or_else(|_| relay.on_input_ended(proxy.start.elapsed()));
            }
            () = ready(()), if is_refusing => relay.on_input_idle(),
            () = interrupt.raised() => {}
        }
        let Buffers { from_client, to_client } = relay.buffers();
        progress += (from_client.len().saturating_sub(input_bytes)
            + output_bytes.saturating_sub(to_client.len())) as u64;
    }
}

/// Writes the same audit line as a server, which sees only the proxy's address.
#[cold]
fn log_refused_login(proxy: &Proxy, user: &str, address: Option<SocketAddr>) {
    if let Some(address) = address
        && proxy.login_log.allows(&address.ip().to_string())
    {
        warn!(target: "audit", ?user, %address, outcome = "refused", "login");
    }
}

/// Reads the input that has arrived, to learn whether the client has left.
async fn read_arrived(relay: &mut Relay, reader: &mut Reader, is_gone: bool, now: Duration) {
    while relay.takes_requests() && relay.buffers().from_client.len() < REQUEST_BYTES_MAX {
        match if_ready(read(reader, &mut relay.buffers().from_client)).await {
            Some(Ok(())) => {}
            Some(Err(_)) => return relay.on_input_ended(now),
            None => break,
        }
    }
    if is_gone {
        relay.on_input_ended(now);
    }
}

/// Takes the next step of a drain, and returns it.
async fn drain(relay: &mut Relay, reader: &mut Reader, began_at: Duration, now: Duration) -> Drain {
    let step = relay.drain(began_at, now);
    match step {
        Drain::Until(_) | Drain::Evict => {}
        Drain::Over => relay.stop(),
        // The proxy itself may have been paused. Yielding lets the runtime poll its sockets.
        Drain::Paused => tokio::select! {
            biased;
            Ok(()) = read(reader, &mut relay.buffers().from_client) => {}
            () = yield_now() => relay.stop(),
        },
    }
    step
}

/// Appends some bytes to the buffer. The end of the input is an error.
pub(super) async fn read(reader: &mut Reader, buffer: &mut BytesMut) -> io::Result<()> {
    shrink(buffer);
    let is_full = buffer.capacity() - buffer.len() < READ_BYTES / 4;
    let bytes = if is_full && buffer.is_empty() {
        *buffer = BytesMut::new();
        poll_fn(|context| poll_read_exact_fit(context, reader, buffer)).await?
    } else {
        buffer.reserve(if is_full { READ_BYTES } else { 0 });
        reader.read_buf(buffer).await?
    };
    match bytes {
        0 => Err(io::ErrorKind::UnexpectedEof.into()),
        _ => Ok(()),
    }
}

/// Reads into a new buffer that just fits the bytes. With hundreds of clients, a long-lived buffer
/// would have left the CPU's cache by the time of the next request.
fn poll_read_exact_fit(
    context: &mut Context<'_>,
    reader: &mut Reader,
    buffer: &mut BytesMut,
) -> Poll<io::Result<usize>> {
    let mut room = [MaybeUninit::uninit(); READ_BYTES];
    let mut room = ReadBuf::uninit(&mut room);
    ready!(Pin::new(reader).poll_read(context, &mut room))?;
    *buffer = room.filled().into();
    Poll::Ready(Ok(buffer.len()))
}

/// Sends some of the buffer's bytes, and removes them. TLS holds back what doesn't fit in the
/// socket. While `needs_flush` is set, call this again even if the buffer is empty.
pub(super) async fn write(
    writer: &mut Writer,
    buffer: &mut BytesMut,
    needs_flush: &mut bool,
) -> io::Result<()> {
    if *needs_flush {
        let flushed = writer.flush().await;
        *needs_flush = false;
        return flushed;
    }
    // `write_buf` would use `writev`, which costs more than `send`.
    match writer.write(buffer).await? {
        0 => return Err(io::ErrorKind::WriteZero.into()),
        written => buffer.advance(written),
    }
    shrink(buffer);
    *needs_flush = poll_fn(|context| Poll::Ready(pin!(writer.flush()).poll(context))).await?.is_pending();
    Ok(())
}

pub(super) fn shrink(buffer: &mut BytesMut) {
    if buffer.is_empty() && buffer.try_reclaim(IDLE_BYTES_MAX) {
        *buffer = BytesMut::new();
    }
}
