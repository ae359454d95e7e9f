//! The per-client relay, which forwards requests and replies and fails over between servers.
//!
//! ```text
//!  intake ──► inbox ──► steering ──► lane of shard 0 ────┬──► reorder ──► client
//!               ▲                └─► lane of shard 8192 ─┤
//!               └───────── moved, or for the next shard ─┘
//! ```
//!
//! - The relay has one [`Lane`] per shard in use. [`steering`] assigns requests to lanes, and
//!   [`multi_shard`] coordinates those that span several. With a single shard, most requests bypass
//!   the inbox. Changes to [`subscriptions`] go to all lanes at once.
//! - A reply that changes the connection state is held until the server reports the new state, so
//!   the [`context`] always matches the replies that the client has seen.
//! - A client that caches keys misses invalidations while it has no link. It is told to flush its
//!   cache when the old link closes, and again when the new link is ready.

mod abandoned_writes;
mod client;
mod context;
mod deadline;
mod drain;
mod failover;
mod intake;
mod lane;
mod lanes;
mod lifecycle;
mod link;
mod login;
mod merge;
mod multi_shard;
mod pipelines;
mod place;
mod pops;
mod queue;
mod redirect;
mod refusal;
mod reorder;
mod replies;
mod request;
mod session;
mod sharing;
mod steering;
mod subscriptions;

use std::time::Duration;

use pontoon_connection::protocol::PROXY;
use pontoon_kv::registry::RequestPolicy;

pub(crate) use self::drain::DRAIN_TIME_MAX;
use self::{
    abandoned_writes::{Arrival, Hangup},
    client::{Client, REPLY_BYTES_MAX},
    lane::Lane,
    lanes::Lanes,
    login::NO_AUTH,
    place::is_word,
    queue::InFlight,
    request::PendingRequest,
    steering::Mode,
};
pub use self::{
    client::Buffers,
    drain::Drain,
    link::LinkEnd,
    pipelines::{PipelineLimits, Pipelines, Seat, Sharing},
};
use crate::{Router, sessions::RelayId};

/// Limits on the number and size of unanswered requests, beyond which the client has to wait.
const REQUESTS_MAX: u64 = 1024;
pub(crate) const REQUEST_BYTES_MAX: usize = 16 << 20;

/// How far the relay reads ahead while it isn't accepting requests, so that it notices when a
/// blocked client disconnects.
const READ_AHEAD_BYTES: usize = login::UNAUTHENTICATED_BYTES_MAX;

/// The state machine for one proxy client. See the [crate documentation](crate) for an overview.
///
/// The driver moves bytes between the buffers and the sockets. It must call
/// [`advance`](Relay::advance) after every event (including a write to the client), at
/// [`wake_at`](Relay::wake_at), and when the router [wakes](Router::take_woken) the relay. It then
/// opens and closes server connections to match the relay's [`Links`].
#[derive(Debug)]
pub struct Relay {
    client: Client,
    lanes: Lanes,
    mode: Mode,
    /// Whether the client has accessed a key in a sharded cluster, which means that its handshake
    /// is over.
    has_used_keys: bool,
    arrival: Arrival,
    hangup: Option<Box<Hangup>>,
}

/// The current time and the router, borrowed for one step of a relay.
struct Env<'a> {
    now: Duration,
    router: &'a mut Router,
}

/// The server connections that a [`Relay`] needs: one per shard, plus one during a failover. The
/// driver must close any other connection and discard its data.
#[derive(Debug)]
pub struct Links<'a>(&'a mut Lanes);

impl Links<'_> {
    /// Iterates over the connections. Their order changes only when the relay advances.
    pub fn each(&mut self) -> impl Iterator<Item = LinkEnd<'_>> {
        self.0.iter_mut().flat_map(Lane::ends)
    }
}

impl Relay {
    /// Creates the relay for a new client. `id` must be unique among the router's relays.
    pub fn new(id: RelayId) -> Relay {
        Relay {
            client: Client::new(id),
            lanes: Lanes::new(),
            mode: Mode::Exclusive,
            has_used_keys: false,
            arrival: Arrival::Silent,
            hangup: None,
        }
    }

