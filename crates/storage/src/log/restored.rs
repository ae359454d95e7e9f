//! Recovery of each group's log at startup.

use std::collections::VecDeque;

use pontoon_kv::{Entry, GroupId, Index, Term};
use pontoon_replica::HardState;
use raft_engine::{Command, internals::LogQueue};

use super::{
    Log, ReadError,
    record::{self, END_KEY, HARD_STATE_KEY, MARK_GROUP, POSITION_KEY},
    writer::Group,
};

/// Approximate size of the entries that [`Log::restore`] reads at once.
const READ_BYTES: u64 = 16 << 20;

/// The contents of a group's log at startup.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RestoredLog {
    /// The last persisted term, vote and commit index.
    pub hard_state: HardState,
    /// The position just before the first entry, or `(0, 0)` if the log has never been trimmed.
    pub trimmed: (Index, Term),
    /// All entries after `trimmed`, without a gap.
    pub entries: Vec<Entry>,
    /// The total payload size of `entries`.
    pub bytes: u64,
}

impl RestoredLog {
    /// Whether nothing was ever stored for the group.
    pub fn is_blank(&self) -> bool {
        *self == RestoredLog::default()
    }

    /// Checks that the log is consistent with a state that is durable up to `applied`.
    ///
    /// # Errors
    ///
    /// Fails if the disk has lost data: entries after `applied` have been trimmed, the log is blank
    /// but the state isn't, or the hard state is older than the entries (so a vote may have been
    /// lost).
    pub fn check_continues(&self, group: GroupId, applied: Index) -> Result<(), ReadError> {
        let trimmed = self.trimmed.0;
        if trimmed > applied {
            let reason = format!(
                "it begins after entry {trimmed}, but the state ends at entry {applied}: entries are lost"
            );
            return Err(ReadError { group, reason });
        }
        if self.is_blank() && applied > Index(0) {
            let reason = format!("it is empty, but the state ends at entry {applied}: the log is lost");
            return Err(ReadError { group, reason });
        }
        let term = self.hard_state.term;
        if let Some(entry) = self.entries.last().filter(|entry| entry.term > term) {
            let reason = format!(
                "it ends in term {}, but its hard state is from term {term}: the last hard state is lost",
                entry.term
            );
            return Err(ReadError { group, reason });
        }
        Ok(())
    }

    /// Returns the entries that follow a state's position, or `None` if the log doesn't contain
    /// that position.
    pub fn entries_after(&self, (index, term): (Index, Term)) -> Option<&[Entry]> {
        let at = usize::try_from(index.0.checked_sub(self.trimmed.0.0)?).ok()?;
        let found = match at.checked_sub(1) {
            None => self.trimmed.1,
            Some(at) => self.entries.get(at)?.term,
        };
        (found == term).then(|| &self.entries[at..])
    }

    /// Position of the last entry, or `trimmed` if there are no entries.
    pub fn last(&self) -> (Index, Term) {
        self.entries.last().map_or(self.trimmed, |entry| (entry.index, entry.term))
    }
}

impl Log {
    /// Reads a group's log and checks it: entries follow each other without a gap, terms never
    /// decrease, and the commit index isn't beyond the end. The result is as large as the log.
    ///
    /// # Errors
    ///
    /// Returns an error if the entries can't be read, or fail a check.
    pub fn restore(&self, group: GroupId) -> Result<RestoredLog, ReadError> {
        self.restore_end(group, Index(0), u64::MAX)
    }

    /// Reads a group's log like [`Log::restore`], but keeps only the last `bytes_max` bytes,
    /// because a leader's log can be larger than memory. Entries after `applied` are always kept.
    ///
    /// # Errors
    ///
    /// Fails if an entry is unreadable or inconsistent.
    pub fn restore_end(
        &self,
        group: GroupId,
        applied: Index,
        bytes_max: u64,
    ) -> Result<RestoredLog, ReadError> {
        let Group { hard_state, mut trimmed, last } =
            self.writer().groups.get(&group).copied().unwrap_or_default();
        let corrupt = |reason: String| ReadError { group, reason };
        let mut entries = VecDeque::new();
        let mut bytes = 0;
        let mut term = trimmed.1;
        let mut next = after(trimmed.0);
        while next <= last {
            let more = self.read(group, next, after(last), READ_BYTES)?;
            if more.is_empty() {
                return Err(corrupt(format!(
                    "entry {next} is missing, although the log goes from {} to {last}",
                    trimmed.0
                )));
            }
            next = Index(next.0 + more.len() as u64);
            for entry in more {
                if entry.term < term {
                    return Err(corrupt(format!(
                        "entry {} has term {}, after term {term}",
                        entry.index, entry.term
                    )));
                }
                term = entry.term;
                bytes += entry.data.len() as u64;
                entries.push_back(entry);
            }
            while let Some(first) = entries.pop_front_if(|first| bytes > bytes_max && first.index <= applied)
            {
                trimmed = (first.index, first.term);
                bytes -= first.data.len() as u64;
            }
        }
        if hard_state.commit > last {
            let commit = hard_state.commit;
            return Err(corrupt(format!(
                "it ends at entry {last}, although entry {commit} was committed: the tail of the log is \
                 lost"
            )));
        }
        Ok(RestoredLog { hard_state, trimmed, entries: entries.into(), bytes })
    }

    /// Reads the records of all groups at startup, and removes trimmed entries that the engine has
    /// brought back.
    pub(super) fn recover_groups(&self) -> Result<(), String> {
        let engine = &self.inner.engine;
        let mut writer = self.writer();
        let first_file = |queue| engine.file_span(queue).0;
        writer.mark.first_append = first_file(LogQueue::Append);
        writer.mark.first_rewrite = first_file(LogQueue::Rewrite);
        writer.begin();
        for number in engine.raft_groups().into_iter().filter(|number| *number != MARK_GROUP.0) {
            let group = GroupId(number);
            let stored = self.recover_group(group)?;
            let first_needed = after(stored.trimmed.0);
            match engine.first_index(number) {
                Some(first) if first < first_needed.0 => {
                    writer.batch.add_command(number, Command::Compact { index: first_needed.0 });
                }
                Some(first) if first > first_needed.0 => {
                    return Err(format!(
                        "entry {first_needed} of group {group} is missing: the next is {first}"
                    ));
                }
                _ => {}
            }
            writer.groups.insert(group, stored);
        }
        self.inner.commit(&mut writer, true).map_err(|error| error.to_string())
    }

    fn recover_group(&self, group: GroupId) -> Result<Group, String> {
        let engine = &self.inner.engine;
        let corrupt = |record: &str| format!("the {record} of group {group} is corrupt");
        let hard_state = match engine.get(group.0, HARD_STATE_KEY) {
            Some(bytes) => {
                record::hard_state_from_bytes(group, &bytes).ok_or_else(|| corrupt("hard state"))?
            }
            None => HardState::default(),
        };
        let trimmed = match engine.get(group.0, POSITION_KEY) {
            Some(bytes) => record::position_from_bytes(group, &bytes).ok_or_else(|| corrupt("position"))?,
            None => (Index(0), Term(0)),
        };
        let end = match engine.get(group.0, END_KEY) {
            Some(bytes) => record::position_from_bytes(group, &bytes).ok_or_else(|| corrupt("end"))?.0,
            None => trimmed.0,
        };
        let last = engine.last_index(group.0).map_or(trimmed.0, |last| Index(last).min(end).max(trimmed.0));
        Ok(Group { hard_state, trimmed, last })
    }
}

fn after(index: Index) -> Index {
    Index(index.0 + 1)
}
