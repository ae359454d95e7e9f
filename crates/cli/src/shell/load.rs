//! Runs the commands from stdin, and reports which of them ran if it has to stop.
//!
//! A command normally runs *alone*: after all earlier replies, and before the next command is sent.
//! With `--pipe`, plain commands are pipelined instead. The others still run alone, so nothing is
//! ever sent behind a `SELECT` that fails, or behind a command that doesn't exist.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};
use crossbeam_channel::{Receiver, RecvTimeoutError};
use pontoon_cli_support::terminal::{
    failure::{FAILED, Failure, UNKNOWN},
    output,
};
use pontoon_resp::encode_request;

use super::{
    client::{Client, Outcome},
    connection::POLL_INTERVAL,
    context::is_command,
    script::{self, Item, Position},
    syntax::Syntax,
};
use crate::process::signals::Interrupts;

/// Once this many commands or bytes are unanswered, half of them are awaited. The other half keeps
/// the proxy busy, which has up to 1,024 commands or 16 MiB in flight.
const WINDOW_COMMANDS: usize = 4096;
const WINDOW_BYTES: usize = 32 << 20;
/// Pipelined commands are sent in batches of this size.
const BATCH_BYTES: usize = 16 << 10;

struct Load<'a> {
    client: &'a mut Client,
    interrupts: &'a Interrupts,
    is_piped: bool,
    /// The latest command that was sent, or added to `unsent`.
    latest: Position,
    /// The latest command that has been answered, and isn't part of an open transaction.
    ran: Position,
    /// The `MULTI` whose `EXEC` hasn't been sent.
    transaction: Option<Position>,
    /// Whether the latest command that ran alone was a `MULTI`. The next one will succeed too, and
    /// the open transaction has only plain commands.
    pipelines_transactions: bool,
    unsent: BytesMut,
    /// The pipelined commands without a reply, each with its size.
    unanswered: VecDeque<(Position, Vec<Bytes>, usize)>,
    unanswered_bytes: usize,
    replies: u64,
    errors: Errors,
    /// The first reason to stop.
    stop: Option<Failure>,
}

/// The commands that have failed.
#[derive(Default)]
struct Errors {
    count: u64,
    first: Option<String>,
    /// With `--pipe`, the latest commands that got the same error, which haven't been printed yet.
    unprinted: Option<(Position, Position, String)>,
}

/// Runs the input to its end, or to the first command that later ones must not follow. The caller
/// must defer signals.
pub fn run(client: &mut Client, is_piped: bool, interrupts: &Interrupts) -> Result<(), Failure> {
    let mut load = Load {
        client,
        interrupts,
        is_piped,
        latest: Position::START,
        ran: Position::START,
        transaction: None,
        pipelines_transactions: false,
        unsent: BytesMut::new(),
        unanswered: VecDeque::new(),
        unanswered_bytes: 0,
        replies: 0,
        errors: Errors::default(),
        stop: None,
    };
    load.consume(&script::read(is_piped)?);
    load.finish()
}

