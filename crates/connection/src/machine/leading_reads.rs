//! Finds the **leading reads** of a pipeline: those that come before its first write.
//!
//! The write would have to wait a round trip for their answers, so they go through the log with it,
//! as a [chain](crate::pipeline). Even quick ones are trials, because any other logged read can't be
//! postponed, however large its reply turns out to be.

use std::{collections::VecDeque, time::Instant};

use bytes::Bytes;
use pontoon_kv::{Command, Database, registry};

use super::{ConnectionMachine, Host};
use crate::pipeline::{Chaining, LOOKAHEAD_REQUESTS, fits_chain};

/// The commands that a server answers at once, so that a chain continues behind them.
const IMMEDIATE: [&str; 5] = ["echo", "exec", "multi", "ping", "select"];

/// The requests that have arrived, and that the driver hasn't passed to the machine yet.
pub trait Upcoming {
    /// Returns the words of the request behind `skipped` others, or `None` if it's incomplete or
    /// malformed. The machine has asked for those others before.
    fn words(&mut self, skipped: usize) -> Option<&[Bytes]>;
}

impl Upcoming for VecDeque<Vec<Bytes>> {
    fn words(&mut self, skipped: usize) -> Option<&[Bytes]> {
        self.get(skipped).map(Vec::as_slice)
    }
}

impl<S> ConnectionMachine<S> {
    /// Lets the machine find out whether a write follows its next read. Call this before
    /// [`advance`](Self::advance). Without it, that write waits for the read's answer.
    #[inline]
    pub fn look_for_write(&mut self, upcoming: &mut impl Upcoming, host: &mut impl Host, now: Instant) {
        // A proxy decides this itself, because the reads need sequence numbers.
        self.is_leading = self.unsent.as_ref().is_some_and(|(request, _)| self.pipeline.may_lead(request))
            && upcoming.words(0).is_some()
            && !host.is_proxied()
            && self.chaining(host, now) != Chaining::Never
            && chain_reaches_write(upcoming, host);
    }
}

/// Whether a write is near, and would join a chain that begins with the current request.
fn chain_reaches_write(upcoming: &mut impl Upcoming, host: &impl Host) -> bool {
    let mut scanner = host.scanner();
    for at in 0..LOOKAHEAD_REQUESTS {
        let Some(writes) = upcoming.words(at).and_then(|words| scanner.scan(words)) else { break };
        // Checking the reads only now spares a read-only pipeline the cost of their commands.
        if !writes.is_empty() {
            return writes.iter().all(|write| host.may_execute(write))
                && (0..=at).all(|at| upcoming.words(at).is_some_and(continues_chain));
        }
    }
    false
}

fn continues_chain(words: &[Bytes]) -> bool {
    let Some((name, args)) = words.split_first() else { return false };
    IMMEDIATE.iter().any(|own| name.eq_ignore_ascii_case(own.as_bytes()))
        || registry::find(name)
            .and_then(|spec| Command::new(spec, Database::FIRST, args).ok())
            .is_some_and(|command| fits_chain(&command))
}
