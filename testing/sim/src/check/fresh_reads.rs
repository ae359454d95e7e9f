//! A linearizable read sees every entry that any member had committed when the read arrived.
//!
//! The history checker notices a stale read only if a client has seen the newer value by then. A
//! follower that commits by itself is ahead of its leader too briefly for that to be likely.

use std::collections::BTreeMap;

use pontoon_kv::{Index, WriteKind};
use pontoon_replica::{Answer, Input, Output, Request, Ticket};

use super::{Violation, ensure};

/// The waiting reads of one server process.
#[derive(Debug, Default)]
pub(crate) struct FreshReads {
    group: usize,
    /// The group's last committed entry at the arrival of each read.
    needed: BTreeMap<Ticket, Index>,
}

impl FreshReads {
    /// Forgets the reads if the server has moved to another group, which has a different log.
    pub(crate) fn set_group(&mut self, group: usize) {
        if self.group != group {
            *self = FreshReads { group, needed: BTreeMap::new() };
        }
    }

    pub(crate) fn on_input(&mut self, input: &Input, committed: Index) {
        let Input::Request(ticket, _, request) = input else { return };
        let is_linearizable_read = match request {
            Request::Plain(command) => command.is_read(),
            Request::WithId(id, command) => id.kind == WriteKind::Unordered && command.is_read(),
            Request::UnorderedRead { is_recent, .. } => !is_recent,
            Request::BlockedRead(_) | Request::ReadIndex => true,
            _ => false,
        };
        if is_linearizable_read {
            self.needed.insert(*ticket, committed);
        }
    }

    /// Checks the outputs of an iteration, after which the server has applied this entry.
    pub(crate) fn on_outputs(&mut self, outputs: &[Output], applied: Index) -> Result<(), Violation> {
        for output in outputs {
            match output {
                Output::Read(reads) => reads.iter().try_for_each(|read| self.end(read.ticket, applied))?,
                Output::Answer(answers) => {
                    for (ticket, answer) in answers {
                        if let Answer::ReadIndex { index, .. } = answer {
                            self.end(*ticket, *index)?;
                        }
                        self.needed.remove(ticket);
                    }
                }
                _ => {}
            }
        }
        Ok(())
    }

    fn end(&mut self, ticket: Ticket, seen: Index) -> Result<(), Violation> {
        let needed = self.needed.remove(&ticket).unwrap_or_default();
        ensure!(needed <= seen, "a read sees all earlier commits", "{ticket:?} sees {seen}, not {needed}");
        Ok(())
    }
}
