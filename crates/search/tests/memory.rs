//! An in-memory index of hashes that counts the reads and memory of each query.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::{Range, RangeInclusive},
};

use bytes::Bytes;
use pontoon_resp::{Protocol, Reply};
use pontoon_search::{
    Analyzed, Content, Corrections, Error, Index, ListEntry, Matches, Meter, Result, Row, Schema, Sketch,
    Statistics, Strategy, Unindexed, Unmetered, Value, VectorFormat, aggregate, list, search,
};

pub(crate) struct MemoryIndex {
    pub(crate) schema: Schema,
    /// The current fields of each key. The key of a document is its id in decimal.
    pub(crate) hashes: BTreeMap<u64, Vec<(Bytes, Bytes)>>,
    rows: BTreeMap<u64, Row>,
    lists: BTreeMap<Vec<u8>, BTreeSet<ListEntry>>,
    vectors: Vec<Bytes>,
    /// Documents that have changed without being indexed.
    outdated: BTreeSet<u64>,
    pub(crate) strategy: Strategy,
    pub(crate) usage: Usage,
}

/// The cost of the last query.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct Usage {
    pub(crate) rows: usize,
    pub(crate) postings: usize,
    pub(crate) vectors: usize,
    pub(crate) names: usize,
    pub(crate) elements: u64,
    pub(crate) peak_bytes: usize,
}

const ELEMENTS_MAX: u64 = 2 << 20;
pub(crate) const BYTES_MAX: usize = 4 << 20;

impl MemoryIndex {
    pub(crate) fn new(fields: &str) -> MemoryIndex {
        MemoryIndex {
            schema: Schema::parse(&words(&format!("SCHEMA {fields}"))).unwrap(),
            hashes: BTreeMap::new(),
            rows: BTreeMap::new(),
            lists: BTreeMap::new(),
            vectors: Vec::new(),
            outdated: BTreeSet::new(),
            strategy: Strategy::Planned { row_cost: 32 },
            usage: Usage::default(),
        }
    }

    /// Returns four documents. The components of their vectors are bytes.
    pub(crate) fn example() -> MemoryIndex {
        let mut index = MemoryIndex::new(
            "t TEXT g TAG n NUMERIC s TEXT SORTABLE l GEO v VECTOR FLAT 6 TYPE UINT8 DIM 2 DISTANCE_METRIC L2",
        );
        index.insert(1, "t `Hello world` g A,b n 2.50 s Bb l 1,1 v 33 x 10");
        index.insert(2, "t `apple hello hello` g b n 10 s aa l 2,2 v 11 x 9");
        index.insert(3, "t foo");
        index.insert(4, "g b n 10 v 00");
        index
    }

    /// Stores and indexes a new document.
    pub(crate) fn insert(&mut self, id: u64, fields: &str) {
        self.change(id, Some(fields));
        self.outdated.remove(&id);
        let Analyzed { row, vectors } = self.analyze(id);
        let mut add = |list: &[u8], order, value| {
            self.lists.entry(list.to_vec()).or_default().insert(ListEntry { order, id, value });
        };
        add(list::ALL, 0, row.length().into());
        for posting in row.postings() {
            add(&posting.list, posting.order, posting.value);
        }
        for (field, vector) in vectors {
            add(&list::vectors(field), 0, self.vectors.len() as u64);
            self.vectors.push(vector.unwrap());
        }
        self.rows.insert(id, row);
    }

    /// Stores or deletes a document, but leaves its row and postings as they are.
    pub(crate) fn change(&mut self, id: u64, fields: Option<&str>) {
        self.outdated.insert(id);
        self.hashes.remove(&id);
        if let Some(fields) = fields.map(words) {
            self.hashes.insert(id, fields.chunks(2).map(|pair| (pair[0].clone(), pair[1].clone())).collect());
        }
    }

    pub(crate) fn field(&self, id: u64, name: &[u8]) -> Option<&Bytes> {
        self.hashes[&id].iter().find(|(field, _)| field == name).map(|(_, value)| value)
    }

