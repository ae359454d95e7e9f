//! The model: values in plain maps and vectors, and commands as Redis's manual describes them.
//!
//! The model knows the usual forms of the commands on strings, hashes, lists, sets, sorted sets,
//! streams, documents, Bloom filters and keys. For other requests it has no opinion, and reads the
//! changed keys from the state machine. The comparison with `redis-server` checks those replies.

mod bloom;
mod expiry;
mod hashes;
mod json;
mod keys;
mod lists;
mod sets;
mod slots;
mod sorted_sets;
mod streams;
mod strings;
mod value;

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    slice,
    str::FromStr,
};

use bytes::Bytes;
use pontoon_kv::{
    Command, CommandError, Database, FeatureLevel, Limits, Reply,
    registry::{self, Categories},
};

use pontoon_resp::cluster::{Pins, SlotRange};

use self::{
    expiry::DueEntry,
    value::{Key, Value},
};
use crate::{Shape, exceeds_limit, generator::SCRIPT, sizes::is_oom};

/// Number of databases that the generator names.
const DATABASES: usize = 3;

/// Executes a read on the state machine.
pub(crate) type State<'a> = &'a dyn Fn(&Command) -> Reply;

#[derive(Debug, Default)]
pub(crate) struct Model {
    databases: [BTreeMap<Bytes, Key>; DATABASES],
    /// The entries that each database has yet to append to its expiry stream.
    due: [Vec<DueEntry>; DATABASES],
    /// The fields of recorded entries that weren't due before the current request.
    unexplained: Vec<(Database, Vec<Bytes>)>,
    /// The last reply to a `DUMP`, and its value.
    dump: Option<(Bytes, Value)>,
    limits: Limits,
    has_low_limits: bool,
    /// The slots that the shard owns.
    pub(crate) slots: SlotRange,
    pub(crate) pins: Pins,
    /// Number of keys that have expired or left since the reaper last had no work. `DBSIZE` may
    /// count them.
    pub(crate) unreaped: usize,
}

/// Reason why the model has no reply to a command.
#[derive(Debug)]
enum NoReply {
    /// The command must fail, and change nothing.
    Error,
    /// The model doesn't know this command, or this form of it.
    NoOpinion,
}

type Expected = Result<Reply, NoReply>;

/// A command that the model executes.
struct Call<'a> {
    model: &'a mut Model,
    database: usize,
    now_ms: u64,
    name: &'a str,
    args: &'a [Bytes],
    /// The state machine's reply. Only commands with random replies look at it.
    reply: &'a Reply,
}

impl Model {
    pub(crate) fn new(shape: &Shape) -> Model {
        Model {
            limits: Limits { level: shape.level(), ..shape.limits },
            pins: shape.pins,
            has_low_limits: shape.has_low_limits(),
            ..Model::default()
        }
    }

    /// Executes a request that the state machine has just executed, and panics if `reply` is wrong.
    pub(crate) fn check(
        &mut self,
        request: &Command,
        is_well_formed: bool,
        reply: &Reply,
        now_ms: u64,
        state: State,
    ) {
        self.expire(now_ms);
        self.check_request(request, is_well_formed, reply, now_ms, state);
        self.check_explained();
    }

    fn check_request(
        &mut self,
        request: &Command,
        is_well_formed: bool,
        reply: &Reply,
        now_ms: u64,
        state: State,
    ) {
        if is_oom(reply) || self.check_slots(request, reply) {
            return self.compare_keys_of(request, state);
        }
        if self.limits.level > FeatureLevel::FIRST && exceeds_setting(reply) {
            assert!(matches!(reply, Reply::Error(_)), "{request:?} continues beyond a limit: {reply:?}");
            assert!(self.has_low_limits || !is_well_formed, "{request:?} is within the limits: {reply:?}");
            return self.compare_keys_of(request, state);
        }
        let replies = match (request.name(), reply) {
            ("batch", Reply::Array(replies)) if replies.len() == request.parts().len() => replies,
            ("batch", _) => return self.load_keys_of(request, state),
            _ => slice::from_ref(reply),
        };
        for (command, reply) in request.parts().iter().zip(replies) {
            let is_known = is_well_formed && self.check_command(command, reply, now_ms);
            let is_unchanged = command.is_read() || matches!(reply, Reply::Error(_)) && !is_script(command);
            if !is_known && !is_unchanged {
                return self.load_keys_of(request, state);
            }
        }
    }

