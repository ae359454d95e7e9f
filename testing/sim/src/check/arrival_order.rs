//! Order of arrival: a linearizable read runs only after the writes of its keys that reached the
//! same server before it, unless it has waited for long.

use std::collections::BTreeMap;

use bytes::Bytes;
use pontoon_kv::{Command, Database, registry::READONLY};
use pontoon_replica::{Answer, Input, Output, Request, Ticket};

use super::{Violation, ensure};
use crate::{history::is_error, time::MS};

const PROPERTY: &str = "a read sees the writes that arrived before it";

/// A read may stop waiting for an uncommitted write after this time.
const WAIT_US_MAX: u64 = 250 * MS;
/// Only this many of a command's keys count.
const KEYS_MAX: usize = 64;

/// The unanswered requests of one server process.
#[derive(Debug, Default)]
pub(crate) struct ArrivalOrder {
    writes: BTreeMap<Ticket, Write>,
    /// The reads that must wait, each with its time of arrival and the writes before it.
    reads: BTreeMap<Ticket, (u64, Vec<Ticket>)>,
}

#[derive(Debug)]
struct Write {
    keys: Vec<(Database, Bytes)>,
    overtaken_by: Option<Ticket>,
}

impl ArrivalOrder {
    pub(crate) fn on_input(&mut self, input: &Input, now: u64) {
        let Input::Request(ticket, _, request) = input else { return };
        let Some(command) = request.command() else { return };
        if !command.is_read() {
            let keys = keys(command.parts().iter().filter(|part| !part.spec().has(READONLY)));
            self.writes.insert(*ticket, Write { keys, overtaken_by: None });
        } else if matches!(request, Request::Plain(_) | Request::UnorderedRead { is_recent: false, .. }) {
            let keys = keys(command.parts().iter());
            let earlier =
                self.writes.iter().filter(|(_, write)| write.keys.iter().any(|key| keys.contains(key)));
            self.reads.insert(*ticket, (now, earlier.map(|(ticket, _)| *ticket).collect()));
        }
    }

    /// Checks the outputs of one iteration. Returns the number of reads that had to wait.
    pub(crate) fn on_outputs(&mut self, outputs: &[Output], now: u64) -> Result<u64, Violation> {
        for output in outputs {
            let Output::Answer(answers) = output else { continue };
            for (ticket, answer) in answers {
                self.reads.remove(ticket);
                // A server may delay an error, and a write that has failed makes no difference.
                let is_executed = matches!(answer, Answer::Reply(reply) if !is_error(reply));
                if let Some(Write { keys, overtaken_by: Some(read) }) = self.writes.remove(ticket) {
                    ensure!(!is_executed, PROPERTY, "{read:?} runs before {ticket:?}, which writes {keys:?}");
                }
            }
        }
        let mut waited = 0;
        for output in outputs {
            let Output::Read(reads) = output else { continue };
            for read in reads {
                let Some((arrived_at, earlier)) = self.reads.remove(&read.ticket) else { continue };
                waited += u64::from(!earlier.is_empty());
                for ticket in earlier.iter().filter(|_| now < arrived_at + WAIT_US_MAX) {
                    self.writes.entry(*ticket).and_modify(|write| write.overtaken_by = Some(read.ticket));
                }
            }
        }
        Ok(waited)
    }
}

fn keys<'a>(parts: impl Iterator<Item = &'a Command>) -> Vec<(Database, Bytes)> {
    let of_part =
        |part: &'a Command| part.spec().named_keys(part.args()).map(|key| (part.database(), key.clone()));
    parts.flat_map(of_part).take(KEYS_MAX).collect()
}
