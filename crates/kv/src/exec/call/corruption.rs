//! Turns corruption inside a value into an error reply that names the key.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::{Call, State};
use crate::{
    CommandError, Corruption, Database, Failure, StoreError, data::record::Head, exec::spec::RUNS_SCRIPT,
};

impl Call<'_, '_> {
    /// Fails if the head record of a key is corrupt.
    pub(super) fn check_head(&self, database: Database, key: &[u8], head: &Head) -> Result<(), Failure> {
        if !head.is_corrupt {
            return Ok(());
        }
        let corruption = Corruption::of_key(database, key, Some(head), Head::CORRUPT.to_owned());
        Err(self.report(corruption)?.into())
    }

    /// Whether the command reads only key values, so that any corruption can be blamed on a key.
    /// Scripts and keyless commands also read system records. A script's commands are separate
    /// calls.
    pub(super) fn uses_only_values(&self) -> bool {
        !self.spec().has(RUNS_SCRIPT) && self.spec().named_keys(self.args()).next().is_some()
    }

    /// Finds the key whose value has made the command fail. Returns the error for the client, and
    /// the steps that the search took.
    ///
    /// Pages don't know their key, and remembering each key that a command looks up would slow
    /// down all commands. So if there are several keys, this function verifies their values.
    pub(super) fn blame(&self, reason: String) -> Result<(CommandError, u64), StoreError> {
        let database = self.database();
        let reader = self.reader();
        let keys: BTreeSet<&Bytes> = self.spec().named_keys(self.args()).collect();
        let is_sole = keys.len() == 1 && !self.command.touches_any_key();
        let mut steps = 0;
        for key in keys {
            let head = Head::load(reader, database, key)?;
            if is_sole {
                return Ok((self.report(Corruption::of_key(database, key, head.as_ref(), reason))?, 1));
            }
            let Some(head) = head.filter(|head| matches!(self.exists(database, head), Ok(true))) else {
                steps += 1;
                continue;
            };
            let cost = 1 + head.chunks().map_or(0, |(_, numbers)| numbers.len() as u64);
            if steps + cost > self.steps_left() {
                continue;
            }
            steps += cost;
            match head.verify(reader) {
                Err(StoreError::Corrupt(reason)) => {
                    return Ok((self.report(Corruption::of_key(database, key, Some(&head), reason))?, steps));
                }
                result => result?,
            }
        }
        Ok((self.report(Corruption::of_unknown_key(database, reason))?, steps))
    }

    fn report(&self, corruption: Corruption) -> Result<CommandError, StoreError> {
        if let State::Record(..) = self.state {
            // There's no reader to report to, so the read is repeated on a view.
            return Err(StoreError::Abandoned);
        }
        let error = corruption.to_error();
        self.reader().on_corruption(corruption);
        Ok(error)
    }
}
