//! Replays the recorded log of each frozen feature level.
//!
//! During a rolling upgrade, different releases apply the same entries, so they must agree on every
//! reply, step count and stored byte. `replay/level-N` holds the results of the build that
//! froze level N. [`log`] describes the syntax, and `docs/internals/formats.md` how to record a
//! level.
//!
//! Keep this module compatible with earlier releases, because only they can add to their logs.

#![expect(clippy::disallowed_methods, reason = "reads the logs, and records them if a variable is set")]

pub(crate) mod log;

use std::{
    env, fs,
    panic::{AssertUnwindSafe, catch_unwind},
    path::{Path, PathBuf},
    slice,
    sync::mpsc::{Receiver, Sender, channel},
};

use bytes::BytesMut;
use pontoon_kv::{
    Applied, Entry, FeatureLevel, Index, Levels, Machine, MemStore, Message, Observer, Outcome, WriteBatch,
    state_hash,
};
use pontoon_resp::{Protocol, encode};
use xxhash_rust::xxh3::xxh3_64;

use self::log::{Line, Parser, RESULT};
use crate::common::members;

/// The space-separated columns of a result. The last one takes the rest of the line.
const COLUMNS: [&str; 4] = ["step count", "state hash", "entry encoding", "reply"];
const REPORTED_FAILURES_MAX: usize = 10;

#[test]
fn frozen_levels_behave_as_recorded() {
    let recording = env::var("PONTOON_RECORD_LEVEL").ok().map(|level| FeatureLevel(level.parse().unwrap()));
    if let Some(level) = recording {
        assert_eq!(level, Levels::KNOWN.highest, "a level is recorded by the build that freezes it");
        inherit_requests(level);
    }
    for level in FeatureLevel::all() {
        let failures: Vec<String> =
            files(level).iter().flat_map(|path| replay(path, level, recording == Some(level))).collect();
        assert!(
            failures.is_empty(),
            "{}\n\nFailed sections: {}. Feature level {level} is frozen, because any difference makes \
             replicas diverge during a rolling upgrade. Don't edit the recorded results. Keep the old \
             behavior at this level, and make your change depend on `Call::rules`: see \
             crates/kv/src/store/feature_level.rs.",
            failures[..failures.len().min(REPORTED_FAILURES_MAX)].join("\n\n"),
            failures.len(),
        );
    }
}

/// The files of a level's log, which are independent of each other.
pub(crate) fn files(level: FeatureLevel) -> Vec<PathBuf> {
    let files = fs::read_dir(directory(level)).into_iter().flatten();
    let mut paths: Vec<_> = files.map(|file| file.unwrap().path()).collect();
    paths.retain(|path| path.extension().is_some_and(|extension| extension == "txt"));
    paths.sort();
    paths
}

fn directory(level: FeatureLevel) -> PathBuf {
    format!("{}/tests/replay/level-{level}", env!("CARGO_MANIFEST_DIR")).into()
}

/// Copies the previous level's files without their results, unless this level already has them.
fn inherit_requests(level: FeatureLevel) {
    fs::create_dir_all(directory(level)).unwrap();
    for source in files(FeatureLevel(level.0 - 1)) {
        let target = directory(level).join(source.file_name().unwrap());
        if !target.exists() {
            let text = fs::read_to_string(source).unwrap();
            let requests = text.split_inclusive('\n').filter(|line| !line.starts_with(RESULT));
            fs::write(target, requests.collect::<String>()).unwrap();
        }
    }
}

