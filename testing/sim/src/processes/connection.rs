//! Plain Redis connections to a server.

use std::{
    collections::BTreeMap,
    io::{self, ErrorKind, Read, Write},
    net::{Ipv4Addr, TcpStream},
    time::Duration,
};

use bytes::BytesMut;
use pontoon_resp::{Reply, ReplyLimits, ReplyParser, encode_request};

use crate::history::Outcome;

/// Time limit for a read, longer than a server's request timeout of 4 s.
const TIMEOUT: Duration = Duration::from_secs(8);

#[derive(Debug)]
pub(super) struct Connection {
    stream: TcpStream,
    parser: ReplyParser,
    buffer: BytesMut,
}

impl Connection {
    pub(super) fn open(port: u16) -> io::Result<Connection> {
        let stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port))?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        Ok(Connection { stream, parser: ReplyParser::new(ReplyLimits::default()), buffer: BytesMut::new() })
    }

    pub(super) fn send(&mut self, words: &[impl AsRef<[u8]>]) -> io::Result<()> {
        let mut request = BytesMut::new();
        encode_request(words, &mut request);
        self.stream.write_all(&request)
    }

    pub(super) fn receive(&mut self) -> io::Result<Reply> {
        let mut chunk = vec![0; 64 << 10];
        loop {
            if let Some(value) = self.parser.parse(&mut self.buffer).map_err(io::Error::other)? {
                return Ok(value);
            }
            match self.stream.read(&mut chunk)? {
                0 => return Err(ErrorKind::UnexpectedEof.into()),
                length => self.buffer.extend_from_slice(&chunk[..length]),
            }
        }
    }
}

/// Sends a request on a new connection, and returns the reply.
pub(super) fn ask(port: u16, words: &[impl AsRef<[u8]>]) -> io::Result<Reply> {
    let mut connection = Connection::open(port)?;
    connection.send(words)?;
    connection.receive()
}

/// Converts the reply to a command without a session.
pub(super) fn outcome(result: io::Result<Reply>) -> Outcome {
    match result {
        Ok(Reply::Error(reason)) if reason.starts_with("UNKNOWN") => Outcome::Unknown,
        Ok(Reply::Error(_)) => Outcome::NotExecuted,
        Ok(reply) => Outcome::Reply(reply),
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => Outcome::NotExecuted,
        Err(_) => Outcome::Unknown,
    }
}

pub(super) fn raft_info(port: u16) -> io::Result<BTreeMap<String, String>> {
    let Reply::Bytes(text) = ask(port, &["INFO", "raft"])? else {
        return Err(io::Error::other("the reply to INFO is no text"));
    };
    let text = String::from_utf8_lossy(&text);
    let fields = text.lines().filter_map(|line| line.split_once(':'));
    Ok(fields.map(|(name, value)| (name.to_string(), value.to_string())).collect())
}
