//! Answers queries by brute force, with ordinary commands and without any code of the search crate.

use std::collections::BTreeMap;

use pontoon_kv::Reply;
use serde_json::Value;

use crate::common::*;

pub(super) const TAGS: [&str; 4] = ["red", "green", "grey", "blue"];
pub(super) const WORDS: [&str; 5] = ["cat", "cats", "catalog", "dog", "bird"];
/// Points that are about 111 km apart.
pub(super) const PLACES: [&str; 3] = ["0,10", "0,11", "0,12"];

/// The fields `g` (tags), `n` (a number), `t` (text), `p` (a place), `v` (a vector) and `x` (text).
pub(super) struct Document(BTreeMap<String, String>);

pub(super) struct Query {
    pub(super) text: String,
    pub(super) matches: Box<dyn Fn(&Document) -> bool>,
}

pub(super) fn text(reply: Reply) -> String {
    String::from_utf8(string(reply).to_vec()).unwrap()
}

/// Reads all hashes or JSON documents whose keys match a pattern.
pub(super) fn documents(
    read: &dyn Fn(&str) -> Reply,
    pattern: &str,
    is_json: bool,
) -> BTreeMap<String, Document> {
    let mut documents = BTreeMap::new();
    for key in elements(read(&format!("KEYS {pattern}"))).into_iter().map(text) {
        let fields = match read(&format!("{} {key}", if is_json { "JSON.GET" } else { "HGETALL" })) {
            Reply::Map(pairs) => pairs.into_iter().map(|(field, value)| (text(field), text(value))).collect(),
            Reply::Bytes(json) => {
                let members: BTreeMap<String, Value> = serde_json::from_slice(&json).unwrap();
                members.into_iter().map(|(name, value)| (name, as_hash_value(&value))).collect()
            }
            Reply::Error(error) if error.to_lowercase().contains("wrong") => continue,
            reply => panic!("{key}: {reply:?}"),
        };
        documents.insert(key, Document(fields));
    }
    documents
}

fn as_hash_value(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Array(vector) if vector.iter().all(Value::is_number) => {
            vector.iter().map(|number| char::from(number.as_u64().unwrap() as u8)).collect()
        }
        Value::Array(tags) => tags.iter().map(as_hash_value).collect::<Vec<_>>().join(","),
        number => number.to_string(),
    }
}

impl Document {
    pub(super) fn is_valid(&self) -> bool {
        self.0.contains_key("n") == self.number().is_some()
            && self.0.get("v").is_none_or(|vector| vector.len() == 2)
    }

    pub(super) fn number(&self) -> Option<i64> {
        self.0.get("n")?.parse().ok()
    }

    /// The squared distance from the vector `aa`.
    pub(super) fn distance(&self) -> Option<i64> {
        Some(self.0.get("v")?.bytes().map(|byte| i64::from(byte - b'a').pow(2)).sum())
    }

    pub(super) fn terms(&self, field: &str) -> Vec<&str> {
        self.0.get(field).map_or(Vec::new(), |value| value.split_terminator([' ', ',']).collect())
    }
}

impl Query {
    pub(super) fn new(text: impl Into<String>, matches: impl Fn(&Document) -> bool + 'static) -> Query {
        Query { text: text.into(), matches: Box::new(matches) }
    }

    pub(super) fn draw(rng: &mut Rng, depth: u32) -> Query {
        if depth == 0 || rng.one_in(3) {
            return Query::draw_leaf(rng);
        }
        let Query { text, matches } = Query::draw(rng, depth - 1);
        let other = Query::draw(rng, depth - 1);
        match rng.below(3) {
            0 => Query::new(format!("-({text})"), move |it| !matches(it)),
            1 => {
                Query::new(format!("({text}) ({})", other.text), move |it| matches(it) && (other.matches)(it))
            }
            _ => Query::new(format!("({text}) | ({})", other.text), move |it| {
                matches(it) || (other.matches)(it)
            }),
        }
    }

    fn draw_leaf(rng: &mut Rng) -> Query {
        let (tag, word, next) = (*rng.pick(&TAGS), *rng.pick(&WORDS), *rng.pick(&WORDS));
        let (low, place) = (rng.below(20) as i64 - 10, rng.index(PLACES.len()));
        match rng.below(9) {
            0 => Query::new(format!("@g:{{{tag}}}"), move |it| it.terms("g").contains(&tag)),
            1 => Query::new("@g:{gre*}", |it| it.terms("g").iter().any(|tag| tag.starts_with("gre"))),
            2 => Query::new(format!("@n:[{low} ({}]", low + 6), move |it| {
                it.number().is_some_and(|number| (low..low + 6).contains(&number))
            }),
            3 => Query::new("ismissing(@n)", |it| it.number().is_none()),
            4 => Query::new(word, move |it| {
                it.terms("t").iter().any(|term| term.trim_end_matches('s') == word.trim_end_matches('s'))
            }),
            5 => Query::new("@t:*og", |it| it.terms("t").iter().any(|term| term.ends_with("og"))),
            6 => Query::new(format!("\"{word} {next}\""), move |it| {
                it.terms("t").windows(2).any(|pair| pair == [word, next])
            }),
            7 => Query::new(format!("@p:[0 10 {} km]", 50 + 111 * place), move |it| {
                it.0.get("p").is_some_and(|point| PLACES[..=place].contains(&point.as_str()))
            }),
            _ => Query::new("@v:[VECTOR_RANGE 20.5 $v]", |it| {
                it.distance().is_some_and(|distance| distance <= 20)
            }),
        }
    }
}
