//! The `json` target: documents, paths and commands from `json.txt`.

use std::sync::LazyLock;

use pontoon_kv::{Command, Database, Reply};

use super::{Tally, check, finish, is_over_budget, language::Language, parse, start_with_low_budget};
use crate::{Rng, Run};

static LANGUAGE: LazyLock<Language> = LazyLock::new(|| Language::parse(include_str!("json.txt")));

/// Executes JSON commands on two copies of a document, which are in different databases.
///
/// - Exactly the texts that `serde_json` accepts are documents, and they keep their values.
/// - A document in its head record behaves like one with an entry for each child of its root.
pub fn json(data: &[u8]) -> Tally {
    let (run, rng) = (&mut start_with_low_budget(), &mut Rng::with_choices(data));
    let databases = [Database::FIRST, Database::new(1).expect("there are 16")];
    let (mut tally, mut has_document) = (Tally::default(), false);
    while rng.has_choices() && !run.is_over() {
        if !has_document || rng.one_in(8) {
            let reply = store(run, &LANGUAGE.words("document", rng).concat());
            tally.count(&reply);
            has_document = reply == Reply::Ok;
            if has_document {
                copy_with_entries(run, databases[1]);
            }
            continue;
        }
        let words = LANGUAGE.words("command", rng);
        let commands = databases.map(|database| Command::parse(database, &words));
        let [Ok(small), Ok(large)] = commands else {
            tally.attempted += 1;
            continue;
        };
        let replies = [&small, &large].map(|command| check(run, command, Run::write));
        tally.count(&replies[0]);
        // The two layouts differ in their costs and sizes.
        if replies.iter().any(is_over_budget) || !small.name().starts_with("json.") {
            break;
        }
        assert_eq!(replies[0], replies[1], "{small:?}");
        if !small.is_read() {
            let documents = databases.map(|database| get(run, database));
            assert_eq!(documents[0], documents[1], "after {small:?}");
            has_document = documents[0] != Reply::Nil;
        }
    }
    finish(run);
    tally
}

fn store(run: &mut Run, document: &[u8]) -> Reply {
    let parsed = |text: &[u8]| serde_json::from_slice::<serde_json::Value>(text).ok();
    let reply = check(run, &parse(Database::FIRST, &[b"JSON.SET", b"k", b"$", document]), Run::write);
    if reply == Reply::Ok {
        let Reply::Bytes(text) = get(run, Database::FIRST) else { panic!("the document is missing") };
        assert_eq!(parsed(&text).expect("the text is JSON"), parsed(document).expect("the input is JSON"));
    } else if !is_over_budget(&reply) {
        assert_eq!(parsed(document), None, "{reply:?}");
    }
    reply
}

/// Copies the document, and pads the copy for a moment, since it keeps its entries when it shrinks.
fn copy_with_entries(run: &mut Run, to: Database) {
    let (number, padding) = (to.number().to_string(), format!("\"{}\"", "x".repeat(5_000)));
    run.write(&parse(Database::FIRST, &[b"COPY", b"k", b"k", b"DB", number.as_bytes(), b"REPLACE"]));
    let Reply::Bytes(text) = get(run, to) else { panic!("the copy is missing") };
    let mut write = |words: &[&[u8]]| run.write(&parse(to, words));
    if text.starts_with(b"[") {
        write(&[b"JSON.ARRAPPEND", b"k", b"$", padding.as_bytes()]);
        write(&[b"JSON.ARRPOP", b"k", b"$"]);
    } else if text != "{}" && write(&[b"JSON.SET", b"k", b"$.pad", padding.as_bytes(), b"NX"]) == Reply::Ok {
        write(&[b"JSON.DEL", b"k", b"$.pad"]);
    }
}

fn get(run: &mut Run, database: Database) -> Reply {
    run.read(&parse(database, &[b"JSON.GET", b"k"]))
}