    /// Returns false if the model has no opinion.
    fn check_command(&mut self, command: &Command, reply: &Reply, now_ms: u64) -> bool {
        if exceeds_limit(reply) {
            assert!(self.has_low_limits, "{command:?} is within the limits, but gets {reply:?}");
            return false;
        }
        let database = command.database().number().into();
        let (name, args) = (command.name(), command.args());
        let expected = Call { model: self, database, now_ms, name, args, reply }.execute(command.spec());
        for name in command.keys() {
            if self.databases[database].get_mut(name).is_some_and(|key| !key.survives(now_ms))
                && let Some(key) = self.databases[database].remove(name)
                && let Some(deadline_ms) = key.expiry_ms.filter(|expiry_ms| *expiry_ms <= now_ms)
            {
                self.on_overdue(command.database(), name, &key, deadline_ms);
            }
        }
        match expected {
            Ok(expected) if expected == *reply => {}
            Ok(expected) => assert_eq!(in_order(name, reply), in_order(name, &expected), "{command:?}"),
            Err(NoReply::Error) => assert!(matches!(reply, Reply::Error(_)), "{command:?} gets {reply:?}"),
            Err(NoReply::NoOpinion) => return false,
        }
        if matches!((name, reply), ("set" | "mset", Reply::Ok) | ("append", Reply::Integer(_))) {
            self.check_limits(command);
        }
        true
    }

    /// Panics if a command has stored a string that a limit forbids.
    fn check_limits(&self, command: &Command) {
        let keys = &self.databases[usize::from(command.database().number())];
        for name in command.keys() {
            if let Some(Key { value: Value::String(value), .. }) = keys.get(name) {
                assert!(name.len() <= self.limits.key_bytes_max as usize, "{command:?} has a long key");
                let max = self.limits.value_bytes_max as usize;
                // A string that was already longer is a sparse bitmap, which has its own limit.
                let is_sparse = command.name() == "append" && value.len() - command.args()[1].len() > max;
                assert!(value.len() <= max || is_sparse, "{command:?} has a long value");
            }
        }
    }

    fn load_keys_of(&mut self, request: &Command, state: State) {
        self.doubt_due_entries(request);
        for (database, name) in self.keys_of(request, state) {
            let keys = &mut self.databases[usize::from(database.number())];
            match Key::load(database, &name, state) {
                Some(key) => keys.insert(name, key),
                None => keys.remove(&name),
            };
        }
    }

    /// Panics if a key that the request may have changed differs from the model's.
    pub(crate) fn compare_keys_of(&self, request: &Command, state: State) {
        self.keys_of(request, state).iter().for_each(|(database, name)| self.compare(*database, name, state));
    }

    /// Panics if any key differs from the model's.
    pub(crate) fn compare_all(&self, state: State) {
        self.all_keys(state).iter().for_each(|(database, name)| self.compare(*database, name, state));
    }

    fn compare(&self, database: Database, name: &Bytes, state: State) {
        let expected = self.databases[usize::from(database.number())].get(name);
        assert_eq!(Key::load(database, name, state).as_ref(), expected, "{name:?} in database {database}");
    }

    /// Keys that a request may change.
    fn keys_of(&self, request: &Command, state: State) -> BTreeSet<(Database, Bytes)> {
        let mut keys = BTreeSet::new();
        for part in request.parts() {
            let part = unwrapped(part);
            if is_script(&part) || part.spec().is_in(Categories::KEYSPACE) || part.touches_any_key() {
                return self.all_keys(state);
            }
            keys.extend(part.keys().map(|key| (part.database(), key.clone())));
        }
        keys.retain(|(database, key)| self.slots.contains(self.pins.slot_of(database.number(), key)));
        keys
    }

    /// Keys that the model or the state machine has.
    fn all_keys(&self, state: State) -> BTreeSet<(Database, Bytes)> {
        let mut keys = BTreeSet::new();
        for (database, own) in Database::all().zip(&self.databases) {
            let found = state(&Command::parse(database, &["KEYS".into(), "*".into()]).unwrap());
            keys.extend(own.keys().chain(items(&found).iter().map(bytes)).map(|key| (database, key.clone())));
        }
        keys
    }
}

/// Whether the reply, or a part of it, says that a key, a value or a reply is too large.
fn exceeds_setting(reply: &Reply) -> bool {
    match reply {
        Reply::Error(text) => {
            [CommandError::KEY_TOO_LARGE, CommandError::VALUE_TOO_LARGE, CommandError::REPLY_TOO_LARGE]
                .iter()
                .any(|error| text.starts_with(error.text()))
        }
        Reply::Array(replies) => replies.iter().any(exceeds_setting),
        _ => false,
    }
}

/// The command that [`SCRIPT`] executes. For any other command, the command itself.
fn unwrapped(command: &Command) -> Command {
    let in_script = (is_script(command) && command.args()[0] == SCRIPT && command.args()[1] == "0")
        .then(|| Command::parse(command.database(), command.args().get(2..)?).ok());
    in_script.flatten().unwrap_or_else(|| command.clone())
}

fn is_script(command: &Command) -> bool {
    command.spec().has(registry::RUNS_SCRIPT)
}

