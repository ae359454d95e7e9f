//! Random writes of every kind, after each of which queries must agree with a brute-force scan.

use std::{cell::RefCell, collections::BTreeSet, mem};

use pontoon_kv::{GroupId, Machine, MemStore, SnapshotReader, SnapshotWriter, snapshot::Part, state_hash};
use pontoon_random::{setting, short_or_long};

use super::{
    scan::{self, PLACES, Query, TAGS, WORDS, text},
    *,
};

/// The name, the options and the key pattern of each index.
const INDEXES: [(&str, &str, &str); 3] =
    [("h", "PREFIX 3 a a1 b", "[ab]*"), ("all", "ON HASH", "*"), ("j", "ON JSON PREFIX 2 b c", "[bc]*")];
const FIELDS: [(&str, &str); 6] = [
    ("g", "TAG"),
    ("n", "NUMERIC INDEXMISSING"),
    ("t", "TEXT"),
    ("p", "GEO"),
    ("v", "VECTOR FLAT 6 TYPE UINT8 DIM 2 DISTANCE_METRIC L2"),
    // `FT.ALTER` adds this one.
    ("x", "TEXT"),
];
/// Words in lower case are placeholders: see [`Run::expand`].
const WRITES: &str = "HSET key pair pair; HSETNX key pair; HINCRBY key number 3; HDEL key field field; \
    HGETDEL key FIELDS 1 field; HPEXPIRE key ms FIELDS 2 field field; HSETEX key PX ms FIELDS 2 pair pair; \
    HPERSIST key FIELDS 1 field; JSON.SET key member; JSON.MSET key $ object key $ object; JSON.MERGE key $ object; \
    JSON.DEL key path; JSON.CLEAR key; JSON.NUMINCRBY key $.n 2; JSON.ARRPOP key $.g; DEL key key; UNLINK key; \
    SET key 1; SUNIONSTORE key NONE; PEXPIRE key ms; PEXPIRE key ms; PERSIST key; RENAME key key; \
    COPY key key DB database REPLACE; MOVE key database; RESTORE key ms dump REPLACE";
const RARE_WRITES: &str = "create; create; create; create; create; create; alter; alter; FT.DROPINDEX index; \
    FT.DROPINDEX index; FT.DROPINDEX index DD; FT.ALIASUPDATE ALIAS index; SWAPDB 0 1; FLUSHDB";

struct Run {
    rng: Rng,
    group: Group,
    /// A replica that applies `backlog` in batches, and restarts at other times.
    replica: Machine<MemStore>,
    backlog: Vec<Entry>,
    keys: u64,
    /// The situations that the run has reached.
    seen: BTreeSet<&'static str>,
}

#[test]
fn queries_agree_with_a_scan_after_every_kind_of_change() {
    let seen = RefCell::new(BTreeSet::new());
    for_seeds(0..setting("PONTOON_SEEDS").unwrap_or(short_or_long(6, 120)), |seed| {
        let mut run = Run::new(seed);
        for _ in 0..if run.keys > 100 { 40 } else { 200 } {
            run.step();
            verify(run.group.machine.store()).unwrap();
            for index in indexes(run.group.machine.store()).unwrap() {
                run.check(&index);
            }
            run.compare_with_log();
        }
        run.check_leaks();
        seen.borrow_mut().extend(run.seen);
    });
    let all = ["altered", "backfill", "eviction", "expiry", "failure", "match", "restore", "rollback"];
    assert!(setting("PONTOON_SEED").is_some() || *seen.borrow() == all.into(), "{seen:?}");
}

fn command_in(database: Database, line: &str) -> Command {
    Command::parse(database, &split(line)).unwrap()
}

impl Run {
    fn new(seed: u64) -> Run {
        let (mut rng, mut group) = (Rng::new(seed), Group::new());
        group.set_limits(Limits { chunks_freed_max: *rng.pick(&[1, 1, 40, 4_096]), ..group.limits });
        // Only the largest runs have posting lists of several pages, and retire indexes.
        let (keys, replica) = ([1, 2, 4, 8, 4, 150][seed as usize % 6], open(group.machine.store().clone()));
        let mut run = Run { rng, group, replica, backlog: Vec::new(), keys, seen: BTreeSet::new() };
        let mut lines = vec!["document"; 3 * keys as usize];
        lines.extend(["create"; 4]);
        run.rng.shuffle(&mut lines);
        for line in lines {
            let line = run.expand(line);
            run.execute(command(&line));
        }
        run
    }

