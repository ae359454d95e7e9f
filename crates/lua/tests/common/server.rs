//! A real `redis-server`, if one is installed.

use std::{
    io::{BufRead, BufReader, Read, Write},
    os::unix::net::UnixStream,
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use bytes::Bytes;
use pontoon_lua::{Failure, Value};
use pontoon_watchdog::tools;
use tempfile::TempDir;

/// A server without a port, and a connection to it.
pub(crate) struct Server {
    process: Child,
    connection: BufReader<UnixStream>,
    _directory: TempDir,
}

impl Server {
    /// Starts a server. Returns `None` if the test is skipped (see [`tools::redis_server`]).
    pub(crate) fn start() -> Option<Server> {
        let program = tools::redis_server()?;
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("socket");
        let mut process = Command::new(program)
            .args(["--port", "0", "--save", "", "--enable-debug-command", "yes", "--unixsocket"])
            .arg(&socket)
            .arg("--dir")
            .arg(directory.path())
            .stdout(Stdio::null())
            .spawn()
            .unwrap();
        let deadline = Instant::now() + Duration::from_secs(30);
        let connection = loop {
            match UnixStream::connect(&socket) {
                Ok(connection) => break BufReader::new(connection),
                Err(error) if Instant::now() > deadline => {
                    process.kill().unwrap();
                    panic!("redis-server doesn't listen: {error}");
                }
                Err(_) => std::thread::sleep(Duration::from_millis(10)),
            }
        };
        let mut server = Server { process, connection, _directory: directory };
        server.request(&[b"HELLO", b"3"]);
        server.request(&[b"DEBUG", b"SET-DISABLE-DENY-SCRIPTS", b"1"]);
        Some(server)
    }

    /// Runs a script with the usual arguments.
    pub(crate) fn run(&mut self, text: &str) -> Result<Value, Failure> {
        let mut command = vec!["EVAL".as_bytes(), text.as_bytes(), b"2"];
        command.extend(super::KEYS.iter().chain(&super::ARGV).map(|argument| argument.as_bytes()));
        match self.request(&command) {
            Value::Error(text) => Err(Failure::Error(text)),
            value => Ok(value),
        }
    }

    pub(crate) fn request(&mut self, command: &[&[u8]]) -> Value {
        let mut request = format!("*{}\r\n", command.len()).into_bytes();
        for argument in command {
            request.extend_from_slice(format!("${}\r\n", argument.len()).as_bytes());
            request.extend_from_slice(argument);
            request.extend_from_slice(b"\r\n");
        }
        self.connection.get_mut().write_all(&request).unwrap();
        self.read()
    }

    fn read(&mut self) -> Value {
        let mut line = Vec::new();
        while !line.ends_with(b"\r\n") {
            assert!(self.connection.read_until(b'\n', &mut line).unwrap() > 0, "the server answers");
        }
        line.truncate(line.len() - 2);
        // Pontoon replaces line breaks in error messages.
        let line: Vec<u8> = line.into_iter().map(|byte| if byte == b'\n' { b' ' } else { byte }).collect();
        let text = std::str::from_utf8(&line[1..]).unwrap_or("0");
        let count = || text.parse::<usize>().unwrap();
        match line[0] {
            b'_' => Value::Nil,
            b':' => Value::Integer(text.parse().unwrap()),
            b'+' => Value::Status(Bytes::copy_from_slice(&line[1..])),
            b'-' => Value::Error(Bytes::copy_from_slice(&line[1..])),
            b'#' => Value::Boolean(text == "t"),
            b',' => Value::Double(text.parse().unwrap()),
            b'(' => Value::BigNumber(Bytes::copy_from_slice(&line[1..])),
            b'$' => Value::Bytes(self.read_bytes(count())),
            b'=' => {
                let bytes = self.read_bytes(count());
                Value::Verbatim(*bytes.first_chunk().unwrap(), bytes.slice(4..))
            }
            b'*' => Value::Array((0..count()).map(|_| self.read()).collect()),
            b'~' => Value::Set((0..count()).map(|_| self.read()).collect()),
            b'%' => Value::Map((0..count()).map(|_| (self.read(), self.read())).collect()),
            other => panic!("unknown type {}", char::from(other)),
        }
    }

    fn read_bytes(&mut self, length: usize) -> Bytes {
        let mut bytes = vec![0; length + 2];
        self.connection.read_exact(&mut bytes).unwrap();
        bytes.truncate(length);
        bytes.into()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.process.kill().unwrap();
        self.process.wait().unwrap();
    }
}
