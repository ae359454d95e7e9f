//! A cluster in one process: servers with real sockets, shared data, and faults on demand.

#![allow(unreachable_pub)] // a module of one test

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use pontoon_resp::{Parsed, Protocol, Reply, RequestLimits, RequestParser, encode};
use pontoon_watchdog::Watchdog;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    task::JoinSet,
};

/// A fault for the next `ONCE` or `GET`.
pub enum Fault {
    /// The request is executed, and the connection ends before the reply.
    LoseReply,
    /// The connection ends before the request is executed.
    LoseRequest,
    /// The request isn't executed. The reply is this error.
    Say(&'static str),
    /// The request isn't executed, and no further replies come on this connection.
    Hang,
    /// The server sends an invalid reply.
    Garbage,
}

#[derive(Clone)]
pub struct Cluster {
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    password: Option<String>,
    /// The reply to `PONTOON MEMBERS`, which isn't recorded in `requests`. `None` returns an error.
    members: Option<Reply>,
    data: BTreeMap<Bytes, Vec<u8>>,
    sessions: BTreeMap<u64, BTreeMap<u64, Reply>>,
    next_sid: u64,
    faults: VecDeque<Fault>,
    requests: Vec<String>,
    connections: usize,
    /// Replies are held back until this many requests have arrived.
    hold: usize,
    widest_window: u64,
    _watchdog: Option<Watchdog>,
}

/// A listening server. Dropping it closes its connections.
pub struct Server {
    pub address: String,
    task: tokio::task::JoinHandle<()>,
}

impl Server {
    /// Closes the port and all connections. Returns the address.
    pub async fn kill(&self) -> String {
        self.task.abort();
        while !self.task.is_finished() {
            tokio::task::yield_now().await;
        }
        self.address.clone()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Cluster {
    pub fn new() -> Cluster {
        let state = State { _watchdog: Some(Watchdog::start()), ..State::default() };
        Cluster { state: Arc::new(Mutex::new(state)) }
    }

    pub fn with_password(password: &str) -> Cluster {
        let cluster = Cluster::new();
        cluster.lock().password = Some(password.to_string());
        cluster
    }

    /// Sets the servers that `PONTOON MEMBERS` returns.
    pub fn set_members(&self, servers: &[&Server]) {
        let bulk = |text: &str| Reply::Bytes(text.to_string().into());
        let member = |(id, server): (i64, &&Server)| {
            Reply::Array(vec![Reply::Integer(id), bulk("voter"), bulk(&server.address), bulk("host:8001")])
        };
        self.lock().members = Some(Reply::Array((1..).zip(servers).map(member).collect()));
    }

    pub async fn serve(&self) -> Server {
        self.serve_at("127.0.0.1:0").await
    }

    pub async fn serve_at(&self, address: &str) -> Server {
        let listener = TcpListener::bind(address).await.expect("a free port");
        let address = listener.local_addr().expect("it listens").to_string();
        let cluster = self.clone();
        let task = tokio::spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((socket, _)) = listener.accept().await {
                let cluster = cluster.clone();
                connections.spawn(async move { cluster.connection(socket).await });
            }
        });
        Server { address, task }
    }

    pub fn fault(&self, fault: Fault) {
        self.lock().faults.push_back(fault);
    }

    /// Returns the number of faults that haven't happened yet.
    pub fn faults(&self) -> usize {
        self.lock().faults.len()
    }

    pub fn hold_replies_until(&self, requests: usize) {
        let mut state = self.lock();
        state.hold = state.requests.len() + requests;
    }

    pub fn expire_sessions(&self) {
        self.lock().sessions.clear();
    }

    pub fn sessions(&self) -> usize {
        self.lock().sessions.len()
    }

    pub fn connections(&self) -> usize {
        self.lock().connections
    }

    pub fn requests(&self) -> Vec<String> {
        self.lock().requests.clone()
    }

    pub fn widest_window(&self) -> u64 {
        self.lock().widest_window
    }

    /// Waits for a condition.
    pub async fn wait_until(&self, condition: impl Fn() -> bool) {
        let wait = async {
            while !condition() {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), wait).await.expect("the condition comes true");
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no test panics with this lock")
    }

