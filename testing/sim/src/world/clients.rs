//! Clients in the simulator: their workloads, and the paths of their requests and answers.

use std::collections::BTreeMap;

use bytes::Bytes;
use pontoon_kv::Reply;
use pontoon_replica::{Answer, Input, NotExecuted, Request, Ticket};
use pontoon_resp::{ErrorCode, cluster::Moved};
use pontoon_swarm::Rng;

use super::{
    Event, FaultKind, World,
    archive::ARCHIVER,
    connections::CONNECTED,
    eviction::CACHE_CLIENT,
    idioms::{KnownScript, Lock, Transaction},
    intruder::INTRUDER,
    label,
    metadata::ADMINISTRATOR,
    network::Delivery,
    proxy::OTHER_HOST,
    proxy::describe,
    queues::Worker,
    senders::CHOSEN_SENDER,
    swarm::SwarmClient,
    timers::TIMER_CLIENT,
};
use crate::{
    check::{Violation, check_time_to_live},
    client::{Attempt, ClerkClient, Client, Effect, PlainClient, outcome},
    cluster::{ClientId, Server, wait_until},
    command::{parse, words},
    history::{Op, Outcome, is_error},
    time::SECOND,
    trace::trace,
    workload::Workload,
};

/// Client id of requests that the simulator sends without a client. They reach their server without
/// a delay.
const DIRECT: ClientId = ClientId::MAX - 1;

/// The client that waits for a ticket's answer.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Waiting {
    pub(crate) client: ClientId,
    pub(crate) attempt: Attempt,
    /// Whether the client already believes that the request was lost.
    pub(crate) late: bool,
}

#[derive(Debug)]
pub(crate) struct SimClient {
    pub(super) client: Box<dyn Client>,
    pub(super) rng: Rng,
    pub(super) workload: Option<Workload>,
    /// Whether the client sends requests to all members, including those that join later.
    pub(super) follows_members: bool,
    in_flight: usize,
    pub(super) requests: u64,
    /// Unfinished transactions, indexed by their last request.
    pub(super) transactions: BTreeMap<Op, Transaction>,
    /// The last lock that the client tried to take.
    pub(super) lock: Option<Lock>,
    pub(super) scripts: BTreeMap<Op, KnownScript>,
    pub(super) worker: Worker,
    /// If set, the client sends these commands instead of those of its workload.
    pub(super) swarm: Option<SwarmClient>,
}

impl World {
    /// Adds a client. If it gets a workload, it sends requests until
    /// [`stop_clients`](crate::cluster::Cluster::stop_clients).
    pub fn add_client(
        &mut self,
        workload: Option<Workload>,
        client: impl FnOnce(Rng) -> Box<dyn Client>,
    ) -> ClientId {
        let (client, rng) = (client(self.rng.fork()), self.rng.fork());
        let id = self.clients.len();
        if workload.is_some() {
            self.schedule(0, Event::Load(id));
        }
        self.clients.push(SimClient {
            client,
            rng,
            follows_members: workload.is_some(),
            workload,
            in_flight: 0,
            requests: 0,
            transactions: BTreeMap::new(),
            lock: None,
            scripts: BTreeMap::new(),
            worker: Worker::default(),
            swarm: None,
        });
        id
    }

    pub fn add_clerk_with(&mut self, workload: Option<Workload>, timeout_us: u64) -> ClientId {
        let (servers, limits) = (self.known_to_clients.clone(), self.setup.config.limits);
        let listeners = self.listeners.clone();
        self.add_client(workload, |rng| {
            Box::new(ClerkClient::new(rng, servers, listeners, timeout_us, &limits))
        })
    }

    pub fn add_plain_client(&mut self, workload: Option<Workload>, servers: &[Server]) -> ClientId {
        let listeners = self.listeners.clone();
        self.add_client(workload, |rng| Box::new(PlainClient::new(rng, servers.to_vec(), listeners)))
    }

    /// Has a client send a command that the checkers ignore.
    pub fn submit(&mut self, client: ClientId, command: &str) -> Op {
        let op = self.history.call_unchecked();
        self.start_request(client, op, words(command));
        op
    }

    pub(super) fn start_request(&mut self, client: ClientId, op: Op, words: Vec<Bytes>) {
        trace!(self, "c{client} calls {op}: {words:?}");
        if let [name, text, _, key, ..] = &words[..]
            && name == "EVAL"
        {
            let script = self.known_script(text.clone(), key);
            self.clients[client].scripts.insert(op, script);
        }
        let caller = &mut self.clients[client];
        caller.in_flight += 1;
        caller.client.call(self.now, op, words);
        self.perform_effects(client);
    }

