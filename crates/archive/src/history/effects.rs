//! Finds the writes that changed a set of keys by replaying the log.
//!
//! The state machine already reports every changed key for client-side caching, so this works for
//! all commands.

use std::{collections::BTreeSet, mem, slice, sync::Arc};

use bytes::Bytes;
use parking_lot::Mutex;
use pontoon_kv::{
    Command, Database, Entry, Index, Machine, Message, Observer, Proposal, ReadContext, Reader, Reply, Store,
    StoreError, Touch, WriteBatch, glob, read,
};

use super::write::{Write, proposals};

/// Observes changes to the keys that match a pattern.
#[derive(Debug, Clone)]
pub(super) struct Effects {
    pattern: Bytes,
    /// The touches of the machine's latest batch.
    touches: Arc<Mutex<Vec<Touch>>>,
}

impl Effects {
    pub(super) fn watch<S: Store>(pattern: &str, machine: &mut Machine<S>) -> Effects {
        let effects = Effects { pattern: pattern.to_owned().into(), touches: Arc::default() };
        machine.set_observer(Box::new(effects.clone()));
        effects
    }

    /// Applies an entry. Returns those of its writes that have changed a watched key.
    pub(super) fn apply<S: Store>(
        &self,
        machine: &mut Machine<S>,
        entry: &Entry,
    ) -> Result<Vec<Write>, StoreError> {
        let before = machine.view();
        let context = machine.read_context();
        machine.apply_for(None, slice::from_ref(entry))?;
        let touches = mem::take(&mut *self.touches.lock());
        let is_written = touches
            .iter()
            .any(|touch| matches!(touch, Touch::Write(key) if glob::matches(&self.pattern, key)));
        let mut writes = Vec::new();
        for touches in touches.chunk_by(|_, next| !matches!(next, Touch::Request(_))) {
            let mut changed = BTreeSet::new();
            let mut expiries = Vec::new();
            let mut is_flushed = false;
            for touch in touches {
                match touch {
                    Touch::Write(key) if glob::matches(&self.pattern, key) => {
                        changed.insert(key);
                    }
                    Touch::Expiry(key) if glob::matches(&self.pattern, key) => {
                        expiries.push(Write::Expiry(key.clone()));
                    }
                    // If one entry both writes and flushes a key, comparing states wouldn't reveal
                    // the flush.
                    Touch::All => is_flushed = is_written,
                    _ => {}
                }
            }
            // An entry with too many touches reports a single `Touch::All` instead.
            is_flushed |= touches[0] == Touch::All;
            if !is_flushed && touches.contains(&Touch::All) {
                let old = self.keys(&before, &context)?;
                is_flushed = old.is_none() || old != self.keys(machine.store(), &machine.read_context())?;
            }
            if is_flushed || !changed.is_empty() {
                match request(entry, &touches[0]) {
                    Some(request) => writes.extend(culprits(&request, &changed, is_flushed)),
                    None => writes.extend(Write::all_of(entry)),
                }
            }
            writes.extend(expiries);
        }
        Ok(writes)
    }

    /// Returns the matching keys per database, or `None` if there are too many to list.
    fn keys(&self, state: &dyn Reader, context: &ReadContext) -> Result<Option<Vec<Vec<Reply>>>, StoreError> {
        let of = |database| {
            let command =
                Command::parse(database, &["KEYS".into(), self.pattern.clone()]).expect("it's a command");
            Ok(match read(state, &command, context)? {
                Ok(Reply::Array(keys)) => Some(keys),
                _ => None,
            })
        };
        Database::all().map(of).collect()
    }
}

/// The request that a [`Touch::Request`] stands for.
fn request(entry: &Entry, touch: &Touch) -> Option<Command> {
    proposals(entry).into_iter().find_map(|proposal| match proposal {
        Proposal::Server { command, .. } if Touch::Request(command.fingerprint()) == *touch => Some(command),
        _ => None,
    })
}

/// The commands of a request that may have changed these keys, or flushed some.
fn culprits(request: &Command, changed: &BTreeSet<&Bytes>, is_flushed: bool) -> Vec<Write> {
    if request.is_eviction() {
        return vec![Write::Eviction(request.database(), changed.iter().copied().cloned().collect())];
    }
    let parts = || request.parts().iter().filter(|part| !part.is_read());
    let named: BTreeSet<&Bytes> = parts().flat_map(Command::keys).collect();
    let unnamed: Vec<Bytes> = changed.difference(&named).copied().cloned().collect();
    let write = |part: &Command| {
        let reaches_others = part.touches_any_key() || !request.touches_any_key();
        if reaches_others && (is_flushed || !unnamed.is_empty()) {
            return Some(Write::Command(part.clone(), unnamed.clone()));
        }
        part.keys().any(|key| changed.contains(key)).then(|| Write::Command(part.clone(), Vec::new()))
    };
    parts().filter_map(write).collect()
}

impl Observer for Effects {
    fn on_entries(&self, _: Index, _: &WriteBatch, _: Vec<Message>) {}

    fn wants_touches(&self) -> bool {
        true
    }

    fn on_touches(&self, touches: Vec<Touch>) {
        *self.touches.lock() = touches;
    }

    fn on_snapshot(&self) {}
}
