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
        let line = marked.trim_start_matches(['+', '-', '@', '?', ' ']);
        let mut spaced = line.to_string();
        for bracket in ["[", "]", "{", "}", "|"] {
            spaced = spaced.replace(bracket, &format!(" {bracket} "));
        }
        let mut tokens = spaced.split_whitespace();
        let parts = parse_until("", &mut tokens);
        assert!(tokens.next().is_none(), "{line}: a bracket too many");
        Syntax { line, family, marks: &marked[..marked.len() - line.len()], parts }
    }

    pub(crate) fn has_mark(&self, mark: char) -> bool {
        self.marks.contains(mark)
    }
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