    pub(super) fn on_wake(&mut self, client: ClientId) {
        self.clients[client].client.on_wake(self.now);
        self.perform_effects(client);
    }

    /// Sends the next request of a client's workload, unless enough requests are in flight.
    pub(super) fn on_load(&mut self, id: ClientId) {
        let client = &mut self.clients[id];
        let Some(workload) = &client.workload else { return };
        let pause = client.rng.within(workload.pause_us);
        if client.in_flight == 0 && client.swarm.is_some() {
            self.send_swarm_request(id);
        } else if client.in_flight < workload.in_flight {
            client.requests += 1;
            let (key, action) = workload.draw(id, client.requests, &mut client.rng);
            self.send_request(id, key, action);
        }
        if self.setup.intruder && self.rng.chance(0.05) {
            self.intrude();
        }
        self.schedule(pause, Event::Load(id));
    }

    pub(super) fn on_answer(&mut self, client: ClientId, attempt: Attempt, answer: Option<Answer>) {
        if client == INTRUDER {
            return self.on_intruder_answer(attempt, answer);
        }
        if client == CHOSEN_SENDER {
            return self.on_chosen_sender_answer(attempt, answer);
        }
        if client == ADMINISTRATOR {
            return;
        }
        if let (ARCHIVER, Some(archive)) = (client, &mut self.archive) {
            archive.is_reporting = false;
            return;
        }
        if client == DIRECT {
            let op = attempt as Op;
            self.direct_answer = answer.clone().map(|answer| (op, answer));
            let is_command = !matches!(answer, Some(Answer::Opened(_) | Answer::Done));
            return self.history.end(op, if is_command { outcome(answer) } else { Outcome::Unknown });
        }
        trace!(self, "c{client} gets the answer to attempt {attempt}: {answer:?}");
        if let Some(Answer::Reply(Reply::Error(error))) = &answer
            && ErrorCode::of(error).is_some_and(ErrorCode::is_retryable)
        {
            let details = format!("client {client} gets {error}");
            self.record(Err(Violation::new("a reply that a session may store is final", details)));
        }
        if let Some(Answer::Reply(reply)) = &answer
            && is_error(reply)
            && !matches!(reply, Reply::Error(error) if Moved::parse(error).is_some())
            && self.clients[client].swarm.is_none()
            && self.counts.get(&FaultKind::NewLimits.name()) == 0
            && !self.is_refused_for_space(reply)
        {
            let details = format!("client {client} gets {reply:?}");
            self.record(Err(Violation::new("a command within the limits is executed", details)));
        }
        self.clients[client].client.on_answer(self.now, attempt, answer);
        self.perform_effects(client);
    }

    /// Whether this is a refusal to store a script's data or a large reply because the disks are
    /// full.
    fn is_refused_for_space(&self, reply: &Reply) -> bool {
        matches!(reply, Reply::Error(error) if ErrorCode::DiskFullScript.begins(error))
            && self.counts.get(&FaultKind::LittleSpace.name()) > 0
    }

    pub(super) fn perform_effects(&mut self, id: ClientId) {
        while let Some(effect) = self.clients[id].client.poll() {
            match effect {
                Effect::WakeAt(at) => self.queue.push(at.max(self.now), Event::Wake(id)),
                Effect::Send { server, attempt, request } => self.deliver(id, server, attempt, request),
                Effect::Ask { server, attempt, subcommand } => {
                    self.ask_at_once(id, server, attempt, subcommand)
                }
                Effect::End(op, outcome) => {
                    trace!(self, "c{id} ends {op}: {outcome:?}");
                    self.counts.add("requests of unknown outcome", u64::from(outcome == Outcome::Unknown));
                    let client = &mut self.clients[id];
                    client.in_flight -= 1;
                    if let Some(swarm) = &mut client.swarm {
                        let lowered = (self.counts.get("new-limits") > 0).then_some(self.setup.config.limits);
                        let checked = swarm.check(&outcome, lowered);
                        self.counts.add("replies to random commands", u64::from(checked == Ok(true)));
                        self.record(checked.map(drop));
                        self.history.end(op, outcome);
                        continue;
                    }
                    // For the other clients, a reply that contains an error means *not executed*.
                    let outcome = if let Outcome::Reply(reply) = outcome { reply.into() } else { outcome };
                    let (transaction, script) = (client.transactions.remove(&op), client.scripts.remove(&op));
                    let queue_request = client.worker.requests.remove(&op);
                    if let Outcome::Reply(reply) = &outcome {
                        self.known_scripts.extend(script);
                        let result = check_time_to_live(reply);
                        self.record(result);
                    }
                    if let Some(request) = queue_request {
                        self.end_queue_request(id, request, &outcome);
                    }
                    self.history.end(op, outcome.clone());
                    if let (Some(transaction), Outcome::Reply(reply)) = (transaction, outcome) {
                        self.continue_transaction(id, transaction, &reply);
                    }
                }
            }
        }
    }

