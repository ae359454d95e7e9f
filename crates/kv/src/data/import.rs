//! The persistent state of the most recent import. See [`crate::commands::import`].

use bytes::Bytes;

use crate::{
    Database, DecodeError, Reader, StoreError,
    codec::{Decoder, Encoding, put_bytes, put_varint},
    store::layout::{IMPORT, SYSTEM, corrupt},
};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Import {
    pub(crate) phase: Phase,
    /// Grows when an import begins or ends, and when an importer takes it over.
    pub(crate) epoch: u64,
    /// Identifies the data. Only an importer with the same id can continue. Empty: the importer has
    /// no data yet, and only reserves the cluster.
    pub(crate) id: Bytes,
    /// A human-readable name for the source.
    pub(crate) source: Bytes,
    /// Number of operations that have been executed.
    pub(crate) operations: u64,
    /// Replication offset of the source after these operations. 0: there is none yet.
    pub(crate) offset: u64,
    /// The source position after these operations, opaque to everything but the importer.
    pub(crate) position: Bytes,
    pub(crate) scope: Scope,
    /// The bits of every [`Scope::Databases`] whose import has finished, including earlier ones.
    /// Their clients may have consumed the data since, so importers don't fill them again.
    pub(crate) moved: u16,
}

/// The data that belongs to an import while it's open.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scope {
    /// All databases, and the functions.
    Cluster,
    /// At least one database, with a bit for each. Functions are shared, so they stay outside.
    Databases(u16),
}

impl Scope {
    /// The databases that the scope names, which are none for the whole cluster.
    pub(crate) fn bits(self) -> u16 {
        match self {
            Scope::Cluster => 0,
            Scope::Databases(bits) => bits,
        }
    }

    pub(crate) fn contains(self, database: Database) -> bool {
        match self {
            Scope::Cluster => true,
            Scope::Databases(bits) => bits & (1 << database.number()) != 0,
        }
    }

    pub(crate) fn databases(self) -> impl Iterator<Item = Database> {
        Database::all().filter(move |database| self.contains(*database))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    Open,
    /// The import is open, and an operator has asked the importer to finish.
    Cutover,
    Finished,
    Aborted,
}

impl Phase {
    const ALL: [Phase; 4] = [Phase::Open, Phase::Cutover, Phase::Finished, Phase::Aborted];

    pub(crate) fn is_open(self) -> bool {
        matches!(self, Phase::Open | Phase::Cutover)
    }

    pub(crate) fn name(self) -> &'static str {
        ["open", "cutover", "finished", "aborted"][self as usize]
    }
}

impl Import {
    /// Loads the scope of the open import, if there is one.
    pub(crate) fn open_in(reader: &dyn Reader) -> Result<Option<Scope>, StoreError> {
        let import = reader.get(&[SYSTEM, IMPORT])?.map(Import::of_record).transpose()?;
        Ok(import.as_ref().and_then(Import::open_scope))
    }

    pub(crate) fn open_scope(&self) -> Option<Scope> {
        self.phase.is_open().then_some(self.scope)
    }

    pub(crate) fn of_record(record: Bytes) -> Result<Import, StoreError> {
        Import::decode(record).map_err(|error| corrupt("the import record", error))
    }
}

impl Encoding for Import {
    const NAME: &'static str = "import record";
    const VERSION: u8 = 1;

    fn write(&self, out: &mut Vec<u8>) {
        out.push(self.phase as u8);
        [self.epoch, self.operations, self.offset].into_iter().for_each(|number| put_varint(out, number));
        [&self.id, &self.source, &self.position].into_iter().for_each(|text| put_bytes(out, text));
        if self.scope != Scope::Cluster || self.moved != 0 {
            put_varint(out, self.scope.bits().into());
        }
        if self.moved != 0 {
            put_varint(out, self.moved.into());
        }
    }

    fn read(from: &mut Decoder) -> Result<Import, DecodeError> {
        let tag = from.byte()?;
        Ok(Import {
            phase: *Phase::ALL.get(usize::from(tag)).ok_or(DecodeError::Tag { what: Import::NAME, tag })?,
            epoch: from.varint()?,
            operations: from.varint()?,
            offset: from.varint()?,
            id: from.bytes()?,
            source: from.bytes()?,
            position: from.bytes()?,
            scope: match read_optional_bits(from)? {
                0 => Scope::Cluster,
                bits => Scope::Databases(bits),
            },
            moved: read_optional_bits(from)?,
        })
    }
}

/// Reads a set of databases. An empty one is left out at the end of the record.
fn read_optional_bits(from: &mut Decoder) -> Result<u16, DecodeError> {
    if from.remaining() == 0 {
        return Ok(0);
    }
    let bits = u16::try_from(from.varint()?).ok().filter(|bits| *bits != 0 || from.remaining() > 0);
    bits.ok_or(DecodeError::Invalid("the import's databases are out of range"))
}
