//! Checks `pontoon undo` against a model, which learns each write's effects by reading the cluster.
//!
//! Two proxies send random writes while leaders are killed. Then those of one proxy are undone,
//! while the other keeps writing, another leader dies, and `undo` itself is killed and repeated.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    io::{BufRead, BufReader},
    process::Stdio,
    thread,
    time::Duration,
};

use nix::sys::signal::Signal;
use pontoon_resp::Reply;
use pontoon_swarm::{Rng, for_seeds, setting, short_or_long};

use super::{Scene, ask_all, listed, send_each, words};
use crate::support::{Cluster, Connection, Process, proxy::Proxy};

/// A database and a key's number.
type Key = (u64, u64);

/// Runs each argument as a command. An error becomes -1, a nil 0, and any other reply 1.
const SCRIPT: &str = "local results = {} for i, line in ipairs(ARGV) do local words = {} \
    for word in line:gmatch('%S+') do words[#words + 1] = word end \
    local reply = redis.pcall(unpack(words)) \
    results[i] = type(reply) == 'table' and reply.err and -1 or reply and 1 or 0 end return results";

const POPS: [&str; 4] = ["LPOP", "SPOP", "ZPOPMIN", "XREADGROUP"];
/// The other commands that hand out what they change. `GET` and `HGETALL` precede a `DEL`.
const TAKERS: [&str; 5] = ["LTRIM", "ZREMRANGEBYRANK", "GET", "HGETALL", "GETSET"];
const PUSHES: [&str; 4] = ["RPUSH", "ZADD", "XADD", "XGROUP"];

/// A key that the bad proxy has changed.
#[derive(Default)]
struct Damaged {
    before: String,
    group: usize,
    is_contested: bool,
    is_consumed: bool,
    is_counter: bool,
    /// Whether it holds back its group even as a counter or a skipped key.
    is_tied: bool,
}

/// The flags of the undo.
struct Flags {
    allows_repeats: bool,
    /// The last digit of the keys to skip.
    skipped: Option<u64>,
}

struct Model {
    reader: Connection,
    keys: Vec<Key>,
    flags: Flags,
    damaged: BTreeMap<Key, Damaged>,
    groups: usize,
    /// Whether the bad proxy has taken a job from a queue.
    has_taken_job: bool,
}

/// Commands for one database, each with the keys that it may change.
struct Request {
    database: u64,
    commands: Vec<(String, Vec<Key>)>,
}

#[test]
fn undo_agrees_with_a_model_despite_concurrent_writers_and_crashes() {
    for_seeds(0..setting("PONTOON_SEEDS").unwrap_or(short_or_long(2, 40)), run);
}