/// Returns the first failure of each section, since later ones usually just follow from it.
/// Recording adds missing results to the file, but never changes an existing one.
fn replay(path: &Path, level: FeatureLevel, is_recording: bool) -> Vec<String> {
    let text = fs::read_to_string(path).unwrap();
    let mut lines = (1..).zip(text.lines()).peekable();
    let mut parser = Parser::default();
    let mut section = None;
    let (mut completed, mut failures) = (String::new(), Vec::new());
    while let Some((number, line)) = lines.next() {
        completed.extend([line, "\n"]);
        let recorded = lines.next_if(|(_, next)| next.starts_with(RESULT));
        let recorded = recorded.map(|(_, result)| &result[RESULT.len()..]);
        let actual = catch_unwind(AssertUnwindSafe(|| match parser.parse(line)? {
            Line::Section(entry) => {
                Some(section.insert(Replica::new(parser.level.unwrap_or(level))).apply(&entry))
            }
            Line::Entry(entry) => Some(section.as_mut()?.apply(&entry)),
        }));
        let problem = match (actual, recorded) {
            (Ok(None), _) => continue,
            (Ok(Some(actual)), Some(recorded)) if actual != recorded => difference(recorded, &actual),
            (Ok(Some(_)), None) if !is_recording => {
                "has no recorded result: see docs/internals/formats.md".to_owned()
            }
            (Ok(Some(actual)), _) => {
                completed.extend([RESULT, &actual, "\n"]);
                continue;
            }
            (Err(_), _) => "panicked: see the message above".to_owned(),
        };
        failures.push(format!("{}:{number}: {line}\n  {problem}", path.display()));
        section = None;
    }
    if is_recording && failures.is_empty() {
        fs::write(path, completed).unwrap();
    }
    failures
}

fn difference(recorded: &str, actual: &str) -> String {
    let [old, new] = [recorded, actual].map(|result| result.splitn(COLUMNS.len(), ' '));
    let changed = old.zip(new).zip(COLUMNS).filter(|((old, new), _)| old != new);
    let names: Vec<_> = changed.map(|(_, name)| name).collect();
    format!("changed:  {}\n  recorded: {recorded}\n  actual:   {actual}", names.join(", "))
}

/// A state machine and the messages that it publishes.
struct Replica {
    machine: Machine<MemStore>,
    messages: Receiver<Vec<Message>>,
}

impl Replica {
    fn new(level: FeatureLevel) -> Replica {
        let initial = Applied { conf_state: members(), level, ..Applied::default() };
        let mut machine = Machine::open(MemStore::new().with_random_waits(0), initial).unwrap();
        let (sender, messages) = channel();
        machine.set_observer(Box::new(Subscriber(sender)));
        Replica { machine, messages }
    }

    /// Applies an entry, and returns the [`COLUMNS`] of its result.
    fn apply(&mut self, entry: &Entry) -> String {
        let steps_before = self.machine.steps();
        let outcomes = self.machine.apply(slice::from_ref(entry)).unwrap();
        let outcomes = outcomes.iter().map(|(_, outcome)| format_outcome(outcome));
        let messages = self.messages.try_iter().flatten();
        let messages = messages.map(|message| [&message.channel[..], b" ", &message.text].concat());
        format!(
            "{} {:08x} {:04x} {}",
            self.machine.steps() - steps_before,
            state_hash(self.machine.store()).unwrap() as u32,
            xxh3_64(&entry.data) as u16,
            abbreviate(&outcomes.chain(messages).collect::<Vec<_>>().join(&b"| "[..])),
        )
        .trim_end()
        .to_owned()
    }
}

#[derive(Debug)]
struct Subscriber(Sender<Vec<Message>>);

impl Observer for Subscriber {
    fn on_entries(&self, _: Index, _: &WriteBatch, messages: Vec<Message>) {
        self.0.send(messages).unwrap();
    }

    fn on_snapshot(&self) {}
}

/// Formats a reply as RESP3, followed by RESP2 if that differs.
fn format_outcome(outcome: &Outcome) -> Vec<u8> {
    let Outcome::Reply(reply) = outcome else { return format!("{outcome:?} ").into() };
    let [resp3, resp2] = [Protocol::Resp3, Protocol::Resp2].map(|protocol| {
        let mut encoded = BytesMut::new();
        encode(reply, protocol, &mut encoded);
        encoded
    });
    if resp3 == resp2 { resp3.into() } else { [&resp3[..], b"or ", &resp2].concat() }
}

/// Fits replies on one line. Long ones are cut off, and end with a hash of the full text.
fn abbreviate(text: &[u8]) -> String {
    let bytes_max = if text.starts_with(b"-") { 120 } else { 80 };
    let start = text[..text.len().min(bytes_max)].escape_ascii().to_string();
    let start = start.replace("\\r\\n", " ").replace("\\'", "'").replace("\\\"", "\"");
    if text.len() > bytes_max { format!("{start}...{:08x}", xxh3_64(text) as u32) } else { start }
}
