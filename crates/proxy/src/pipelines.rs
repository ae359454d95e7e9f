//! Auto-pipelining: under load, the short reads of many clients share one link.
//!
//! A server handles a pipeline several times more cheaply than the same reads on separate streams.
//! Reads have no effect, so whenever anything unusual happens, a read is simply **handed back**,
//! and its client's own relay sends it again.

mod clients;
mod pipeline;

use std::{mem, time::Duration};

pub use self::clients::ClientHandle;
use self::{
    clients::{Admission, Clients, Outcome, Read, State},
    pipeline::Pipeline,
};
use crate::{
    RelayId, Router,
    relay::{Env, LinkEnd, Relay, SHARED_BYTES_MAX, shareable_read},
    router::RouteId,
    timing::TICK,
};

/// The thresholds of auto-pipelining. None affects correctness, so the simulator varies them.
#[derive(Debug, Clone, Copy)]
pub struct PipelineLimits {
    /// A pipeline opens once this many relays are waiting for reads at the same time. It closes
    /// after a `pause` in which it never carried a quarter as many.
    pub readers_min: usize,
    /// How long a closed pipeline, or a client that didn't suit one, waits before it tries again.
    pub pause: Duration,
    /// How often a client reads through its own link, which keeps it current in `CLIENT LIST`.
    pub own_read_interval: Duration,
    /// Maximum number of pipelines. Zero turns auto-pipelining off.
    pub pipelines_max: usize,
}

/// The state machine for all shared pipelines, and for each client's use of them.
///
/// Call [`admit`](Self::admit) after each step of a relay. Once a client is admitted, its relay
/// must not advance. Call [`serve`](Self::serve) instead, whenever the client has new input or is
/// [woken](Self::take_woken), and [`release`](Self::release) it for any other event.
///
/// The pipelines must [`advance`](Self::advance) when they are [needed](Self::is_needed), after an
/// event on their [`links`](Self::links), and at [`wake_at`](Self::wake_at).
#[derive(Debug)]
pub struct Pipelines {
    limits: PipelineLimits,
    all: Vec<Pipeline>,
    clients: Clients,
    next_id: RelayId,
    is_needed: bool,
}

/// A client's current use of a pipeline.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sharing {
    /// The client's own relay is in charge.
    Off,
    /// The client's next read may be shared. Its output may hold the reply to the previous one.
    Idle,
    /// A read is in flight. The relay's events can wait, because the read ends within a second.
    Waiting,
}

impl Default for PipelineLimits {
    fn default() -> PipelineLimits {
        let second = Duration::from_secs(1);
        PipelineLimits { readers_min: 32, pause: second, own_read_interval: second, pipelines_max: 16 }
    }
}

impl Pipelines {
    /// Creates the machine, without any pipelines or clients.
    pub fn new(limits: PipelineLimits) -> Pipelines {
        // The links' ids are far above those of the clients.
        let next_id = RelayId(1 << 50);
        Pipelines { limits, all: Vec::new(), clients: Clients::default(), next_id, is_needed: false }
    }

    /// Registers a new client.
    pub fn add_client(&mut self) -> ClientHandle {
        self.clients.add()
    }

    /// Forgets a client and its shared read, if any. Another client may then get the same handle.
    pub fn remove_client(&mut self, handle: ClientHandle) {
        self.clients.remove(handle);
    }

    /// Returns whether the client's next reads use a pipeline. Opens one if enough clients are
    /// waiting for reads.
    pub fn admit(&mut self, handle: ClientHandle, relay: &Relay, now: Duration, router: &mut Router) -> bool {
        let earlier =
            self.clients.set(handle, if relay.awaits_lone_read() { State::OwnRead } else { State::Own });
        assert!(matches!(earlier, State::Own | State::OwnRead), "an admitted client's relay has advanced");
        let may_open =
            self.clients.own_reads() >= self.limits.readers_min && self.all.len() < self.limits.pipelines_max;
        if !may_open && self.all.is_empty() {
            return false;
        }
        let until =
            relay.sharing_verified_at().map_or(Duration::ZERO, |at| at + self.limits.own_read_interval);
        if until <= now || self.clients.is_paused(handle, now) {
            return false;
        }
        let Some(route) = relay.shareable_route(now, router) else { return false };
        let identity = relay.context().identity();
        match self.all.iter().find(|pipeline| pipeline.suits(&identity, route)) {
            Some(pipeline) if pipeline.is_ready() => {
                let admission =
                    Admission { pipeline: pipeline.id(), until, read_at: relay.last_request_at() };
                self.clients.set(handle, State::Idle(admission));
                return true;
            }
            None if may_open => self.open(relay, route, &mut Env { now, router }),
            _ => {}
        }
        false
    }

