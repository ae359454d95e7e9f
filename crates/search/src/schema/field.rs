//! The definition of a single field.

use bytes::Bytes;
use pontoon_resp::{Reply, format_double};

use super::{KeyType, VectorField, decimal, detach, status};
use crate::{
    Arguments, Error, Result,
    arguments::{OUT_OF_RANGE, bad_argument},
    printable,
};

/// An indexed attribute of a document.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Field {
    /// The hash field or JSONPath that provides the value.
    pub path: Bytes,
    /// The name that queries use. Without `AS`, it's the path.
    pub name: Bytes,
    /// The type and its options.
    pub kind: FieldKind,
    /// Whether the field was declared `SORTABLE`. Other fields can be sorted too.
    pub sortable: bool,
    /// Whether the field has no postings, and so matches no query.
    pub no_index: bool,
    /// Whether the empty string is a term.
    pub index_empty: bool,
    /// Whether `ismissing` can find the documents without this field.
    pub index_missing: bool,
    unnormalized: bool,
    /// Only reported, because suffix queries always scan the field's terms.
    suffix_trie: bool,
}

/// The type of a field.
#[derive(Debug, Clone, Default, PartialEq)]
pub enum FieldKind {
    /// Words in a natural language.
    Text {
        /// The importance of the field's words in scores. Finite and not negative.
        weight: f64,
        /// Whether words are indexed without their stems.
        no_stem: bool,
    },
    /// Strings that match as a whole.
    Tag {
        /// If set, values are split at this byte, and the parts are trimmed.
        separator: Option<u8>,
        /// Whether tags keep their case.
        case_sensitive: bool,
    },
    /// 64-bit floating-point numbers.
    #[default]
    Numeric,
    /// Points, written as `longitude,latitude`.
    Geo,
    /// One vector per document.
    Vector(VectorField),
}

impl FieldKind {
    pub(crate) fn name(&self) -> &'static str {
        match self {
            FieldKind::Text { .. } => "TEXT",
            FieldKind::Tag { .. } => "TAG",
            FieldKind::Numeric => "NUMERIC",
            FieldKind::Geo => "GEO",
            FieldKind::Vector(_) => "VECTOR",
        }
    }
}

impl Field {
    /// Whether sorting by this field ignores case.
    pub fn sorts_in_lowercase(&self) -> bool {
        self.sortable && !self.unnormalized
    }

    /// Returns the options of a `VECTOR` field.
    pub fn vector(&self) -> Option<&VectorField> {
        if let FieldKind::Vector(vector) = &self.kind { Some(vector) } else { None }
    }

    /// Returns the weight of a `TEXT` field, or 1 for other types.
    pub fn weight(&self) -> f64 {
        if let FieldKind::Text { weight, .. } = self.kind { weight } else { 1.0 }
    }

    pub(crate) fn is_stemmed(&self) -> bool {
        matches!(self.kind, FieldKind::Text { no_stem: false, .. })
    }

    pub(crate) fn is_case_sensitive(&self) -> bool {
        matches!(self.kind, FieldKind::Tag { case_sensitive: true, .. })
    }

    pub(super) fn parse(path: &Bytes, key_type: KeyType, arguments: &mut Arguments) -> Result<Field> {
        let name = if arguments.accept("AS") { arguments.value("AS")? } else { path };
        let label = printable(name);
        let kind = match arguments.keyword().as_deref() {
            Some("TEXT") => FieldKind::Text { weight: 1.0, no_stem: false },
            Some("TAG") => FieldKind::Tag { separator: default_separator(key_type), case_sensitive: false },
            Some("NUMERIC") => FieldKind::Numeric,
            Some("GEO") => FieldKind::Geo,
            Some("VECTOR") => FieldKind::Vector(VectorField::parse(arguments)?),
            Some("GEOSHAPE") => return Err(Error::unsupported("GEOSHAPE")),
            Some(_) => return Err(Error::Invalid(format!("Invalid field type for field `{label}`"))),
            None => return Err(Error::Invalid(format!("Field `{label}` does not have a type"))),
        };
        let mut field = Field { path: detach(path), name: detach(name), kind, ..Field::default() };
        while field.parse_option(arguments)? {}
        if field.no_index && field.index_missing {
            let conflict = "cannot be defined with both `NOINDEX` and `INDEXMISSING`";
            return Err(Error::Invalid(format!("Field `{label}` {conflict}")));
        }
        if key_type == KeyType::Json || field.kind == FieldKind::Numeric || field.is_case_sensitive() {
            field.unnormalized = field.sortable;
        }
        Ok(field)
    }

