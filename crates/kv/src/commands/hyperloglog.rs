//! HyperLogLog commands, which estimate the number of distinct elements added to a key.

use std::{iter, ops::Range};

use bytes::Bytes;

use super::spans::Spans;
use crate::{
    Call, Failure, Reply,
    data::record::Stored,
    exec::spec::*,
    redis::hyperloglog::{
        DENSE_BYTES, HEADER_BYTES, Sketch, estimate, estimate_encoded, is_dense, kept_estimate, outdate,
        place, raise_in, register_bytes,
    },
};

const WRITES: Class = class(&[WRITE, DENYOOM]).of(Categories::HYPERLOGLOG);

pub(crate) const SPECS: &[Spec] = &[
    spec(320, "pfadd", -2, WRITES.and(FAST), FIRST, Writes("pfadd"), pfadd)
        .changes(INSERTS)
        .takes("<key> [<element>...]")
        .summary("Adds elements to a HyperLogLog, and returns whether its estimate may change"),
    spec(321, "pfcount", -2, class(&[READONLY]).of(Categories::HYPERLOGLOG), ALL, Reads, pfcount)
        .takes("<key>...")
        .summary("Estimates the number of distinct elements in HyperLogLogs"),
    spec(322, "pfmerge", -2, WRITES, ALL, Merges("pfadd"), pfmerge)
        .takes("<destination> [<source>...]")
        .summary("Merges HyperLogLogs into the first one"),
];

/// Steps for decoding the registers of a HyperLogLog, in addition to those for reading its bytes.
pub(super) const REGISTERS_STEPS: u64 = 64;
/// Work of hashing an element and finding its register's span, as a number of elements.
const PLACE_ELEMENTS: u64 = 4;

const HEADER: Range<u64> = 0..HEADER_BYTES as u64;

fn pfadd(call: &mut Call) -> Result<Reply, Failure> {
    let [key, elements @ ..] = call.args() else { unreachable!("the arity is checked") };
    let opened = call.open(key)?;
    if let Some(spans) = raise_in_place(call, opened.string()?, elements)? {
        let patches = spans.into_patches(call);
        if !patches.is_empty() {
            call.patch(opened, &patches)?;
        }
        return Ok(Reply::Integer((!patches.is_empty()).into()));
    }
    let old = opened.string()?.map(|old| read(call, old)).transpose()?;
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
                call.patch(opened, &[(first as u64, new.slice(first..=last))])?;
            }
            _ => call.update(opened, &new)?,
        }
    }
    Ok(Reply::Integer((raised > 0).into()))
}

/// Adds elements to a dense HyperLogLog, of which it reads only the header and their registers.
/// Returns `None` if the whole value has to be decoded.
fn raise_in_place(
    call: &mut Call,
    value: Option<&Stored>,
    elements: &[Bytes],
) -> Result<Option<Spans>, Failure> {
    let may_be_dense = matches!(value, Some(Stored::Chunked(chunked)) if chunked.len == DENSE_BYTES as u64);
    if !may_be_dense || !call.prices().accesses_parts_of_strings {
        return Ok(None);
    }
    call.spend_on_elements(PLACE_ELEMENTS * elements.len() as u64)?;
    let places = Vec::from_iter(elements.iter().map(|element| place(element)));
    let parts = iter::once(HEADER).chain(places.iter().map(|(register, _)| register_bytes(*register)));
    let mut spans = Spans::read(call, value, parts.collect(), 0, false)?;
    if !is_dense(&spans.at(0).text, DENSE_BYTES)? {
        return Ok(None);
    }
    for (register, value) in places {
        let position = register_bytes(register).start;
        let span = spans.at(position);
        span.has_changed |= raise_in(&mut span.text[(position - span.start) as usize..], register, value);
    }
    if spans.has_changed() {
        let header = spans.at(0);
        header.has_changed |= outdate(&mut header.text);
    }
    Ok(Some(spans))
}

/// Estimates the number of elements. Uses the estimate that Redis may have stored in the value, but
/// can't store a new one, because this is a read.
fn pfcount(call: &mut Call) -> Result<Reply, Failure> {
    let keys = call.args();
    let [key] = keys else { return Ok(Reply::length(estimate(&merge(call, keys)?.0))) };
    let Some(value) = call.string(key)? else { return Ok(Reply::Integer(0)) };
    call.estimate(&value, count).map(Reply::length)
}

fn count(call: &mut Call, value: &Stored) -> Result<u64, Failure> {
    let text = read(call, value)?;
    if let Some(estimate) = kept_estimate(&text)? {
        return Ok(estimate);
    }
    if call.prices().accesses_parts_of_strings {
        call.spend(REGISTERS_STEPS)?;
    } else {
        // These prices include loading the key a second time.
        call.peek(&call.args()[0])?;
        load(call, Some(value))?;
    }
    Ok(estimate_encoded(&text)?)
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
    let mut values = Sketch::new().values();
    let mut has_dense = false;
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
    Ok(Some(Sketch::parse(&read(call, value)?)?))
}

/// Reads a whole HyperLogLog. A long string of another kind is refused by its header.
fn read(call: &mut Call, value: &Stored) -> Result<Bytes, Failure> {
    if value.len() > DENSE_BYTES as u64 && call.prices().accesses_parts_of_strings {
        is_dense(&call.read(value, HEADER)?, value.len() as usize)?;
    }
    call.read(value, 0..value.len())
}
