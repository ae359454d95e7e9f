//! A `redis-server` process, and sessions with it and with Pontoon.

use std::{
    io::Write,
    net::TcpStream,
    process::{Command, Stdio},
    time::Duration,
};

use bytes::BytesMut;
use pontoon_resp::{ReplyLimits, ReplyParser, encode_request};
use pontoon_swarm::Words;
use pontoon_watchdog::tools;
use tempfile::TempDir;

use crate::support::{Process, eventually, free_port, read_socket};

/// A `redis-server` with an empty directory. Dropping it kills the process.
pub(crate) struct RedisServer {
    _process: Process,
    port: u16,
    _directory: TempDir,
}

impl RedisServer {
    /// Starts a server. Returns `None` if the test is skipped (see [`tools::redis_server`]).
    pub(crate) fn start() -> Option<RedisServer> {
        RedisServer::start_with(&[])
    }

    /// Like [`RedisServer::start`], with additional flags.
    pub(crate) fn start_with(flags: &[&str]) -> Option<RedisServer> {
        Some(RedisServer::run(&tools::redis_server()?, flags))
    }

    /// Like [`RedisServer::start`], for Valkey.
    pub(crate) fn start_valkey() -> Option<RedisServer> {
        Some(RedisServer::run(&tools::valkey_server()?, &[]))
    }

    fn run(program: &str, flags: &[&str]) -> RedisServer {
        let (directory, port) = (tempfile::tempdir().unwrap(), free_port());
        let process = Process::spawn(
            Command::new(program)
                .args(["--port", &port.to_string(), "--save", "", "--bind", "127.0.0.1"])
                .args(flags)
                .current_dir(directory.path())
                .stdout(Stdio::null()),
        );
        let server = RedisServer { _process: process, port, _directory: directory };
        let connect = || TcpStream::connect(("127.0.0.1", port)).ok();
        eventually(connect).expect("redis-server accepts connections");
        server
    }

    pub(crate) fn port(&self) -> u16 {
        self.port
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Protocol {
    Resp2,
    Resp3,
}

/// A connection to a server without data.
pub(crate) struct Session {
    socket: TcpStream,
    input: BytesMut,
}

impl Session {
    /// Connects, chooses the protocol, and removes the data and scripts of earlier sequences.
    pub(crate) fn open(port: u16, protocol: Protocol) -> Session {
        let socket = TcpStream::connect(("127.0.0.1", port)).unwrap();
        socket.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
        let mut session = Session { socket, input: BytesMut::new() };
        let version = match protocol {
            Protocol::Resp2 => "2",
            Protocol::Resp3 => "3",
        };
        let flush_scripts = vec!["SCRIPT".into(), "FLUSH".into()];
        session.replies(&[vec!["HELLO".into(), version.into()], vec!["FLUSHALL".into()], flush_scripts]);
        session
    }

    /// Sends all requests at once, and returns the bytes of each reply.
    pub(crate) fn replies(&mut self, requests: &[Words]) -> Vec<Vec<u8>> {
        let mut output = BytesMut::new();
        requests.iter().for_each(|request| encode_request(request, &mut output));
        self.socket.write_all(&output).unwrap();
        requests.iter().map(|_| self.reply()).collect()
    }

    fn reply(&mut self) -> Vec<u8> {
        loop {
            let mut rest = self.input.clone();
            let parsed = ReplyParser::new(ReplyLimits::default()).parse(&mut rest);
            if parsed.expect("both servers speak RESP").is_some() {
                return self.input.split_to(self.input.len() - rest.len()).to_vec();
            }
            let mut chunk = [0; 64 << 10];
            let bytes = read_socket(&self.socket, &mut chunk).expect("a reply within 30 s");
            assert!(bytes > 0, "the server closed the connection");
            self.input.extend_from_slice(&chunk[..bytes]);
        }
    }
}
