//! The per-client relay, which forwards requests and replies and fails over between servers.
//!
//! ```text
//!  intake ──► inbox ──► steering ──► lane of shard 0 ────┬──► reorder ──► client
//!               ▲                └─► lane of shard 8192 ─┤
//!               └───────── moved, or for the next shard ─┘
//! ```
//!
//! - The [`Client`] parses requests and orders replies, and there is one [`Lane`] per shard in use.
//!   [`Steering`] assigns requests to lanes, although with a single shard, most requests bypass the
//!   inbox. Changes to [`subscriptions`] go to all lanes at once.
//! - A reply that changes the connection state is held until the server reports the new state, so
//!   the [`Context`] always matches the replies that the client has seen.
//! - A client that caches keys misses invalidations while it has no link. It is told to flush its
//!   cache when the old link closes, and again when the new link is ready.
//!
//! [`Relay`] owns these parts, and runs them in a fixed order. The parts never call back into it.
//! "The proxy's relay" in `ARCHITECTURE.md` lists the modules in the order of their dependencies.

mod abandoned_writes;
mod admission;
mod client;
mod context;
mod drain;
mod env;
mod frames;
mod lane;
mod lanes;
mod link;
mod merge;
mod placement;
mod pops;
mod queue;
mod queued_writes;
mod request;
mod sharing;
mod steering;
mod subscriptions;
mod words;

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use pontoon_kv::registry::RequestPolicy;

use self::{
    abandoned_writes::{AbandonedWrites, Arrival, Hangup, InputActivity},
    client::{Client, UNAUTHENTICATED_BYTES_MAX},
    lane::Lane,
    lanes::Lanes,
    queued_writes::QueuedWrites,
    request::PendingRequest,
    steering::Steering,
};
pub use self::{admission::Admission, client::Buffers, drain::Drain, link::LinkEnd};
pub(crate) use self::{
    context::{Context, Identity},
    drain::DRAIN_TIME_MAX,
    env::Env,
    frames::is_error,
    link::{Link, Received},
    sharing::{Access, allows_sharing, is_shareable_reply, shareable_request},
};
use crate::{
    Router,
    barriers::Stamp,
    router::RouteId,
    sessions::{Claim, RelayId},
};

/// Limits on the number and size of unanswered requests, beyond which the client has to wait.
const REQUESTS_MAX: u64 = 1024;
pub(crate) const REQUEST_BYTES_MAX: usize = 16 << 20;

/// How far the relay reads ahead while it isn't accepting requests, so that it notices when a
/// blocked client disconnects.
const READ_AHEAD_BYTES: usize = UNAUTHENTICATED_BYTES_MAX;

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
    steering: Steering,
    queued_writes: QueuedWrites,
    arrival: Arrival,
    input: InputActivity,
    /// Set once the client has closed its connection.
    hangup: Option<Box<Hangup>>,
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

// Events.
impl Relay {
    /// Creates the relay for a new client. `id` must be unique among the router's relays.
    pub fn new(id: RelayId) -> Relay {
        Relay {
            client: Client::new(id),
            lanes: Lanes::new(),
            steering: Steering::default(),
            queued_writes: QueuedWrites::default(),
            arrival: Arrival::default(),
            input: InputActivity::default(),
            hangup: None,
        }
    }

    /// Like [`new`](Relay::new), for a client that may have to be refused.
    pub fn admitting(id: RelayId, admission: Admission) -> Relay {
        let mut relay = Relay::new(id);
        relay.client.set_admission(admission);
        relay
    }

