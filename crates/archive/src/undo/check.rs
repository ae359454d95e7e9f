//! Checks the restores against the log, and takes back those of a group that must not stay restored.
//!
//! No condition can see a write that has changed nothing, such as the deletion of a missing key, and
//! a group may need several swaps, of which only some succeed. The tracker finds both in the log,
//! along with the values that the swaps have replaced. Those values go into a second ledger, which
//! is restored like the first.

use pontoon_cli_support::terminal::failure::Failure;
use pontoon_kv::GroupId;

use super::{
    cluster::Cluster,
    ledger::{Cursor, Ledger},
    record::{Image, Outcome, Record},
    round::{ROUNDS_MAX, Round, Task},
    tracker::Tracker,
};
use crate::args::UndoArgs;

/// A group whose restore is wrong.
pub(super) struct Wrong {
    group: u64,
    /// The outcome of the keys that have no reason of their own to be left alone.
    cause: Outcome,
    /// Whether a key has a [fault](Record::fault). Otherwise, the group is restored only in part.
    has_fault: bool,
}

/// What is known about the group that a search is reading.
#[derive(Default)]
struct Findings {
    group: u64,
    fault: Option<Outcome>,
    /// Set if a key was left alone.
    holdout: Option<Outcome>,
    has_own_restore: bool,
}

/// Returns the groups that an undo has left in a wrong state.
pub(super) fn find(ledger: &mut Ledger) -> Result<Vec<Wrong>, Failure> {
    let mut wrong = Vec::new();
    let mut findings = Findings::default();
    let mut cursor = Cursor::all();
    while let Some(page) = ledger.page(&mut cursor)? {
        for record in &page.records {
            if record.group != findings.group {
                wrong.extend(findings.conclude());
                findings = Findings { group: record.group, ..Findings::default() };
            }
            findings.add(record);
        }
    }
    wrong.extend(findings.conclude());
    Ok(wrong)
}

/// Takes back the restore of each group whose keys are all unchanged since, and replays the log
/// until it shows the result.
pub(super) fn take_back(
    args: &UndoArgs,
    cluster: &mut Cluster,
    tracker: &mut Tracker,
    wrong: &[Wrong],
    group: GroupId,
) -> Result<(), Failure> {
    if wrong.is_empty() || !args.apply {
        return Ok(());
    }
    for _ in 0..ROUNDS_MAX {
        let mut inverse = Ledger::create(group)?;
        wrong.iter().try_for_each(|wrong| wrong.invert(&mut tracker.ledger, &mut inverse))?;
        let has_open = Round::new(args, cluster, Task::TakeBack(&mut inverse)).run()?;
        cluster.discard_staged(&mut inverse)?;
        cluster.catch_up(tracker)?;
        cluster.check(args)?;
        if !has_open {
            break;
        }
    }
    Ok(())
}

/// Corrects the outcomes in the wrong groups. A key that is still restored counts as failed.
pub(super) fn conclude(args: &UndoArgs, ledger: &mut Ledger, wrong: &[Wrong]) -> Result<(), Failure> {
    let advice = match args.apply {
        true => "that can't be taken back, because the group has changed since or a write was refused",
        false => "--apply takes that back, unless the group has changed since",
    };
    for wrong in wrong {
        let mut cursor = Cursor::group(wrong.group);
        while let Some(page) = ledger.page(&mut cursor)? {
            for mut record in page.records {
                record.outcome = match (&record.fault, &record.outcome) {
                    (Some(fault), _) if record.undone_at.is_some() => {
                        Outcome::Failed(format!("{fault}; {advice}"))
                    }
                    (Some(fault), _) => Outcome::Failed(fault.clone()),
                    _ if wrong.includes(&record) => Outcome::Failed(format!(
                        "it's restored, although it was {}; {advice}",
                        wrong.reason()
                    )),
                    _ if record.undone_at.is_some() => continue,
                    (_, Outcome::Unneeded | Outcome::Conflict(_) | Outcome::Failed(_)) => continue,
                    _ => wrong.cause.clone(),
                };
                ledger.update(&record)?;
            }
        }
    }
    Ok(())
}

impl Findings {
    fn add(&mut self, record: &Record) {
        if record.fault.is_some() {
            self.fault.get_or_insert_with(|| Outcome::Conflict(record.as_partner()));
        }
        self.has_own_restore |= record.is_restored_by_this_run();
        if record.undone_at.is_none() && self.holdout.is_none() {
            self.holdout = match record.outcome {
                Outcome::Open | Outcome::Conflict(_) => Some(Outcome::Conflict(record.as_partner())),
                Outcome::Failed(_) => Some(Outcome::Failed(record.as_partner())),
                Outcome::Restored | Outcome::Deleted | Outcome::Expired | Outcome::Unneeded => None,
            };
        }
    }

    fn conclude(self) -> Option<Wrong> {
        let has_fault = self.fault.is_some();
        // An earlier run may have had other filters, by which its part was a whole group.
        let cause = self.fault.or(self.holdout.filter(|_| self.has_own_restore))?;
        Some(Wrong { group: self.group, cause, has_fault })
    }
}

impl Wrong {
    /// Whether a key of the group has yet to be taken back.
    fn includes(&self, record: &Record) -> bool {
        self.has_fault && record.undone_at.is_some() || record.is_restored_by_this_run()
    }

    fn reason(&self) -> &str {
        let (Outcome::Conflict(reason) | Outcome::Failed(reason)) = &self.cause else {
            unreachable!("a cause leaves keys alone")
        };
        reason
    }

    /// Adds a record to `inverse` for each key that has yet to be taken back.
    fn invert(&self, ledger: &mut Ledger, inverse: &mut Ledger) -> Result<(), Failure> {
        let mut cursor = Cursor::group(self.group);
        while let Some(page) = ledger.page(&mut cursor)? {
            for record in page.records.into_iter().filter(|record| self.includes(record)) {
                let undone_at = record.undone_at.expect("the key is restored");
                let (image, expiry_ms) = record.replaced.expect("the tracker saves what may be taken back");
                if let Image::Dump(id) | Image::Pages(id, _) = image {
                    let mut number = 0;
                    while let Some(words) = ledger.command(id, number)? {
                        inverse.put_command(id, number, words)?;
                        number += 1;
                    }
                }
                let conflict = (record.written_at >= undone_at).then(|| "changed since its restore".into());
                let new = Record::new(record.database, record.key, self.group, undone_at, (image, expiry_ms));
                inverse.insert(&Record { conflict, ..new }, None)?;
            }
        }
        Ok(())
    }
}
