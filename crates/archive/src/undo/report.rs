//! Prints what `pontoon undo` has selected, and what became of each key.

use pontoon_archive_rules::time;
use pontoon_cli_support::terminal::{
    failure::Failure,
    output::{print_line, write_result},
};

use super::{
    ledger::{Cursor, Ledger},
    record::{Outcome, Record},
    tracker::Tracker,
};
use crate::args::UndoArgs;

/// The number of keys with each outcome.
#[derive(Default)]
pub(super) struct Totals {
    restored: u64,
    deleted: u64,
    expired: u64,
    unneeded: u64,
    pub(super) conflicts: u64,
    pub(super) failed: u64,
}

/// Prints absolute times, because a relative `--since` would select other writes in the next run.
pub(super) fn selection(tracker: &Tracker, since_ms: u64, until_ms: u64) {
    print_line(format_args!(
        "writes selected with --since {} --until {}: {}",
        time(since_ms),
        time(until_ms),
        tracker.selected
    ));
    for (writer, count) in &tracker.writers {
        let name = if writer.user.is_some() { writer.to_string() } else { "  by an unknown user".into() };
        print_line(format_args!("{count:>8}{name}"));
    }
    let others = tracker.selected - tracker.writers.values().sum::<u64>();
    if others > 0 {
        print_line(format_args!("{others:>8}  by others"));
    }
}

/// Lists every key in a dry run, and otherwise only those that need attention.
pub(super) fn keys(ledger: &mut Ledger, args: &UndoArgs) -> Result<Totals, Failure> {
    let mut totals = Totals::default();
    let mut cursor = Cursor::all();
    while let Some(page) = ledger.page(&mut cursor)? {
        let mut lines = String::new();
        for record in &page.records {
            if let Some((word, remark)) = totals.count(record, args) {
                let Record { database, key, .. } = record;
                let line = format!("{word:8}  db {database}  \"{}\"  {remark}", key.escape_ascii());
                lines.extend([line.trim_end(), "\n"]);
            }
        }
        write_result(&[lines.as_bytes()])?;
    }
    let Totals { restored, deleted, expired, unneeded, conflicts, failed } = totals;
    let [restore, delete] = if args.apply { ["restored", "deleted"] } else { ["to restore", "to delete"] };
    print_line(format_args!(
        "keys {restore}: {restored}, {delete}: {deleted}, expired: {expired}, already as before: {unneeded}, \
         conflicts: {conflicts}, failed: {failed}"
    ));
    Ok(totals)
}

impl Totals {
    /// Counts a key. If it's to be listed, returns the first and the last part of its line.
    fn count(&mut self, record: &Record, args: &UndoArgs) -> Option<(&'static str, String)> {
        let (total, word, remark) = match (&record.outcome, &record.conflict) {
            (Outcome::Open, _) if record.undone_at.is_some() => (&mut self.unneeded, "", String::new()),
            (Outcome::Open, None) => {
                let remark = "it, or a key changed with it, may have changed after the end of the archive";
                (&mut self.conflicts, "conflict", remark.into())
            }
            (Outcome::Open, Some(reason)) | (Outcome::Conflict(reason), _) => {
                (&mut self.conflicts, "conflict", reason.clone())
            }
            (Outcome::Failed(reason), _) => (&mut self.failed, "failed", reason.clone()),
            (Outcome::Unneeded, _) => (&mut self.unneeded, "", String::new()),
            (Outcome::Expired, _) => (&mut self.expired, "expired", "its old TTL has passed".into()),
            // The log has shown a write between the last check and the swap.
            (Outcome::Restored, Some(reason)) if args.apply && !args.force && record.undone_at.is_some() => {
                (&mut self.failed, "failed", format!("it was revived, although it had just been {reason}"))
            }
            (outcome, conflict) => {
                let forced =
                    conflict.as_ref().filter(|_| args.force).map(|reason| format!("forced: {reason}"));
                match outcome {
                    Outcome::Deleted => (&mut self.deleted, "delete", forced.unwrap_or_default()),
                    _ => (&mut self.restored, "restore", forced.unwrap_or_default()),
                }
            }
        };
        *total += 1;
        (!remark.is_empty() || !args.apply && !word.is_empty()).then_some((word, remark))
    }
}