fn run(seed: u64) {
    let rng = &mut Rng::new(seed);
    let mut scene = Scene::start(Cluster::start(3, &[]), &[]);
    let proxies = [(); 2].map(|()| Proxy::start(&scene.cluster, &[]));
    let bad_id = scene.id_of(&proxies[1]);
    let [mut good, mut bad] = proxies.each_ref().map(Proxy::connect);
    let count = rng.within((16, 48));
    let keys: Vec<Key> =
        (0..2).flat_map(|database| (0..count).map(move |number| (database, number))).collect();
    let flags = Flags { allows_repeats: rng.one_in(3), skipped: rng.one_in(2).then(|| rng.below(10)) };
    let mut model = Model {
        reader: proxies[0].connect(),
        keys: keys.clone(),
        flags,
        damaged: BTreeMap::new(),
        groups: 0,
        has_taken_job: false,
    };
    for key in &keys {
        if !rng.one_in(5) {
            Request { database: key.0, commands: grow(rng, *key) }.send(rng, &mut good);
        }
    }
    let since = scene.now();
    let good_share = *rng.pick(&[0.1, 0.2, 0.4]);
    let writes = rng.within((count, 2 * count));
    let crash_at = rng.below(2 * writes);
    for number in 0..writes {
        if number == crash_at {
            kill_leader(&mut scene.cluster);
        }
        let is_bad = number == 0 || !rng.chance(good_share);
        let request = if number == 0 { Request::set((0, 0)) } else { Request::draw(rng, count) };
        model.execute(&request, is_bad, || request.send(rng, if is_bad { &mut bad } else { &mut good }));
    }
    let left: BTreeMap<Key, String> = keys.iter().map(|key| (*key, model.value(*key))).collect();

    // A pattern that matches nothing is an error.
    if !model.damaged.keys().any(|key| model.flags.skips(*key)) {
        model.flags.skipped = None;
    }
    let skip = model.flags.skipped.map(|digit| format!("--skip=*{digit}"));
    let mut flags = vec!["--proxy", &bad_id, "--apply"];
    flags.extend(skip.as_deref().into_iter().chain(model.flags.allows_repeats.then_some("--allow-repeats")));
    let raced: Vec<Key> = keys.iter().copied().filter(|_| rng.one_in(8)).collect();
    // Only a second write can keep a wrong restore from being taken back.
    let raced_groups = Vec::from_iter(raced.iter().filter_map(|key| Some(model.damaged.get(key)?.group)));
    let may_fail = |group: &usize| raced_groups.iter().filter(|raced| *raced == group).count() > 1;
    let mut first = Process::spawn(scene.command(&since, &flags).stdout(Stdio::piped()));
    // It prints its selection just before it begins to change keys.
    let mut output = BufReader::new(first.take_stdout()).lines();
    assert!(output.next().expect("it selects writes").unwrap().starts_with("writes selected"));
    let racer = rng.fork();
    let (marks, ended) = thread::scope(|scope| {
        let racer = scope.spawn(|| race(racer, &mut good, &raced));
        thread::sleep(Duration::from_millis(rng.below(100)));
        if rng.one_in(2) {
            kill_leader(&mut scene.cluster);
        }
        let is_killed = seed.is_multiple_of(2) || rng.one_in(2);
        if is_killed {
            first.signal(Signal::SIGKILL);
        }
        let code = first.wait().code();
        let has_failed = code == Some(1) && raced_groups.iter().any(may_fail);
        assert!(is_killed || has_failed || matches!(code, Some(0 | 2)), "{code:?}");
        let ended = scene.undo(&since, &flags);
        (racer.join().unwrap(), ended)
    });

    let is_replay = |entry: &fs::DirEntry| entry.file_name().to_string_lossy().starts_with("pontoon-replay");
    // A run that was killed while it created its directory may leave an empty one.
    for left in fs::read_dir(scene.cluster.path("")).unwrap().flatten().filter(is_replay) {
        assert_eq!(fs::read_dir(left.path()).unwrap().count(), 0, "a killed run's data remains");
    }
    let failed = listed(&ended, &["failed"]);
    let listed = listed(&ended, &["conflict", "consumed", "counter", "failed"]);
    let code = match (failed.len(), listed.len()) {
        (1.., _) => 1,
        (0, 1..) => 2,
        (0, 0) => 0,
    };
    ended.expect(code, &[&format!("failed: {}", failed.len())]);
    let groups_of = |is_chosen: &dyn Fn(&Key, &Damaged) -> bool| -> BTreeSet<usize> {
        model
            .damaged
            .iter()
            .filter(|(key, damaged)| is_chosen(key, damaged))
            .map(|(_, one)| one.group)
            .collect()
    };
    let contested = groups_of(&|key, damaged| model.flags.leaves_alone(*key, damaged));
    let uncertain = groups_of(&|key, _| raced.contains(key));
    // Whether the keys of a group in one database were restored.
    let mut decisions = BTreeMap::new();
    for key in keys {
        let found = model.value(key);
        let name = format!("{} k{}", key.0, key.1);
        let is_listed = listed.contains(&name);
        let context = format!("{key:?} is {found:.300}\n{}", ended.text());
        match model.damaged.get(&key) {
            damaged if failed.contains(&name) => {
                assert!(damaged.is_some_and(|damaged| may_fail(&damaged.group)), "failed: {context}");
                let is_kept = marks.get(&key).copied().flatten().is_none_or(|mark| found.contains(mark));
                assert!(is_kept, "overwritten: {context}");
            }
            _ if raced.contains(&key) => {
                let is_kept = marks[&key].map_or(found.is_empty(), |mark| found.contains(mark));
                assert!(is_kept, "overwritten: {context}");
            }
            None => assert!(found == left[&key] && !is_listed, "unrelated: {context}"),
            Some(_) if model.flags.skips(key) => {
                assert!(found == left[&key] && !is_listed, "skipped: {context}")
            }
            Some(damaged) if damaged.has_come_and_gone(&left[&key]) && !model.flags.allows_repeats => {
                assert!(found.is_empty() && !is_listed, "gone again: {context}");
            }
            Some(Damaged { group, .. }) if contested.contains(group) => {
                assert!(found == left[&key] && is_listed, "contested: {context}");
            }
            Some(Damaged { group, before, .. }) if uncertain.contains(group) => {
                assert!(found == *before || found == left[&key] && is_listed, "raced: {context}");
                if *before != left[&key] {
                    let is_restored = found == *before;
                    let decision = decisions.entry((key.0, *group)).or_insert(is_restored);
                    assert_eq!(*decision, is_restored, "a group is split: {context}");
                }
            }
            Some(Damaged { before, .. }) => {
                assert!(found == *before && !is_listed, "not {before:.300}: {context}");
            }
        }
    }
}

