//! Tells the [tracer](crate::data::tracer) what a command has done to each of its keys.
//!
//! Everything follows from the command's spec, and the default is the cautious one: a write command
//! counts for each key that it may write, whether or not it has changed it.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::Call;
use crate::{
    Command, Database, Reply,
    data::tracer::{Effect, Note, Tracer},
    exec::spec::{
        Access, CONSUMES, Categories, KeyFlags, Moves, NAMES_DATABASES, RETURNS_VALUES, RUNS_SCRIPT, Spec,
        WRITE,
    },
    redis::numbers::parse_integer,
};

impl Call<'_, '_> {
    /// Notes an effect that the command's spec doesn't imply.
    pub(crate) fn trace(&mut self, database: Database, key: &[u8], effect: Effect) {
        self.log().trace(database, key, effect);
    }
}

/// Classifies the notes from `first` on, which belong to a command that has just ended. `reply` is
/// `None` if it has failed. Any commands that it has called have classified their own notes.
#[cold]
#[inline(never)]
pub(super) fn end_command(tracer: &mut Tracer, first: usize, command: &Command, reply: Option<&Reply>) {
    tracer.has_executed = true;
    let spec = command.spec();
    // A script's keys are only those that it may use, and each of its commands speaks for itself.
    let Some(reply) = reply.filter(|_| !spec.has(RUNS_SCRIPT)) else { return };
    let heads = tracer.notes.extract_if(first.., |(.., note)| matches!(note, Note::Head { .. }));
    // The last note of each key decides whether it's gone.
    let mut changed = BTreeMap::new();
    for (database, key, note) in heads {
        changed.insert((database, key), note == Note::Head { is_removed: true });
    }
    // An empty `XREADGROUP` changes its keys too, but only to record its consumer's visit.
    if is_pop(spec) && matches!(reply, Reply::NullArray) {
        return;
    }
    let own = command.database();
    let is_exempt = matches!(reply, Reply::Error(_))
        || is_pop(spec)
        || changed.is_empty() && spec.is_conditional.is_some_and(|holds| holds(command.args()));
    let [of_first, of_others] = spec.key_flags(command.args());
    for (at, key) in spec.named_keys(command.args()).enumerate() {
        let flags = if at == 0 { of_first } else { of_others };
        if let Some(note) = access(spec, flags) {
            tracer.add(own, key, note);
        }
        if !spec.has(WRITE) || !flags.permissions().contains(Access::WRITE) || is_exempt {
            continue;
        }
        for database in databases(command, at).filter(|one| !changed.contains_key(&(*one, key.clone()))) {
            // `ZREM` and the like name an element, which their senders want gone in any case.
            let is_trim = shrinks_queue(spec, flags) && !spec.has(CONSUMES);
            tracer.add(
                database,
                key,
                if is_trim { Note::EmptyTrim } else { Note::Effect(Effect::Unchanged) },
            );
        }
    }
    let source = spec.named_keys(command.args()).next().filter(|_| matches!(spec.effect, Moves(_)));
    for ((database, key), is_removed) in changed {
        if source == Some(&key) {
            tracer.add(database, &key, Note::Effect(Effect::Departure));
        }
        tracer.notes.push((database, key, change(command, of_first, is_removed)));
    }
}

/// Classifies the change of a key. `flags` are those of the command's first key.
fn change(command: &Command, flags: KeyFlags, is_removed: bool) -> Note {
    let spec = command.spec();
    if spec.has(CONSUMES) || shrinks_queue(spec, flags) {
        Note::Effect(Effect::Consumption)
    } else if is_removed {
        Note::Effect(Effect::Deletion)
    } else if spec.adds_one.is_some_and(|adds_one| adds_one(command.args())) {
        Note::Effect(Effect::Increment)
    } else if flags.contains(KeyFlags::DELETE) && !matches!(spec.effect, Moves(_)) {
        Note::Removal
    } else {
        Note::Effect(Effect::Write)
    }
}

/// How a command uses a key's contents, if at all.
fn access(spec: &Spec, flags: KeyFlags) -> Option<Note> {
    if !flags.contains(KeyFlags::ACCESS) {
        None
    } else if spec.has(RETURNS_VALUES) || !spec.is_in(Categories::KEYSPACE | Categories::TRANSACTION) {
        Some(Note::Read)
    } else {
        // The reads among these commands return only a TTL or a revision.
        spec.has(WRITE).then_some(Note::Copy)
    }
}

fn is_pop(spec: &Spec) -> bool {
    spec.has(CONSUMES) && spec.has(RETURNS_VALUES)
}

fn shrinks_queue(spec: &Spec, flags: KeyFlags) -> bool {
    flags.contains(KeyFlags::DELETE)
        && spec.is_in(Categories::LIST | Categories::SORTEDSET | Categories::STREAM)
}

/// The databases in which a command may write its key at the position `at`. The first key is in the
/// command's own database, and the last one is in any database that the command names.
fn databases(command: &Command, at: usize) -> impl Iterator<Item = Database> {
    let spec = command.spec();
    let mut named = None;
    if spec.has(NAMES_DATABASES) && at + 1 == command.keys().count() {
        let database = |word: &Bytes| Database::new(parse_integer(word)?.try_into().ok()?);
        named = command.args()[at + 1..].iter().rev().find_map(database);
    }
    (at == 0 || named.is_none()).then_some(command.database()).into_iter().chain(named)
}
