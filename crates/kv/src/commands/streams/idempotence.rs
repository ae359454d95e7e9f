//! Idempotent `XADD`: producers tag entries with an id, which the stream uses for deduplication.

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_128;

use super::{NO_SUCH_KEY, may_reap, open};
use crate::{
    Call, CommandError, Failure, Reply,
    data::collection::{Idempotence, IdempotentId, Stream, StreamId, next_count},
};

/// `IDMP producer id` or `IDMPAUTO producer`
#[derive(Debug, Clone, Copy)]
pub(super) struct Producer<'a> {
    name: &'a Bytes,
    /// `None`: the hash of the entry's fields and values is the idempotent id.
    id: Option<&'a Bytes>,
}

impl<'a> Producer<'a> {
    pub(super) fn new(name: &'a Bytes, id: Option<&'a Bytes>) -> Result<Producer<'a>, CommandError> {
        let (option, part) = match id {
            None if name.is_empty() => ("IDMPAUTO", "producer"),
            Some(_) if name.is_empty() => ("IDMP", "producer"),
            Some(id) if id.is_empty() => ("IDMP", "idempotent"),
            _ => return Ok(Producer { name, id }),
        };
        Err(CommandError::from(format!("ERR syntax error, {option} requires a non-empty {part} ID")))
    }

    /// Returns the idempotent id of an entry with these fields and values.
    pub(super) fn id(self, call: &mut Call, fields: &[Bytes]) -> Result<IdempotentId, Failure> {
        let name = self.id.map_or_else(|| hash(call, fields), |id| Ok(id.clone()))?;
        Ok(IdempotentId { producer: self.name.clone(), name })
    }
}

/// Hashes fields and values, whatever the order of the pairs. The bytes are those of Redis 8.8, so
/// a stream recognizes duplicates after it has moved with `DUMP` and `RESTORE`.
fn hash(call: &mut Call, fields: &[Bytes]) -> Result<Bytes, Failure> {
    let mut sums = [0_u64; 2];
    let mut mixed = [0_u64; 2];
    for [field, value] in fields.as_chunks().0 {
        let pair = [&field[..], &(field.len() as u64).to_le_bytes(), value].concat();
        call.spend_on_hash(&pair)?;
        let hash = xxh3_128(&pair);
        for (at, half) in [hash as u64, (hash >> 64) as u64].into_iter().enumerate() {
            sums[at] = sums[at].wrapping_add(half);
            mixed[1 - at] ^= half.rotate_left(1);
        }
    }
    Ok([0, 1].map(|at| (sums[at] ^ mixed[at]).to_le_bytes()).concat().into())
}

/// Returns the entry that has this idempotent id already, and counts the duplicate.
pub(super) fn find_duplicate(
    call: &mut Call,
    stream: &mut Stream,
    id: &IdempotentId,
) -> Result<Option<StreamId>, Failure> {
    let old = stream.idempotence(call)?;
    let entry = stream.remembered(call, &old, id)?;
    if entry.is_some() {
        stream.put_idempotence(call, &Idempotence { duplicates: next_count(old.duplicates), ..old })?;
    }
    Ok(entry)
}

/// Remembers and counts the idempotent id of a new entry.
pub(super) fn remember(
    call: &mut Call,
    stream: &mut Stream,
    id: &IdempotentId,
    entry: StreamId,
) -> Result<(), Failure> {
    let old = stream.idempotence(call)?;
    let now_ms = call.now().0;
    stream.remember(call, &old, id, entry, now_ms)?;
    stream.put_idempotence(call, &Idempotence { added: next_count(old.added), ..old })
}

/// `XCFGSET key [IDMP-DURATION seconds] [IDMP-MAXSIZE count]`. A change forgets all idempotent ids.
pub(super) fn xcfgset(call: &mut Call) -> Result<Reply, Failure> {
    let (opened, mut stream) = open(call, &call.args()[0])?;
    if !opened.exists() {
        return Err(NO_SUCH_KEY.into());
    }
    let mut duration_s = None;
    let mut ids_max = None;
    let mut options = call.options(1);
    while let Some(option) = options.next() {
        let (setting, max, unit) = match (&*option, options.len()) {
            ("idmp-duration", 1..) => (&mut duration_s, Idempotence::DURATION_S_MAX, "seconds"),
            ("idmp-maxsize", 1..) => (&mut ids_max, Idempotence::IDS_MAX, "entries"),
            _ => return Err(CommandError::SYNTAX.into()),
        };
        let invalid = |reason: &str| CommandError::from(format!("ERR {} {reason}", option.to_uppercase()));
        if setting.is_some() {
            return Err(invalid("specified multiple times").into());
        }
        let value = u64::try_from(options.integer()?).ok().filter(|value| (1..=max).contains(value));
        *setting = Some(value.ok_or_else(|| invalid(&format!("must be between 1 and {max} {unit}")))?);
    }
    if duration_s.or(ids_max).is_none() {
        return Err(CommandError::new("ERR At least one parameter must be specified").into());
    }
    let old = stream.idempotence(call)?;
    let duration_s = duration_s.unwrap_or(old.duration_s);
    let ids_max = ids_max.unwrap_or(old.ids_max);
    let new = Idempotence { duration_s, ids_max, ..old };
    if new != old {
        stream.forget_all(call, &may_reap(call))?;
        stream.put_idempotence(call, &new)?;
        call.save_unseen(opened, stream.close())?;
    }
    Ok(Reply::Ok)
}
