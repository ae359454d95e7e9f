//! Drives one connection in virtual time. The test acts as both the client and the core.

use std::{
    sync::Arc,
    task::Waker,
    time::{Duration, Instant},
};

use bytes::BytesMut;
use pontoon_connection::{
    Action, ConnectionMachine, End, Host, RequestTimer,
    notify::QueuedWrites,
    tracking::{Recipient, Tracking},
};
use pontoon_kv::{
    Command,
    registry::{PING, Spec},
};
use pontoon_replica::{Answer, Outage, Request};
use pontoon_resp::{Protocol, Sink};

pub struct Driver {
    pub machine: ConnectionMachine<()>,
    pub host: TestHost,
    pub now: Instant,
}

pub struct TestHost {
    pub tracking: Tracking,
    pub recipient: Recipient,
    pub stalled_since: Option<Instant>,
    pub movable_since: Option<Instant>,
    pub place: u64,
    /// The reason why the subscriber can't get its messages.
    pub failure: Option<&'static str>,
    pub disconnects: Vec<String>,
    /// Numbers of the unanswered requests.
    pub submitted: Vec<u32>,
    /// The latest request.
    pub request: Option<Request>,
    /// All requests that the test hasn't taken.
    pub requests: Vec<Request>,
    pub queued_writes: Option<Arc<QueuedWrites>>,
    pub is_read_only: bool,
    output: BytesMut,
    state: (),
}

impl Host for TestHost {
    type State = ();

    fn state(&mut self) -> &mut () {
        &mut self.state
    }

    fn submit(&mut self, number: u32, request: Request) {
        self.requests.push(request.clone());
        self.request = Some(request);
        self.submitted.push(number);
    }

    fn has_batch(&self) -> bool {
        !self.requests.is_empty()
    }

    fn queued_writes(&self) -> Option<&Arc<QueuedWrites>> {
        self.queued_writes.as_ref()
    }

    fn may_execute(&self, command: &Command) -> bool {
        !self.is_read_only || command.is_read()
    }

    fn output(&mut self) -> &mut impl Sink {
        &mut self.output
    }

    fn output_bytes(&self) -> usize {
        self.output.len()
    }

    fn stalled_since(&mut self) -> Option<Instant> {
        self.stalled_since
    }

    fn protocol(&self) -> Protocol {
        self.recipient.protocol
    }

    fn tracking(&mut self) -> (&mut Tracking, Recipient) {
        (&mut self.tracking, self.recipient)
    }

    fn is_proxied(&self) -> bool {
        self.recipient.is_proxied
    }

    fn has_messages(&self) -> bool {
        false
    }

    fn encode_messages(
        &mut self,
        _: &Waker,
        _: pontoon_connection::notify::Portion,
    ) -> Result<(), &'static str> {
        self.failure.map_or(Ok(()), Err)
    }

    fn movable_since(&self) -> Option<Instant> {
        self.movable_since
    }

    fn push_successor(&mut self) {
        self.output.extend_from_slice(b"MOVING");
    }

    fn place(&self, places_max: u64) -> u64 {
        self.place % places_max
    }

    fn on_disconnect(&mut self, reason: &str) {
        self.disconnects.push(reason.to_string());
    }
}

impl Driver {
    pub fn direct() -> Driver {
        Driver::during(None)
    }

    pub fn proxied() -> Driver {
        let mut driver = Driver::direct();
        driver.host.recipient.is_proxied = true;
        driver
    }

    pub fn during(outage: Option<Outage>) -> Driver {
        let now = Instant::now();
        let host = TestHost {
            tracking: Tracking::new(Arc::default(), Arc::default()),
            recipient: Recipient { protocol: Protocol::Resp3, ..Recipient::default() },
            stalled_since: None,
            movable_since: None,
            place: 0,
            failure: None,
            disconnects: Vec::new(),
            submitted: Vec::new(),
            request: None,
            requests: Vec::new(),
            queued_writes: None,
            is_read_only: false,
            output: BytesMut::new(),
            state: (),
        };
        Driver { machine: ConnectionMachine::new(Waker::noop().clone(), outage, now), host, now }
    }

    /// Advances the machine without a new request.
    pub fn run(&mut self) {
        if self.machine.advance(&mut self.host, self.now) && self.machine.on_input_drained() {
            self.machine.advance(&mut self.host, self.now);
        }
        self.machine.end_refusal();
    }

    pub fn request(&mut self, action: Action<()>) {
        self.request_as(&PING, action);
    }

    pub fn request_as(&mut self, command: &'static Spec, action: Action<()>) {
        assert!(self.machine.advance(&mut self.host, self.now), "the machine takes a request");
        self.machine.on_request(action, RequestTimer::new(command, Vec::new()), &mut self.host);
        self.run();
    }

    /// Answers the oldest request.
    pub fn answer(&mut self, answer: Answer) {
        let number = self.host.submitted.remove(0);
        self.machine.on_answer(number, answer, &mut self.host, self.now);
        self.run();
    }

    pub fn stop(&mut self) {
        self.machine.on_stop(&mut self.host, self.now);
        self.run();
    }

    pub fn set_outage(&mut self, outage: Option<Outage>) {
        self.machine.on_outage(outage, &mut self.host, self.now);
        self.run();
    }

    /// Advances time until the machine's timer fires, and returns the elapsed time.
    pub fn sleep(&mut self) -> Duration {
        let time = self.machine.wake_at().expect("a timer runs") - self.now;
        self.now += time;
        self.run();
        time
    }

    /// Takes the output, as the client does.
    pub fn read(&mut self) -> String {
        String::from_utf8_lossy(&self.host.output.split()).into_owned()
    }

    pub fn end(&self) -> Option<End> {
        self.machine.end(&self.host)
    }
}
