//! The slots that a shard owns. A cluster that has never split has no record, and owns all.

use pontoon_resp::cluster::{Slot, SlotRange};

use super::overlay::Overlay;
use crate::{
    DecodeError, Reader, StoreError,
    codec::{Decoder, Encoding, put_varint},
    store::layout::{SLOTS, SYSTEM, damaged, system_key},
};

pub(crate) fn load(reader: &dyn Reader) -> Result<SlotRange, StoreError> {
    let Some(record) = reader.get(&[SYSTEM, SLOTS])? else { return Ok(SlotRange::ALL) };
    SlotRange::decode(record).map_err(|error| damaged("the range of slots", error))
}

/// Gives up all slots outside of `slots`. From now on, their keys don't exist in this shard.
pub(crate) fn keep(slots: SlotRange, state: &mut Overlay<'_>) {
    state.put(system_key(SLOTS, b""), Some(slots.encode()));
}

impl Encoding for Slot {
    const NAME: &'static str = "slot";
    const VERSION: u8 = 1;

    fn write(&self, out: &mut Vec<u8>) {
        put_varint(out, self.number().into());
    }

    fn read(from: &mut Decoder) -> Result<Slot, DecodeError> {
        Slot::new(from.varint()?).ok_or(DecodeError::Invalid("a slot above the last one"))
    }
}

impl Encoding for SlotRange {
    const NAME: &'static str = "range of slots";
    const VERSION: u8 = 1;

    fn write(&self, out: &mut Vec<u8>) {
        self.first.write(out);
        self.last.write(out);
    }

    fn read(from: &mut Decoder) -> Result<SlotRange, DecodeError> {
        let (first, last) = (Slot::read(from)?, Slot::read(from)?);
        (first <= last).then_some(SlotRange { first, last }).ok_or(DecodeError::Invalid("no slots"))
    }
}