    pub(crate) fn analyze(&self, id: u64) -> Analyzed {
        let values = self.schema.fields.iter().map(|field| self.field(id, &field.path));
        let values: Vec<_> = values
            .map(|value| value.map_or(Value::Missing, |value| Value::String(value[..].into())))
            .collect();
        Row::build(&self.schema, id.to_string().as_bytes(), &values, None, &mut Unmetered).unwrap()
    }

    pub(crate) fn run(
        &mut self,
        command: fn(&mut dyn Index, &Schema, &[Bytes]) -> Result<Reply>,
        line: &str,
    ) -> Result<Reply> {
        self.usage = Usage::default();
        let schema = self.schema.clone();
        command(self, &schema, &words(line))
    }

    /// Checks that every strategy gives the same reply, down to the last bit of each score.
    pub(crate) fn run_every_plan(
        &mut self,
        command: fn(&mut dyn Index, &Schema, &[Bytes]) -> Result<Reply>,
        line: &str,
    ) -> String {
        self.strategy = Strategy::Fixed;
        let expected = self.run(command, line).unwrap_or_else(|error| panic!("{line}: {error}"));
        for row_cost in [0, 2, u64::MAX, 32] {
            self.strategy = Strategy::Planned { row_cost };
            assert_eq!(self.run(command, line).as_ref(), Ok(&expected), "{line}, row cost {row_cost}");
        }
        show(expected)
    }

    pub(crate) fn search(&mut self, line: &str) -> String {
        self.run(search, line).map_or_else(|error| error.to_string(), show)
    }

    pub(crate) fn aggregate(&mut self, line: &str) -> String {
        self.run(aggregate, line).map_or_else(|error| error.to_string(), show)
    }
}

impl Meter for MemoryIndex {
    fn spend(&mut self, elements: u64) -> Result<()> {
        self.usage.elements += elements;
        if self.usage.elements > ELEMENTS_MAX { Err(Error::Interrupted) } else { Ok(()) }
    }

    fn hold(&mut self, _: usize) -> Result<()> {
        panic!("a query reports its memory to check_memory")
    }
}

impl Index for MemoryIndex {
    fn strategy(&self) -> Strategy {
        self.strategy
    }

    fn has_scorers(&self) -> bool {
        true
    }

    fn check_memory(&mut self, bytes: usize) -> Result<()> {
        self.usage.peak_bytes = self.usage.peak_bytes.max(bytes);
        if bytes > BYTES_MAX { Err(Error::Interrupted) } else { Ok(()) }
    }

    fn statistics(&mut self) -> Result<Statistics> {
        let rows = self.hashes.keys().filter_map(|id| self.rows.get(id));
        let length = rows.clone().map(|row| u64::from(row.length())).sum();
        Ok(Statistics { documents: rows.count() as u64, length })
    }

    fn corrections(&mut self, _: Option<usize>) -> Result<Corrections> {
        let ids = self.outdated.iter().copied().rev();
        let documents = ids.clone().filter(|id| self.hashes.contains_key(id)).map(|id| {
            let Analyzed { row, vectors } = self.analyze(id);
            Unindexed { id, row, vectors }
        });
        Ok(Corrections {
            hidden: ids.filter(|id| self.rows.contains_key(id)).collect(),
            documents: documents.collect(),
        })
    }

    fn count(&mut self, list: &[u8], orders: RangeInclusive<u64>) -> Result<u64> {
        Ok(self.lists.get(list).into_iter().flatten().filter(|entry| orders.contains(&entry.order)).count()
            as u64)
    }

    fn postings(&mut self, list: &[u8], (order, id): (u64, u64), count: usize) -> Result<Vec<ListEntry>> {
        let Some(list) = self.lists.get(list) else { return Ok(Vec::new()) };
        let postings: Vec<_> = list.range(ListEntry { order, id, value: 0 }..).take(count).copied().collect();
        self.usage.postings += postings.len();
        Ok(postings)
    }