    /// Processes the bytes that have arrived, and fills the buffers for the client and the servers.
    pub fn advance(&mut self, now: Duration, router: &mut Router) {
        router.on_activity(now);
        let env = &mut Env { now, router };

        // 1. Replies come first, because they make room for requests and update the context that
        // all later steps use. The other lanes follow the active lane's context changes.
        loop {
            self.lanes.active_mut().receive(&mut self.client, env);
            if !env.router.is_unsharded() {
                self.review_lanes(env);
            }
            // The lanes pause at each subscription change, until all of them have reached it.
            if !self.client.subscription_changes().are_pending()
                || !subscriptions::advance_oldest_change(&mut self.lanes, &mut self.client, env)
            {
                break;
            }
        }

        // 2. The replies may have dropped a link, ended the connection or completed a login. Each
        // of these decides whether more requests are accepted, and under which limits.
        if self.client.context().has_redirect() || env.router.client_ids.is_target(self.client.id()) {
            self.review_redirect(env);
        }
        if self.client.lifecycle().is_aborting() {
            self.disconnect(env);
        }
        if !self.is_authenticated() {
            self.review_login(env.router);
        }

        // 3. New requests join the lanes. The input limit applies to what remains unparsed, and a
        // blocking command that has only just arrived must end too if its client is leaving.
        self.input.before_parsing(self.client.buffers().from_client.len(), READ_AHEAD_BYTES, now);
        self.receive_requests(env);
        self.input.after_parsing(self.client.buffers().from_client.len());
        if !self.is_authenticated() {
            self.limit_input(env);
        }
        if self.client.lifecycle().ends_waits() {
            pops::end_wait(&mut self.lanes, &mut self.client, now);
            pops::end_timed_out(&mut self.lanes, &mut self.client, env);
        }

        // 4. Barriers depend on the requests in the lanes, and must be in place before any is sent.
        if !self.arrival.is_clear() {
            self.arrival.review(self.hangup.is_some(), &mut self.lanes, &self.client, env);
        }
        if let Some(hangup) = &mut self.hangup {
            match hangup.review(&self.lanes, &self.client, env) {
                AbandonedWrites::Pending => {}
                AbandonedWrites::Finished => self.end_writes(env),
                AbandonedWrites::CutShort => {
                    self.give_up(env);
                    self.end_writes(env);
                }
            }
        }

        // 5. Sending opens links, so only afterwards is it known which lanes lack a login or have
        // requests in flight.
        self.lanes.active_mut().send(&self.client, env);
        if !env.router.is_unsharded() {
            for lane in self.lanes.others_mut() {
                lane.send(&self.client, env);
            }
            self.log_in_on_all_shards(env);
            self.lanes.pause_early_lanes(&self.client);
        }
        self.queued_writes.review(&mut self.lanes, &self.client, env);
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

    /// Reports that link `id` was lost or couldn't be opened.
    pub fn on_link_lost(&mut self, id: u64, reason: &str, now: Duration, router: &mut Router) {
        let env = &mut Env { now, router };
        for lane in self.lanes.iter_mut() {
            lane.on_link_lost(id, reason, &mut self.client, env);
        }
    }

    /// Reports that the client's socket has no more data to read for now.
    pub fn on_input_idle(&mut self) {
        // A refusal must reach the inbox, whose writes may have numbers of an expired session.
        if self.is_refusing() {
            self.lanes.iter_mut().for_each(Lane::stop_refusing);
        }
    }

    /// Reports EOF from the client. The requests already received are still executed, and later
    /// connections wait for the writes among them.
    pub fn on_input_ended(&mut self, now: Duration) {
        if self.hangup.is_none() {
            pops::detect_timeout(&self.lanes, &mut self.client, now);
        }
        self.client.lifecycle_mut().on_input_ended();
        self.hangup.get_or_insert_with(|| Box::new(Hangup::new(&self.lanes, &self.client, &self.input, now)));
    }

    /// Reports that replies can't be sent to the client. Repeat this after its input has ended.
    pub fn on_output_failed(&mut self) {
        if let Some(hangup) = &mut self.hangup {
            hangup.on_output_failed();
        }
    }

    /// Returns the next step of a drain that started at `began_at`. Call this right after advancing
    /// the relay.
    pub fn drain(&self, began_at: Duration, now: Duration) -> Drain {
        drain::next_step(&self.lanes, &self.client, began_at, now)
    }

    /// Stops accepting requests. Keep advancing the relay until it [is done](Relay::is_done).
    pub fn stop(&mut self) {
        self.client.lifecycle_mut().drain();
    }

    /// Shuts the relay down and returns its sessions to the router, which fences any session with a
    /// write that may still execute.
    pub fn end(&mut self, now: Duration, router: &mut Router) {
        self.lanes.active_mut().abandon_pop(&mut self.client, now);
        self.client.unregister(router);
        self.arrival.stop_waiting(router);
        self.end_writes(&mut Env { now, router });
    }
}

// Buffers, flow control and status, for the driver.
impl Relay {
    /// Returns the client's input and output buffers.
    #[inline]
    pub fn buffers(&mut self) -> &mut Buffers {
        self.client.buffers_mut()
    }

