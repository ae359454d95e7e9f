//! Payloads of hashes whose fields may have deadlines. Their times are Unix milliseconds.

use bytes::Bytes;

use super::{BAD_FORMAT, elements::Elements, input::Input};
use crate::{
    Call, ClusterTime, Failure,
    data::collection::{Collection, Hash},
    redis::numbers::parse_unsigned,
};

/// Valkey's type: each field has a time, or -1.
const OF_VALKEY: u8 = 22;
/// Redis's type for large hashes: each field has its distance from the earliest time plus 1, or 0.
pub(super) const WITH_DEADLINES: u8 = 24;
/// Redis's type for small hashes: a listpack in which each field has a time, or 0.
const PACKED: u8 = 25;

/// Types that [`restore`] reads.
pub(super) const TYPES: [u8; 3] = [OF_VALKEY, WITH_DEADLINES, PACKED];

/// A field, its value, and its deadline in Unix milliseconds.
type Field = (Bytes, Bytes, Option<u64>);

/// Reads a hash, and leaves out the fields that have expired. So the result may be empty.
pub(super) fn restore(call: &mut Call, type_of_value: u8, mut input: Input) -> Result<Collection, Failure> {
    let earliest = if type_of_value == OF_VALKEY { 0 } else { u64::from_le_bytes(input.array()?) };
    let fields = match type_of_value {
        PACKED => read_packed(call, Elements::new(PACKED, input)?)?,
        _ => read_plain(call, input, (type_of_value == WITH_DEADLINES).then_some(earliest))?,
    };
    if fields.is_empty() {
        return Err(BAD_FORMAT.into());
    }
    let (clock, now) = (call.clock(), call.now());
    let fields =
        fields.into_iter().map(|(field, value, time)| (field, value, time.map(|ms| clock.cluster_time(ms))));
    let stays = |deadline: Option<ClusterTime>| deadline.is_none_or(|deadline| deadline > now);
    let fields = fields.filter(|(_, _, deadline)| stays(*deadline)).collect();
    Hash::build(call, fields)?.ok_or(BAD_FORMAT)?.close(call)
}

fn read_packed(call: &mut Call, mut elements: Elements) -> Result<Vec<Field>, Failure> {
    let mut fields = Vec::new();
    while let Some(field) = elements.next(call)? {
        let value = elements.next(call)?.ok_or(BAD_FORMAT)?;
        let time = elements.next(call)?.and_then(|time| parse_unsigned(&time)).ok_or(BAD_FORMAT)?;
        fields.push((field, value, (time > 0).then_some(time)));
    }
    Ok(fields)
}

/// Reads Redis's type if there is an `earliest` time, and otherwise Valkey's.
fn read_plain(call: &mut Call, mut input: Input, earliest: Option<u64>) -> Result<Vec<Field>, Failure> {
    /// Work of keeping a field in memory, as a number of elements.
    const FIELD_ELEMENTS: u64 = 12;
    let mut fields = Vec::new();
    for _ in 0..input.length()? {
        call.spend_on_elements(FIELD_ELEMENTS)?;
        let distance = if earliest.is_some() { input.length()? as u64 } else { 0 };
        let (field, value) = (input.text(call)?, input.text(call)?);
        let time = match earliest {
            Some(earliest) => distance.checked_sub(1).map(|distance| earliest.saturating_add(distance)),
            None => match i64::from_le_bytes(input.array()?) {
                -1 => None,
                time => Some(u64::try_from(time).map_err(|_| BAD_FORMAT)?),
            },
        };
        fields.push((field, value, time));
    }
    input.finish()?;
    Ok(fields)
}