    /// Processes the bytes that have arrived, and fills the buffers for the client and the servers.
    pub fn advance(&mut self, now: Duration, router: &mut Router) {
        let env = &mut Env { now, router };

        // 1. Replies come first, because they make room for requests and update the context that
        // all later steps use. The other lanes follow the active lane's context changes.
        loop {
            self.lanes.active_mut().receive(&mut self.client, env);
            if !env.router.is_unsharded() {
                self.review_lanes(env);
            }
            // The lanes pause at each subscription change, until all of them have reached it.
            if !self.client.changes.are_pending() || !self.advance_oldest_change(env) {
                break;
            }
        }

        // 2. The replies may have dropped a link, ended the connection or completed a login. Each
        // of these decides whether more requests are accepted, and under which limits.
        if self.client.context.has_redirect || env.router.client_ids.is_target(self.client.context.relay) {
            self.review_redirect(env);
        }
        if self.client.lifecycle.is_aborting() {
            self.disconnect(env);
        }
        if !self.is_authenticated() {
            self.review_login(env);
        }

        // 3. New requests join the lanes. The input limit applies to what remains unparsed, and a
        // blocking command that has only just arrived must end too if its client is leaving.
        self.receive_requests(env);
        if !self.is_authenticated() {
            self.limit_input(env);
        }
        if self.client.lifecycle.ends_waits() {
            self.end_wait(env);
        }

        // 4. Barriers depend on the requests in the lanes, and must be in place before any is sent.
        if !matches!(self.arrival, Arrival::Clear) {
            self.review_arrival(env);
        }
        if self.hangup.is_some() {
            self.review_hangup(env);
        }

        // 5. Sending opens links, so only afterwards is it known which lanes lack a login or have
        // requests in flight.
        self.lanes.active_mut().send(&self.client, env);
        if !env.router.is_unsharded() {
            self.lanes.others_mut().iter_mut().for_each(|lane| lane.send(&self.client, env));
            self.spread_login(env);
            self.pause_early_lanes();
        }
    }

    /// Returns when to call [`advance`](Relay::advance) next, or `None` if no timer is pending.
    pub fn wake_at(&self, now: Duration, router: &Router) -> Option<Duration> {
        let active = self.lanes.active();
        if self.lanes.others().is_empty() && self.hangup.is_none() {
            return active.wake_at(now, router);
        }
        let hangup = self.hangup.as_ref().and_then(|hangup| hangup.wake_at(now));
        self.lanes.iter().filter_map(|lane| lane.wake_at(now, router)).chain(hangup).min()
    }

    /// Returns the client's input and output buffers.
    #[inline]
    pub fn buffers(&mut self) -> &mut Buffers {
        &mut self.client.buffers
    }

    /// Returns both the client's buffers and the server connections that the relay needs.
    pub fn ends(&mut self) -> (&mut Buffers, Links<'_>) {
        (&mut self.client.buffers, Links(&mut self.lanes))
    }

    /// Reports that link `id` was lost or couldn't be opened.
    pub fn on_link_lost(&mut self, id: u64, reason: &str, now: Duration, router: &mut Router) {
        let env = &mut Env { now, router };
        for lane in self.lanes.iter_mut() {
            lane.on_link_lost(id, reason, &mut self.client, env);
        }
    }

    /// Whether the relay has refused all pending requests for a shard, and will keep refusing new
    /// ones until [`on_input_idle`](Relay::on_input_idle).
    pub(crate) fn is_refusing(&self) -> bool {
        self.lanes.iter().any(|lane| lane.refusal.is_some())
            && self.client.buffers.from_client.is_empty()
            && self.client.inbox.is_empty()
    }

    /// Reports that the client's socket has no more data to read for now.
    pub fn on_input_idle(&mut self) {
        // A refusal must reach the inbox, whose writes may have numbers of an expired session.
        if self.is_refusing() {
            self.lanes.iter_mut().for_each(|lane| lane.refusal = None);
        }
    }

    /// Whether the driver should close the client connection after flushing its output.
    pub fn is_done(&self) -> bool {
        self.client.lifecycle.is_closing() && self.requests().next().is_none()
    }

    /// Whether all requests are answered, and only the client's next one can give the relay more
    /// work. It then needn't advance after a write to the client.
    pub(crate) fn is_settled(&self) -> bool {
        let Client { intake, reorder, buffers, .. } = &self.client;
        intake.count == reorder.next
            && buffers.from_client.is_empty()
            && self.takes_replies()
            && !self.client.context.listens()
    }

    /// Whether the driver should read from the client.
    pub fn takes_requests(&self) -> bool {
        let Client { lifecycle, buffers, is_paused, .. } = &self.client;
        // Many clients send a whole pipeline before they read the first reply. Without unread
        // output, though, a pause ends by itself.
        let has_room = || {
            self.is_authenticated()
                && !lifecycle.is_closing()
                && if *is_paused {
                    !buffers.to_client.is_empty()
                } else {
                    self.has_room() || !self.takes_replies()
                }
        };
        // A pop would lose its element if the client's EOF stayed hidden behind a pipeline.
        let read_ahead = if self.awaits_pop() { REQUEST_BYTES_MAX } else { READ_AHEAD_BYTES };
        (buffers.from_client.len() < read_ahead || has_room()) && !lifecycle.has_left()
    }

    /// Whether the driver should read from the links.
    pub fn takes_replies(&self) -> bool {
        self.client.takes_replies() && !self.lanes.active().withholds_pop(&self.client)
    }

    /// Returns the memory used by the relay's buffers and requests, in bytes.
    pub fn bytes(&self) -> usize {
        self.client.bytes() + self.lanes.iter().map(Lane::bytes).sum::<usize>()
    }

    /// Stops or resumes taking replies, depending on the proxy's memory. As with a slow client, the
    /// pause doesn't count against any request or server. Advance the relay after it resumes.
    pub fn set_paused(&mut self, is_paused: bool) {
        self.client.is_paused = is_paused;
    }

