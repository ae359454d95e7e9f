//! HyperLogLog commands, which estimate the number of distinct elements added to a key.

use bytes::Bytes;

use crate::{
    Call, Failure, Reply,
    data::record::Stored,
    exec::spec::*,
    redis::hyperloglog::{Sketch, estimate, kept_estimate, place},
};

const WRITES: Class = class(&[WRITE, DENYOOM]).of(Categories::HYPERLOGLOG);

pub(crate) const SPECS: &[Spec] = &[
    spec(320, "pfadd", -2, WRITES.and(FAST), FIRST, Writes("pfadd"), pfadd)
        .changes(INSERTS)
        .summary("Adds elements to a HyperLogLog, and returns whether its estimate may change"),
    spec(321, "pfcount", -2, class(&[READONLY]).of(Categories::HYPERLOGLOG), ALL, Reads, pfcount)
        .summary("Estimates the number of distinct elements in HyperLogLogs"),
    spec(322, "pfmerge", -2, WRITES, ALL, Merges("pfadd"), pfmerge)
        .summary("Merges HyperLogLogs into the first one"),
];

/// Steps for decoding the registers of a HyperLogLog, in addition to those for reading its bytes.
const REGISTERS_STEPS: u64 = 64;

fn pfadd(call: &mut Call) -> Result<Reply, Failure> {
    let [key, elements @ ..] = call.args() else { unreachable!("the arity is checked") };
    let opened = call.open(key)?;
    let old = opened.string()?.cloned().map(|old| call.read(&old, 0..old.len())).transpose()?;
    let mut sketch = old.as_ref().map_or_else(|| Ok(Sketch::new()), |old| Sketch::parse(old))?;
    let mut raised = 0;
    for element in elements {
        let (register, value) = place(element);
        raised += u64::from(sketch.raise(register, value));
    }
    // Parsing the sketch copies it.
    call.spend_on_elements(old.as_ref().map_or(0, |old| old.len() as u64 / 32) + elements.len() as u64)?;
    call.spend(raised)?;
    let Some(old) = old else {
        sketch.outdate();
        call.write(opened, &sketch.encode().into())?;
        return Ok(Reply::Integer(1));
    };
    if raised > 0 {
        let new = Bytes::from(sketch.encode());
        let differs = |at: &usize| old.get(*at) != new.get(*at);
        let (first, last) = ((0..old.len()).find(differs), (0..old.len()).rfind(differs));
        match (first, last) {
            // Only the chunks between the first and the last changed byte are written.
            (Some(first), Some(last)) if old.len() == new.len() => {
                call.patch(opened, first as u64, &new.slice(first..=last))?;
            }
            _ => call.update(opened, &new)?,
        }
    }
    Ok(Reply::Integer((raised > 0).into()))
}

/// Estimates the number of elements. Uses the estimate that Redis may have cached in the value, but
/// can't cache a new one, because this is a read.
fn pfcount(call: &mut Call) -> Result<Reply, Failure> {
    let keys = call.args();
    if let [key] = keys {
        // Without an estimate, the merge counts the hit.
        let Some(head) = call.peek(key)? else {
            call.count_lookup(false);
            return Ok(Reply::Integer(0));
        };
        let value = head.into_string()?;
        let value = call.read(&value, 0..value.len())?;
        if let Some(estimate) = kept_estimate(&value)? {
            call.count_lookup(true);
            return Ok(Reply::length(estimate));
        }
    }
    let (values, _) = merge(call, keys)?;
    Ok(Reply::length(estimate(&values)))
}

fn pfmerge(call: &mut Call) -> Result<Reply, Failure> {
    let keys = call.args();
    let (values, has_dense) = merge(call, keys)?;
    let opened = call.open(&keys[0])?;
    let mut sketch = load(call, opened.string()?)?.unwrap_or_else(Sketch::new);
    if has_dense {
        sketch.make_dense();
    }
    let mut raised = 0;
    for (register, value) in values.into_iter().enumerate() {
        raised += u64::from(sketch.raise(register, value));
    }
    sketch.outdate();
    call.spend(raised)?;
    call.update(opened, &sketch.encode().into())?;
    Ok(Reply::Ok)
}

/// Merges HyperLogLogs. Returns the highest value of each register, and whether any of the
/// HyperLogLogs has the dense form.
fn merge(call: &mut Call, keys: &[Bytes]) -> Result<(Vec<u8>, bool), Failure> {
    let (mut values, mut has_dense) = (Sketch::new().values(), false);
    for key in keys {
        let value = call.string(key)?;
        let Some(sketch) = load(call, value.as_ref())? else { continue };
        has_dense |= sketch.is_dense();
        values.iter_mut().zip(sketch.values()).for_each(|(value, other)| *value = other.max(*value));
    }
    Ok((values, has_dense))
}

fn load(call: &mut Call, value: Option<&Stored>) -> Result<Option<Sketch>, Failure> {
    let Some(value) = value else { return Ok(None) };
    call.spend(REGISTERS_STEPS)?;
    let value = call.read(value, 0..value.len())?;
    Ok(Some(Sketch::parse(&value)?))
}