fn kill_leader(cluster: &mut Cluster) {
    let leader = cluster.await_leader();
    cluster.kill(leader);
    cluster.restart(leader);
}

/// Writes each key once, among deletions of other keys. Returns what each value must then contain,
/// or `None` if the key was deleted.
fn race(mut rng: Rng, client: &mut Connection, keys: &[Key]) -> BTreeMap<Key, Option<&'static str>> {
    let mut write = |&(database, number): &Key| {
        thread::sleep(Duration::from_millis(rng.below(30)));
        ask_all(client, &format!("SELECT {database}"));
        for request in ["SET job# 1", "DEL job#"] {
            send_each(client, 0..rng.below(50) as u32, request);
        }
        // If the key is missing, only the log shows this.
        if rng.one_in(2) {
            ask_all(client, &format!("DEL k{number}"));
            return None;
        }
        // A new group doesn't change a stream's revision.
        if client.ask(&format!("XGROUP CREATE k{number} racing-group 0")) == Reply::Ok {
            return Some("racing-group");
        }
        ask_all(client, &format!("SET k{number} racing-value"));
        Some("racing-value")
    };
    keys.iter().map(|key| (*key, write(key))).collect()
}

/// Returns commands that add to a key, whose number determines the type. Some values are too large
/// for one `RESTORE`.
fn grow(rng: &mut Rng, key: Key) -> Vec<(String, Vec<Key>)> {
    let name = format!("k{}", key.1);
    let count = if rng.one_in(6) { 300 } else { rng.within((1, 4)) };
    let salt = rng.next();
    let items = |prefix: &str| -> String {
        let width = if count > 100 { 300 } else { 1 };
        (0..count).map(|at| format!(" {}{salt}-{at:0width$}", prefix.replace('#', &at.to_string()))).collect()
    };
    let text = items("").replace(' ', "");
    let commands = match key.1 % 9 {
        0 => vec![format!("APPEND {name} {text}")],
        1 => vec![
            format!("HSET {name}{}", items("f# ")),
            format!("HPEXPIREAT {name} 9999999999999 FIELDS 1 f0"),
        ],
        2 => vec![format!("RPUSH {name}{}", items(""))],
        3 => vec![format!("SADD {name} present{}", items(""))],
        4 => vec![format!("ZADD {name} 0 present{}", items("#.5 "))],
        5 => vec![format!("XGROUP CREATE {name} g 0 MKSTREAM"), format!("XADD {name} *{}", items("f# "))],
        6 => vec![format!("JSON.SET {name} $ {{\"a\":[1.5,null,\"{text}\"]}}")],
        7 => vec![format!("BF.INSERT {name} CAPACITY {} ITEMS {salt}", count * 300)],
        _ => vec![format!("SETBIT {name} {} 1", salt % (count * 5000))],
    };
    commands.into_iter().map(|command| (command, vec![key])).collect()
}