    fn step(&mut self) {
        self.group.clock += self.rng.pick(&[0, 0, 0, 0, 1, 30]);
        let database = Database::new(self.rng.one_in(6).into()).unwrap();
        match self.rng.below(50) {
            0 => self.group.restart(),
            1 => self.restore(),
            2 => self.evict(),
            3..6 => self.replicate(),
            6..9 => self.apply(self.group.entry(&[])),
            9..12 => self.roll_back(),
            12..18 => {
                let mut parts: Vec<_> = (0..4).map(|_| self.write()).collect();
                parts.push("FT.SEARCH all * NOCONTENT LIMIT 0 0".into());
                let replies = elements(self.execute(command_in(database, &batch(&parts))));
                assert_eq!(replies[4], self.group.machine.read(&command_in(database, &parts[4])).unwrap());
            }
            _ => {
                let line = self.write();
                self.execute(command_in(database, &line));
            }
        }
        self.seen.extend((self.group.machine.expired_keys() > 0).then_some("expiry"));
    }

    fn write(&mut self) -> String {
        let lines = match self.rng.below(10) {
            0 => RARE_WRITES,
            1..4 => "document",
            _ => WRITES,
        };
        let line = *self.rng.pick(&lines.split("; ").collect::<Vec<_>>());
        let script = if self.rng.one_in(8) { "EVAL 'return redis.pcall(unpack(ARGV))' 0 " } else { "" };
        format!("{script}{}", self.expand(line))
    }

    fn expand(&mut self, line: &str) -> String {
        line.split(' ').map(|word| self.expand_word(word)).collect::<Vec<_>>().join(" ")
    }

    fn expand_word(&mut self, word: &str) -> String {
        let ((field, _), (index, options, _)) = (*self.rng.pick(&FIELDS), *self.rng.pick(&INDEXES));
        let schema = FIELDS
            .map(|(name, kind)| format!("{}{name} AS {name} {kind}", if index == "j" { "$." } else { "" }));
        match word {
            "document" if self.rng.one_in(3) => self.expand("JSON.SET key $ object"),
            "document" => self.expand("HSET key pair pair pair pair pair pair"),
            "key" => {
                let (letter, number) = (*self.rng.pick(&["a", "b", "c"]), self.rng.below(self.keys));
                format!("{letter}{}{number}", "_".repeat(if number == 3 { 300 } else { 0 }))
            }
            "field" => field.into(),
            "number" => "n".into(),
            "path" => format!("$.{field}"),
            "pair" => format!("{field} '{}'", self.value(field).0),
            "member" => format!("$.{field} '{}'", self.value(field).1),
            "object" => {
                let members = FIELDS.map(|(name, _)| format!("{name:?}:{}", self.value(name).1)).join(",");
                format!(
                    "'{{{members},\"padding\":{:?}}}'",
                    "x".repeat(*self.rng.pick(&[0, 0, 0, 0, 0, 4_100]))
                )
            }
            "dump" => {
                let line = self.expand("DUMP key");
                let Reply::Bytes(dump) = self.group.read(&line) else { return "none".into() };
                format!("\"{}\"", dump.iter().map(|byte| format!("\\x{byte:02x}")).collect::<String>())
            }
            "ms" => (30 * self.rng.below(4) + 30 - self.group.clock % 30).to_string(),
            "database" => self.rng.below(2).to_string(),
            "index" => index.into(),
            "create" => format!("FT.CREATE {index} {options} SCHEMA {}", schema[..5].join(" ")),
            "alter" => format!("FT.ALTER {index} SCHEMA ADD {}", schema[5]),
            literal => literal.into(),
        }
    }

    /// Draws the value of a field, for a hash and for JSON.
    fn value(&mut self, field: &str) -> (String, String) {
        let rng = &mut self.rng;
        let plain = match field {
            "n" | "v" if rng.one_in(10) => "invalid".into(),
            "n" => (rng.below(20) as i64 - 10).to_string(),
            "v" => (0..2).map(|_| char::from(b'a' + rng.below(8) as u8)).collect(),
            "p" => rng.pick(&PLACES).to_string(),
            "t" => (0..*rng.pick(&[1, 2, 2, 3, 3, 4, 70]))
                .map(|_| *rng.pick(&WORDS))
                .collect::<Vec<_>>()
                .join(" "),
            _ => (0..=rng.below(2)).map(|_| *rng.pick(&TAGS)).collect::<Vec<_>>().join(","),
        };
        let json = match field {
            "n" if plain != "invalid" => plain.clone(),
            "v" => format!("{:?}", plain.as_bytes()),
            "g" | "x" => format!("{:?}", plain.split(',').collect::<Vec<_>>()),
            _ => format!("{plain:?}"),
        };
        (plain, json)
    }

