//! Draws changes to search indexes, which cover the fields and paths of the other commands.

use bytes::Bytes;

use super::{Generator, Words};

impl Generator {
    /// Draws a command that creates, alters or drops an index, and needs feature level 2. It
    /// changes no key, so the model needn't see it. `verify` compares the index with the keys.
    pub fn index_command(&mut self) -> Words {
        let (index, key_type) = *self.rng.pick(&[("h1", "HASH"), ("h2", "HASH"), ("j", "JSON")]);
        let (start, fields) = match self.rng.below(6) {
            0 => (format!("FT.DROPINDEX {index}"), 0),
            1 => (format!("FT.ALTER {index} SCHEMA ADD"), 1),
            _ => (format!("FT.CREATE {index} ON {key_type} SCHEMA"), self.rng.within((1, 3))),
        };
        let split = |line: &str| line.split(' ').map(|word| Bytes::from(word.to_owned())).collect::<Words>();
        let mut words = split(&start);
        for _ in 0..fields {
            words.push(self.word(if key_type == "HASH" { "member" } else { "path" }, ""));
            let kind =
                *self.rng.pick(&["TAG", "TAG INDEXEMPTY INDEXMISSING", "TEXT", "TEXT NOSTEM", "NUMERIC"]);
            words.extend(split(&format!("AS f{} {kind}", self.rng.below(100))));
        }
        words
    }
}
