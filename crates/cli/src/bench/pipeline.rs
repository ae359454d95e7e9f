//! A connection with many requests in flight.

use std::{
    collections::VecDeque,
    io::{self, ErrorKind, Read, Write},
    os::fd::{AsFd, BorrowedFd},
    time::Instant,
};

use super::{
    pace::Pace,
    replies::{self, ReplyKind},
    requests::{Requests, Work},
    socket::Socket,
    stats::Stats,
};

/// No request is added while this many bytes wait for the socket. This bounds memory for large
/// values.
const UNWRITTEN_BYTES_MAX: usize = 1 << 20;
/// Initial size of the read buffer.
const READ_BYTES: usize = 64 << 10;

#[derive(Debug)]
pub struct Pipeline {
    socket: Socket,
    number: usize,
    requests: Requests,
    out: Vec<u8>,
    written: usize,
    received: Vec<u8>,
    received_len: usize,
    /// Start times of the requests without a reply, oldest first. At a fixed rate, these are the
    /// times when the requests were due.
    inflight: VecDeque<Instant>,
    /// Number of requests that were sent in the current phase.
    sent: u64,
}

impl Pipeline {
    pub fn new(socket: Socket, number: usize, requests: Requests) -> Pipeline {
        Pipeline {
            socket,
            number,
            requests,
            out: Vec::new(),
            written: 0,
            received: vec![0; READ_BYTES],
            received_len: 0,
            inflight: VecDeque::new(),
            sent: 0,
        }
    }

    pub fn begin(&mut self) {
        self.sent = 0;
    }

    /// Adds requests that are due, and writes to the socket. Returns whether the socket accepted
    /// all bytes.
    pub fn send(&mut self, work: Work, inflight_max: usize, pace: &Pace, now: Instant) -> io::Result<bool> {
        loop {
            while self.inflight.len() < inflight_max && self.out.len() - self.written < UNWRITTEN_BYTES_MAX {
                let Some(start) = pace.start_of(self.number, self.sent, now) else { break };
                if !self.requests.push(work, &mut self.out) {
                    break;
                }
                self.inflight.push_back(start);
                self.sent += 1;
            }
            let written = match &self.out[self.written..] {
                [] => self.socket.flush().map(|()| None),
                rest => self.socket.write(rest).map(Some),
            };
            match written {
                Ok(None) => return Ok(true),
                Ok(Some(0)) => return Err(ErrorKind::WriteZero.into()),
                Ok(Some(count)) => self.written += count,
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(false),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
            if self.written == self.out.len() {
                self.out.clear();
                self.written = 0;
            }
        }
    }

    /// Reads the bytes that have arrived, and counts the replies. Bytes that remain in the socket
    /// cause another event.
    pub fn receive(&mut self, work: Work, stats: &mut Stats) -> io::Result<()> {
        self.read_once(work, stats)?;
        while self.socket.has_decrypted() {
            self.read_once(work, stats)?;
        }
        Ok(())
    }

    fn read_once(&mut self, work: Work, stats: &mut Stats) -> io::Result<()> {
        if self.received_len == self.received.len() {
            self.received.resize(2 * self.received.len(), 0);
        }
        match self.socket.read(&mut self.received[self.received_len..]) {
            Ok(0) => {
                return Err(io::Error::new(ErrorKind::UnexpectedEof, "the server closed the connection"));
            }
            Ok(count) => self.received_len += count,
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {
                return Ok(());
            }
            Err(error) => return Err(error),
        }
        let now = Instant::now();
        let mut at = 0;
        while let Some((reply, length)) =
            replies::first(&self.received[at..self.received_len]).map_err(|_| invalid())?
        {
            let start = self.inflight.pop_front().ok_or_else(invalid)?;
            let error = if let ReplyKind::Error(line) = reply { Some(line) } else { None };
            let repeated = self.requests.on_reply(work, error);
            match reply {
                ReplyKind::Result => stats.success(start, now),
                ReplyKind::Missing => stats.missing(start, now),
                ReplyKind::Error(_) if repeated => {}
                ReplyKind::Error(line) => stats.error(line),
            }
            at += length;
        }
        if at > 0 {
            stats.on_replies(now);
            self.received.copy_within(at..self.received_len, 0);
            self.received_len -= at;
        }
        Ok(())
    }

    pub fn unanswered(&self) -> usize {
        self.inflight.len()
    }

    pub fn sent(&self) -> u64 {
        self.sent
    }
}

impl AsFd for Pipeline {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

fn invalid() -> io::Error {
    io::Error::new(ErrorKind::InvalidData, "the server sent an invalid reply")
}