impl Load<'_> {
    fn consume(&mut self, batches: &Receiver<Vec<Item>>) {
        while self.may_continue(self.latest.next()) {
            match batches.recv_timeout(POLL_INTERVAL) {
                Ok(batch) => batch.into_iter().for_each(|item| self.submit(item)),
                Err(RecvTimeoutError::Timeout) => self.await_all(),
                Err(RecvTimeoutError::Disconnected) => break,
            }
            self.flush();
        }
        self.await_all();
    }

    /// Whether the command at this position may run.
    fn may_continue(&mut self, position: Position) -> bool {
        if self.stop.is_none() && self.interrupts.is_pending() {
            self.await_all();
            self.stop_at(position, self.client.exit_code_after_interrupt(), "not executed: interrupted");
        }
        self.stop.is_none()
    }

    fn submit(&mut self, (position, words): Item) {
        let is_pipelined = self.is_piped && words.as_ref().is_ok_and(|words| self.may_pipeline(words));
        if !is_pipelined {
            self.await_all();
        }
        if !self.may_continue(position) {
            return;
        }
        let words = match words {
            Ok(words) => words,
            Err(reason) => return self.stop_at(position, FAILED, &format!("not executed: {reason}")),
        };
        self.latest = position;
        if is_command(&words, "multi") {
            self.transaction.get_or_insert(position);
        }
        if is_pipelined { self.pipeline(position, words) } else { self.run_alone(position, &words) }
    }

    fn may_pipeline(&self, words: &[Bytes]) -> bool {
        let boundary = if self.transaction.is_some() { "exec" } else { "multi" };
        Syntax::is_plain(words)
            || self.pipelines_transactions && words.len() == 1 && is_command(words, boundary)
    }

    fn run_alone(&mut self, position: Position, words: &[Bytes]) {
        self.pipelines_transactions = is_command(words, "multi");
        let ended = self.transaction.take_if(|_| is_command(words, "exec"));
        let (code, reason) = match self.client.execute(words) {
            Err(failure) => (failure.code(), failure.to_string()),
            Ok(Outcome::FailedFatally(error)) => {
                self.replies += 1;
                self.errors.count += u64::from(self.is_piped);
                (FAILED, error)
            }
            Ok(Outcome::Interrupted { answered, .. }) => {
                let reason = match answered.map(|outcome| *outcome) {
                    None => "interrupted and canceled".to_string(),
                    Some(Outcome::Failed(error) | Outcome::FailedFatally(error)) => error,
                    Some(_) if self.transaction.is_some() => "interrupted".to_string(),
                    Some(_) => {
                        self.ran = position;
                        "executed, then interrupted".to_string()
                    }
                };
                (self.client.exit_code_after_interrupt(), reason)
            }
            Ok(outcome) => {
                // `DISCARD` and `RESET` end a transaction too.
                if !self.client.context().is_in_transaction() {
                    self.transaction = None;
                }
                return self.on_answered(position, outcome);
            }
        };
        let scope = ended.map(|start| format!(" (this applies to the transaction from {start} on)"));
        self.stop_at(position, code, &(reason + &scope.unwrap_or_default()));
    }

    fn pipeline(&mut self, position: Position, words: Vec<Bytes>) {
        if is_command(&words, "exec") {
            self.transaction = None;
        }
        let before = self.unsent.len();
        encode_request(&words, &mut self.unsent);
        let bytes = self.unsent.len() - before;
        self.unanswered_bytes += bytes;
        self.unanswered.push_back((position, words, bytes));
        if self.unanswered.len() >= WINDOW_COMMANDS || self.unanswered_bytes >= WINDOW_BYTES {
            self.await_replies(self.unanswered.len().div_ceil(2));
        } else if self.unsent.len() >= BATCH_BYTES {
            self.flush();
        }
    }

    fn flush(&mut self) {
        if !self.unsent.is_empty() {
            // Earlier replies may still be readable. A lost connection is reported after them.
            let _ = self.client.send_pipelined(&self.unsent);
            self.unsent.clear();
        }
    }

    fn await_all(&mut self) {
        self.await_replies(self.unanswered.len());
    }

    fn await_replies(&mut self, count: usize) {
        self.flush();
        for _ in 0..count {
            let (position, words, bytes) = self.unanswered.pop_front().expect("the caller has counted them");
            self.unanswered_bytes -= bytes;
            match self.client.receive_pipelined(&words) {
                Ok(outcome) => self.on_answered(position, outcome),
                Err(error) => {
                    self.unanswered.clear();
                    // This replaces any earlier reason, which is among the printed errors.
                    let range = position.through(self.latest);
                    let message = format!("{range} may have been executed: {error}");
                    self.stop = Some(Failure::with_code(UNKNOWN, message));
                    return;
                }
            }
        }
    }

    fn on_answered(&mut self, position: Position, outcome: Outcome) {
        self.replies += 1;
        match outcome {
            Outcome::FailedFatally(error) => {
                self.stop_at(position, FAILED, &error);
                return self.errors.add(position, error, self.is_piped);
            }
            Outcome::Failed(error) => self.errors.add(position, error, self.is_piped),
            Outcome::Succeeded | Outcome::Interrupted { .. } => {}
        }
        if !self.client.context().is_in_transaction() {
            self.ran = position;
        }
    }

    fn stop_at(&mut self, position: Position, code: u8, reason: &str) {
        self.stop.get_or_insert_with(|| Failure::with_code(code, format!("{position}: {reason}")));
    }

    /// Summarizes the load. The first error is repeated, because stdout is often discarded.
    fn finish(mut self) -> Result<(), Failure> {
        if self.is_piped {
            self.errors.print();
            output::print_line(format_args!("errors: {}, replies: {}", self.errors.count, self.replies));
        }
        let code = self.client.exit_code().max(self.stop.as_ref().map(Failure::code)).unwrap_or(FAILED);
        let mut parts = Vec::from_iter(self.stop.as_ref().map(Failure::to_string));
        if let Some(start) = self.transaction {
            let cause = if self.stop.is_some() { "" } else { ", because the input ended before EXEC" };
            parts.push(format!("the transaction from {start} on was not executed{cause}"));
        }
        if !parts.is_empty() && self.ran != Position::START {
            let except =
                if self.is_piped && self.errors.first.is_some() { ", except as listed above" } else { "" };
            parts.push(format!("{} ran{except}", Position::START.next().through(self.ran)));
        }
        match (self.errors.count, &self.errors.first) {
            (_, None) => {}
            (_, Some(_)) if self.is_piped && self.stop.is_some() => {}
            (1, Some(first)) => parts.push(format!("a command failed on {first}")),
            (count, Some(first)) => parts.push(format!("{count} commands failed, the first on {first}")),
        }
        if self.stop.is_some() {
            parts.push(format!("the remaining {}s were skipped", self.latest.unit));
        }
        if parts.is_empty() { Ok(()) } else { Err(Failure::with_code(code, parts.join("; "))) }
    }
}

impl Errors {
    /// Counts an error. A printed one is merged with equal ones directly before it, because
    /// an outage fails thousands of commands at once.
    fn add(&mut self, position: Position, error: String, is_printed: bool) {
        self.count += 1;
        self.first.get_or_insert_with(|| format!("{position}: {error}"));
        match &mut self.unprinted {
            _ if !is_printed => {}
            Some((_, last, same)) if last.next() == position && *same == error => *last = position,
            _ => {
                self.print();
                self.unprinted = Some((position, position, error));
            }
        }
    }

    fn print(&mut self) {
        if let Some((first, last, error)) = self.unprinted.take() {
            Failure::new(format_args!("{}: {error}", first.through(last))).print();
        }
    }
}