impl Request {
    fn set(key: Key) -> Request {
        Request { database: key.0, commands: vec![(format!("SET k{} first", key.1), vec![key])] }
    }

    fn draw(rng: &mut Rng, count: u64) -> Request {
        let database = rng.below(2);
        if rng.one_in(4 * count) {
            return Request { database, commands: vec![("FLUSHDB".into(), Vec::new())] };
        }
        let mut numbers = Vec::from_iter(0..count);
        rng.shuffle(&mut numbers);
        let mut commands = Vec::new();
        for pair in numbers.chunks(2).take(if rng.one_in(6) { 2 } else { 1 }) {
            let [key, other] = [(database, pair[0]), (database, pair[1])];
            let name = format!("k{}", key.1);
            let on_key = |command: String| vec![(command, vec![key])];
            commands.extend(match (rng.below(22), key.1 % 9) {
                (0, _) => on_key(format!("SET {name} {}", rng.next())),
                (1 | 2, _) => on_key(format!("DEL {name}")),
                (3, _) => on_key(format!("PEXPIREAT {name} {}", 9_000_000_000_000 + rng.below(1000))),
                (4, _) => vec![(format!("RENAME {name} k{}", other.1), vec![key, other])],
                (5, _) => vec![(format!("MOVE {name} {}", 1 - database), vec![key, (1 - database, key.1)])],
                (6 | 7, kind @ 2..=4) => on_key(format!("{} {name}", POPS[kind as usize - 2])),
                (6 | 7, 5) => {
                    [format!("XADD {name} * a b"), format!("XREADGROUP GROUP g c STREAMS {name} >")]
                        .map(on_key)
                        .concat()
                }
                (8..12, 1) => on_key(format!("HDEL {name} missing")),
                (8..11, 3) => on_key(format!("SADD {name} present")),
                (8..11, 4) => on_key(format!("ZADD {name} 0 present")),
                (11..14, 3) => on_key(format!("SREM {name} missing")),
                (11..14, 4) => on_key(format!("ZREM {name} missing")),
                (14, _) => vec![(format!("DEL {name} k{}", other.1), vec![key, other])],
                (15, _) => on_key(format!("SETNX {name} {}", rng.next())),
                (16..19, 0) => [format!("GET {name}"), format!("DEL {name}")].map(on_key).concat(),
                (16, 1) => [format!("HGETALL {name}"), format!("DEL {name}")].map(on_key).concat(),
                (16 | 17, 2) => on_key(format!("LTRIM {name} 1 -1")),
                (16 | 17, 4) => on_key(format!("ZREMRANGEBYRANK {name} 1 1")),
                (17..20, 1) => on_key(format!("HINCRBY {name} counter {}", rng.within((1, 2)))),
                (19, _) => {
                    let counter = (database, if key.1 == 1 { 10 } else { 1 });
                    let raise = (format!("HINCRBY k{} counter 1", counter.1), vec![counter]);
                    return Request {
                        database,
                        commands: [vec![raise], Request::set(key).commands].concat(),
                    };
                }
                (20, 1) => [format!("HINCRBY {name} counter 1"), format!("HSET {name} f0 {}", rng.next())]
                    .map(on_key)
                    .concat(),
                (20, 0) => on_key(format!("GETSET {name} {}", rng.next())),
                _ => grow(rng, key),
            });
        }
        Request { database, commands }
    }

