//! A server without sockets, threads and Raft: the parser, the connections' state machines, and the
//! state machine on the real store. Each batch of writes is one log entry, which commits at once.

use std::{
    sync::Arc,
    task::Waker,
    time::{Duration, Instant},
};

use bytes::{Bytes, BytesMut};
use pontoon_connection::{
    Action, ConnectionMachine, Host, RequestTimer,
    notify::Notifier,
    tracking::{Recipient, Tracking},
};
use pontoon_kv::{
    Applied, CallId, ClusterTime, Command, Database, Entry, GroupId, Guard, Index, Limits, Machine, NodeId,
    Outcome, Principal, Proposal, Proposals, ProposalsBuilder, Seq, SessionId, SessionKind, Term,
};
use pontoon_replica::{Answer, Request};
use pontoon_resp::{Parsed, Protocol, RequestLimits, RequestParser, Sink};
use pontoon_storage::{StateOptions, StateStore};
use tempfile::TempDir;

use crate::{
    callgrind::counted,
    workloads::{CLIENTS, System},
};

/// Memory of the store. No workload fills a memtable, so no other thread changes the counts.
const STATE_BYTES: u64 = 1 << 30;

/// Number of records that the core loop looks up together.
const LOOKUPS_PER_BATCH: usize = 64;

pub(crate) struct Server {
    connections: Vec<Connection>,
    machine: Machine<StateStore>,
    session: SessionId,
    last_seq: Seq,
    now: Instant,
    _directory: TempDir,
}

struct Connection {
    input: BytesMut,
    parser: RequestParser,
    machine: ConnectionMachine<()>,
    host: PlainHost,
}

/// The host of a client that only sends commands.
struct PlainHost {
    submitted: Vec<(u32, Request)>,
    output: BytesMut,
    tracking: Tracking,
    state: (),
}

/// A client, and the number of one of its requests.
type Ticket = (usize, u32);

impl System for Server {
    fn exchange(&mut self, requests: Vec<BytesMut>) -> Vec<BytesMut> {
        for (connection, input) in self.connections.iter_mut().zip(requests) {
            connection.input = input;
        }
        counted(|| while self.run_once() {});
        assert_eq!(self.machine.store().durable(), Index(0), "a flush would change the counts");
        self.connections.iter_mut().map(|connection| connection.host.output.split()).collect()
    }
}

impl Server {
    pub(crate) fn new() -> Server {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let options = StateOptions::for_memory(STATE_BYTES);
        let store = StateStore::open(&directory.path().join("state"), GroupId(1), options, Arc::new(|_| {}));
        let mut machine =
            Machine::open(store.expect("a new store"), Applied::at_newest_level()).expect("a machine");
        machine.set_observer(Box::new(Notifier::default()));
        let call = CallId { node: NodeId(1), nonce: 1 };
        let open = Proposals::encode(&[Proposal::Open { call, kind: SessionKind::Server, random: 0 }]);
        let Some(Outcome::Opened(session)) = apply(&mut machine, open).next() else {
            panic!("the server's session wasn't opened");
        };
        let now = Instant::now();
        let connections = (0..CLIENTS).map(|_| Connection::new(now)).collect();
        Server { connections, machine, session, last_seq: Seq(0), now, _directory: directory }
    }

    /// Answers the requests that the connections submit now. Returns false if there are none.
    fn run_once(&mut self) -> bool {
        let (mut reads, mut writes) = (Vec::new(), Vec::new());
        for (client, connection) in self.connections.iter_mut().enumerate() {
            connection.process_requests(self.machine.limits(), self.now);
            for (number, request) in connection.host.submitted.drain(..) {
                match request {
                    Request::Plain(command) if command.is_read() => reads.push(((client, number), command)),
                    Request::Plain(command) | Request::LoggedRead(command) | Request::Guarded(_, command) => {
                        writes.push(((client, number), command));
                    }
                    request => panic!("no workload makes this request: {request:?}"),
                }
            }
        }
        self.now += Duration::from_millis(1);
        for batch in reads.chunks(LOOKUPS_PER_BATCH) {
            self.read(batch);
        }
        let is_busy = !reads.is_empty() || !writes.is_empty();
        if !writes.is_empty() {
            self.write(writes);
        }
        is_busy
    }

