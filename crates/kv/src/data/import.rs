//! The persistent state of the most recent import. See [`crate::commands::import`].

use bytes::Bytes;

use crate::{
    DecodeError, Reader, StoreError,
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
    pub(crate) fn is_open_in(reader: &dyn Reader) -> Result<bool, StoreError> {
        let import = reader.get(&[SYSTEM, IMPORT])?.map(Import::of_record).transpose()?;
        Ok(import.is_some_and(|import| import.phase.is_open()))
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
        })
    }
}