    /// Sends the commands as one request, and returns whether each has found anything, or `None` if it
    /// has failed.
    fn send(&self, rng: &mut Rng, client: &mut Connection) -> Vec<Option<bool>> {
        ask_all(client, &format!("SELECT {}", self.database));
        let lines: Vec<&str> = self.commands.iter().map(|(line, _)| &**line).collect();
        let is_script = rng.one_in(3);
        let reply = match lines[..] {
            _ if is_script => client.call(&[&["EVAL", SCRIPT, "0"], &lines[..]].concat()),
            [only] => Reply::Array(client.pipeline(&[words(only)])),
            _ => {
                let requests: Vec<_> =
                    [&["MULTI"], &lines[..], &["EXEC"]].concat().into_iter().map(words).collect();
                client.pipeline(&requests).pop().unwrap()
            }
        };
        let Reply::Array(replies) = reply else { panic!("{reply:?}") };
        let result = |reply: &Reply| match reply {
            Reply::Error(_) => None,
            Reply::Integer(-1) if is_script => None,
            reply => Some(!matches!(reply, Reply::Nil | Reply::Integer(0))),
        };
        replies.iter().map(result).collect()
    }
}

impl Damaged {
    /// Whether the key is missing as before, and left alone only because it may have handed out
    /// something.
    fn has_come_and_gone(&self, now: &str) -> bool {
        self.before.is_empty()
            && now.is_empty()
            && !self.is_contested
            && (self.is_consumed || self.is_counter)
    }
}

impl Flags {
    fn skips(&self, key: Key) -> bool {
        self.skipped == Some(key.1 % 10)
    }

    fn leaves_alone(&self, key: Key, damaged: &Damaged) -> bool {
        let may_repeat = damaged.is_consumed || damaged.is_counter;
        self.skips(key) || damaged.is_contested || may_repeat && !self.allows_repeats
    }

    /// Whether a key is left alone without holding back any other.
    fn detaches(&self, key: Key, damaged: &Damaged) -> bool {
        let is_loose = self.skips(key) || damaged.is_counter && !damaged.is_consumed;
        is_loose && !damaged.is_tied && self.leaves_alone(key, damaged)
    }
}

