//! Index definitions: the arguments of `FT.CREATE` and `FT.ALTER`.

mod field;
mod vector_field;

use std::collections::BTreeSet;

use bytes::Bytes;
use pontoon_resp::{Reply, format_double};

pub use self::{
    field::{Field, FieldKind},
    vector_field::VectorField,
};
use crate::{Arguments, Error, Language, Result, analysis::STOP_WORDS, lowercase, parse_number, printable};

/// Maximum number of fields in an index.
pub const FIELDS_MAX: usize = 1024;
/// Maximum size of a definition's arguments, counting one extra byte for each.
pub const SCHEMA_BYTES_MAX: usize = 64 << 10;
/// Every write compares its key with the prefixes.
const PREFIXES_MAX: usize = 256;

/// Options that make Redis trade features for memory. Pontoon only reports them.
const HINTS: [&str; 5] = ["NOFREQS", "NOFIELDS", "NOOFFSETS", "NOHL", "MAXTEXTFIELDS"];

/// A field's position in [`Schema::fields`], which never changes.
pub type FieldId = usize;

/// The type of the keys in an index.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum KeyType {
    /// Hashes, whose fields are identified by name.
    #[default]
    Hash,
    /// JSON documents, whose fields are identified by a JSONPath.
    Json,
}

impl KeyType {
    const NAMES: [(&str, KeyType); 2] = [("HASH", KeyType::Hash), ("JSON", KeyType::Json)];
}

/// The definition of an index.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Schema {
    /// Keys of other types aren't indexed.
    pub key_type: KeyType,
    /// At least one key prefix. The empty prefix covers all keys.
    pub prefixes: Vec<Bytes>,
    /// At least one field. Their names are distinct.
    pub fields: Vec<Field>,
    /// A factor of every document's score, from 0 to 1.
    pub score: f64,
    /// The language of all documents, and the default for queries.
    pub language: Language,
    /// Whether existing keys stay out of the index until they change.
    pub skip_initial_scan: bool,
    /// Lowercase words that replace the default stop words.
    stop_words: Option<BTreeSet<Bytes>>,
    hints: BTreeSet<&'static str>,
}

impl Schema {
    /// Parses the arguments of `FT.CREATE` that follow the index name. Fails if they're malformed,
    /// unsupported or too large. JSON paths aren't validated.
    pub fn parse(arguments: &[Bytes]) -> Result<Schema> {
        check_size(arguments)?;
        let mut arguments = Arguments::new(arguments);
        let mut schema = Schema { score: 1.0, ..Schema::default() };
        while !arguments.accept("SCHEMA") {
            schema.parse_option(&mut arguments)?;
        }
        if schema.prefixes.is_empty() {
            schema.prefixes.push(Bytes::new());
        }
        schema.with_fields(arguments)
    }

    /// Returns the schema after an `FT.ALTER` with these arguments, which follow the index name.
    /// Fails as [`Schema::parse`] does.
    pub fn alter(&self, arguments: &[Bytes]) -> Result<Schema> {
        check_size(arguments)?;
        let mut arguments = Arguments::new(arguments);
        if arguments.accept("SKIPINITIALSCAN") {
            return Err(Error::unsupported("SKIPINITIALSCAN in FT.ALTER"));
        } else if !arguments.accept("SCHEMA") {
            return Err(Error::invalid("ALTER must be followed by SCHEMA"));
        } else if !arguments.accept("ADD") {
            return Err(Error::invalid("Unknown action passed to ALTER SCHEMA"));
        }
        let altered = self.clone().with_fields(arguments)?;
        // In the stored form, a field such as `noindex` would become an option of the previous one.
        if Schema::parse(&altered.arguments()).as_ref() != Ok(&altered) {
            return Err(Error::invalid("ERR a new field can't have the name of a field option"));
        }
        Ok(altered)
    }

    /// Returns the canonical arguments, which [`Schema::parse`] turns into an equal schema.
    pub fn arguments(&self) -> Vec<Bytes> {
        let mut out = vec!["ON".into(), name_of(&KeyType::NAMES, self.key_type).into()];
        if self.prefixes != [Bytes::new()] {
            out.extend(["PREFIX".into(), self.prefixes.len().to_string().into()]);
            out.extend_from_slice(&self.prefixes);
        }
        if self.language != Language::default() {
            out.extend(["LANGUAGE".into(), self.language.name().into()]);
        }
        if self.score != 1.0 {
            out.extend(["SCORE".into(), format_double(self.score).into()]);
        }
        out.extend(self.hints.iter().copied().map(Bytes::from));
        if let Some(words) = &self.stop_words {
            out.extend(["STOPWORDS".into(), words.len().to_string().into()]);
            out.extend(words.iter().cloned());
        }
        out.extend(self.skip_initial_scan.then(|| "SKIPINITIALSCAN".into()));
        out.push("SCHEMA".into());
        for field in &self.fields {
            field.push_arguments(self.key_type, &mut out);
        }
        out
    }

