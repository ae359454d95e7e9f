//! A machine with its clock and connections. Each method is an event, and returns the machine's
//! outputs as lines. Connections are opened and verified automatically, and produce no lines.

#![allow(unreachable_pub, reason = "a module of a test")]

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use pontoon_clerk::{
    ClerkError, ClerkOptions,
    machine::{CallId, ClerkMachine, ClerkRequest, ConnectionId, Input, Output, WireRequest},
};
use pontoon_resp::Reply;

/// The result of an event that produces no output.
pub const NOTHING: [&str; 0] = [];

/// The reply to `SESSION OPEN`.
pub fn session_id(sid: u64) -> Reply {
    Reply::Bytes(sid.to_string().into())
}

/// Options with the servers a, b and c, and no others.
pub fn options() -> ClerkOptions {
    ClerkOptions { inflight_max: 4, members_max: 0, ..ClerkOptions::new(["a", "b", "c"]) }
}

/// The behavior of a server when the machine connects to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Listener {
    /// The server belongs to the cluster with this id.
    Of(&'static str),
    /// The server belongs to the cluster `ours`, and its shard has this first and last slot.
    OfShard(i64, i64),
    /// The server is waiting for a split of the cluster `ours`.
    ForSplit,
    Refusing,
    Dropping,
    /// The server replies to the password with this error.
    AuthFails(&'static str),
    /// The server replies to the id request with this error.
    Fails(&'static str),
}

pub struct Script {
    pub machine: ClerkMachine,
    now: Duration,
    /// The latest connection to each server.
    pub connections: BTreeMap<String, ConnectionId>,
    /// The server of each connection. Each shard's pool has its own connections.
    names: BTreeMap<ConnectionId, String>,
    /// The servers that don't simply belong to the cluster `ours`.
    listeners: BTreeMap<String, Listener>,
    /// The server of each connection that the machine has initiated.
    pub attempts: Vec<String>,
}

impl Script {
    pub fn new(options: ClerkOptions, seed: u64) -> Script {
        Script {
            machine: ClerkMachine::new(options, seed),
            now: Duration::ZERO,
            connections: BTreeMap::new(),
            names: BTreeMap::new(),
            listeners: BTreeMap::new(),
            attempts: Vec::new(),
        }
    }

    /// A machine that has opened session 7 on server a, for call 0.
    pub fn with_session() -> Script {
        let mut script = Script::new(options(), 0);
        assert_eq!(script.write(0, "SET k 0"), ["a < SESSION OPEN"]);
        assert_eq!(script.reply("a", session_id(7)), ["a < ONCE 7 1 1 SET k 0"]);
        assert_eq!(script.reply("a", Reply::Ok), ["0: OK"]);
        script
    }

    pub fn write(&mut self, call: u64, command: &str) -> Vec<String> {
        self.submit(call, ClerkRequest::Write(words(command)))
    }

    pub fn read(&mut self, call: u64, command: &str) -> Vec<String> {
        self.submit(call, ClerkRequest::Read(words(command)))
    }

    fn submit(&mut self, call: u64, request: ClerkRequest) -> Vec<String> {
        let deadline = self.now + Duration::from_secs(10);
        self.step(Input::Submit { call: CallId(call), request, shard: None, deadline })
    }

    pub fn abandon(&mut self, call: u64) -> Vec<String> {
        self.step(Input::Abandoned(CallId(call)))
    }

    /// Sets how these servers treat new connections.
    pub fn set(&mut self, servers: &[&str], listener: Listener) {
        self.listeners.extend(servers.iter().map(|server| (server.to_string(), listener)));
    }

    /// Ends the connections to these servers, which refuse new ones.
    pub fn kill(&mut self, servers: &[&str]) -> Vec<String> {
        self.set(servers, Listener::Refusing);
        servers.iter().flat_map(|server| self.lost(server)).collect()
    }

    pub fn lost(&mut self, server: &str) -> Vec<String> {
        self.step(Input::Lost(self.connections[server], "reset".to_string()))
    }

    pub fn progress(&mut self, server: &str) -> Vec<String> {
        self.step(Input::Progress(self.connections[server]))
    }

    pub fn reply(&mut self, server: &str, value: Reply) -> Vec<String> {
        self.step(Input::Reply(self.connections[server], value))
    }

    pub fn error(&mut self, server: &str, text: &'static str) -> Vec<String> {
        self.reply(server, Reply::Error(text.into()))
    }

    /// Advances time, waking the machine whenever it asked to be woken.
    pub fn pass(&mut self, ms: u64) -> Vec<String> {
        let end = self.now + Duration::from_millis(ms);
        let mut outputs = Vec::new();
        while let Some(at) = self.machine.wake_at().filter(|&at| at <= end) {
            self.now = self.now.max(at);
            outputs.extend(self.step(Input::Tick));
        }
        self.now = end;
        outputs
    }

    pub fn step(&mut self, input: Input) -> Vec<String> {
        let (mut inputs, mut lines) = (VecDeque::from([input]), Vec::new());
        while let Some(input) = inputs.pop_front() {
            self.machine.step(self.now, input);
            for output in self.machine.outputs() {
                match output {
                    Output::Connect { connection, server } => inputs.extend(self.accept(connection, server)),
                    Output::Send { request: WireRequest::Identify, .. } => {}
                    output => lines.push(self.show(output)),
                }
            }
        }
        lines
    }

    fn accept(&mut self, connection: ConnectionId, server: String) -> Vec<Input> {
        let listener = self.listeners.get(&server).copied().unwrap_or(Listener::Of("ours"));
        self.connections.insert(server.clone(), connection);
        self.names.insert(connection, server.clone());
        self.attempts.push(server);
        let reply = |reply| {
            vec![Input::Connected(connection, "10.0.0.1:7001".into()), Input::Reply(connection, reply)]
        };
        match listener {
            Listener::Of(cluster) => reply(Reply::Array(vec![
                Reply::Bytes(cluster.into()),
                Reply::Integer(1),
                Reply::Integer(0),
                Reply::Integer(16_383),
            ])),
            Listener::OfShard(first, last) => {
                let numbers = [1, first, last].map(Reply::Integer);
                reply(Reply::Array([Reply::Bytes("ours".into())].into_iter().chain(numbers).collect()))
            }
            Listener::ForSplit => {
                let [member, first, last] = [1, 0, 16_383].map(Reply::Integer);
                reply(Reply::Array(vec![Reply::Nil, member, first, last, Reply::Bytes("ours".into())]))
            }
            Listener::Fails(error) => reply(Reply::Error(error.into())),
            Listener::AuthFails(error) => vec![Input::AuthFailed(connection, error.to_string())],
            Listener::Refusing => vec![Input::Lost(connection, "refused".to_string())],
            Listener::Dropping => Vec::new(),
        }
    }

    fn show(&self, output: Output) -> String {
        let name = |connection| &self.names[&connection];
        match output {
            Output::Connect { .. } => unreachable!("`accept` has taken it"),
            Output::Disconnect(connection) => format!("disconnect {}", name(connection)),
            Output::Send { connection, request } => format!("{} < {}", name(connection), text(&request)),
            Output::Finish { call, outcome } => match outcome {
                Ok(Reply::Ok) => format!("{}: OK", call.0),
                Ok(value) => format!("{}: {value:?}", call.0),
                Err(ClerkError::NotExecuted { .. }) => format!("{}: not executed", call.0),
                Err(ClerkError::Unknown { .. }) => format!("{}: unknown", call.0),
                Err(ClerkError::Rejected(error)) => format!("{}: rejected {error}", call.0),
                Err(ClerkError::ScriptFailed(_)) => unreachable!("the machine knows no scripts"),
            },
            Output::Closed => "closed".to_string(),
        }
    }
}

fn words(command: &str) -> Arc<[Bytes]> {
    command.split(' ').map(|word| Bytes::from(word.to_string())).collect()
}

fn text(request: &WireRequest) -> String {
    let mut bytes = bytes::BytesMut::new();
    request.encode(&mut bytes);
    let text = String::from_utf8(bytes.to_vec()).expect("the scripts are text");
    // Every second line of an array of bulk strings is a length.
    text.split("\r\n").skip(2).step_by(2).collect::<Vec<_>>().join(" ")
}
