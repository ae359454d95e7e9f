//! Orders the copies of a shard that recoveries and restores create.

use crate::{
    ClusterId, DecodeError, Generation, Members, Reader, StoreError,
    codec::{Decoder, Encoding, put_varint},
    data::overlay::Overlay,
    store::layout::{LINEAGE, SYSTEM, corrupt, system_key},
};

/// Where a shard's data comes from, and how it ranks among other copies of that data.
///
/// Only a recovery or a restore writes the record, and no log entry reads or changes it, so a state
/// can have it at any feature level. The child of a split inherits it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Lineage {
    /// The id that the cluster had before its first recovery or restore.
    pub first_id: ClusterId,
    /// The shard's latest recovery or restore.
    pub generation: Generation,
}

impl Lineage {
    pub(super) fn load(reader: &dyn Reader) -> Result<Option<Lineage>, StoreError> {
        let record = reader.get(&[SYSTEM, LINEAGE])?.map(Lineage::decode).transpose();
        record.map_err(|error| corrupt("the lineage record", error))
    }
}

impl Members {
    /// The shard's lineage, or `None` until the cluster has an id.
    pub fn lineage(&self) -> Option<Lineage> {
        self.lineage.or(Some(Lineage { first_id: self.cluster.id?, generation: Generation(0) }))
    }

    /// The shard's generation.
    pub fn generation(&self) -> Generation {
        self.lineage.map(|lineage| lineage.generation).unwrap_or_default()
    }

    /// Starts a generation that is later than the current one, and no earlier than `earliest`.
    pub(super) fn begin_generation(&mut self, earliest: Generation, state: &mut Overlay<'_>) {
        if let Some(Lineage { first_id, generation }) = self.lineage() {
            let lineage = Lineage { first_id, generation: earliest.max(Generation(generation.0 + 1)) };
            state.put(system_key(LINEAGE, b""), Some(lineage.encode()));
            self.lineage = Some(lineage);
        }
    }
}

impl Encoding for Lineage {
    const NAME: &'static str = "lineage record";
    const VERSION: u8 = 1;

    fn write(&self, out: &mut Vec<u8>) {
        self.first_id.write(out);
        put_varint(out, self.generation.0);
    }

    fn read(from: &mut Decoder) -> Result<Lineage, DecodeError> {
        Ok(Lineage { first_id: ClusterId::read(from)?, generation: Generation(from.varint()?) })
    }
}
