//! Prints what `pontoon undo` has selected, and what became of each key.

use pontoon_archive_rules::time;
use pontoon_cli_support::terminal::{
    failure::Failure,
    output::{print_line, write_result},
};

use super::{
    ledger::{Cursor, Ledger},
    record::{Image, Outcome, Record},
    rules::Reason,
    summary::{Action, Summary},
    tracker::Tracker,
};
use crate::args::UndoArgs;

/// The numbers of keys that need attention.
pub(super) struct Totals {
    conflicts: u64,
    handed_out: u64,
    skipped: u64,
    restored: u64,
    pub(super) failed: u64,
}

/// Prints absolute times, because a relative `--since` would select other writes in the next run.
pub(super) fn selection(tracker: &Tracker, since_ms: u64, until_ms: Option<u64>) {
    let until = until_ms.map(|until_ms| format!(" --until {}", time(until_ms))).unwrap_or_default();
    print_line(format_args!("writes selected with --since {}{until}: {}", time(since_ms), tracker.selected));
    for (writer, count) in &tracker.writers {
        let name = if writer.user.is_some() { writer.to_string() } else { "  by an unknown user".into() };
        print_line(format_args!("{count:>8}{name}"));
    }
    let others = tracker.selected - tracker.writers.values().sum::<u64>();
    if others > 0 {
        print_line(format_args!("{others:>8}  by others"));
    }
}

/// Prints the summary, and then every key in a dry run, or else those that need attention.
pub(super) fn keys(ledger: &mut Ledger, args: &UndoArgs) -> Result<Totals, Failure> {
    let mut summary = Summary::default();
    let mut has_lines = false;
    let mut cursor = Cursor::all();
    while let Some(page) = ledger.page(&mut cursor)? {
        for record in &page.records {
            let (action, remark) = describe(record, args);
            summary.add(action, record.database, &record.key);
            has_lines |= is_listed(action, &remark, args);
        }
    }
    write_result(&[b"\n", summary.text().as_bytes(), b"\n"])?;
    if has_lines {
        list(ledger, args)?;
    }
    Ok(conclude(&summary, args))
}

fn list(ledger: &mut Ledger, args: &UndoArgs) -> Result<(), Failure> {
    let mut cursor = Cursor::all();
    while let Some(page) = ledger.page(&mut cursor)? {
        let mut lines = String::new();
        for record @ Record { database, key, .. } in &page.records {
            let (action, remark) = describe(record, args);
            if is_listed(action, &remark, args) {
                let line =
                    format!("{:8}  db {database}  \"{}\"  {remark}", action.word(), key.escape_ascii());
                lines.extend([line.trim_end(), "\n"]);
            }
        }
        write_result(&[lines.as_bytes()])?;
    }
    write_result(&[b"\n"])
}

/// Prints the totals. They repeat the number of revived keys, because a long list hides the summary.
fn conclude(summary: &Summary, args: &UndoArgs) -> Totals {
    let total = |action| summary.total(action);
    let revived = total(Action::Revive);
    let totals = Totals {
        conflicts: total(Action::Conflict),
        handed_out: total(Action::Consumed) + total(Action::Counter),
        skipped: total(Action::Skip),
        restored: revived + total(Action::Restore),
        failed: total(Action::Failed),
    };
    let [restore, delete] = if args.apply { ["restored", "deleted"] } else { ["to restore", "to delete"] };
    print_line(format_args!(
        "keys {restore}: {}, {delete}: {}, expired: {}, already as before: {}, conflicts: {}, handed out: {}, \
         skipped: {}, failed: {}",
        totals.restored,
        total(Action::Delete),
        total(Action::Expired),
        total(Action::Unneeded),
        totals.conflicts,
        totals.handed_out,
        totals.skipped,
        totals.failed
    ));
    if revived > 0 {
        let (verb, advice) = match args.apply {
            true => ("came", "delete them again"),
            false => ("would come", "exclude them with --skip"),
        };
        print_line(format_args!(
            "Deleted keys that {verb} back to life: {revived}. If some were deleted on purpose, as by a logout, \
             {advice}."
        ));
    }
    totals
}

fn is_listed(action: Action, remark: &str, args: &UndoArgs) -> bool {
    action != Action::Unneeded && (!args.apply || !remark.is_empty())
}

/// Returns what becomes of a key, and the reason if it needs attention.
fn describe(record: &Record, args: &UndoArgs) -> (Action, String) {
    match (&record.outcome, record.reason(args)) {
        (Outcome::Open, _) if record.undone_at.is_some() => (Action::Unneeded, String::new()),
        (Outcome::Open | Outcome::Conflict(_), Some(reason)) => match reason {
            Reason::Skipped => (Action::Skip, String::new()),
            Reason::Consumed(_) | Reason::Counter(_) if record.image == Image::Missing && record.is_gone => {
                (Action::Unneeded, String::new())
            }
            Reason::Conflict(text) => (Action::Conflict, text.into()),
            Reason::Consumed(text) => (Action::Consumed, text.into()),
            Reason::Counter(text) => (Action::Counter, text.into()),
        },
        (Outcome::Open, None) => {
            let remark = "it, or a key changed with it, may have changed after the end of the archive";
            (Action::Conflict, remark.into())
        }
        (Outcome::Conflict(reason), None) => (Action::Conflict, reason.clone()),
        (Outcome::Failed(reason), _) => (Action::Failed, reason.clone()),
        (Outcome::Unneeded, _) => (Action::Unneeded, String::new()),
        (Outcome::Expired, _) => (Action::Expired, "its old TTL has passed".into()),
        (Outcome::Deleted, _) => (Action::Delete, overridden(record, args)),
        (Outcome::Restored, _) if record.is_gone => (Action::Revive, overridden(record, args)),
        (Outcome::Restored, _) => (Action::Restore, overridden(record, args)),
    }
}

/// Says which rule a flag has overridden for a key, if any.
fn overridden(record: &Record, args: &UndoArgs) -> String {
    match (&record.conflict, record.repeat()) {
        (Some(conflict), _) if args.force => format!("forced: {conflict}"),
        (_, Some(repeat)) if args.force || args.allow_repeats => format!("allowed: {repeat}"),
        _ => String::new(),
    }
}

impl Totals {
    /// Says what to do about the keys that the rules have left alone, if there are any.
    pub(super) fn advice(&self, args: &UndoArgs) -> Option<String> {
        let advice = match (self.conflicts, self.handed_out) {
            (0, 0) => return None,
            _ if args.force && self.skipped > 0 => {
                "some keys are left alone, because data may have moved between them and a skipped key: skip \
                 all of those keys or none"
            }
            (_, 0) => {
                "conflicting keys are left alone: repair them by hand, or use --force, which discards their \
                 later writes and may repeat jobs and ids"
            }
            _ => {
                "some keys are left alone: repair them by hand, or use --allow-repeats if jobs may run twice \
                 and ids may repeat. --force also discards the later writes to conflicting keys"
            }
        };
        let warning = ". Until then, they may not match the restored keys: a counter that has started over, \
            for example, issues the ids of restored records again";
        Some([advice, if self.restored > 0 { warning } else { "" }].concat())
    }
}
