//! Finds the writes that changed a set of keys by replaying the log.

use std::collections::BTreeSet;

use bytes::Bytes;
use pontoon_cli_support::terminal::failure::Failure;
use pontoon_kv::{
    Command, Entry, Machine, Proposal, Store,
    trace::{Effect, KeyChange},
};

use super::{
    flushes::Flushes,
    write::{Action, Write},
};
use crate::{args::FilterArgs, history::writer::proposals, restore::not_applied};

/// Applies an entry. Returns those of its writes that have changed a selected key.
pub(super) fn apply<S: Store>(
    machine: &mut Machine<S>,
    entry: &Entry,
    filter: &FilterArgs,
    flushes: &mut Flushes,
) -> Result<Vec<Write>, Failure> {
    let (mut past, steps) = machine.apply_traced(entry).map_err(not_applied)?;
    let mut decoded = None;
    let mut writes = Vec::new();
    for step in steps {
        let mut changed = BTreeSet::new();
        let mut is_flushed = false;
        for KeyChange { database, key, effect } in &step.changes {
            match effect {
                // The request may have created the key just before its flush.
                Effect::Flush if !changed.is_empty() && filter.has_database(*database) => is_flushed = true,
                Effect::Flush => is_flushed = is_flushed || flushes.has_any(filter, *database, &past)?,
                _ if !filter.has_key(*database, key) => {}
                Effect::Expiry | Effect::FieldExpiry => {
                    writes.push(Write::anonymous(Action::Expiry(*database, key.clone())));
                }
                _ if effect.is_write() => _ = changed.insert(key),
                _ => {}
            }
        }
        if let Some(position) = step.position.filter(|_| is_flushed || !changed.is_empty())
            && let (Proposal::Server { command, .. }, sender) =
                &decoded.get_or_insert_with(|| proposals(entry))[position]
        {
            writes.extend(Write::of_request(command, sender, culprits(command, &changed, is_flushed)));
        }
        flushes.advance(filter, &step.changes);
        past.advance(step).map_err(not_applied)?;
    }
    Ok(writes)
}

/// The commands of a request that may have changed these keys, or flushed some.
fn culprits(request: &Command, changed: &BTreeSet<&Bytes>, is_flushed: bool) -> Vec<Action> {
    if request.is_eviction() {
        return vec![Action::Eviction(request.database(), changed.iter().copied().cloned().collect())];
    }
    let parts = || request.parts().iter().filter(|part| !part.is_read());
    let named: BTreeSet<&Bytes> = parts().flat_map(Command::keys).collect();
    let unnamed: Vec<Bytes> = changed.difference(&named).copied().cloned().collect();
    let action = |part: &Command| {
        let reaches_others = part.touches_any_key() || !request.touches_any_key();
        if reaches_others && (is_flushed || !unnamed.is_empty()) {
            return Some(Action::Command(part.clone(), unnamed.clone()));
        }
        part.keys().any(|key| changed.contains(key)).then(|| Action::Command(part.clone(), Vec::new()))
    };
    parts().filter_map(action).collect()
}
