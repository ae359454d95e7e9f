//! A proxy without sockets, in front of a fake server. Only the relays' work counts.

use std::{collections::VecDeque, time::Duration};

use bytes::BytesMut;
use pontoon_clerk::{
    ClerkOptions,
    machine::{ConnectionId, Input, Output, WireRequest},
};
use pontoon_connection::protocol::{ApplyState, Condition, Notice, Role, Status};
use pontoon_proxy::{Relay, RelayId, Router, Settings};
use pontoon_resp::{Parsed, ReplyLimits, ReplyParser, RequestLimits, RequestParser};

use crate::{
    callgrind::counted,
    workloads::{CLIENTS, System},
};

/// How long the router gets to choose its server. After that, the clock is frozen.
const START: Duration = Duration::from_millis(100);

pub(crate) struct Proxy {
    relays: Vec<Relay>,
    router: Router,
    /// Number of sessions that the server has opened.
    sessions: u64,
    /// The server's reply to `GET`. Other requests get `OK`.
    value: String,
}

impl System for Proxy {
    fn exchange(&mut self, requests: Vec<BytesMut>) -> Vec<BytesMut> {
        for (relay, input) in self.relays.iter_mut().zip(requests) {
            relay.buffers().from_client = input;
        }
        loop {
            for relay in &mut self.relays {
                counted(|| {
                    relay.advance(START, &mut self.router);
                    relay.wake_at(START, &self.router)
                });
            }
            if self.router.is_needed() {
                self.run_router(START);
            } else if !self.answer_links() {
                return self.relays.iter_mut().map(|relay| relay.buffers().to_client.split()).collect();
            }
        }
    }
}

impl Proxy {
    pub(crate) fn new(value: &str) -> Proxy {
        let mut proxy = Proxy {
            relays: (0..CLIENTS).map(|client| Relay::new(RelayId(client))).collect(),
            router: Router::new(ClerkOptions::new(["server:1"]), Some(Settings::REQUEST_TIMEOUT), 0, 0),
            sessions: 0,
            value: format!("${}\r\n{value}\r\n", value.len()),
        };
        for tenths in 1..=10 {
            proxy.run_router(START * tenths / 10);
        }
        proxy
    }

    /// Answers the requests on all links. Returns false if there are none.
    fn answer_links(&mut self) -> bool {
        let (mut parser, mut has_answered) = (RequestParser::new(RequestLimits::default()), false);
        for relay in &mut self.relays {
            let mut links = relay.ends().1;
            let Some(link) = links.each().next() else { continue };
            while let Some(Parsed::Request(words)) = parser.parse(link.to_server).expect("RESP") {
                let reply = if words[0] == "GET" { &self.value } else { "+OK\r\n" };
                link.from_server.extend_from_slice(reply.as_bytes());
                has_answered = true;
            }
        }
        has_answered
    }

    fn run_router(&mut self, now: Duration) {
        let mut inputs = VecDeque::from([Input::Tick]);
        while let Some(input) = inputs.pop_front() {
            self.router.step(now, input);
            for output in self.router.outputs() {
                match output {
                    Output::Connect { connection, server } => {
                        inputs.push_back(Input::Connected(connection, server));
                    }
                    Output::Send { connection, request } => inputs.extend(self.answer(connection, &request)),
                    Output::Disconnect(_) | Output::Finish { .. } | Output::Closed => {}
                }
            }
        }
        self.router.take_woken();
    }

    /// Answers a request from the router.
    fn answer(&mut self, connection: ConnectionId, request: &WireRequest) -> Vec<Input> {
        let text = match request {
            WireRequest::Identify => "*4\r\n$7\r\ncluster\r\n:1\r\n:0\r\n:16383\r\n",
            WireRequest::Members => "*1\r\n*3\r\n:1\r\n$-1\r\n$8\r\nserver:1\r\n",
            WireRequest::Plain(words) if words[1] == "OPEN" => {
                self.sessions += 1;
                &format!("$18\r\n1{:017}\r\n", self.sessions)
            }
            WireRequest::Plain(_) => "*3\r\n:300000\r\n:256\r\n:16383\r\n",
            _ => "+OK\r\n",
        };
        let reply = ReplyParser::new(ReplyLimits::default()).parse(&mut text.into()).expect("RESP");
        let reply = Input::Reply(connection, reply.expect("a whole reply"));
        if matches!(request, WireRequest::Identify | WireRequest::Members) {
            return vec![reply];
        }
        let status = Status {
            role: Role::Leader,
            condition: Condition::Healthy,
            apply_state: ApplyState::Current,
            connections: 1,
            connections_max: 1000,
        };
        vec![Input::Reply(connection, Notice::Status(status).into()), reply]
    }
}
