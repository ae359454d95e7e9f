//! Generates text from a context-free grammar.
//!
//! `commands.txt` describes flat lists of arguments, whereas scripts, documents and queries nest.
//! Their grammars consist of rules such as `list = <item> | 3: <item>,<list>`:
//!
//! | notation | meaning |
//! | --- | --- |
//! | `a \| b` | Alternatives. A bar without a space on each side is ordinary text. |
//! | `3: a` | An alternative with three times the usual probability. |
//! | `<rule>` | Text from another rule. The built-in rule `byte` yields any byte. |
//! | `<rule?>` | Text from another rule, or nothing. |
//! | `<rule*9>` | Nine copies of one text from another rule. |
//!
//! An indented line continues a rule, and a second definition adds alternatives. A rule's first
//! alternative must not lead back to the rule, because it's used to finish long texts.

use std::{collections::BTreeMap, iter};

use bytes::Bytes;

use crate::{Rng, Words};

/// Number of rules that one text may expand before it's limited to first alternatives.
const EXPANSIONS_MAX: usize = 200;

/// The alternatives of each rule, repeated according to their weights.
pub(super) struct Language(BTreeMap<&'static str, Vec<Vec<Piece>>>);

#[derive(Clone, Copy)]
enum Piece {
    Text(&'static str),
    Rule { name: &'static str, copies: usize },
    Optional(&'static str),
}

impl Language {
    pub(super) fn parse(grammar: &'static str) -> Language {
        let (mut rules, mut name) = (BTreeMap::<_, Vec<_>>::new(), "");
        for mut line in grammar.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
            if !line.starts_with(' ') {
                (name, line) = line.split_once(" = ").expect("a rule starts with its name");
            }
            for alternative in line.split(" | ").map(str::trim).filter(|text| !text.is_empty()) {
                let (weight, text) = alternative
                    .split_once(": ")
                    .and_then(|(weight, text)| Some((weight.parse().ok()?, text)))
                    .unwrap_or((1, alternative));
                rules.entry(name).or_default().extend(iter::repeat_n(pieces(text), weight));
            }
        }
        for piece in rules.values().flatten().flatten() {
            if let Piece::Rule { name, .. } | Piece::Optional(name) = piece {
                assert!(*name == "byte" || rules.contains_key(name), "the rule {name} is undefined");
            }
        }
        Language(rules)
    }

    /// Draws a text from a rule.
    pub(super) fn text(&self, rule: &str, rng: &mut Rng) -> Vec<u8> {
        let mut text = Vec::new();
        self.expand(rule, rng, &mut 0, &mut text);
        text
    }

    /// Draws a text and splits it at spaces, except between backticks. Occasionally corrupts the
    /// text first, to test the parsers' error handling.
    pub(super) fn words(&self, rule: &str, rng: &mut Rng) -> Words {
        let (mut text, mut words) = (self.text(rule, rng), Vec::new());
        if should_corrupt(rng) {
            corrupt(&mut text, rng);
        }
        for (number, part) in text.split(|byte| *byte == b'`').enumerate() {
            if number % 2 == 1 {
                words.push(part);
            } else {
                words.extend(part.split(|byte| *byte == b' ').filter(|word| !word.is_empty()));
            }
        }
        words.into_iter().map(Bytes::copy_from_slice).collect()
    }

    fn expand(&self, rule: &str, rng: &mut Rng, expansions: &mut usize, out: &mut Vec<u8>) {
        if rule == "byte" {
            return out.push(rng.next() as u8);
        }
        *expansions += 1;
        let alternatives = &self.0[rule];
        let has_choice = alternatives.len() > 1 && *expansions < EXPANSIONS_MAX;
        for piece in if has_choice { rng.pick(alternatives) } else { &alternatives[0] } {
            match *piece {
                Piece::Text(text) => out.extend_from_slice(text.as_bytes()),
                Piece::Rule { name, copies } => {
                    let start = out.len();
                    self.expand(name, rng, expansions, out);
                    out.extend(out[start..].repeat(copies - 1));
                }
                Piece::Optional(name) if *expansions < EXPANSIONS_MAX && rng.chance(0.5) => {
                    self.expand(name, rng, expansions, out);
                }
                Piece::Optional(_) => {}
            }
        }
    }
}

/// Selects one text in twenty. [`Rng::one_in`] would select far more, since fuzzers favor zeros.
pub(super) fn should_corrupt(rng: &mut Rng) -> bool {
    rng.below(20) == 13
}

/// Replaces a few bytes of a text with arbitrary bytes, or truncates it.
pub(super) fn corrupt(text: &mut Vec<u8>, rng: &mut Rng) {
    let start = rng.index(text.len() + 1);
    let end = text.len().min(start + rng.pick(&[0, 1, 1, 2, 8, text.len()]));
    let inserted = *rng.pick(&[0, 1, 1, 2, 8]);
    text.splice(start..end, rng.bytes(inserted));
}

fn pieces(alternative: &'static str) -> Vec<Piece> {
    let mut parts = alternative.split('<');
    let mut pieces = Vec::from_iter(parts.next().map(Piece::Text));
    for part in parts {
        match part.split_once('>').and_then(|(inner, rest)| Some((reference(inner)?, rest))) {
            Some((reference, rest)) => pieces.extend([reference, Piece::Text(rest)]),
            None => pieces.extend(["<", part].map(Piece::Text)),
        }
    }
    pieces
}

/// Parses the text between angle brackets. Returns `None` if they are comparison operators.
fn reference(inner: &'static str) -> Option<Piece> {
    let suffix = inner.trim_start_matches(|letter| matches!(letter, 'a'..='z' | '-'));
    match (inner.strip_suffix(suffix)?, suffix) {
        ("", _) => None,
        (name, "") => Some(Piece::Rule { name, copies: 1 }),
        (name, "?") => Some(Piece::Optional(name)),
        (name, _) => Some(Piece::Rule { name, copies: suffix.strip_prefix('*')?.parse().ok()? }),
    }
}