    /// Sends the read in an admitted client's input, or appends the reply to its output. Releases
    /// the client if it needs its own relay.
    pub fn serve(
        &mut self,
        handle: ClientHandle,
        relay: &mut Relay,
        now: Duration,
        router: &Router,
    ) -> Sharing {
        let buffers = relay.buffers();
        match self.clients.state(handle) {
            State::Own | State::OwnRead => return Sharing::Off,
            State::Idle(_) if buffers.from_client.is_empty() => return Sharing::Idle,
            &State::Idle(admission) => {
                if now < admission.until
                    && let Some(pipeline) =
                        self.all.iter_mut().find(|it| it.id() == admission.pipeline && it.is_ready())
                    && let Some(words) = shareable_read(&buffers.from_client)
                {
                    let number = pipeline.send(handle, &words, now, router);
                    let request = mem::take(&mut buffers.from_client);
                    let read = Read { number, request, outcome: None };
                    self.clients.set(handle, State::Shared(Admission { read_at: now, ..admission }, read));
                    self.is_needed = true;
                    return Sharing::Waiting;
                }
            }
            State::Shared(admission, read) => match (&read.outcome, buffers.from_client.is_empty()) {
                (None, true) => return Sharing::Waiting,
                (Some(Outcome::Reply(reply)), true) if reply.len() < SHARED_BYTES_MAX => {
                    buffers.to_client.extend_from_slice(reply);
                    let idle = State::Idle(*admission);
                    self.clients.set(handle, idle);
                    return Sharing::Idle;
                }
                _ => self.clients.pause(handle, now + self.limits.pause),
            },
        }
        self.release(handle, relay);
        Sharing::Off
    }

    /// Puts the client's own relay in charge, and hands it any unanswered read.
    pub fn release(&mut self, handle: ClientHandle, relay: &mut Relay) {
        let (admission, read) = match self.clients.set(handle, State::Own) {
            State::Own | State::OwnRead => return,
            State::Idle(admission) => (admission, None),
            State::Shared(admission, read) => (admission, Some(read)),
        };
        let unanswered = match read {
            Some(Read { outcome: Some(Outcome::Reply(reply)), .. }) => {
                relay.buffers().to_client.extend_from_slice(&reply);
                None
            }
            Some(Read { request, .. }) => Some(request),
            None => None,
        };
        relay.on_sharing_ended(admission.read_at, unanswered);
    }

    /// Processes the servers' bytes and the time limits.
    pub fn advance(&mut self, now: Duration, router: &mut Router) {
        self.is_needed = false;
        for pipeline in &mut self.all {
            pipeline.advance(&mut self.clients, &self.limits, &mut Env { now, router });
        }
        self.all.retain(|pipeline| pipeline.closed_at().is_none_or(|at| now < at + self.limits.pause));
    }

    /// Whether a client has given the pipelines work since they last advanced.
    pub fn is_needed(&self) -> bool {
        self.is_needed
    }

    /// Returns the latest time for the next [`advance`](Self::advance), if there is any pipeline.
    pub fn wake_at(&self, now: Duration) -> Option<Duration> {
        (!self.all.is_empty()).then_some(now + TICK)
    }

    /// Takes the clients whose reads have ended.
    pub fn take_woken(&mut self) -> impl Iterator<Item = ClientHandle> {
        self.clients.take_woken()
    }

    /// Iterates over the server connections. The driver must close any other.
    pub fn links(&mut self) -> impl Iterator<Item = LinkEnd<'_>> {
        self.all.iter_mut().filter_map(Pipeline::end)
    }

    /// Reports that link `id` was lost or couldn't be opened.
    pub fn on_link_lost(&mut self, id: u64, now: Duration) {
        if let Some(pipeline) = self.all.iter_mut().find(|pipeline| pipeline.has_link(id)) {
            pipeline.close(&mut self.clients, now);
        }
    }

    fn open(&mut self, relay: &Relay, route: RouteId, env: &mut Env) {
        let context = relay.context();
        let logins = &env.router.logins;
        // A client stays logged in after its password has been removed, but a new link would fail.
        if context.login_digest().map_or(!logins.are_required, |login| logins.contains(login)) {
            self.all.push(Pipeline::open(self.next_id, context.identity(), route, env));
            self.next_id.0 += 1;
            self.is_needed = true;
        }
    }
}
