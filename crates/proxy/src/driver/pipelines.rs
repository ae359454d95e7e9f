//! Drives [`Pipelines`]: one task serves their links, and each client's task serves its own socket.

use std::{
    cell::{Cell, RefCell},
    future::poll_fn,
    pin::pin,
    rc::Rc,
    task::{Context, Poll, Waker},
    time::Duration,
};

use bytes::BytesMut;
use pontoon_clerk::transport::{Reader, Writer};
use pontoon_net::task::{Interrupt, if_ready};
use tokio::time::sleep_until;

use super::{
    Proxy,
    client::{read, write},
    links::LinkStreams,
};
use crate::{ClientHandle, PipelineLimits, Pipelines, Relay, Router, Sharing};

/// The state machine, and the tasks that wait for it.
pub(super) struct Shared {
    machine: RefCell<Pipelines>,
    streams: RefCell<LinkStreams>,
    /// Wakes the links' task.
    waker: Cell<Option<Waker>>,
    /// The clients' tasks, by handle.
    tasks: RefCell<Vec<Task>>,
}

#[derive(Default)]
struct Task {
    waker: Option<Waker>,
    is_woken: bool,
}

/// A client's handle. Dropping it frees the handle.
pub(super) struct PipelineClient<'a> {
    proxy: &'a Proxy,
    handle: ClientHandle,
}

impl Shared {
    pub(super) fn new(limits: PipelineLimits) -> Shared {
        Shared {
            machine: RefCell::new(Pipelines::new(limits)),
            streams: RefCell::default(),
            waker: Cell::new(None),
            tasks: RefCell::default(),
        }
    }

    /// Runs `work` for a client, then wakes the links' task if it's needed.
    fn with<T>(&self, work: impl FnOnce(&mut Pipelines) -> T) -> T {
        let mut machine = self.machine.borrow_mut();
        let result = work(&mut machine);
        if machine.is_needed()
            && let Some(waker) = self.waker.take()
        {
            waker.wake();
        }
        result
    }
}

/// Serves the links of all pipelines, and never returns.
pub(super) async fn run(proxy: Rc<Proxy>) {
    let mut timer = pin!(sleep_until(proxy.start));
    poll_fn(|context| {
        let Shared { machine, streams, waker, tasks } = &proxy.pipelines;
        let streams = &mut *streams.borrow_mut();
        let machine = &mut *machine.borrow_mut();
        let now = proxy.start.elapsed();
        loop {
            // After a stall, received bytes must be processed before timeouts.
            streams.follow(machine.links(), &proxy, now);
            let passed = streams.poll_transfer(context, machine.links(), true, |_| true);
            if let Poll::Ready(Err((id, _))) = passed {
                machine.on_link_lost(id, now);
            }
            proxy.with_router(|router| machine.advance(now, router));
            if passed.is_pending() {
                break;
            }
        }
        for handle in machine.take_woken() {
            let task = &mut tasks.borrow_mut()[handle.index()];
            task.is_woken = true;
            if let Some(waker) = &task.waker {
                waker.wake_by_ref();
            }
        }
        while timer.as_mut().poll(context).is_ready()
            && let Some(at) = machine.wake_at(proxy.start.elapsed())
        {
            timer.as_mut().reset(proxy.start + at);
        }
        waker.set(Some(context.waker().clone()));
        Poll::Pending
    })
    .await
}

impl<'a> PipelineClient<'a> {
    /// Gives the current task a handle.
    pub(super) async fn new(proxy: &'a Proxy) -> PipelineClient<'a> {
        let waker = poll_fn(|context| Poll::Ready(context.waker().clone())).await;
        let handle = proxy.pipelines.with(Pipelines::add_client);
        let mut tasks = proxy.pipelines.tasks.borrow_mut();
        if tasks.len() <= handle.index() {
            tasks.resize_with(handle.index() + 1, Task::default);
        }
        tasks[handle.index()].waker = Some(waker);
        PipelineClient { proxy, handle }
    }

    /// See [`Pipelines::admit`].
    pub(super) fn admit(&self, relay: &Relay, now: Duration) -> bool {
        self.proxy
            .pipelines
            .with(|machine| machine.admit(self.handle, relay, now, &mut self.proxy.router.borrow_mut()))
    }

    /// See [`Pipelines::release`].
    pub(super) fn release(&self, relay: &mut Relay) {
        self.with(|machine, router| machine.release(self.handle, relay, router));
    }

    /// Sends the shared writes that have arrived before this client's own requests. See
    /// [`Pipelines::take_new_writes`].
    pub(super) fn send_earlier_writes(&self, now: Duration) {
        let Shared { machine, streams, .. } = &self.proxy.pipelines;
        let machine = &mut *machine.borrow_mut();
        if machine.take_new_writes() {
            let streams = &mut *streams.borrow_mut();
            streams.follow(machine.links(), self.proxy, now);
            // The links' task has been woken, and will register its own waker.
            drop(streams.poll_transfer(
                &mut Context::from_waker(Waker::noop()),
                machine.links(),
                false,
                |_| true,
            ));
        }
    }

    /// Serves an admitted client until it needs its own relay. Returns whether `writer` needs a
    /// flush.
    pub(super) async fn serve(
        &self,
        reader: &mut Reader,
        writer: &mut Writer,
        relay: &mut Relay,
        interrupt: &Interrupt,
    ) -> bool {
        let start = self.proxy.start;
        let mut sharing = Sharing::Idle;
        let mut needs_flush = false;
        while sharing != Sharing::Off && !needs_flush && relay.buffers().to_client.is_empty() {
            // A long-lived buffer would have left the CPU's cache by the time of the next reply.
            relay.buffers().to_client = BytesMut::new();
            tokio::select! {
                biased;
                () = interrupt.raised(), if sharing == Sharing::Idle => break,
                () = self.woken(), if sharing == Sharing::Waiting => {}
                received = read(reader, &mut relay.buffers().from_client) => if received.is_err() {
                    relay.on_input_ended(start.elapsed());
                    break;
                },
            }
            sharing = self.with(|machine, router| machine.serve(self.handle, relay, start.elapsed(), router));
            if !relay.buffers().to_client.is_empty() {
                // An error recurs when the relay's output is written.
                drop(if_ready(write(writer, &mut relay.buffers().to_client, &mut needs_flush)).await);
            }
        }
        self.release(relay);
        needs_flush
    }

    /// Runs `work`, which may return a session to the pool, and so wake other relays.
    fn with<T>(&self, work: impl FnOnce(&mut Pipelines, &mut Router) -> T) -> T {
        self.proxy.with_router(|router| self.proxy.pipelines.with(|machine| work(machine, router)))
    }

    fn woken(&self) -> impl Future<Output = ()> {
        poll_fn(|_| {
            let task = &mut self.proxy.pipelines.tasks.borrow_mut()[self.handle.index()];
            if std::mem::take(&mut task.is_woken) { Poll::Ready(()) } else { Poll::Pending }
        })
    }
}

impl Drop for PipelineClient<'_> {
    fn drop(&mut self) {
        self.with(|machine, router| machine.remove_client(self.handle, router));
        self.proxy.pipelines.tasks.borrow_mut()[self.handle.index()] = Task::default();
    }
}
