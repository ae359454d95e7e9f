//! The syntax of commands, from which random requests are drawn.
//!
//! `commands.txt` has a section for each family of commands. A line is written as in Redis's
//! manual: `SET key value [NX|XX] [GET]`. Capitals stand for themselves, `[...]` is optional,
//! `{...}` is repeated, and `|` separates alternatives. The generator defines the other words.
//!
//! | mark in front of a line | meaning |
//! | --- | --- |
//! | `+` | The command makes its key grow. |
//! | `-` | The command makes its key shrink a little. |
//! | `@` | The reply or the effect depends on the time. |
//! | `?` | Two correct servers may reply differently, or change their data differently. |
//! | `!` | Redis 8.8 lacks the command or an option, or differs. It isn't compared with Redis. |
//! | `2` | The command or an option needs feature level 2. |

use std::sync::LazyLock;

/// One line of `commands.txt`.
#[derive(Debug)]
pub struct Syntax {
    /// The line without its marks.
    pub line: &'static str,
    /// Title of the line's section, such as `lists`.
    pub family: &'static str,
    marks: &'static str,
    pub(crate) parts: Alternatives,
}

pub(crate) type Alternatives = Vec<Vec<Part>>;

#[derive(Debug)]
pub(crate) enum Part {
    Literal(String),
    Word(String),
    Optional(Alternatives),
    Repeated(Alternatives),
}

impl Syntax {
    /// All lines of `commands.txt`.
    pub fn all() -> &'static [Syntax] {
        static ALL: LazyLock<Vec<Syntax>> = LazyLock::new(|| {
            let (mut all, mut family) = (Vec::new(), "");
            for line in include_str!("commands.txt").lines().filter(|line| !line.is_empty()) {
                match line.strip_prefix("# ") {
                    Some(title) => family = title,
                    None => all.push(Syntax::parse(family, line)),
                }
            }
            all
        });
        &ALL
    }

    fn parse(family: &'static str, marked: &'static str) -> Syntax {
        let line = marked.trim_start_matches(['+', '-', '@', '?', '!', '2', ' ']);
        let mut spaced = line.to_string();
        for bracket in ["[", "]", "{", "}", "|"] {
            spaced = spaced.replace(bracket, &format!(" {bracket} "));
        }
        let mut tokens = spaced.split_whitespace();
        let parts = parse_until("", &mut tokens);
        assert!(tokens.next().is_none(), "{line}: a bracket too many");
        Syntax { line, family, marks: &marked[..marked.len() - line.len()], parts }
    }

    /// Whether the line is prefixed with this mark.
    pub fn has_mark(&self, mark: char) -> bool {
        self.marks.contains(mark)
    }

    /// The words of the line's shortest form, and of a form for each option and alternative. Each
    /// `{...}` appears `repeats` times. Words in lower case are kinds of arguments, such as `key`.
    pub fn forms(&self, repeats: usize) -> Vec<Vec<&str>> {
        forms(&self.parts, repeats)
    }
}

fn forms(alternatives: &Alternatives, repeats: usize) -> Vec<Vec<&str>> {
    let mut all = Vec::new();
    for parts in alternatives {
        let choices = parts.iter().map(|part| match part {
            Part::Literal(word) | Part::Word(word) => vec![vec![word.as_str()]],
            Part::Optional(inner) => [vec![Vec::new()], forms(inner, repeats)].concat(),
            Part::Repeated(inner) => forms(inner, 1).iter().map(|form| form.repeat(repeats)).collect(),
        });
        let choices: Vec<_> = choices.collect();
        let shortest: Vec<_> = choices.iter().map(|own| &own[0][..]).collect();
        all.push(shortest.concat());
        for (at, own) in choices.iter().enumerate() {
            all.extend(
                own[1..].iter().map(|form| [&shortest[..at], &[form], &shortest[at + 1..]].concat().concat()),
            );
        }
    }
    all
}

fn parse_until<'a>(end: &str, tokens: &mut impl Iterator<Item = &'a str>) -> Alternatives {
    let mut alternatives = vec![Vec::new()];
    while let Some(token) = tokens.next().filter(|token| *token != end) {
        let part = match token {
            "[" => Part::Optional(parse_until("]", tokens)),
            "{" => Part::Repeated(parse_until("}", tokens)),
            "|" => {
                alternatives.push(Vec::new());
                continue;
            }
            literal if literal == literal.to_uppercase() => Part::Literal(literal.to_string()),
            word => Part::Word(word.to_string()),
        };
        alternatives.last_mut().expect("there is a first one").push(part);
    }
    alternatives
}
