//! The `json` target: documents, paths and commands from `json.txt`.

use std::sync::LazyLock;

use pontoon_kv::{Command, Database, Reply, fuzz::with_split_threshold};

use super::{Tally, check, finish, is_over_budget, language::Language, parse, start_with_low_budget};
use crate::{Rng, Run};

static LANGUAGE: LazyLock<Language> = LazyLock::new(|| Language::parse(include_str!("json.txt")));

/// Lengths above which the second copy of a document is split. The input's last byte picks one.
const THRESHOLDS: [usize; 4] = [0, 6, 20, 60];

/// Executes JSON commands on two copies of a document, which are in different databases.
///
/// - Exactly the texts that `serde_json` accepts are documents, and they keep their values.
/// - A document in its head record behaves like one that is split at any depth.
pub fn json(data: &[u8]) -> Tally {
    let databases = [Database::FIRST, Database::new(1).expect("there are 16")];
    let threshold = THRESHOLDS[data.last().map_or(0, |byte| usize::from(*byte) % THRESHOLDS.len())];
    with_split_threshold(databases[1], threshold, || compare(data, databases))
}

fn compare(data: &[u8], databases: [Database; 2]) -> Tally {
    let (run, rng) = (&mut start_with_low_budget(), &mut Rng::with_choices(data));
    let (mut tally, mut has_document) = (Tally::default(), false);
    while rng.has_choices() && !run.is_over() {
        if !has_document || rng.one_in(8) {
            let document = LANGUAGE.words("document", rng).concat();
            let replies = databases.map(|database| store(run, database, &document));
            tally.count(&replies[0]);
            has_document = replies == [Reply::Ok, Reply::Ok];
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

fn store(run: &mut Run, database: Database, document: &[u8]) -> Reply {
    let parsed = |text: &[u8]| serde_json::from_slice::<serde_json::Value>(text).ok();
    let reply = check(run, &parse(database, &[b"JSON.SET", b"k", b"$", document]), Run::write);
    if reply == Reply::Ok {
        let Reply::Bytes(text) = get(run, database) else { panic!("the document is missing") };
        assert_eq!(parsed(&text).expect("the text is JSON"), parsed(document).expect("the input is JSON"));
    } else if !is_over_budget(&reply) {
        assert_eq!(parsed(document), None, "{reply:?}");
    }
    reply
}

fn get(run: &mut Run, database: Database) -> Reply {
    run.read(&parse(database, &[b"JSON.GET", b"k"]))
}
