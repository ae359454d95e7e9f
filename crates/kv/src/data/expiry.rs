//! Removal of expired keys.
//!
//! Every command checks the deadline in a key's head record, so an expired key is gone at once. The
//! reaper frees its memory later. It finds the key by an *expiry record*, at most 1/64 of the key's
//! lifetime after the deadline.
//!
//! An expiry record contains a *wake time*: the deadline, rounded up. So a key that is set again
//! and again with the same lifetime has about a hundred expiry records, not one for each `SET`.

use bytes::Bytes;

use super::{overlay::Overlay, record::Head};
use crate::{
    Reader, StoreError,
    mutants::{Mutant, planted},
    store::layout::{damaged, database_of, expiry_key, parse_expiry_key, user_key},
};

/// Cost of removing an expired key, compared with freeing one chunk. The key's head record has to
/// be read, often from the disk, while writes wait.
const RECORDS_PER_KEY: u64 = 8;

/// Time at which the reaper looks at a key that expires at `deadline_ms`.
pub(crate) fn wake_ms(now_ms: u64, deadline_ms: u64) -> u64 {
    let precision = (deadline_ms.saturating_sub(now_ms) / 64).max(1);
    let rounded = deadline_ms.checked_next_multiple_of(1 << precision.ilog2());
    rounded.unwrap_or(u64::MAX)
}

/// Progress of the reaper through the expiry records.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Expiry {
    /// Lower bound of the store keys of all expiry records.
    next: Bytes,
}

impl Expiry {
    pub(crate) fn load(reader: &dyn Reader) -> Result<Expiry, StoreError> {
        Ok(Expiry { next: first_from(reader, 0)? })
    }

    /// Earliest time at which an expiry record may wake the reaper. `u64::MAX`: there is no expiry
    /// record.
    pub(crate) fn next_ms(&self) -> u64 {
        parse_expiry_key(&self.next).map_or(u64::MAX, |(wake, _)| wake)
    }

    /// Removes expired keys, and returns their number. Stops after about as much work as
    /// freeing `records_max` chunks. This limit grows by one key for each expiry record that was
    /// written since the last call, so that the reaper keeps up.
    pub(crate) fn reap(&mut self, state: &mut Overlay<'_>, records_max: u64) -> Result<u64, StoreError> {
        let (written, earliest_ms) = state.take_deadlines();
        if earliest_ms <= self.next_ms() {
            self.next = start_of(earliest_ms);
        }
        let now = state.now;
        if self.next_ms() > now.0 {
            return Ok(0);
        }
        let mut removed = 0;
        let left = (records_max / RECORDS_PER_KEY + written).max(1) as usize;
        let mut due: Vec<Bytes> = Vec::new();
        state.scan(&self.next, &start_of(now.0 + 1), &mut |key, _| {
            due.push(key);
            due.len() < left
        })?;
        for key in &due {
            let (_, head_key) =
                parse_expiry_key(key).ok_or_else(|| damaged("an expiry record", "its key is too short"))?;
            if let Some(record) = state.get(&head_key)? {
                let (head, tail) = Head::of_scan(&head_key, record);
                let is_over = head.deadline.is_some_and(|deadline| deadline <= now);
                if is_over || planted(Mutant::ReaperIgnoresDeadline) {
                    let (database, key) = (database_of(&head_key), user_key(&head_key, &tail));
                    state.remove(head_key, &head);
                    // If the key's database was emptied, the key was already gone, and doesn't
                    // count as expired.
                    if head.revision >= state.databases[database].at {
                        state.notify(database, &key, "expired");
                        removed += 1;
                    }
                }
            }
            state.put(key.clone(), None);
        }
        self.next = match due.pop() {
            // Many keys can have the same wake time. Start the next search at the last removed
            // record. From an earlier record, the store would have to step over all removed ones.
            Some(last) if due.len() + 1 == left => last,
            _ => first_from(&*state, now.0 + 1)?,
        };
        Ok(removed)
    }
}

/// Lower bound of the store keys of expiry records with this wake time.
fn start_of(wake_ms: u64) -> Bytes {
    expiry_key(wake_ms, &[0])
}

/// Returns the store key of the first expiry record with this wake time or a later one.
fn first_from(reader: &dyn Reader, wake_ms: u64) -> Result<Bytes, StoreError> {
    let mut first = start_of(u64::MAX);
    reader.scan(&start_of(wake_ms), &first.clone(), &mut |key, _| {
        first = key;
        false
    })?;
    Ok(first)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_wakes_the_reaper_soon_after_its_deadline() {
        let now = 1_700_000_000_123;
        for lifetime in [1, 63, 64, 1_000, 60_000, 3_600_000, 1 << 40] {
            let late = wake_ms(now, now + lifetime) - (now + lifetime);
            assert!(late <= lifetime / 64, "{late} ms late after {lifetime}");
        }
        assert_eq!(wake_ms(now, u64::MAX), u64::MAX);
        assert_eq!(wake_ms(now, now - 5), now - 5);
    }
}
