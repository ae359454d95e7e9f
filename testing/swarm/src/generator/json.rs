//! Draws JSON values and paths.

use super::Generator;

const SCALARS: &str = r#"null true false 0 1 -7 2.50 1e2 9223372036854775807 "" "a\"]\\" "\u00e9,{""#;
const STEPS: &str =
    r#".a .b .* ..a ..* [0] [-1] [0,0,1] [1:] [:-1:2] ["b","a"] [?(@.a)] [?(@>0||@==$[0])] [?(@=~"^[a-m]")]"#;

impl Generator {
    pub(super) fn json_word(&mut self, kind: &str) -> String {
        match kind {
            "json" => self.json(2),
            "json-string" => {
                let letter = char::from(b'a' + self.rng.below(26) as u8).to_string();
                format!("\"{}\"", letter.repeat(self.shape.value_sizes.len(&mut self.rng)))
            }
            "document" => self.container(self.shape.repeats_max, 2),
            "child" if self.rng.chance(0.5) => format!("$[{}]", self.index()),
            "child" => format!("$[\"{}\"]", self.member("", 0.0).escape_ascii()),
            _ => self.path(),
        }
    }

    fn json(&mut self, levels: u64) -> String {
        match self.rng.below(4) {
            0 if levels > 0 => self.container(2, levels),
            0 | 1 => self.one_of(SCALARS).into(),
            _ => self.json_word("json-string"),
        }
    }

    fn container(&mut self, len_max: u64, levels: u64) -> String {
        let values: Vec<_> = (0..self.rng.within((0, len_max))).map(|_| self.json(levels - 1)).collect();
        if self.rng.chance(0.5) {
            return format!("[{}]", values.join(", "));
        }
        let members = values.iter().map(|value| format!("\"{}\": {value}", self.one_of("a b 0 1")));
        format!("{{{}}}", members.collect::<Vec<_>>().join(","))
    }

    fn path(&mut self) -> String {
        let mut path = match self.rng.below(4) {
            0 => self.json_word("child"),
            1 => format!("$[{}:{}]", self.index(), self.index()),
            _ => "$".into(),
        };
        for _ in 0..self.rng.below(3) {
            path += self.one_of(STEPS);
        }
        match self.rng.chance(0.2) {
            true if path == "$" => ".".into(),
            true => path[1..].into(),
            false => path,
        }
    }

    fn index(&mut self) -> String {
        self.word("index", "").escape_ascii().to_string()
    }

    fn one_of(&mut self, words: &'static str) -> &'static str {
        let words: Vec<_> = words.split(' ').collect();
        words[self.rng.index(words.len())]
    }
}