    /// Returns both the client's buffers and the server connections that the relay needs.
    pub fn ends(&mut self) -> (&mut Buffers, Links<'_>) {
        (self.client.buffers_mut(), Links(&mut self.lanes))
    }

    /// Whether the driver should read from the client.
    pub fn takes_requests(&self) -> bool {
        let buffers = self.client.buffers();
        let lifecycle = self.client.lifecycle();
        // Many clients send a whole pipeline before they read the first reply. Without unread
        // output, though, a pause ends by itself.
        let has_room = || {
            self.is_authenticated()
                && !lifecycle.is_closing()
                && if self.client.is_paused() {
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
        self.lanes.are_readable(&self.client)
    }

    /// Stops or resumes taking replies, depending on the proxy's memory. As with a slow client, the
    /// pause doesn't count against any request or server. Advance the relay after it resumes.
    pub fn set_paused(&mut self, is_paused: bool) {
        self.client.set_paused(is_paused);
    }

    /// Whether the next reply may contain popped elements. If so, the driver must check for EOF
    /// from the client before passing on data from a server.
    pub fn awaits_pop(&self) -> bool {
        self.lanes.active().has_requeueable_pop(&self.client)
    }

    /// Whether the client has logged in, or doesn't need to.
    pub fn is_authenticated(&self) -> bool {
        self.client.login().is_done()
    }

    /// Whether the client was refused because of its [`Admission`].
    pub fn is_denied(&self) -> bool {
        self.client.login().is_denied()
    }

    /// Whether the driver should close the client connection after flushing its output.
    pub fn is_done(&self) -> bool {
        self.client.lifecycle().is_closing() && self.requests().next().is_none()
    }

    /// Returns the memory used by the relay's buffers and requests, in bytes.
    pub fn bytes(&self) -> usize {
        self.client.bytes() + self.lanes.iter().map(Lane::bytes).sum::<usize>()
    }

    /// The bytes of unparsed requests, of requests on their way to servers, and of replies.
    pub(crate) fn buffered_bytes(&self) -> [usize; 3] {
        let Buffers { from_client, to_client } = self.client.buffers();
        let to_servers = self.lanes.iter().map(|lane| lane.link().output_bytes()).sum();
        let from_servers: usize = self.lanes.iter().map(|lane| lane.link().input_bytes()).sum();
        [from_client.len(), to_servers, from_servers + self.client.reorder().bytes() + to_client.len()]
    }

    /// Whether the relay has refused all pending requests for a shard, and will keep refusing new
    /// ones until [`on_input_idle`](Relay::on_input_idle).
    pub(crate) fn is_refusing(&self) -> bool {
        self.lanes.iter().any(Lane::is_refusing)
            && self.client.buffers().from_client.is_empty()
            && self.client.inbox().is_empty()
    }

    /// Whether all requests are answered, and only the client's next one can give the relay more
    /// work. It then needn't advance after a write to the client.
    pub(crate) fn is_settled(&self) -> bool {
        self.client.unanswered() == 0
            && self.client.buffers().from_client.is_empty()
            && self.takes_replies()
            && !self.client.context().listens()
    }

    pub(crate) fn is_subscriber(&self) -> bool {
        self.client.context().is_subscriber()
    }

    /// Whether the relay is waiting for the rest of a reply or message.
    pub(crate) fn has_partial_reply(&self) -> bool {
        self.lanes.iter().any(|lane| !lane.is_paused() && lane.link().input_bytes() > 0)
    }

    /// Returns the user's name if a server has refused a login since the last call.
    pub(crate) fn take_refused_user(&mut self) -> Option<Box<str>> {
        self.client.login_mut().take_refused_user()
    }
}

// Auto-pipelining, in which short requests bypass the relay.
impl Relay {
    /// The connection state that a shared pipeline has to match.
    pub(crate) fn context(&self) -> &Context {
        self.client.context()
    }

    /// The time of the client's latest request.
    pub(crate) fn last_request_at(&self) -> Duration {
        self.client.intake().received_at()
    }

    /// Returns when a request on the client's own link last qualified it for sharing, and its kind.
    pub(crate) fn sharing_verified(&self) -> Option<(Duration, Access)> {
        self.client.sharing().verified()
    }

    /// Returns the access of the relay's only request in flight, if a pipeline might have carried it.
    pub(crate) fn lone_request(&self) -> Option<Access> {
        let queue = self.lanes.active().queue();
        if queue.sent() == 1 { Access::of(queue.first()?.kind) } else { None }
    }

    /// Whether the client has suited shared writes for at least `pause`, and has no write of its
    /// own that could still execute after them.
    pub(crate) fn may_share_writes(&self, pause: Duration, now: Duration) -> bool {
        self.client.sharing().unsuited_at().is_none_or(|at| at + pause <= now)
            && !self.lanes.active().has_undecided_write()
    }

    /// Returns the route on which the client's next requests may be shared. This holds only until
    /// the relay gets another event.
    pub(crate) fn shareable_route(&self, now: Duration, router: &Router) -> Option<RouteId> {
        let lane = self.lanes.active();
        let route = lane.link().route()?;
        let may_share = self.is_settled()
            && self.client.buffers().to_client.is_empty()
            && self.client.lifecycle().is_open()
            && self.client.context().tracking().is_none()
            && self.arrival.is_clear()
            && lane.link().is_ready()
            && lane.link().output_bytes() == 0
            && lane.transaction().is_empty()
            && !lane.is_refusing()
            && allows_sharing(route, now, router);
        may_share.then_some(route)
    }

    /// Takes over from the shared pipelines. The client's last request arrived at `received_at`. If
    /// that's an `unanswered` read, the relay sends it again.
    pub(crate) fn on_sharing_ended(&mut self, received_at: Duration, unanswered: Option<BytesMut>) {
        self.client.on_sharing_ended(received_at, unanswered);
    }

    /// Records the reply to the client's last request, a shared write.
    pub(crate) fn on_shared_write_reply(&mut self, reply: &[u8]) {
        let received_at = self.last_request_at();
        self.client.sharing_mut().on_write_reply(reply, received_at);
    }

    /// Takes over the client's last request, an unanswered shared write. Without a claim, it
    /// certainly wasn't executed.
    pub(crate) fn resume_write(&mut self, words: Vec<Bytes>, claim: Option<Claim>) {
        let write = self.client.resume_write(words);
        if let Some(hangup) = &mut self.hangup {
            hangup.on_shared_write(&write);
        }
        self.lanes.active_mut().resume_write(write, claim);
    }
}

// The steps of `advance`.
impl Relay {
    /// Processes input on the inactive lanes, and updates all lanes after context or shard changes.
    fn review_lanes(&mut self, env: &mut Env) {
        let Relay { client, lanes, steering, .. } = self;
        if client.context().listens() {
            lanes.add_missing(client, env.router);
        }
        for lane in lanes.others_mut() {
            lane.receive(client, env);
        }
        let context_changes = client.take_context_changes();
        // An independent transaction changes no context, but may bring its first report.
        if steering.is_exclusive() {
            for words in &context_changes {
                for lane in lanes.others_mut() {
                    lane.follow_context_change(words, client, env.now);
                }
            }
        }
        if client.context().has_redirect() {
            client.lifecycle_mut().abort();
        }
        let pin = env.router.pins.get(client.context().database());
        for lane in lanes.iter_mut() {
            lane.review_shard(pin, client, env);
        }
    }

    /// Keeps the two ends of a `REDIRECT` on the same server, or else disconnects the client.
    #[cold]
    fn review_redirect(&mut self, env: &mut Env) {
        let client = &mut self.client;
        let lane = self.lanes.active_mut();
        client.on_redirect();
        if client.follow_redirect_target(env.router) {
            lane.drop_link(client, env.now);
        }
        env.router.client_ids.set_down(client.id(), !lane.link().is_restored());
        client.flush_redirected_cache(env.router);
        if lane.link().is_down()
            && !client.redirect().survives_failover(client.context(), &env.router.client_ids)
        {
            self.disconnect(env);
        }
    }

    #[cold]
    fn review_login(&mut self, router: &Router) {
        let needs_none = !router.has_password && self.client.context().admission() == Admission::Always
            || self.lanes.iter().any(|lane| lane.link().is_ready() && !lane.link().is_anonymous());
        if needs_none || self.client.context().has_login() {
            self.client.login_mut().accept();
        }
    }

    fn receive_requests(&mut self, env: &mut Env) {
        loop {
            let mut is_direct = env.router.is_unsharded()
                && self.client.inbox().is_empty()
                && !self.client.gather().is_active()
                && !self.client.subscription_changes().are_pending();
            while self.has_room()
                && self.client.takes_replies()
                && let Some(request) = self.client.next_request(env)
            {
                is_direct &= !request.scope.fans_out();
                if is_direct {
                    self.lanes.active_mut().push(request, &mut self.client, env);
                } else {
                    self.client.inbox_mut().push(request);
                }
            }
            if is_direct {
                return;
            }
            // Requests that need no server make room for others.
            let was_full = !self.has_room();
            self.steering.steer(&mut self.lanes, &mut self.client, env);
            if self.client.lifecycle().is_aborting() {
                return self.disconnect(env);
            }
            if !was_full || !self.has_room() {
                return;
            }
        }
    }

    /// Handles an incomplete request that fills the input of an unauthenticated client.
    #[cold]
    fn limit_input(&mut self, env: &mut Env) {
        while self.client.buffers().from_client.len() >= UNAUTHENTICATED_BYTES_MAX
            && self.takes_replies()
            && !self.client.lifecycle().is_closing()
            && self.requests().next().is_none()
        {
            self.client.on_oversized_request(env.now);
            self.steering.steer(&mut self.lanes, &mut self.client, env);
        }
    }

    /// Authenticates the client on every shard up front, because its password may change later.
    fn log_in_on_all_shards(&mut self, env: &mut Env) {
        if !self.steering.has_used_keys()
            || !self.client.context().has_login()
            || self.client.gather().is_active()
            || self.client.subscription_changes().are_pending()
        {
            return;
        }
        self.lanes.add_missing(&mut self.client, env.router);
        for lane in self.lanes.others_mut() {
            if lane.link().is_unused() && !env.router.shard(lane.shard()).is_down() {
                lane.open_link(&self.client, env);
            }
        }
    }

    /// Closes the client's connection. The client gets replies only up to the last request that may
    /// have had an effect, because many clients retry the unanswered ones.
    #[cold]
    fn disconnect(&mut self, env: &mut Env) {
        self.lanes.active_mut().abandon_pop(&mut self.client, env.now);
        for lane in self.lanes.iter_mut() {
            lane.drop_link(&mut self.client, env.now);
        }
        let uncertain =
            self.requests().filter(|it| it.is_uncertain() && it.kind.writes() && !it.kind.blocks());
        let end = uncertain.map(|request| request.position + 1).fold(self.client.reorder().end(), u64::max);
        for lane in self.lanes.iter_mut() {
            lane.truncate(end);
        }
        self.client.subscription_changes_mut().truncate(end);
        self.client.inbox_mut().truncate(end);
        self.give_up(env);
        self.client.send_refusal();
    }

    /// Stops accepting requests and fails all pending ones.
    fn give_up(&mut self, env: &mut Env) {
        let Relay { client, lanes, .. } = self;
        client.lifecycle_mut().close();
        lanes.refuse_all(client, env);
        while subscriptions::advance_oldest_change(lanes, client, env) {}
        while !client.inbox().is_empty() {
            let mut request = client.inbox_mut().pop();
            // No further shard is visited.
            request.policy = RequestPolicy::Key;
            lanes.active_mut().refuse(request, client, env);
        }
        client.lifecycle_mut().on_aborted();
    }

    /// Lowers the relay's barriers, and returns its sessions to the router.
    fn end_writes(&mut self, env: &mut Env) {
        let closed = match &mut self.hangup {
            Some(hangup) => hangup.lower_barriers(env.router),
            None => Stamp(env.now, Some(self.client.id())),
        };
        for lane in self.lanes.iter_mut() {
            lane.end_session(closed, env.router);
        }
    }

    fn requests(&self) -> impl Iterator<Item = &PendingRequest> {
        self.lanes.requests(&self.client)
    }

    #[inline]
    fn has_room(&self) -> bool {
        let bytes = self.client.inbox().bytes() + self.lanes.request_bytes();
        self.client.unanswered() < REQUESTS_MAX && self.client.login().allows(bytes, REQUEST_BYTES_MAX)
    }
}