    pub(crate) fn is_subscriber(&self) -> bool {
        self.client.context.is_subscriber()
    }

    /// Whether the relay is waiting for the rest of a reply or message.
    pub(crate) fn has_partial_reply(&self) -> bool {
        self.lanes.iter().any(|lane| !lane.is_paused && !lane.link.from_server.is_empty())
    }

    /// The bytes of unparsed requests, of requests on their way to servers, and of replies.
    pub(crate) fn buffered_bytes(&self) -> [usize; 3] {
        let Client { buffers, reorder, .. } = &self.client;
        let to_servers = self.lanes.iter().map(|lane| lane.link.to_server.len()).sum();
        let from_servers: usize = self.lanes.iter().map(|lane| lane.link.from_server.len()).sum();
        [buffers.from_client.len(), to_servers, from_servers + reorder.bytes + buffers.to_client.len()]
    }

    /// Iterates over the unanswered requests, starting with the active lane and ending with the
    /// inbox.
    fn requests(&self) -> impl Iterator<Item = &PendingRequest> {
        self.lanes.iter().flat_map(|lane| lane.queue.iter()).chain(self.client.inbox.iter())
    }

    fn is_drained(&self) -> bool {
        self.lanes.iter().all(|lane| lane.queue.is_empty())
    }

    #[inline]
    fn has_room(&self) -> bool {
        let Client { intake, inbox, reorder, .. } = &self.client;
        let mut bytes = inbox.bytes() + self.lanes.active().queue.bytes();
        for lane in self.lanes.others() {
            bytes += lane.queue.bytes();
        }
        intake.count - reorder.next < REQUESTS_MAX && self.client.fits(bytes, REQUEST_BYTES_MAX)
    }

    fn receive_requests(&mut self, env: &mut Env) {
        loop {
            let mut is_direct = env.router.is_unsharded()
                && self.client.inbox.is_empty()
                && !self.client.multi_shard.is_gathering()
                && !self.client.changes.are_pending();
            while self.has_room()
                && self.client.takes_replies()
                && let Some(mut request) = self.client.intake.next(
                    &mut self.client.buffers.from_client,
                    &mut self.client.lifecycle,
                    env,
                )
            {
                if !self.is_authenticated() && is_word(&request.words, 0, PROXY) {
                    request.answer(NO_AUTH);
                }
                is_direct &= !request.scope.is_wide();
                if is_direct {
                    self.lanes.active_mut().queue.push(request);
                    self.lanes.active_mut().on_request(&mut self.client, env);
                } else {
                    self.client.inbox.push(request);
                }
            }
            if is_direct {
                return;
            }
            // Requests that need no server make room for others.
            let was_full = !self.has_room();
            self.steer(env);
            if self.client.lifecycle.is_aborting() {
                return self.disconnect(env);
            }
            if !was_full || !self.has_room() {
                return;
            }
        }
    }

    /// Pauses the lanes that are ahead of the others in confirming a subscription change, and those
    /// that are ahead of the next reply once the reorder buffer is full.
    fn pause_early_lanes(&mut self) {
        let Client { reorder, .. } = &self.client;
        let is_next = |lane: &Lane| lane.queue.first().is_some_and(|first| first.position == reorder.next);
        let is_full = reorder.bytes >= REPLY_BYTES_MAX && self.lanes.iter().any(is_next);
        for lane in self.lanes.iter_mut() {
            lane.is_paused =
                lane.held_state().is_some() || is_full && lane.queue.sent() > 0 && !is_next(lane);
        }
    }

    /// Closes the client's connection. The client gets replies only up to the last request that may
    /// have had an effect, because many clients retry the unanswered ones.
    #[cold]
    fn disconnect(&mut self, env: &mut Env) {
        self.lanes.active_mut().abandon_pop(&mut self.client, env);
        for lane in self.lanes.iter_mut() {
            lane.drop_link(&mut self.client, env.now, InFlight::MayHaveRun);
        }
        let uncertain =
            self.requests().filter(|it| it.is_uncertain() && it.kind.writes() && !it.kind.blocks());
        let end = uncertain.map(|request| request.position + 1).fold(self.client.reorder.end, u64::max);
        self.lanes.iter_mut().for_each(|lane| lane.queue.truncate(end));
        self.client.changes.truncate(end);
        self.client.inbox.truncate(end);
        self.give_up(env);
    }

    /// Stops accepting requests and fails all pending ones.
    fn give_up(&mut self, env: &mut Env) {
        self.client.lifecycle.close();
        for lane in self.lanes.iter_mut() {
            lane.refuse_all(&mut self.client, env);
        }
        while self.advance_oldest_change(env) {}
        while let Some(first) = self.client.inbox.first_mut() {
            // No further shard is visited.
            first.policy = RequestPolicy::Key;
            self.lanes.active_mut().queue.push(self.client.inbox.pop());
            self.lanes.active_mut().refuse_all(&mut self.client, env);
        }
        self.client.lifecycle.on_aborted();
    }
}
