//! Auto-pipelining: under load, the short requests of many clients share one link, and their writes
//! share one session.
//!
//! A server handles a pipeline several times more cheaply than the same requests on separate
//! streams. Whenever anything unusual happens, a request is **handed back**, and its client's own
//! relay sends it again. A write keeps its [number](crate::sessions::Claim), so that's an ordinary
//! retry, and failovers, deadlines, barriers and drains need no second implementation.
//!
//! A client has at most one shared request in flight. A session keeps writes in order only while
//! they use one link, so handing back two of them could reorder them.

mod clients;
mod pipeline;

use std::{mem, time::Duration};

use pontoon_kv::mutants::{Mutant, planted};
use pontoon_resp::cluster::ShardId;

pub use self::clients::ClientHandle;
use self::{
    clients::{Admission, Clients, Outcome, Request, State},
    pipeline::Pipeline,
};
use crate::{
    RelayId, Router,
    relay::{Access, Env, LinkEnd, Relay, is_shareable_reply, shareable_request},
    router::RouteId,
    timing::TICK,
};

/// The thresholds of auto-pipelining. None affects correctness, so the simulator varies them.
#[derive(Debug, Clone, Copy)]
pub struct PipelineLimits {
    /// A pipeline for reads opens once this many relays are waiting for reads at the same time. It
    /// closes after a `pause` in which it never carried a quarter as many.
    pub readers_min: usize,
    /// Like `readers_min`, for writes. It's lower, because each writer's session costs every server.
    pub writers_min: usize,
    /// How long a closed pipeline, or a client whose request was handed back, waits before it tries
    /// again.
    pub pause: Duration,
    /// How long a client keeps its writes on its own link after one has failed or had a large reply,
    /// or after it has sent a request without waiting for the previous reply.
    pub writer_pause: Duration,
    /// How often a client uses its own link, which keeps it current in `CLIENT LIST`.
    pub own_request_interval: Duration,
    /// Maximum number of pipelines for reads, and for writes. Zero turns auto-pipelining off.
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
    has_new_writes: bool,
}

/// A client's current use of a pipeline.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sharing {
    /// The client's own relay is in charge.
    Off,
    /// The client's next request may be shared. Its output may hold the previous reply.
    Idle,
    /// A request is in flight. The relay's events can wait, because it ends within a second.
    Waiting,
}

impl Default for PipelineLimits {
    fn default() -> PipelineLimits {
        let second = Duration::from_secs(1);
        PipelineLimits {
            readers_min: 32,
            writers_min: 8,
            pause: second,
            writer_pause: 60 * second,
            own_request_interval: second,
            pipelines_max: 16,
        }
    }
}

impl PipelineLimits {
    /// Limits with which even a lone client shares its requests, for testing.
    pub fn forced() -> PipelineLimits {
        PipelineLimits {
            readers_min: 0,
            writers_min: 0,
            pause: Duration::from_millis(100),
            writer_pause: Duration::from_millis(100),
            own_request_interval: Duration::from_secs(60),
            ..PipelineLimits::default()
        }
    }

    fn clients_min(&self, access: Access) -> usize {
        match access {
            Access::Read => self.readers_min,
            Access::Write => self.writers_min,
        }
    }
}

impl Pipelines {
    /// Creates the machine, without any pipelines or clients.
    pub fn new(limits: PipelineLimits) -> Pipelines {
        // The links' ids are far above those of the clients.
        let next_id = RelayId(1 << 50);
        Pipelines {
            limits,
            all: Vec::new(),
            clients: Clients::default(),
            next_id,
            is_needed: false,
            has_new_writes: false,
        }
    }

    /// Registers a new client.
    pub fn add_client(&mut self) -> ClientHandle {
        self.clients.add()
    }

    /// Forgets a client and its shared request, if any. Another client may then get the same handle.
    pub fn remove_client(&mut self, handle: ClientHandle, router: &mut Router) {
        if let State::Shared(_, Request { claim: Some(claim), .. }) = self.clients.remove(handle) {
            router.shard_mut(ShardId::default()).sessions.abandon(claim, None);
        }
    }

