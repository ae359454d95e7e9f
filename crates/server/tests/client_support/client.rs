//! The client's end of a test's connection.

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

use super::{TIMEOUT, frame};

/// A client's end of a connection.
pub struct Client {
    pub stream: TcpStream,
}

impl Client {
    pub async fn send(&mut self, bytes: impl AsRef<[u8]>) {
        self.stream.write_all(bytes.as_ref()).await.expect("the server reads");
    }

    /// Waits for these replies, byte for byte.
    pub async fn expect(&mut self, expected: impl AsRef<[u8]>) {
        let expected = expected.as_ref();
        let mut got = vec![0; expected.len()];
        let mut len = 0;
        while len < got.len() {
            let read = tokio::time::timeout(TIMEOUT, self.stream.read(&mut got[len..])).await;
            match read {
                Ok(Ok(bytes)) if bytes > 0 => len += bytes,
                other => panic!(
                    "{other:?} after \"{}\" instead of \"{}\"",
                    got[..len].escape_ascii(),
                    expected.escape_ascii()
                ),
            }
            assert!(
                expected.starts_with(&got[..len]),
                "got \"{}\" instead of \"{}\"",
                got[..len].escape_ascii(),
                expected.escape_ascii()
            );
        }
    }

    /// Waits for a line, and returns it without its terminator.
    pub async fn line(&mut self) -> String {
        let mut line = Vec::new();
        while !line.ends_with(b"\r\n") {
            let byte = tokio::time::timeout(TIMEOUT, self.stream.read_u8()).await.expect("a line in time");
            line.push(byte.expect("a line before the end"));
        }
        String::from_utf8(line).expect("text").trim_end().to_string()
    }

    /// Waits for a line that begins with `start`.
    pub async fn expect_line(&mut self, start: &str) {
        let line = self.line().await;
        assert!(line.starts_with(start), "{line:?} doesn't begin with {start:?}");
    }

    /// Returns a number from a section of `INFO`.
    pub async fn figure(&mut self, section: &str, name: &str) -> usize {
        self.send(frame(&["INFO", section])).await;
        let info = self.text().await;
        let figure = info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
        figure.expect("INFO has the figure").parse().expect("a number")
    }

    /// Waits until this many clients are blocked.
    pub async fn until_blocked(&mut self, count: usize) {
        while self.figure("clients", "blocked_clients").await != count {}
    }

    /// Waits for a bulk string.
    pub async fn text(&mut self) -> String {
        let header = self.line().await;
        let len: usize = header.strip_prefix('$').and_then(|len| len.parse().ok()).expect("a bulk string");
        let mut text = vec![0; len + 2];
        self.stream.read_exact(&mut text).await.expect("the whole string");
        String::from_utf8(text).expect("text").trim_end_matches("\r\n").to_string()
    }

    pub async fn expect_closed(&mut self) {
        let mut rest = Vec::new();
        let read =
            tokio::time::timeout(TIMEOUT, self.stream.read_to_end(&mut rest)).await.expect("closed in time");
        // The kernel resets a connection that was closed with unread bytes.
        assert!(read.is_err() || rest.is_empty(), "before the end: {}", rest.escape_ascii());
    }

    /// Sends a request and expects a reply.
    pub async fn ask(&mut self, request: &[&str], reply: &str) {
        self.send(frame(request)).await;
        self.expect(reply).await;
    }
}