impl Call<'_> {
    fn execute(&mut self, spec: &registry::Spec) -> Expected {
        match () {
            () if spec.is_in(Categories::STRING) => self.string_command(),
            () if spec.is_in(Categories::HASH) => self.hash_command(),
            () if spec.is_in(Categories::KEYSPACE) => self.key_command(),
            () if self.name.starts_with("sort") => Err(NoReply::NoOpinion),
            () if spec.is_in(Categories::LIST) => self.list_command(),
            () if spec.is_in(Categories::SET) => self.set_command(),
            () if spec.is_in(Categories::SORTEDSET) => self.sorted_set_command(),
            () if spec.is_in(Categories::STREAM) => self.stream_command(),
            () if spec.is_in(Categories::JSON) => self.json_command(),
            () if spec.is_in(Categories::BLOOM) => self.bloom_command(),
            () => Err(NoReply::NoOpinion),
        }
    }

    fn keys(&mut self) -> &mut BTreeMap<Bytes, Key> {
        &mut self.model.databases[self.database]
    }

    /// Returns a key's value. A missing key gets the value `empty`.
    fn value(&mut self, key: &Bytes, empty: Value) -> &mut Value {
        &mut self.keys().entry(key.clone()).or_insert(Key { value: empty, expiry_ms: None }).value
    }

    fn replace(&mut self, key: &Bytes, value: Value) {
        self.keys().insert(key.clone(), Key { value, expiry_ms: None });
    }

    /// Finds an option among the arguments from `first` on. Returns the arguments after it.
    fn option(&self, first: usize, name: &str) -> Option<&[Bytes]> {
        let at = self.args.get(first..)?.iter().position(|arg| is(arg, name))?;
        Some(&self.args[first + at + 1..])
    }

    /// The expiry that an option of these arguments names, such as `PX 5`.
    fn expiry_in(&self, options: &[Bytes]) -> Result<Option<u64>, NoReply> {
        let unit = |pair: &[Bytes]| ["ex", "px", "exat", "pxat"].into_iter().find(|unit| is(&pair[0], unit));
        options.windows(2).find_map(|pair| Some(self.expiry(unit(pair)?, &pair[1]))).transpose()
    }

    fn expiry(&self, unit: &str, number: &[u8]) -> Result<u64, NoReply> {
        let ms = parse::<u64>(number)? * if unit.starts_with("ex") { 1000 } else { 1 };
        Ok(if unit.ends_with("at") { ms } else { self.now_ms + ms })
    }

    fn has(&self, first: usize, name: &str) -> bool {
        self.option(first, name).is_some()
    }
}

fn is(word: &[u8], name: &str) -> bool {
    word.eq_ignore_ascii_case(name.as_bytes())
}

/// Parses an argument. The model has no opinion on commands with invalid arguments.
fn parse<T: FromStr>(text: &[u8]) -> Result<T, NoReply> {
    str::from_utf8(text).ok().and_then(|text| text.parse().ok()).ok_or(NoReply::NoOpinion)
}

/// Adds to the integer in a value, as `INCRBY` does.
fn add(value: Option<&[u8]>, delta: i64) -> Result<i64, NoReply> {
    let value = value.unwrap_or(b"0");
    let number = parse::<i64>(value).ok().filter(|number| number.to_string().as_bytes() == value);
    number.and_then(|number| number.checked_add(delta)).ok_or(NoReply::Error)
}

/// Positions from `first` to `last`, inclusive. Negative ones count from the end.
fn positions(first: &[u8], last: &[u8], len: usize) -> Result<Range<usize>, NoReply> {
    let from_start = |index: i64| if index < 0 { index + len as i64 } else { index };
    let (start, end) = (from_start(parse(first)?).max(0), (from_start(parse(last)?) + 1).min(len as i64));
    Ok(if start < end { start as usize..end as usize } else { 0..0 })
}

fn count(count: usize) -> Reply {
    Reply::Integer(count as i64)
}

fn flag(flag: bool) -> Reply {
    Reply::Integer(flag.into())
}

fn text(text: Option<&Bytes>) -> Reply {
    text.cloned().map_or(Reply::Nil, Reply::Bytes)
}

fn texts<'a>(texts: impl IntoIterator<Item = &'a Bytes>) -> Vec<Reply> {
    texts.into_iter().cloned().map(Reply::Bytes).collect()
}

fn bytes(reply: &Reply) -> &Bytes {
    let Reply::Bytes(bytes) = reply else { panic!("{reply:?} is no string") };
    bytes
}

fn items(reply: &Reply) -> &[Reply] {
    let (Reply::Array(items) | Reply::Set(items)) = reply else { panic!("{reply:?} is no array") };
    items
}

/// Sorts the parts of a reply, if they may come in any order.
fn in_order(name: &str, reply: &Reply) -> Reply {
    let mut reply = reply.clone();
    match (name, &mut reply) {
        (_, Reply::Set(items)) | ("hkeys" | "hvals" | "keys", Reply::Array(items)) => {
            items.sort_by(|one, other| bytes(one).cmp(bytes(other)));
        }
        (_, Reply::Map(pairs)) => pairs.sort_by(|one, other| bytes(&one.0).cmp(bytes(&other.0))),
        _ => {}
    }
    reply
}
