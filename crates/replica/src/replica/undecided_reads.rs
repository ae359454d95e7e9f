//! Reads of keys that have expired by this server's clock, but not yet by the log's.
//!
//! Only a log entry can decide that a key has expired, or it could reappear on another server. But
//! a long read in the log would delay all writes. So a barrier goes through the log in the read's
//! place, and the read is then repeated outside the log, at the time of the last applied entry.
//! That time is later than the read's arrival, so the read returns no key that had expired by then.

use pontoon_kv::{
    Command, Guard,
    mutants::{Mutant, planted},
};

use super::Replica;
use crate::io::{Answer, NotExecuted, Read, Sender, Ticket};

impl Replica {
    /// Proposes a barrier for each read whose client is still waiting.
    pub(super) fn on_reads_undecided(&mut self, reads: Vec<(Ticket, Command)>) {
        for (ticket, command) in reads {
            let Some(deadline) = self.read_index.reads.take_executing(ticket) else { continue };
            let read = Read::new(ticket, command.at_applied_time(), deadline);
            if planted(Mutant::UndecidedReadSkipsLog) {
                self.read_index.reads.push_at(self.applied, read);
                continue;
            }
            let barrier = Command::barrier();
            match self.requests.push_command(ticket, Sender::default(), None, Guard::None, barrier, deadline)
            {
                Ok(()) => _ = self.undecided_reads.insert(ticket, read),
                Err(refusal) => {
                    self.answers.push((ticket, Answer::NotExecuted(NotExecuted::Refused(refusal))))
                }
            }
        }
    }

    /// Takes the replies to barriers out of the answers, and releases their reads.
    pub(super) fn repeat_undecided_reads(&mut self) {
        if self.undecided_reads.is_empty() {
            return;
        }
        self.answers.retain(|(ticket, answer)| {
            if matches!(answer, Answer::Reply(_))
                && let Some(read) = self.undecided_reads.remove(ticket)
            {
                self.read_index.reads.push_at(self.applied, read);
                return false;
            }
            true
        });
    }
}
