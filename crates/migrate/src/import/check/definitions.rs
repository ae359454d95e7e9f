//! Converts the index definitions that RediSearch stores in an RDB file to commands.
//!
//! The definitions are a module's auxiliary data: a sequence of numbers and strings, each preceded
//! by its type. Options that Pontoon lacks are converted too, so that the dry run can name them.

use std::ops::RangeInclusive;

use bytes::Bytes;
use pontoon_kv::rdb::Input;

use crate::{
    import::input::FileInput,
    reader::{Words, counted, on_key, words},
};

/// The supported encoding versions, which begin with RediSearch 2.8.
const VERSIONS: RangeInclusive<u64> = 23..=27;

const END: u64 = 0;
const UNSIGNED: u64 = 2;
const DOUBLE: u64 = 4;
const STRING: u64 = 5;

const HAS_STOP_WORDS: u64 = 0x8;
const HAS_SYNONYMS: u64 = 0x100;
const IS_TEMPORARY: u64 = 0x200;
/// The index options that clear a flag.
const OMISSIONS: [(u64, &str); 3] = [(0x1, "NOOFFSETS"), (0x2, "NOFIELDS"), (0x10, "NOFREQS")];
const FIELD_OPTIONS: [(u64, &str); 8] = [
    (0x2, "NOSTEM"),
    (0x8, "PHONETIC"),
    (0x40, "WITHSUFFIXTRIE"),
    (0x100, "INDEXEMPTY"),
    (0x200, "INDEXMISSING"),
    (0x1, "SORTABLE"),
    (0x20, "UNF"),
    (0x4, "NOINDEX"),
];

const VECTOR_TYPES: &str = "FLOAT32 FLOAT64 BFLOAT16 FLOAT16 INT8 UINT8";
const METRICS: &str = "L2 IP COSINE";
const LANGUAGES: &str = "english arabic basque catalan chinese danish dutch finnish french german greek hindi \
    hungarian italian indonesian irish lithuanian nepali norwegian portuguese romanian russian spanish \
    swedish tamil turkish armenian serbian yiddish tagalog malay";

/// Reads the record whose opcode has just been consumed. Returns the commands for each index,
/// starting with its `FT.CREATE`, or `None` if the encoding is unknown.
pub(super) fn read(input: &mut FileInput) -> Option<Vec<Vec<Words>>> {
    let version = input.length().ok()? % 1024;
    if !VERSIONS.contains(&version) {
        return None;
    }
    let mut decoder = Decoder { input, version };
    decoder.skip(1)?; // Whether the record precedes the keys.
    let indexes = decoder.list(Decoder::index)?;
    decoder.expect(END).map(|()| indexes)
}

struct Decoder<'a> {
    input: &'a mut FileInput,
    version: u64,
}

