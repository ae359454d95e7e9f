//! The `search` target: schemas, documents, queries and aggregations from `search.txt`.

use std::{collections::BTreeSet, sync::LazyLock};

use bytes::Bytes;
use pontoon_kv::{Command, Database, Reply};
use pontoon_search::{Analyzed, Posting, Row, Schema, Unmetered, Value, list};

use super::{
    Tally, check, finish, is_over_budget,
    language::{Language, corrupt},
    reports_bug, start_with_low_budget, trace,
};
use crate::{Rng, Run, Words};

static LANGUAGE: LazyLock<Language> = LazyLock::new(|| Language::parse(include_str!("search.txt")));

/// Creates an index, and then mixes writes, schema changes and queries.
///
/// - After every write, the index agrees with its documents.
/// - The posting lists find the same documents as the row matcher.
/// - Schemas and rows survive encoding, and a corrupt row is either refused or usable.
pub fn search(data: &[u8]) -> Tally {
    let rng = &mut Rng::with_choices(data);
    let mut fixture = Fixture { run: start_with_low_budget(), tally: Tally::default(), definition: None };
    let [schema, document] = *rng.pick(&[["hash-schema", "hash"], ["json-schema", "json"]]);
    while rng.has_choices() && !fixture.run.is_over() {
        fixture.run.clock += rng.pick(&[0, 0, 1, 20]);
        match if fixture.definition.is_some() { rng.below(32) } else { 0 } {
            0 => {
                fixture.create(LANGUAGE.words(schema, rng), rng);
                for _ in 0..2 {
                    fixture.execute(&LANGUAGE.words(document, rng));
                }
            }
            1 => fixture.alter(LANGUAGE.words("added-field", rng)),
            2..6 => _ = fixture.execute(&LANGUAGE.words(document, rng)),
            6..9 => _ = fixture.execute(&LANGUAGE.words("command", rng)),
            9..16 => fixture.compare_with_matcher(&draw_several("selection", rng)),
            _ => {
                let requests = draw_several("request", rng);
                fixture.execute(&requests[0]);
                for request in &requests[1..] {
                    fixture.read(request);
                }
            }
        }
    }
    finish(&mut fixture.run);
    fixture.tally
}

/// Draws several queries, because building and verifying a state costs much more than reading it.
/// The fuzzer steers the first query, and seeds the others.
fn draw_several(rule: &str, rng: &mut Rng) -> Vec<Words> {
    let (mut queries, rng) = (vec![LANGUAGE.words(rule, rng)], &mut rng.fork());
    queries.extend((0..7).map(|_| LANGUAGE.words(rule, rng)));
    queries
}

struct Fixture {
    run: Run,
    tally: Tally,
    /// The `FT.CREATE` arguments that describe the index `i`, if it exists.
    definition: Option<Words>,
}

impl Fixture {
    fn create(&mut self, definition: Words, rng: &mut Rng) {
        if let Ok(schema) = Schema::parse(&definition) {
            check_encodings(&schema, rng);
        }
        if self.definition.take().is_some() {
            self.execute(&words(rng.pick::<&str>(&["FT.DROPINDEX i", "FT.DROPINDEX i DD"]), &[]));
        }
        if self.execute(&words("FT.CREATE i", &definition)) == Some(Reply::Ok) {
            self.definition = Some(definition);
        }
    }

    fn alter(&mut self, field: Words) {
        if self.execute(&words("FT.ALTER i SCHEMA ADD", &field)) == Some(Reply::Ok) {
            self.definition.as_mut().expect("the index exists").extend(field);
        }
    }