    fn postings_at(&mut self, list: &[u8], positions: Range<u64>) -> Result<Vec<ListEntry>> {
        let (start, end) = (positions.start as usize, positions.end as usize);
        assert!(start < end && end <= self.lists[list].len());
        self.usage.postings += end - start;
        Ok(self.lists[list].iter().take(end).skip(start).copied().collect())
    }

    fn list_names(&mut self, prefix: &[u8], from: &[u8], count: usize) -> Result<Vec<Bytes>> {
        let names = self.lists.range(from.to_vec()..).map(|(name, _)| Bytes::from(name.clone()));
        let names = Vec::from_iter(names.take_while(|name| name.starts_with(prefix)).take(count));
        self.usage.names += names.len();
        Ok(names)
    }

    fn id_of(&mut self, key: &[u8]) -> Result<Option<u64>> {
        Ok(String::from_utf8_lossy(key).parse().ok().filter(|id| self.rows.contains_key(id)))
    }

    fn row(&mut self, id: u64) -> Result<Row> {
        assert!(!self.outdated.contains(&id), "the row of {id} is outdated");
        self.usage.rows += 1;
        Ok(self.rows[&id].clone())
    }

    fn vector(&mut self, posting: ListEntry, _: VectorFormat) -> Result<Box<[u8]>> {
        self.usage.vectors += 1;
        Ok(self.vectors[posting.value as usize][..].into())
    }

    fn sketches(
        &mut self,
        postings: &[ListEntry],
        format: VectorFormat,
        visit: &mut dyn FnMut(&Sketch),
    ) -> Result<()> {
        assert_ne!(self.strategy, Strategy::Fixed);
        for posting in postings {
            visit(&Sketch::new(format, &self.vectors[posting.value as usize]));
        }
        Ok(())
    }

    fn load(&mut self, key: &[u8], paths: &[Bytes], matches: Matches) -> Result<Vec<Option<Content>>> {
        // To imitate JSON, a test stores all matches of a path in the field `PATH*`.
        let suffix: &[u8] = if matches == Matches::All { b"*" } else { b"" };
        let paths = Vec::from_iter(paths.iter().map(|path| [path, suffix].concat()));
        Ok(paths.iter().map(|path| self.field(id_of(key), path).cloned().map(Content::Text)).collect())
    }

    fn load_hash(&mut self, key: &[u8]) -> Result<Vec<(Bytes, Bytes)>> {
        Ok(self.hashes[&id_of(key)].clone())
    }
}

fn id_of(key: &[u8]) -> u64 {
    str::from_utf8(key).unwrap().parse().unwrap()
}

/// Splits a line at spaces, except between backticks. Each character stands for its lowest byte.
pub(crate) fn words(line: &str) -> Vec<Bytes> {
    let parts = line.split('`').enumerate();
    let words =
        parts.flat_map(
            |(at, part)| if at % 2 == 1 { vec![part] } else { part.split_ascii_whitespace().collect() },
        );
    words.map(|word| word.chars().map(|character| character as u8).collect()).collect()
}

/// Prints a reply on one line. Tables appear as in RESP2, without their brackets.
pub(crate) fn show(reply: Reply) -> String {
    let all = |replies: Vec<Reply>| replies.into_iter().map(show).collect::<Vec<_>>().join(" ");
    match reply {
        Reply::Table(table) => {
            let array = show(table.into_reply(Protocol::Resp2));
            array[1..array.len() - 1].to_string()
        }
        Reply::Array(replies) | Reply::Set(replies) => format!("[{}]", all(replies)),
        Reply::Map(pairs) => format!("{{{}}}", all(pairs.into_iter().flat_map(<[Reply; 2]>::from).collect())),
        Reply::Bytes(text) => String::from_utf8_lossy(&text).into(),
        Reply::Status(text) => text.into(),
        Reply::Integer(number) => format!("{number}:"),
        Reply::Double(number) => format!("{:.3}", f64::from(number)),
        other => format!("{other:?}"),
    }
}