    /// Returns whether the client's next requests may use a pipeline. Opens one if enough clients
    /// are waiting for requests like this client's latest.
    pub fn admit(&mut self, handle: ClientHandle, relay: &Relay, now: Duration, router: &mut Router) -> bool {
        let earlier = self.clients.set(handle, relay.lone_request().map_or(State::Own, State::OwnRequest));
        assert!(
            matches!(earlier, State::Own | State::OwnRequest(_)),
            "an admitted client's relay has advanced"
        );
        if self.all.is_empty() && !Access::ALL.into_iter().any(|access| self.may_open(access)) {
            return false;
        }
        let Some((verified_at, latest)) = relay.sharing_verified() else { return false };
        let until = verified_at + self.limits.own_request_interval;
        if until <= now || self.clients.is_paused(handle, now) {
            return false;
        }
        let Some(route) = relay.shareable_route(now, router) else { return false };
        let identity = relay.context().identity();
        let mut pipelines = [None; 2];
        for access in Access::ALL {
            if access == Access::Write && !relay.may_share_writes(self.limits.writer_pause, now) {
                continue;
            }
            match self.all.iter().find(|pipeline| pipeline.suits(&identity, route, access)) {
                Some(pipeline) if pipeline.takes_requests() => {
                    pipelines[access as usize] = Some(pipeline.id())
                }
                None if access == latest && self.may_open(access) => {
                    self.open(relay, route, access, &mut Env { now, router });
                }
                _ => {}
            }
        }
        let is_admitted = pipelines != [None; 2];
        if is_admitted {
            let admission = Admission { pipelines, until, received_at: relay.last_request_at() };
            self.clients.set(handle, State::Idle(admission));
        }
        is_admitted
    }

    /// Sends the request in an admitted client's input, or appends the reply to its output. Releases
    /// the client if it needs its own relay.
    pub fn serve(
        &mut self,
        handle: ClientHandle,
        relay: &mut Relay,
        now: Duration,
        router: &mut Router,
    ) -> Sharing {
        let buffers = relay.buffers();
        match self.clients.state(handle) {
            State::Own | State::OwnRequest(_) => return Sharing::Off,
            State::Idle(_) if buffers.from_client.is_empty() => return Sharing::Idle,
            &State::Idle(admission) => {
                if now < admission.until
                    && let Some((access, words)) = shareable_request(&buffers.from_client)
                    && let Some(id) = admission.pipelines[access as usize]
                    && let Some(pipeline) =
                        self.all.iter_mut().find(|it| it.id() == id && it.takes_requests())
                    && let Some((number, claim)) = pipeline.send(handle, &words, &mut Env { now, router })
                {
                    let input = mem::take(&mut buffers.from_client);
                    let request = Request { pipeline: id, number, input, claim, outcome: None };
                    self.clients
                        .set(handle, State::Shared(Admission { received_at: now, ..admission }, request));
                    self.is_needed = true;
                    self.has_new_writes |= access == Access::Write;
                    return Sharing::Waiting;
                }
            }
            State::Shared(admission, request) => match (&request.outcome, buffers.from_client.is_empty()) {
                (None, true) => return Sharing::Waiting,
                (Some(Outcome::Reply(reply)), true) if is_shareable_reply(reply) => {
                    buffers.to_client.extend_from_slice(reply);
                    let idle = State::Idle(*admission);
                    if let State::Shared(_, Request { claim: Some(claim), .. }) =
                        self.clients.set(handle, idle)
                    {
                        router.shard_mut(ShardId::default()).sessions.decide(claim);
                    }
                    return Sharing::Idle;
                }
                _ => self.clients.pause(handle, now + self.limits.pause),
            },
        }
        self.release(handle, relay, router);
        Sharing::Off
    }