    /// Answers reads from their single records, like the core loop, or else from a view.
    fn read(&mut self, reads: &[(Ticket, Command)]) {
        let (context, view) = (self.machine.read_context(), self.machine.view());
        let keys: Vec<Bytes> =
            reads.iter().map(|(_, command)| pontoon_kv::sole_key(command).unwrap_or_default()).collect();
        let records = self.machine.store().handle().cached().get(&keys, context.index);
        for ((ticket, command), record) in reads.iter().zip(records) {
            let reply = record
                .and_then(|record| pontoon_kv::read_record(command, record, &context))
                .or_else(|| pontoon_kv::read(&view, command, &context).expect("the store works").ok());
            self.answer(*ticket, Answer::Reply(reply.expect("no key expires")));
        }
    }

    fn write(&mut self, writes: Vec<(Ticket, Command)>) {
        let (session, ack) = (self.session, Seq(self.last_seq.0 + 1));
        let (mut payload, mut tickets) = (ProposalsBuilder::new(), Vec::with_capacity(writes.len()));
        for (ticket, command) in writes {
            self.last_seq.0 += 1;
            let proposal = Proposal::Server {
                session,
                seq: self.last_seq,
                ack,
                attempt: 1,
                guard: Guard::None,
                step_limit: None,
                write_id: None,
                command,
            };
            payload.push_from(&proposal, Some(Principal::default()));
            tickets.push(ticket);
        }
        for (ticket, outcome) in tickets.into_iter().zip(apply(&mut self.machine, payload.finish())) {
            let Outcome::Reply(reply) = outcome else { panic!("a write wasn't executed: {outcome:?}") };
            self.answer(ticket, Answer::Reply(reply));
        }
    }

    fn answer(&mut self, (client, number): Ticket, answer: Answer) {
        let connection = &mut self.connections[client];
        connection.machine.on_answer(number, answer, &mut connection.host, self.now);
    }
}

/// Applies the next log entry, a millisecond after the one before.
fn apply(machine: &mut Machine<StateStore>, data: Bytes) -> impl Iterator<Item = Outcome> + use<> {
    let index = machine.applied().index.0 + 1;
    let entry = Entry { index: Index(index), term: Term(1), clock: ClusterTime(index), data };
    machine.apply(&[entry]).expect("the store works").into_iter().map(|(_, outcome)| outcome)
}

impl Connection {
    fn new(now: Instant) -> Connection {
        let tracking = Tracking::new(Arc::default(), Arc::default());
        Connection {
            input: BytesMut::new(),
            parser: RequestParser::new(RequestLimits::default()),
            machine: ConnectionMachine::new(Waker::noop().clone(), None, now),
            host: PlainHost { submitted: Vec::new(), output: BytesMut::new(), tracking, state: () },
        }
    }

    /// Encodes the replies that are ready, and submits the requests that have arrived.
    fn process_requests(&mut self, limits: &Limits, now: Instant) {
        while self.machine.advance(&mut self.host, now)
            && let Some(Parsed::Request(words)) = self.parser.parse(&mut self.input).expect("RESP")
        {
            let command = Command::parse(Database::default(), &words).expect("a valid command");
            command.check(limits).expect("a command within the limits");
            let timer = RequestTimer::new(command.spec(), words);
            self.machine.on_request(Action::Request(Request::Plain(command)), timer, &mut self.host);
        }
    }
}

impl Host for PlainHost {
    type State = ();

    fn state(&mut self) -> &mut () {
        &mut self.state
    }

    fn submit(&mut self, number: u32, request: Request) {
        self.submitted.push((number, request));
    }

    fn output(&mut self) -> &mut impl Sink {
        &mut self.output
    }

    fn output_bytes(&self) -> usize {
        self.output.len()
    }

    fn protocol(&self) -> Protocol {
        Protocol::Resp2
    }

    fn tracking(&mut self) -> (&mut Tracking, Recipient) {
        (&mut self.tracking, Recipient::default())
    }

    fn is_proxied(&self) -> bool {
        false
    }

    fn has_messages(&self) -> bool {
        false
    }

    fn encode_messages(
        &mut self,
        _: &Waker,
        _: pontoon_connection::notify::Portion,
    ) -> Result<(), &'static str> {
        Ok(())
    }
}