    /// Reads one option. Returns false at the start of the next field, or at the end.
    fn parse_option(&mut self, arguments: &mut Arguments) -> Result<bool> {
        use FieldKind::{Geo, Numeric, Tag, Text};
        let mut rest = arguments.clone();
        let option = rest.keyword().unwrap_or_default();
        // The next field may well be called `weight`.
        let has_value =
            !["AS", "TEXT", "TAG", "NUMERIC", "GEO", "VECTOR"].iter().any(|word| rest.clone().accept(word));
        match (option.as_str(), &mut self.kind) {
            ("WEIGHT", Text { weight, .. }) if has_value => match rest.number("weight")? {
                number @ 0.0..f64::INFINITY => *weight = number,
                _ => return Err(bad_argument("weight", OUT_OF_RANGE)),
            },
            ("SEPARATOR", Tag { separator, .. }) if has_value => match &rest.value("SEPARATOR")?[..] {
                [byte] => *separator = Some(*byte),
                other => {
                    let rule = "Tag separator must be a single character";
                    return Err(Error::Invalid(format!("{rule}. Got `{}`", printable(other))));
                }
            },
            ("PHONETIC", Text { .. }) if has_value => return Err(Error::unsupported("PHONETIC")),
            ("NOSTEM", Text { no_stem, .. }) => *no_stem = true,
            ("CASESENSITIVE", Tag { case_sensitive, .. }) => *case_sensitive = true,
            ("WITHSUFFIXTRIE", Text { .. } | Tag { .. }) => self.suffix_trie = true,
            ("INDEXEMPTY", Text { .. } | Tag { .. }) => self.index_empty = true,
            ("SORTABLE", Text { .. } | Tag { .. } | Numeric | Geo) => self.sortable = true,
            ("NOINDEX", Text { .. } | Tag { .. } | Numeric | Geo) => self.no_index = true,
            ("UNF", _) if self.sortable => self.unnormalized = true,
            ("INDEXMISSING", _) => self.index_missing = true,
            _ => return Ok(false),
        }
        *arguments = rest;
        Ok(true)
    }

    pub(super) fn push_arguments(&self, key_type: KeyType, out: &mut Vec<Bytes>) {
        out.push(self.path.clone());
        if self.name != self.path {
            out.extend(["AS".into(), self.name.clone()]);
        }
        out.push(self.kind.name().into());
        match &self.kind {
            FieldKind::Text { weight, .. } if *weight != 1.0 => {
                out.extend(["WEIGHT".into(), format_double(*weight).into()]);
            }
            FieldKind::Tag { separator, .. } if *separator != default_separator(key_type) => {
                out.extend(["SEPARATOR".into(), detach(separator.as_slice())]);
            }
            FieldKind::Vector(vector) => vector.push_arguments(out),
            _ => {}
        }
        // Redis accepts these flags only at the end.
        let mut flags: Vec<_> = self.flags().collect();
        flags.sort_by_key(|flag| ["SORTABLE", "UNF", "NOINDEX"].contains(flag));
        out.extend(flags.into_iter().map(Bytes::from));
    }

    pub(super) fn info(&self) -> Reply {
        let mut pairs = vec![
            (status("identifier"), Reply::Bytes(self.path.clone())),
            (status("attribute"), Reply::Bytes(self.name.clone())),
            (status("type"), status(self.kind.name())),
        ];
        match &self.kind {
            FieldKind::Text { weight, .. } => pairs.push((status("WEIGHT"), decimal(*weight))),
            FieldKind::Tag { separator, .. } => {
                pairs.push((status("SEPARATOR"), Reply::Bytes(detach(separator.as_slice()))));
            }
            FieldKind::Vector(vector) => pairs.extend(vector.info()),
            FieldKind::Numeric | FieldKind::Geo => {}
        }
        let flat =
            pairs.iter().cloned().flat_map(<[Reply; 2]>::from).chain(self.flags().map(status)).collect();
        pairs.push((status("flags"), Reply::Array(self.flags().map(status).collect())));
        Reply::ByProtocol(Box::new([Reply::Array(flat), Reply::Map(pairs)]))
    }

    /// Returns the flags that are set, in the order of `FT.INFO`.
    fn flags(&self) -> impl Iterator<Item = &'static str> {
        let flags = [
            ("CASESENSITIVE", self.is_case_sensitive()),
            ("SORTABLE", self.sortable),
            ("UNF", self.unnormalized),
            ("NOSTEM", matches!(self.kind, FieldKind::Text { no_stem: true, .. })),
            ("NOINDEX", self.no_index),
            ("WITHSUFFIXTRIE", self.suffix_trie),
            ("INDEXEMPTY", self.index_empty),
            ("INDEXMISSING", self.index_missing),
        ];
        flags.into_iter().filter_map(|(flag, is_set)| is_set.then_some(flag))
    }
}

fn default_separator(key_type: KeyType) -> Option<u8> {
    (key_type == KeyType::Hash).then_some(b',')
}
