//! Tells the [tracer](crate::data::tracer) what a command has done to each of its keys.
//!
//! Everything follows from the command's spec, and the default is the cautious one: a write command
//! counts for each key that it may write, whether or not it has changed it.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::Call;
use crate::{
    Command, Database, Reply,
    data::tracer::{Effect, Fate, Note, Tracer},
    exec::spec::{
        Access, CONSUMES, Categories, KeyFlags, Moves, NAMES_DATABASES, READONLY, RETURNS_VALUES,
        RUNS_SCRIPT, Spec, WRITE,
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
    let Some(reply) = reply else { return };
    // A script's keys are only those that it may use, and each of its commands speaks for itself.
    if spec.has(RUNS_SCRIPT) {
        for (.., note) in &mut tracer.notes[first..] {
            if *note == Note::Lookup && !spec.has(READONLY) {
                *note = Note::Effect(Effect::Miss);
            }
        }
        return;
    }
    // The last note of each key decides whether it's gone.
    let mut changed = BTreeMap::new();
    for (database, key, note) in tracer.notes.extract_if(first.., |(.., note)| matches!(note, Note::Head(_)))
    {
        if let Note::Head(fate) = note {
            changed.insert((database, key), fate);
        }
    }
    let own = command.database();
    // An empty read of a stream changes it too, but only to record its consumer's visit.
    if is_pop(spec) && (changed.is_empty() || has_no_entries(spec, reply)) {
        return tracer.add(own, b"", Note::EmptyPop);
    }
    let is_conditional = spec.is_conditional.is_some_and(|holds| holds(command.args()));
    let is_exempt = matches!(reply, Reply::Error(_)) || is_pop(spec) || changed.is_empty() && is_conditional;
    let [of_first, of_others] = spec.key_flags(command.args());
    for (at, key) in spec.named_keys(command.args()).enumerate() {
        let flags = if at == 0 { of_first } else { of_others };
        if let Some(note) = access(spec, flags) {
            tracer.add(own, key, note);
        }
        if is_failed_lookup(command, reply) {
            tracer.add(own, key, Note::Lookup);
        }
        if !spec.has(WRITE) || !flags.permissions().contains(Access::WRITE) || is_exempt {
            continue;
        }
        for database in databases(command, at).filter(|one| !changed.contains_key(&(*one, key.clone()))) {
            let note = if spec.has(CONSUMES) {
                // `ZREM` and the like name an element, which their senders want gone in any case.
                Note::Effect(Effect::Acknowledgement)
            } else if shrinks_queue(spec, flags) {
                Note::EmptyTrim
            } else {
                Note::Effect(Effect::Unchanged)
            };
            tracer.add(database, key, note);
        }
    }
    let first_key = spec.named_keys(command.args()).next();
    for ((database, key), fate) in changed {
        let is_first = database == own && first_key == Some(&key);
        if matches!(spec.effect, Moves(_)) {
            let effect = if is_first { Effect::Departure } else { Effect::Arrival };
            tracer.add(database, &key, Note::Effect(effect));
        }
        if is_conditional && fate != Fate::Removed {
            tracer.add(database, &key, Note::Effect(Effect::Claim));
        }
        let note = match fate {
            Fate::Kept if is_first && sets_only_expiry(spec, of_first) => Note::Effect(Effect::Deadline),
            Fate::EndsSooner if is_first && sets_only_expiry(spec, of_first) => Note::Shortening,
            _ => Note::Effect(change(command, of_first, fate == Fate::Removed)),
        };
        tracer.notes.push((database, key, note));
    }
}

/// Classifies the change of a key. `flags` are those of the command's first key.
fn change(command: &Command, flags: KeyFlags, is_removed: bool) -> Effect {
    let spec = command.spec();
    if spec.has(CONSUMES) || shrinks_queue(spec, flags) {
        Effect::Consumption
    } else if is_removed {
        Effect::Deletion
    } else if spec.adds_one.is_some_and(|adds_one| adds_one(command.args())) {
        Effect::Increment
    } else if flags.contains(KeyFlags::DELETE) && !matches!(spec.effect, Moves(_)) {
        Effect::Removal
    } else if is_for_queues(spec) && flags.contains(KeyFlags::RW) {
        Effect::Push
    } else {
        Effect::Write
    }
}

/// Whether a read has asked for a key or an element by name, and found nothing. Sizes, ranges and
/// positions don't count, because that's how workers and monitors watch a queue.
fn is_failed_lookup(command: &Command, reply: &Reply) -> bool {
    let spec = command.spec();
    let is_absent = match reply {
        Reply::Nil => true,
        Reply::Array(values) => !values.is_empty() && values.iter().all(|value| *value == Reply::Nil),
        // That's `EXISTS`, or a test for one element.
        Reply::Integer(0) => spec.is_in(Categories::KEYSPACE) || command.args().len() == 2,
        _ => false,
    };
    is_absent && spec.has(READONLY) && !spec.is_in(Categories::LIST)
}

/// The generic commands that update a key in place know nothing about its value.
fn sets_only_expiry(spec: &Spec, flags: KeyFlags) -> bool {
    spec.is_in(Categories::KEYSPACE) && flags.contains(KeyFlags::RW | KeyFlags::UPDATE)
        || spec.name == "getex"
}

/// How a command uses a key's contents, if at all.
fn access(spec: &Spec, flags: KeyFlags) -> Option<Note> {
    if !flags.contains(KeyFlags::ACCESS) {
        None
    } else if spec.has(RETURNS_VALUES) || !spec.is_in(Categories::KEYSPACE | Categories::TRANSACTION) {
        Some(if spec.has(RETURNS_VALUES) || !spec.has(WRITE) { Note::Read } else { Note::Use })
    } else {
        // The reads among these commands return only a TTL or a revision.
        spec.has(WRITE).then_some(Note::Copy)
    }
}

/// Whether the reply to a stream's pop has no entries or ids. It may still have keys or a cursor.
fn has_no_entries(spec: &Spec, reply: &Reply) -> bool {
    let is_empty = |list: &Reply| matches!(list, Reply::Array(items) if items.is_empty());
    spec.is_in(Categories::STREAM)
        && match reply {
            Reply::NullArray => true,
            Reply::Streams(streams) => streams.iter().all(|(_, entries)| is_empty(entries)),
            Reply::Array(parts) => match &parts[..] {
                [] => true,
                [Reply::Bytes(_cursor), claimed, deleted] => is_empty(claimed) && is_empty(deleted),
                _ => false,
            },
            _ => false,
        }
}

fn is_pop(spec: &Spec) -> bool {
    spec.has(CONSUMES) && spec.has(RETURNS_VALUES)
}

fn shrinks_queue(spec: &Spec, flags: KeyFlags) -> bool {
    flags.contains(KeyFlags::DELETE) && is_for_queues(spec)
}

fn is_for_queues(spec: &Spec) -> bool {
    spec.is_in(Categories::LIST | Categories::SORTEDSET | Categories::STREAM)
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