impl Decoder<'_> {
    fn index(&mut self) -> Option<Vec<Words>> {
        let name = self.name()?;
        let flags = self.number()?;
        let fields = self.list(Self::field)?;
        let mut create = on_key("FT.CREATE", &name, &[b"ON", &self.name()?]);
        create.extend(counted("PREFIX", self.list(Self::name)?));
        for option in ["FILTER", "LANGUAGE_FIELD", "SCORE_FIELD", "PAYLOAD_FIELD"] {
            if self.number()? != 0 {
                create.extend([option.into(), self.name()?]);
            }
        }
        create.extend(words(&["SCORE", &self.double()?, "LANGUAGE", self.choice(LANGUAGES)?]));
        self.skip(u64::from(self.version >= 24))?; // INDEXALL, which changes no result.
        if flags & HAS_STOP_WORDS != 0 {
            create.extend(counted("STOPWORDS", self.list(Self::string)?));
        }
        let mut others = Vec::new();
        if flags & HAS_SYNONYMS != 0 {
            self.list(|decoder| decoder.name().and_then(|_| decoder.list(Self::name)))?;
            others.push(on_key("FT.SYNUPDATE", &name, &[]));
        }
        let timeout_ms = self.number()?;
        if flags & IS_TEMPORARY != 0 {
            create.extend(words(&["TEMPORARY", &(timeout_ms / 1000).to_string()]));
        }
        create.extend(options(&OMISSIONS, !flags).chain(["SCHEMA".into()]).chain(fields.concat()));
        others.extend(self.list(Self::name)?.iter().map(|alias| on_key("FT.ALIASADD", alias, &[&name])));
        Some([vec![create], others].concat())
    }

    fn field(&mut self) -> Option<Words> {
        let name = self.name()?;
        let mut field = if self.number()? == 0 { vec![name] } else { vec![self.name()?, "AS".into(), name] };
        let kind = self.number()?;
        let flags = self.number()?;
        let _sort_position = self.number()?;
        match kind {
            0x1 => {
                self.skip(1)?;
                field.extend(words(&["TEXT", "WEIGHT", &self.double()?]));
            }
            0x2 => field.push("NUMERIC".into()),
            0x4 => field.push("GEO".into()),
            0x8 => {
                field.push("TAG".into());
                field.extend(options(&[(0x1, "CASESENSITIVE")], self.number()?));
                let separator = self.string()?;
                if separator != "\0" {
                    field.extend(["SEPARATOR".into(), separator]);
                }
            }
            0x10 => field.extend(self.vector()?),
            0x20 => field.extend(words(&["GEOSHAPE", self.choice("FLAT SPHERICAL")?])),
            _ => return None,
        }
        field.extend(options(&FIELD_OPTIONS, flags));
        Some(field)
    }

    /// Drops the tuning options, which mean nothing to an exact search.
    fn vector(&mut self) -> Option<Words> {
        self.skip(1)?; // The size of a vector.
        let mut algorithm = self.number()?;
        // All algorithms but FLAT are wrapped in a tier, which has one setting.
        if algorithm == 2 {
            algorithm = self.number()?;
            self.skip(1)?;
        }
        let (name, tuning_items) = match (algorithm, self.version) {
            (0, ..25) => ("FLAT", 3),
            (0, 25..) => ("FLAT", 1),
            (1, ..27) => ("HNSW", 5),
            (1, 27..) => ("HNSW", 6),
            (3, _) => ("SVS-VAMANA", 7),
            _ => return None,
        };
        let element = self.choice(VECTOR_TYPES)?;
        let dimensions = self.number()?.to_string();
        let metric = self.choice(METRICS)?;
        self.skip(tuning_items)?;
        Some(words(&["VECTOR", name, "6", "TYPE", element, "DIM", &dimensions, "DISTANCE_METRIC", metric]))
    }

    fn list<T>(&mut self, item: impl Fn(&mut Self) -> Option<T>) -> Option<Vec<T>> {
        (0..self.number()?).map(|_| item(self)).collect()
    }

    /// Reads a position in a space-separated list of names.
    fn choice(&mut self, names: &'static str) -> Option<&'static str> {
        names.split(' ').nth(self.number()? as usize)
    }

    /// Reads a string that ends with a zero byte.
    fn name(&mut self) -> Option<Bytes> {
        self.string()?.strip_suffix(b"\0").map(Bytes::copy_from_slice)
    }

    fn string(&mut self) -> Option<Bytes> {
        self.expect(STRING).and_then(|()| self.input.string().ok())
    }

    fn number(&mut self) -> Option<u64> {
        self.expect(UNSIGNED).and_then(|()| self.input.length().ok())
    }

    fn double(&mut self) -> Option<String> {
        self.expect(DOUBLE)?;
        Some(f64::from_le_bytes(self.input.array().ok()?).to_string())
    }

    /// Skips numbers of either type.
    fn skip(&mut self, count: u64) -> Option<()> {
        (0..count).try_for_each(|_| match self.input.length().ok()? {
            UNSIGNED => self.input.length().ok().map(drop),
            DOUBLE => self.input.array::<8>().ok().map(drop),
            _ => None,
        })
    }

    fn expect(&mut self, item_type: u64) -> Option<()> {
        (self.input.length().ok()? == item_type).then_some(())
    }
}

fn options(table: &[(u64, &'static str)], flags: u64) -> impl Iterator<Item = Bytes> {
    table.iter().filter(move |(flag, _)| flags & flag != 0).map(|(_, name)| Bytes::from(*name))
}