    /// Repeats queries on an index that is created in the same transaction. Its backfill hasn't
    /// started, so it has to analyze and match every document.
    fn compare_with_matcher(&mut self, selections: &[Words]) {
        // Both indexes must be queried at the same cluster time.
        self.run.apply(&[]);
        let mut results = Vec::new();
        for selection in selections {
            let query = [selection.clone(), words("NOCONTENT LIMIT 0 1000", &[])].concat();
            if let Some(Reply::Table(listed)) = self.read(&words("FT.SEARCH i", &query)) {
                results.push((query, listed));
            }
        }
        let definition = self.definition.as_ref().expect("the index exists");
        if Schema::parse(definition).is_ok_and(|schema| schema.skip_initial_scan) {
            return;
        }
        let mut parts = vec![words("FT.CREATE new", definition)];
        parts.extend(results.iter().map(|(query, _)| words("FT.SEARCH new", query)));
        parts.push(words("FT.DROPINDEX new", &[]));
        let mut batch = words("BATCH", &[parts.len().to_string().into()]);
        for part in parts {
            batch.push(part.len().to_string().into());
            batch.extend(part);
        }
        let batch = Command::parse(Database::FIRST, &batch).expect("the commands exist");
        let reply = self.run.write(&batch);
        if is_over_budget(&reply) {
            return;
        }
        let Reply::Array(replies) = &reply else { panic!("{batch:?} gets {reply:?}") };
        for ((query, listed), reply) in results.iter().zip(&replies[1..]) {
            let Reply::Table(matched) = reply else { panic!("{definition:?} {query:?} gets {reply:?}") };
            assert_eq!(listed.total, matched.total, "{definition:?} {query:?}");
            // Ties between nearest neighbors depend on the order in which they were indexed.
            if !query[0].windows(3).any(|word| word.eq_ignore_ascii_case(b"KNN")) {
                let keys = |cells: &[Reply]| BTreeSet::from_iter(cells.iter().map(|key| format!("{key:?}")));
                assert_eq!(keys(&listed.cells), keys(&matched.cells), "{definition:?} {query:?}");
            }
        }
    }

    fn execute(&mut self, words: &[Bytes]) -> Option<Reply> {
        self.submit(words, |run, command| check(run, command, Run::write))
    }

    /// Executes a query only on a view, which can't change the state.
    fn read(&mut self, words: &[Bytes]) -> Option<Reply> {
        trace(format_args!("> {words:?}"));
        self.submit(
            words,
            |run, command| if command.is_read() { run.read(command) } else { run.write(command) },
        )
    }

    /// Returns `None` if the command is unknown or has the wrong number of arguments.
    fn submit(&mut self, words: &[Bytes], execute: fn(&mut Run, &Command) -> Reply) -> Option<Reply> {
        let Ok(command) = Command::parse(Database::FIRST, words) else {
            self.tally.attempted += 1;
            return None;
        };
        let reply = execute(&mut self.run, &command);
        assert!(!reports_bug(&reply), "{command:?} gets {reply:?}");
        if let Reply::Error(error) = &reply
            && command.name().starts_with("ft.")
        {
            assert!(!error.contains(['\r', '\n']), "{error:?}");
        }
        self.tally.count(&reply);
        Some(reply)
    }
}

fn words(start: &'static str, rest: &[Bytes]) -> Words {
    start.split(' ').map(Bytes::from).chain(rest.iter().cloned()).collect()
}

fn check_encodings(schema: &Schema, rng: &mut Rng) {
    assert_eq!(Schema::parse(&schema.arguments()).as_ref(), Ok(schema));
    let texts = LANGUAGE.words("row", rng);
    let mut values = Vec::from_iter(texts.iter().map(|text| Value::String(text[..].into())));
    values.resize(schema.fields.len(), Value::Missing);
    let build = |old| Row::build(schema, b"key", &values, old, &mut Unmetered);
    let Ok(Analyzed { row, .. }) = build(None) else { return };
    assert_eq!(build(Some(&row)), Ok(Analyzed { row: row.clone(), vectors: Vec::new() }));
    check_row(&row);
    let rng = &mut rng.fork();
    for _ in 0..16 {
        let mut encoded = row.encoded().to_vec();
        corrupt(&mut encoded, rng);
        if let Ok(row) = Row::open(encoded.clone().into()) {
            assert!(row.postings().all(|posting| posting.list.len() <= list::NAME_BYTES_MAX));
        }
        if let Ok(row) = Row::decode(encoded.into()) {
            check_row(&row);
        }
    }
}

fn check_row(row: &Row) {
    assert_eq!(Row::decode(row.encoded().clone()).as_ref(), Ok(row));
    assert_eq!(Row::difference(Some(row), row).next(), None);
    assert_eq!(Row::difference(None, row).count(), row.postings().count());
    for Posting { list, .. } in row.postings() {
        assert!(list.len() <= list::NAME_BYTES_MAX && list::field(&list) < row.field_count());
        assert!(list::is_ordered(&list) || row.term(&list).is_some());
    }
}