    /// Puts the client's own relay in charge, and hands it any unanswered request.
    pub fn release(&mut self, handle: ClientHandle, relay: &mut Relay, router: &mut Router) {
        match self.clients.set(handle, State::Own) {
            State::Own | State::OwnRequest(_) => {}
            State::Idle(admission) => relay.on_sharing_ended(admission.received_at, None),
            State::Shared(admission, request) => hand_back(request, admission.received_at, relay, router),
        }
    }

    /// Processes the servers' bytes and the time limits.
    pub fn advance(&mut self, now: Duration, router: &mut Router) {
        self.is_needed = false;
        self.has_new_writes = false;
        for pipeline in &mut self.all {
            router.on_activity(now);
            pipeline.advance(&mut self.clients, &self.limits, &mut Env { now, router });
        }
        self.all.retain(|pipeline| pipeline.closed_at().is_none_or(|at| now < at + self.limits.pause));
    }

    /// Whether a client has given the pipelines work since they last advanced.
    pub fn is_needed(&self) -> bool {
        self.is_needed
    }

    /// Whether the links have new writes since the last call or step. If so, send those before any
    /// request of a relay, which has arrived later and must be able to see them.
    pub fn take_new_writes(&mut self) -> bool {
        mem::take(&mut self.has_new_writes)
    }

    /// Returns the latest time for the next [`advance`](Self::advance), if there is any pipeline.
    pub fn wake_at(&self, now: Duration) -> Option<Duration> {
        (!self.all.is_empty()).then_some(now + TICK)
    }

    /// Takes the clients whose requests have ended.
    pub fn take_woken(&mut self) -> impl Iterator<Item = ClientHandle> {
        self.clients.take_woken()
    }

    /// Iterates over the server connections, starting with those for writes. The driver must send
    /// in this order, and close any other connection.
    pub fn links(&mut self) -> impl Iterator<Item = LinkEnd<'_>> {
        self.all.iter_mut().filter_map(Pipeline::end)
    }

    /// Reports that link `id` was lost or couldn't be opened.
    pub fn on_link_lost(&mut self, id: u64, now: Duration) {
        if let Some(pipeline) = self.all.iter_mut().find(|pipeline| pipeline.has_link(id)) {
            pipeline.close(&mut self.clients, now);
        }
    }

    fn may_open(&self, access: Access) -> bool {
        self.clients.waiting(access) >= self.limits.clients_min(access)
            && self.all.iter().filter(|pipeline| pipeline.access() == access).count()
                < self.limits.pipelines_max
    }

    fn open(&mut self, relay: &Relay, route: RouteId, access: Access, env: &mut Env) {
        let context = relay.context();
        let logins = &env.router.logins;
        // A client stays logged in after its password has been removed, but a new link would fail.
        if context.login_digest().map_or(!logins.are_required, |login| logins.contains(login)) {
            let at = if access == Access::Write { 0 } else { self.all.len() };
            self.all.insert(at, Pipeline::open(self.next_id, context.identity(), route, access, env));
            self.next_id.0 += 1;
            self.is_needed = true;
        }
    }
}

/// Gives a client's own relay the reply to its shared request, or else the request itself.
fn hand_back(request: Request, received_at: Duration, relay: &mut Relay, router: &mut Router) {
    let Request { input, claim, outcome, .. } = request;
    let reply = if let Some(Outcome::Reply(reply)) = &outcome { Some(reply) } else { None };
    relay.buffers().to_client.extend_from_slice(reply.map_or(&[][..], |reply| &reply[..]));
    let Some(claim) = claim else {
        return relay.on_sharing_ended(received_at, reply.is_none().then_some(input));
    };
    relay.on_sharing_ended(received_at, None);
    let claim = if matches!(outcome, None | Some(Outcome::Unknown)) && !planted(Mutant::SharedWriteRenumbered)
    {
        Some(claim)
    } else {
        router.shard_mut(ShardId::default()).sessions.decide(claim);
        None
    };
    match reply {
        Some(reply) => relay.on_shared_write_reply(reply),
        None => relay.resume_write(shareable_request(&input).expect("the write was shared").1, claim),
    }
}