    /// Returns the entries of `FT.INFO` that describe the definition.
    pub fn info(&self) -> Vec<(Reply, Reply)> {
        let mut definition = vec![
            (status("key_type"), status(name_of(&KeyType::NAMES, self.key_type))),
            (status("prefixes"), strings(&self.prefixes)),
        ];
        if self.language != Language::default() {
            definition.push((status("default_language"), status(self.language.name())));
        }
        definition.push((status("default_score"), decimal(self.score)));
        let hints = HINTS.into_iter().filter(|hint| self.hints.contains(hint));
        let mut info = vec![
            (status("index_options"), Reply::Array(hints.map(status).collect())),
            (status("index_definition"), Reply::Map(definition)),
            (status("attributes"), Reply::Array(self.fields.iter().map(Field::info).collect())),
        ];
        info.extend(self.stop_words.as_ref().map(|words| (status("stopwords_list"), strings(words))));
        info
    }

    /// Whether a key starts with one of the prefixes.
    pub fn covers(&self, key: &[u8]) -> bool {
        self.prefixes.iter().any(|prefix| key.starts_with(prefix))
    }

    /// Looks up a field by its case-sensitive name, in linear time.
    pub fn field(&self, name: &[u8]) -> Option<FieldId> {
        self.fields.iter().position(|field| field.name == name)
    }

    pub(crate) fn is_stop_word(&self, lowercase_word: &[u8]) -> bool {
        match &self.stop_words {
            Some(words) => words.contains(lowercase_word),
            None => STOP_WORDS.binary_search(&lowercase_word).is_ok(),
        }
    }

    fn parse_option(&mut self, arguments: &mut Arguments) -> Result<()> {
        let option = printable(arguments.next().ok_or_else(|| Error::invalid("No schema found"))?);
        match option.to_ascii_uppercase().as_str() {
            "ON" => {
                let name = arguments.value("ON")?;
                self.key_type = by_name(&KeyType::NAMES, name)
                    .ok_or_else(|| Error::Invalid(format!("Invalid rule type: {}", printable(name))))?;
            }
            "PREFIX" => self.prefixes = arguments.list("PREFIX")?.iter().map(detach).collect(),
            "LANGUAGE" => self.language = Language::parse(arguments.value("LANGUAGE")?)?,
            "SCORE" => match parse_number(arguments.value("SCORE")?) {
                Some(score @ 0.0..=1.0) => self.score = score,
                _ => return Err(Error::invalid("Invalid score")),
            },
            "STOPWORDS" => {
                let words = arguments.list("STOPWORDS")?;
                self.stop_words = Some(words.iter().map(|word| detach(lowercase(word))).collect());
            }
            "SKIPINITIALSCAN" => self.skip_initial_scan = true,
            "NOOFFSETS" => self.hints.extend(["NOOFFSETS", "NOHL"]),
            name @ ("FILTER" | "TEMPORARY" | "LANGUAGE_FIELD" | "SCORE_FIELD" | "PAYLOAD_FIELD") => {
                return Err(Error::unsupported(format_args!("{name} in FT.CREATE")));
            }
            name => {
                let hint = HINTS.into_iter().find(|hint| *hint == name);
                self.hints
                    .insert(hint.ok_or_else(|| Error::Invalid(format!("Unknown argument `{option}`")))?);
            }
        }
        Ok(())
    }

    /// Appends fields, and validates the complete schema.
    fn with_fields(mut self, mut arguments: Arguments) -> Result<Schema> {
        if arguments.is_empty() {
            return Err(Error::invalid("Fields arguments are missing"));
        }
        while let Some(path) = arguments.next() {
            if self.fields.len() == FIELDS_MAX {
                return Err(Error::Invalid(format!("Schema is limited to {FIELDS_MAX} fields")));
            }
            self.fields.push(Field::parse(path, self.key_type, &mut arguments)?);
        }
        let mut names = BTreeSet::new();
        if let Some(field) = self.fields.iter().find(|field| !names.insert(&field.name[..])) {
            return Err(Error::Invalid(format!("Duplicate field in schema - {}", printable(&field.name))));
        }
        if self.prefixes.len() > PREFIXES_MAX {
            return Err(Error::OverLimit(format!("Schema is limited to {PREFIXES_MAX} prefixes")));
        }
        check_size(&self.arguments())?;
        Ok(self)
    }
}

fn check_size(arguments: &[Bytes]) -> Result<()> {
    if arguments.iter().map(|argument| argument.len() + 1).sum::<usize>() > SCHEMA_BYTES_MAX {
        return Err(Error::OverLimit(format!("Schema is limited to {SCHEMA_BYTES_MAX} bytes")));
    }
    Ok(())
}

/// Copies an argument, so that a cached schema doesn't keep a request's buffer alive.
fn detach(argument: impl AsRef<[u8]>) -> Bytes {
    Bytes::copy_from_slice(argument.as_ref())
}

pub(crate) fn by_name<T: Copy>(names: &[(&str, T)], name: &[u8]) -> Option<T> {
    names.iter().find(|(known, _)| name.eq_ignore_ascii_case(known.as_bytes())).map(|(_, value)| *value)
}

fn name_of<T: PartialEq>(names: &[(&'static str, T)], value: T) -> &'static str {
    names.iter().find(|(_, known)| *known == value).map_or("", |(name, _)| name)
}

fn status(text: &'static str) -> Reply {
    Reply::Status(text.into())
}

fn decimal(number: f64) -> Reply {
    Reply::Decimal(format_double(number).into())
}

fn strings<'a>(strings: impl IntoIterator<Item = &'a Bytes>) -> Reply {
    Reply::Array(strings.into_iter().cloned().map(Reply::Bytes).collect())
}