    fn record(&mut self, entry: Entry) -> Entry {
        let entry = Entry { term: self.group.machine.applied().term, ..entry };
        self.backlog.push(entry.clone());
        entry
    }

    fn apply(&mut self, entry: Entry) {
        let entry = self.record(entry);
        self.group.machine.apply(&[entry]).unwrap();
    }

    fn execute(&mut self, command: Command) -> Reply {
        let entry = self.record(entry_of(&self.group, [command]));
        last_reply(&mut self.group, entry)
    }

    fn set_quota(&mut self, database: Database, bytes_max: u64, policy: EvictionPolicy) {
        self.group.limits.quotas.set(database, Quota { bytes_max, policy });
        self.apply(self.group.entry(&[admin(self.group.limits.settings())]));
    }

    /// Executes a transaction that is undone at its end, because it has grown a full database.
    fn roll_back(&mut self) {
        let full = Database::new(2).unwrap();
        self.execute(command_in(full, "SET full 1"));
        self.set_quota(full, 1, EvictionPolicy::NoEviction);
        let rare = *self.rng.pick(&RARE_WRITES.split("; ").collect::<Vec<_>>());
        let parts = [self.write(), self.expand(rare), self.write(), "SET z 1".into(), "MOVE z 2".into()];
        let before = self.group.pairs(INDEX).len();
        assert_error(self.execute(command(&batch(&parts))), "OOM");
        self.seen.extend((before > 0).then_some("rollback"));
        self.set_quota(full, 0, EvictionPolicy::NoEviction);
    }

    fn evict(&mut self) {
        self.set_quota(Database::FIRST, size(&self.group) / 4 * 3, EvictionPolicy::AllKeys);
        let machine = &self.group.machine;
        if let Sweep::Evict(commands) =
            Evictor::new(1 << 10).sweep(machine.store(), &machine.read_context()).unwrap()
        {
            for command in commands {
                let Reply::Integer(evicted) = self.execute(command) else { panic!("the eviction failed") };
                self.seen.extend((evicted > 0).then_some("eviction"));
            }
        }
        self.set_quota(Database::FIRST, 0, EvictionPolicy::NoEviction);
    }

    fn replicate(&mut self) {
        let mut entries = mem::take(&mut self.backlog);
        while !entries.is_empty() {
            self.replica.apply_for(None, &entries).unwrap();
            entries.retain(|entry| entry.index > self.replica.applied().index);
        }
        assert_eq!(state_hash(self.replica.store()).unwrap(), self.group.hash());
        if self.rng.one_in(2) {
            self.replica = open(self.replica.store().clone());
        }
    }

    /// Bootstraps a new cluster from a snapshot.
    fn restore(&mut self) {
        self.replicate();
        let mut writer = SnapshotWriter::new(self.group.machine.view(), GroupId(1)).unwrap();
        let (mut reader, mut pairs) = (SnapshotReader::new(GroupId(1)), Vec::new());
        while let Some(block) = writer.next_block().unwrap() {
            if let Part::Pairs(some) = reader.push(block).unwrap() {
                pairs.extend(some);
            }
        }
        self.group.machine = open(MemStore::from_pairs(pairs).unwrap());
        self.group
            .machine
            .begin_cluster(ClusterId(7), SlotRange::ALL, Default::default(), Default::default())
            .unwrap();
        self.replica = open(self.group.machine.store().clone());
        self.seen.insert("restore");
    }

