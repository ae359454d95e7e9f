//! Sums up what one request has done to each key, and finds the keys that can't be told apart.

use std::collections::BTreeMap;

use bytes::Bytes;
use pontoon_cli_support::terminal::failure::Failure;
use pontoon_kv::{
    Database, Reply, ValueType,
    trace::{
        Effect::{self, *},
        KeyChange, Past,
    },
};

use super::record::Turn;
use crate::{args::UndoArgs, history::writer::read_past};

/// What one request has done to a key that it has changed.
#[derive(Default, Clone, Copy)]
pub(super) struct Usage {
    /// One bit for each [`Effect`].
    effects: u32,
    /// How often it has raised a number by one.
    pub(super) increments: i64,
    /// See [`Record::is_tied`](super::record::Record::is_tied).
    pub(super) is_tied: bool,
    /// Whether it may have stored a job that an earlier request has taken from a queue.
    pub(super) may_hold_job: bool,
}

pub(super) type UsedKey<'a> = (Database, &'a Bytes, Usage);

impl Usage {
    pub(super) fn has_any(self, effects: &[Effect]) -> bool {
        effects.iter().any(|effect| self.effects & (1 << *effect as u32) != 0)
    }

    /// Whether the contents have changed in any other way than by [increments](Self::increments).
    pub(super) fn is_rewritten(self) -> bool {
        self.has_any(&[Write, Push, Removal, Deletion, Consumption])
    }

    /// Whether the key was only flushed, which gives it no effect of its own.
    pub(super) fn is_flush(self) -> bool {
        self.effects == 0
    }

    pub(super) fn is_blind_deletion(self) -> bool {
        self.effects == 1 << Deletion as u32
    }

    /// Whether the key may have received data.
    fn has_gained(self) -> bool {
        self.has_any(&[Write, Push, Consumption])
    }
}

/// Sums up a request's effects for each key that it has changed.
pub(super) fn of_changes(changes: &[KeyChange]) -> impl Iterator<Item = UsedKey<'_>> {
    let mut usages: BTreeMap<_, Usage> = BTreeMap::new();
    for KeyChange { database, key, effect } in changes.iter().filter(|change| change.effect.is_write()) {
        let usage = usages.entry((*database, key)).or_default();
        usage.effects |= 1 << *effect as u32;
        usage.increments += i64::from(*effect == Increment);
    }
    usages.into_iter().map(|((database, key), usage)| (database, key, usage))
}

/// Ties the keys between which a request may have moved data. A key that has lost some counts as
/// such whenever another has gained some, unless a blind removal only meets overwritten strings.
pub(super) fn tie(
    keys: &mut [UsedKey],
    has_swapped: bool,
    past: &Past,
    args: &UndoArgs,
) -> Result<(), Failure> {
    let has_blind_loss = !has_swapped && keys.iter().any(|(.., usage)| usage.has_any(&[Removal, Deletion]));
    let gainers = keys.iter().filter(|(.., usage)| usage.has_gained()).count();
    let mut has_grown = Vec::new();
    for (database, key, usage) in keys.iter() {
        has_grown.push(has_blind_loss && usage.has_gained() && !is_string(past, *database, key)?);
    }
    let growers = has_grown.iter().filter(|has_grown| **has_grown).count();
    let has_partners = keys.len() > 1;
    for ((_, key, usage), has_grown) in keys.iter_mut().zip(has_grown) {
        let may_have_moved = usage.has_any(&[Departure, Arrival])
            || usage.has_any(&[Consumption]) && gainers > 1
            || usage.has_any(&[Removal, Deletion]) && growers > usize::from(has_grown);
        // A balance or a record with a version is no mere counter, even if it's raised by one.
        let is_data = usage.has_any(&[Write, Push, Removal]) && (has_partners || usage.increments > 0);
        // A swapped key keeps its name, so `--skip` leaves both of its copies alone.
        usage.is_tied |= may_have_moved || (has_swapped || is_data) && !args.skips(key);
    }
    Ok(())
}

/// Returns when the key's state before a request is to be restored.
pub(super) fn turn(past: &Past, database: Database, key: &Bytes) -> Result<Turn, Failure> {
    let found = read_past(past, database, &["TYPE".into(), key.clone()])?;
    let is = |one: ValueType| found == Reply::Status(one.name().into());
    Ok(if is(ValueType::List) {
        Turn::Lists
    } else if [ValueType::Set, ValueType::SortedSet, ValueType::Stream].into_iter().any(is) {
        Turn::OtherQueues
    } else {
        Turn::Data
    })
}

/// Whether a request may have taken a job from a queue.
pub(super) fn has_taken_job(keys: &[UsedKey], past: &Past) -> Result<bool, Failure> {
    for (database, key, usage) in keys {
        if usage.has_any(&[Consumption]) && turn(past, *database, key)? != Turn::Data {
            return Ok(true);
        }
    }
    Ok(false)
}

fn is_string(past: &Past, database: Database, key: &Bytes) -> Result<bool, Failure> {
    let found = read_past(past, database, &["TYPE".into(), key.clone()])?;
    Ok(found == Reply::Status(ValueType::String.name().into()))
}