impl Model {
    /// Has `send` execute a request, and notes what that has changed.
    fn execute(&mut self, request: &Request, is_bad: bool, send: impl FnOnce() -> Vec<Option<bool>>) {
        let is_flush = request.commands[0].0 == "FLUSHDB";
        let named: BTreeSet<Key> = match is_flush {
            true => self.keys.iter().copied().filter(|key| key.0 == request.database).collect(),
            false => request.commands.iter().flat_map(|(_, keys)| keys.clone()).collect(),
        };
        let before: Vec<_> = named.iter().map(|key| (*key, self.value(*key), self.revision(*key))).collect();
        let results = send();
        // The name, the line, the first key and the result of each of a key's successful commands.
        let commands_of = |key: Key| {
            let own = request.commands.iter().zip(&results).filter(move |((_, keys), _)| keys.contains(&key));
            own.filter_map(|((line, keys), result)| {
                Some((line.split(' ').next()?, line, keys[0], (*result)?))
            })
        };
        let mut changed = Vec::new();
        for (key, value, revision) in before {
            let is_changed = self.revision(key) != revision;
            if is_bad && is_changed {
                changed.push((key, value));
            } else if is_bad && let Some(damaged) = self.damaged.get_mut(&key) {
                damaged.is_consumed |= commands_of(key).any(|(name, ..)| name == "ZREM");
            } else if let Some(damaged) = self.damaged.get_mut(&key) {
                let counts =
                    |name: &str| !POPS.contains(&name) && !["SETNX", "GET", "HGETALL"].contains(&name);
                damaged.is_contested |=
                    is_changed || is_flush || commands_of(key).any(|(name, ..)| counts(name));
            }
        }
        let runs = |key: Key, names: &[&str]| commands_of(key).any(|(name, ..)| names.contains(&name));
        let consumes = |key: Key| runs(key, &POPS) || runs(key, &TAKERS);
        let gains = |key: Key| {
            commands_of(key).any(|(name, line, first, _)| match name {
                "DEL" | "PEXPIREAT" => false,
                "RENAME" | "MOVE" => first != key,
                _ => !line.ends_with(" counter 1"),
            })
        };
        let may_carry_job = self.has_taken_job && !changed.iter().any(|(key, _)| consumes(*key));
        let only_deletes = changed.iter().all(|(key, _)| commands_of(*key).all(|(name, ..)| name == "DEL"));
        for (key, before) in changed.iter().cloned() {
            self.groups += 1;
            let damaged = self.damaged.entry(key).or_insert(Damaged {
                before,
                group: self.groups,
                ..Damaged::default()
            });
            let counts = commands_of(key).any(|(_, line, ..)| line.ends_with(" counter 1"));
            let mut gainers = changed.iter().filter(|(other, _)| *other != key && gains(*other));
            damaged.is_consumed |= consumes(key) || runs(key, &["SETNX"]) && damaged.before.is_empty();
            damaged.is_counter |= counts;
            damaged.is_contested |= may_carry_job && runs(key, &PUSHES) && !damaged.is_consumed;
            damaged.is_tied |= runs(key, &["RENAME"])
                || runs(key, &["MOVE"]) && !gains(key)
                || (counts || changed.len() > 1) && gains(key) && !self.flags.skips(key)
                || gainers.any(|(_, old)| consumes(key) || runs(key, &["DEL"]) && !old.starts_with("string"));
        }
        let is_queue = |old: &str| ["list", "set", "zset", "stream"].iter().any(|kind| old.starts_with(kind));
        self.has_taken_job |= changed.iter().any(|(key, old)| consumes(*key) && is_queue(old));
        let mut tied = BTreeSet::new();
        for (key, damaged) in &mut self.damaged {
            if self.flags.detaches(*key, damaged) {
                self.groups += 1;
                damaged.group = self.groups;
            } else if !only_deletes && changed.iter().any(|(one, _)| one == key) {
                tied.insert(damaged.group);
            }
        }
        self.groups += 1;
        for damaged in self.damaged.values_mut().filter(|damaged| tied.contains(&damaged.group)) {
            damaged.group = self.groups;
        }
    }

    fn read(&mut self, key: Key, request: &str) -> Reply {
        let requests = [format!("SELECT {}", key.0), request.replace('#', &format!("k{}", key.1))];
        self.reader.pipeline(&requests.map(|request| words(&request))).remove(1)
    }

    /// Returns `None` if the key is missing.
    fn revision(&mut self, key: Key) -> Option<i64> {
        let Reply::Integer(revision) = self.read(key, "REVISION #") else { panic!("no revision") };
        (revision % 2 == 0).then_some(revision)
    }

    /// Describes everything about a key that an undo must restore. A missing key has an empty text.
    fn value(&mut self, key: Key) -> String {
        let Reply::Status(kind) = self.read(key, "TYPE #") else { panic!("no type") };
        let reads: &[&str] = match &*kind {
            "none" => return String::new(),
            "string" => &["GET #"],
            "hash" => &["HGETALL #", "HPEXPIRETIME # FIELDS 2 f0 f1"],
            "list" => &["LRANGE # 0 -1"],
            "set" => &["SORT_RO # ALPHA"],
            "zset" => &["ZRANGE # 0 -1 WITHSCORES"],
            "stream" => &["XINFO GROUPS #", "XPENDING # g", "XRANGE # - +"],
            "ReJSON-RL" => &["JSON.GET #"],
            _ => &["DUMP #"],
        };
        let mut text = format!("{kind} {:?}", self.read(key, "PEXPIRETIME #"));
        for read in reads {
            text += &match self.read(key, read) {
                Reply::Array(items) if read.starts_with("HGETALL") => {
                    format!("{:?}", BTreeSet::from_iter(items.chunks(2).map(|pair| format!("{pair:?}"))))
                }
                reply => format!("{reply:?}"),
            };
        }
        text
    }
}