    fn check(&mut self, index: &IndexSummary) {
        let (name, _, pattern) = *INDEXES.iter().find(|(name, ..)| index.name == *name).unwrap();
        let read = |line: &str| self.group.machine.read(&command_in(index.database, line)).unwrap();
        let search = |query: &str, options: &str| {
            let line = format!(
                "FT.SEARCH {name} '{query}' {options} NOCONTENT LIMIT 0 1000 PARAMS 2 v aa DIALECT 2"
            );
            match read(&line) {
                Reply::Table(table) if table.total == table.cells.len() as i64 => {
                    table.cells.into_iter().map(text)
                }
                reply => panic!("{line}: {reply:?}"),
            }
        };
        let mut documents = scan::documents(&read, pattern, name == "j");
        let failures = documents.values().filter(|document| !document.is_valid()).count();
        documents.retain(|_, document| document.is_valid());
        if !self.group.machine.has_work() {
            assert_eq!((index.documents, index.failures), (documents.len() as u64, failures as u64));
        }
        let mut queries = vec![Query::new("*", |_| true), Query::draw(&mut self.rng, 2)];
        if index.arguments.contains(&bytes("x")) {
            let query = *self.rng.pick(&["@x:red", "red", "re*"]);
            queries.push(Query::new(query, |document| document.terms("x").contains(&"red")));
            self.seen.insert("altered");
        }
        for Query { text: query, matches } in &queries {
            let expected: Vec<_> =
                documents.keys().filter(|key| matches(&documents[*key])).cloned().collect();
            let is_sorted = self.rng.one_in(2);
            let mut found: Vec<_> = search(query, if is_sorted { "SORTBY n" } else { "" }).collect();
            let numbers =
                found.iter().map(|key| documents.get(key).and_then(|it| it.number()).unwrap_or(i64::MAX));
            assert!(!is_sorted || numbers.is_sorted(), "{name}: {query}");
            found.sort();
            assert_eq!(found, expected, "{name}: {query}");
            let mut distances: Vec<_> = found.iter().filter_map(|key| documents[key].distance()).collect();
            distances.sort_unstable();
            let nearest = search(&format!("({query})=>[KNN 3 @v $v]"), "")
                .map(|key| documents[&key].distance().unwrap());
            assert!(nearest.eq(distances.into_iter().take(3)), "{name}: the nearest of {query}");
            self.seen.extend((!found.is_empty()).then_some("match"));
        }
        let Reply::Set(tags) = read(&format!("FT.TAGVALS {name} g")) else { panic!("no tags") };
        let expected: BTreeSet<_> =
            documents.values().flat_map(|it| it.terms("g")).map(str::to_owned).collect();
        assert_eq!(tags.into_iter().map(text).collect::<BTreeSet<_>>(), expected);
        self.seen.extend(index.progress.map(|_| "backfill"));
        self.seen.extend((failures > 0).then_some("failure"));
    }

    /// Checks that the planner's order, scores and counts are those that the log gets from rows.
    fn compare_with_log(&mut self) {
        let (name, ..) = self.rng.pick(&INDEXES);
        let query = if self.rng.one_in(3) { "*".into() } else { Query::draw(&mut self.rng, 1).text };
        let (verb, options) = self.rng.pick(&[
            ("SEARCH", "WITHSCORES LIMIT 0 3"),
            ("SEARCH", "SORTBY n DESC LIMIT 1 3"),
            ("SEARCH", "INKEYS 3 a0 b0 c1"),
            ("AGGREGATE", "GROUPBY 1 @g REDUCE COUNT 0"),
        ]);
        let query = command(&format!("FT.{verb} {name} '{query}' {options} PARAMS 2 v aa DIALECT 2"));
        // A copy leaves the run's background work pending. The first entry updates its clock.
        let machine = open(self.group.machine.store().clone());
        let mut copy = Group { machine, ..self.group };
        let mut execute = |command: Command| {
            let entry = Entry { term: copy.machine.applied().term, ..entry_of(&copy, [command]) };
            (last_reply(&mut copy, entry), copy.machine.read(&query).unwrap())
        };
        let (_, planned) = execute(command("DBSIZE"));
        assert_eq!(execute(query.clone()).0, planned, "{query:?}");
    }

    /// Checks that deleting all keys and indexes leaves none of their records.
    fn check_leaks(&mut self) {
        self.execute(command(
            "EVAL \"for _, key in ipairs(redis.call('KEYS', '*')) do redis.call('DEL', key) end\" 0",
        ));
        self.execute(command_in(Database::new(1).unwrap(), "FLUSHDB"));
        self.settle();
        let is_state_or_last_failure = |(key, _): &(Bytes, Bytes)| key[9] < 2;
        assert!(self.group.pairs(INDEX).iter().all(is_state_or_last_failure));
        assert_eq!((size(&self.group), self.group.pairs(CHUNK)), (0, Vec::new()));
        self.execute(command("FLUSHALL"));
        self.settle();
        assert!(
            self.group.pairs(INDEX).is_empty()
                && self.group.pairs(SYSTEM).iter().all(|(key, _)| key[1] < 0x20)
        );
    }

    fn settle(&mut self) {
        while self.group.machine.has_work() {
            assert!(self.backlog.len() < 10_000, "the background work doesn't end");
            self.group.clock += 100;
            self.apply(self.group.entry(&[]));
        }
        self.replicate();
    }
}

fn batch(parts: &[String]) -> String {
    let counted: String = parts.iter().map(|part| format!(" {} {part}", split(part).len())).collect();
    format!("BATCH {}{counted}", parts.len())
}
