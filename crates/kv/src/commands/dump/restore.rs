//! Builds a value from a parsed `RESTORE` payload.

use bytes::Bytes;

use super::{BAD_FORMAT, BAD_PAYLOAD, streams::StreamRestorer};
use crate::{
    Call, CommandError, Failure, ValueType,
    data::collection::{BloomFilter, Collection, HashBuilder, Kind, ListBuilder, SortedSet, TableBuilder},
    exec::call::Origin,
    redis::rdb::{self, Input, Malformed, Part, Version},
};

/// The unread remainder of a payload. Reads are charged to the command's budget.
pub(super) struct Payload<'c, 'a, 's> {
    pub(super) call: &'c mut Call<'a, 's>,
    pub(super) rest: Bytes,
    version: Version,
}

pub(super) enum Restored {
    String(Bytes),
    /// A hash whose fields have all expired is empty.
    Collection(Collection),
}

impl<'c, 'a, 's> Payload<'c, 'a, 's> {
    pub(super) fn open(call: &'c mut Call<'a, 's>, payload: &Bytes) -> Result<Self, Failure> {
        let (rest, version) = rdb::unseal(payload).ok_or(BAD_PAYLOAD)?;
        Ok(Payload { call, rest, version })
    }

    pub(super) fn restore(mut self) -> Result<Restored, Failure> {
        let value_type = self.byte()?;
        let version = self.version;
        if !self.call.rules().redis_8_10 {
            // Only type 22 depends on the version.
            return self.read(value_type, if value_type == 22 { version } else { Version::REDIS_8_8 });
        }
        match self.read(value_type, version) {
            Err(Failure::Command(error)) if error == BAD_FORMAT && !version.is_known() => {
                let advice = "copy the data with `pontoon import --scan`";
                Err(CommandError::from(format!("{error}: Pontoon doesn't know {version}, so {advice}"))
                    .into())
            }
            result => result,
        }
    }

    fn read(mut self, value_type: u8, version: Version) -> Result<Restored, Failure> {
        let mut whole = None;
        let mut sorted_set = None::<Vec<_>>;
        let clock = self.call.clock();
        let mut list = None::<ListBuilder>;
        let mut set = None::<TableBuilder>;
        let mut hash = None::<HashBuilder>;
        let mut stream = None::<StreamRestorer>;
        rdb::read_value(&mut self, value_type, version, &mut |payload, part| {
            let call = &mut *payload.call;
            match part {
                Part::String(text) => whole = Some(Restored::String(text)),
                Part::Json(text) => {
                    whole = Some(Restored::Collection(call.build_document(text, Origin::Usual)?))
                }
                Part::Element(element) => list.get_or_insert_default().push(call, &element)?,
                Part::Member(member) => {
                    set.get_or_insert_default().push(call, &member, &Bytes::new(), None)?;
                }
                Part::Field(field, value, ms) => hash.get_or_insert_default().push(
                    call,
                    &field,
                    &value,
                    ms.map(|ms| clock.cluster_time(ms)),
                )?,
                Part::Scored(member, score) => {
                    call.hold(SortedSet::MEMBER_BYTES)?;
                    sorted_set.get_or_insert_default().push((member, score));
                }
                Part::Stream(part) => stream.get_or_insert_default().add(call, part)?,
                Part::Bloom(header, layers) if call.rules().bloom_filters => {
                    let starts: Vec<_> = header.ranges().map(|range| range.start).collect();
                    let mut filter = BloomFilter::new(header);
                    for (start, bytes) in starts.into_iter().zip(layers) {
                        filter.write(call, start, &bytes)?;
                    }
                    whole = Some(Restored::Collection(filter.close()));
                }
                Part::Unusable(ValueType::Bloom, description) if call.rules().bloom_filters => {
                    return Err(
                        CommandError::from(format!("{BAD_FORMAT}: the payload is {description}")).into()
                    );
                }
                Part::Bloom(..) | Part::Unusable(..) | Part::Foreign(_) => return Err(BAD_FORMAT.into()),
            }
            Ok(())
        })?;
        let call = self.call;
        Ok(Restored::Collection(match (whole, list, set, hash, stream) {
            _ if !self.rest.is_empty() => return Err(BAD_FORMAT.into()),
            (Some(whole), ..) => return Ok(whole),
            (_, Some(list), ..) => list.finish(call)?.close(),
            (_, _, Some(set), ..) => set.finish(call, Kind::Set)?.ok_or(BAD_FORMAT)?.close(),
            (.., Some(hash), _) => hash.finish(call)?.ok_or(BAD_FORMAT)?.close(call)?,
            (.., Some(stream)) => stream.finish(call)?.close(),
            _ => SortedSet::build(call, sorted_set.ok_or(BAD_FORMAT)?)?.ok_or(BAD_FORMAT)?.close(),
        }))
    }
}

impl Input for Payload<'_, '_, '_> {
    type Error = Failure;

    fn take(&mut self, len: u64) -> Result<Bytes, Failure> {
        Ok(self.rest.take(len)?)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], Failure> {
        Ok(self.rest.array()?)
    }

    /// A packed string holds many elements, so only the budget limits its length.
    fn on_decompress(&mut self, len: u64) -> Result<(), Failure> {
        self.call.spend(1)?;
        self.call.hold(len as usize)
    }

    fn on_element(&mut self) -> Result<(), Failure> {
        self.call.spend_on_elements(1)
    }

    fn on_float(&mut self, text: &[u8]) -> Result<(), Failure> {
        self.call.spend_on_floats(text)
    }

    fn on_allocate(&mut self, bytes: u64) -> Result<(), Failure> {
        self.call.hold(bytes as usize)
    }
}

impl From<Malformed> for Failure {
    fn from(_: Malformed) -> Failure {
        BAD_FORMAT.into()
    }
}