    async fn connection(&self, mut socket: TcpStream) {
        self.lock().connections += 1;
        let limits =
            RequestLimits { bulk_bytes_max: 64 << 20, request_bytes_max: 64 << 20, ..Default::default() };
        let (mut parser, mut input, mut output) =
            (RequestParser::new(limits), BytesMut::new(), BytesMut::new());
        let mut authenticated = self.lock().password.is_none();
        loop {
            while let Some(Parsed::Request(words)) = parser.parse(&mut input).expect("a clerk speaks RESP") {
                let reply = if words[0] == "AUTH" {
                    authenticated = self.lock().password.as_deref().map(str::as_bytes) == Some(&words[1]);
                    if authenticated { Reply::Ok } else { Reply::Error("WRONGPASS invalid password".into()) }
                } else if words == ["PONTOON", "ID"] {
                    Reply::Array(vec![
                        Reply::Bytes("id".into()),
                        Reply::Integer(1),
                        Reply::Integer(0),
                        Reply::Integer(16_383),
                    ])
                } else if !authenticated {
                    Reply::Error("NOAUTH Authentication required.".into())
                } else if words == ["PONTOON", "MEMBERS"] {
                    let members = self.lock().members.clone();
                    members.unwrap_or(Reply::Error("ERR unknown command 'PONTOON'".into()))
                } else {
                    let fault = if words[0] == "SESSION" { None } else { self.lock().faults.pop_front() };
                    match fault {
                        None => self.lock().request(&words),
                        Some(Fault::Say(error)) => Reply::Error(error.into()),
                        Some(Fault::LoseRequest) => return,
                        Some(Fault::LoseReply) => {
                            self.lock().request(&words);
                            return;
                        }
                        Some(Fault::Hang) => std::future::pending().await,
                        Some(Fault::Garbage) => {
                            // An error means that the clerk has closed the connection.
                            let _ = socket.write_all(b"?what\r\n").await;
                            continue;
                        }
                    }
                };
                encode(&reply, Protocol::Resp2, &mut output);
            }
            let held = {
                let state = self.lock();
                state.requests.len() < state.hold
            };
            if !held && socket.write_all(&output.split()).await.is_err() {
                return;
            }
            match socket.read_buf(&mut input).await {
                Ok(0) | Err(_) => return,
                Ok(_) => {}
            }
        }
    }
}

impl State {
    fn request(&mut self, words: &[Bytes]) -> Reply {
        self.requests
            .push(words.iter().map(|word| String::from_utf8_lossy(word)).collect::<Vec<_>>().join(" "));
        let number = |word: &Bytes| String::from_utf8_lossy(word).parse::<u64>().expect("a number");
        match &words[0][..] {
            b"SESSION" if words[1] == "OPEN" => {
                self.next_sid += 1;
                self.sessions.insert(self.next_sid, BTreeMap::new());
                Reply::Bytes(self.next_sid.to_string().into())
            }
            b"SESSION" => {
                let sid = number(&words[2]);
                let known = if words[1] == "CLOSE" {
                    self.sessions.remove(&sid).is_some()
                } else {
                    self.sessions.contains_key(&sid)
                };
                if known { Reply::Ok } else { Reply::Error("SESSIONEXPIRED".into()) }
            }
            b"ONCE" => {
                let (sid, seq, ack) = (number(&words[1]), number(&words[2]), number(&words[3]));
                self.widest_window = self.widest_window.max(seq - ack + 1);
                let Some(session) = self.sessions.get(&sid) else {
                    return Reply::Error("SESSIONEXPIRED".into());
                };
                if let Some(recorded) = session.get(&seq) {
                    return recorded.clone();
                }
                let reply = self.execute(&words[4..]);
                let session = self.sessions.get_mut(&sid).expect("it was found above");
                session.insert(seq, reply.clone());
                *session = session.split_off(&ack);
                reply
            }
            _ => self.execute(words),
        }
    }

    fn execute(&mut self, words: &[Bytes]) -> Reply {
        match &words[0][..] {
            b"GET" => {
                self.data.get(&words[1]).map_or(Reply::Nil, |value| Reply::Bytes(Bytes::from(value.clone())))
            }
            b"SET" => {
                self.data.insert(words[1].clone(), words[2].to_vec());
                Reply::Ok
            }
            b"APPEND" => {
                let value = self.data.entry(words[1].clone()).or_default();
                value.extend_from_slice(&words[2]);
                Reply::Integer(value.len() as i64)
            }
            b"DEL" => Reply::Integer(i64::from(self.data.remove(&words[1]).is_some())),
            b"BATCH" => {
                let mut rest = &words[2..];
                let mut replies = Vec::new();
                while let Some((count, words)) = rest.split_first() {
                    let count: usize = String::from_utf8_lossy(count).parse().expect("a number");
                    replies.push(self.execute(&words[..count]));
                    rest = &words[count..];
                }
                Reply::Array(replies)
            }
            _ => Reply::Error("ERR unknown command".into()),
        }
    }
}