    fn ask_at_once(&mut self, client: ClientId, server: Server, attempt: Attempt, subcommand: &str) {
        if !self.is_running(server) {
            return self.end_connection(Waiting { client, attempt, late: false }, None);
        }
        let topology = self.nodes[server].running().topology();
        let reply = describe(subcommand.as_bytes(), &topology, self.node_id(server), None);
        self.reply(server, Waiting { client, attempt, late: false }, Answer::Reply(reply));
    }

    fn deliver(&mut self, client: ClientId, server: Server, attempt: Attempt, request: Request) {
        let arrival = match self.network.request() {
            Delivery::Arrives { after } => Some((after, false)),
            Delivery::Fails { after, arrives_after } => {
                self.schedule(after, Event::Answer { client, attempt, answer: None });
                arrives_after.map(|after| (after, true))
            }
        };
        if let Some((after, late)) = arrival {
            self.schedule(after, Event::Request { server, client, attempt, request, late });
        }
    }

    pub(super) fn on_request(
        &mut self,
        server: Server,
        client: ClientId,
        attempt: Attempt,
        mut request: Request,
        late: bool,
    ) {
        let waiting = Waiting { client, attempt, late };
        let node = &mut self.nodes[server];
        if let Some(held) = &mut node.paused {
            return held.push(Event::Request { server, client, attempt, request, late });
        }
        let Some(process) = &mut node.process else {
            // The connection is refused, so nothing was executed.
            let answer = Some(Answer::NotExecuted(NotExecuted::Stopping));
            return self.end_connection(waiting, answer);
        };
        trace!(self, "n{} gets a request of c{client}: {request:?}", label(server));
        if let Request::OpenSession { random, .. } = &mut request {
            *random = node.rng.next();
        }
        let ticket = Ticket(process.next_ticket);
        process.next_ticket += 1;
        if !self.mishandle(server, ticket, waiting, &request) {
            self.nodes[server].process().tickets.insert(ticket, waiting);
            let sender = self.sender_of(client, attempt, &request);
            self.input(server, Input::Request(ticket, sender, request));
        }
    }

    pub(super) fn reply(&mut self, server: Server, waiting: Waiting, answer: Answer) {
        let Waiting { client, attempt, .. } = waiting;
        trace!(self, "n{} answers c{client}: {answer:?}", label(server));
        if client == ADMINISTRATOR {
            return self.on_administrator_answer(server, attempt, &answer);
        }
        if client == OTHER_HOST {
            return self.on_other_host_answer(attempt, &answer);
        }
        if client == CACHE_CLIENT {
            return self.on_cache_client_answer(attempt, &answer);
        }
        if client == TIMER_CLIENT {
            return;
        }
        if client == CONNECTED {
            return self.on_connection_answer(attempt, answer);
        }
        let answer = if client == INTRUDER { answer } else { self.redirect(server, answer) };
        let (after, arrives) = self.network.reply();
        self.schedule(after, Event::Answer { client, attempt, answer: arrives.then_some(answer) });
    }

    /// Tells a client some time later that its server is gone.
    pub(super) fn end_connection(&mut self, waiting: Waiting, answer: Option<Answer>) {
        if !waiting.late {
            let Waiting { client, attempt, .. } = waiting;
            let after = self.network.failure_after();
            self.schedule(after, Event::Answer { client, attempt, answer });
        }
    }

    /// Sends a command directly to a server, without a client.
    pub(super) fn ask_directly(&mut self, server: Server, command: &str) -> Op {
        self.request_directly(server, Request::Plain(parse(&words(command))))
    }

    /// Sends a request directly to a server, without a client.
    pub(super) fn request_directly(&mut self, server: Server, request: Request) -> Op {
        let op = self.history.call_unchecked();
        self.on_request(server, DIRECT, op as Attempt, request, false);
        op
    }

    /// Sends a request directly to a server, and waits for the answer.
    ///
    /// # Errors
    ///
    /// A property was violated, or there was no answer within a minute.
    pub fn request(&mut self, server: Server, request: Request) -> Result<Answer, Violation> {
        let op = self.request_directly(server, request);
        wait_until(self, 60 * SECOND, |world| world.history.outcome(op).is_some())?;
        let answer = self.direct_answer.take().filter(|(answered, _)| *answered == op);
        let no_answer = || Violation::new("a request gets an answer", format!("server {server} gives none"));
        answer.map(|(_, answer)| answer).ok_or_else(no_answer)
    }
}
