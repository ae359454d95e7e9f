//! Bitmaps: strings as arrays of bits. The most significant bit of each byte comes first.

mod operators;

use std::ops::Range;

use bytes::Bytes;

use self::operators::bitop;
use super::spans::Spans;
use crate::{
    Call, CommandError, Failure, Reply,
    data::record::Stored,
    exec::spec::*,
    redis::{
        argv::{Options, Word, integer, is_one},
        numbers::parse_integer,
    },
};

const READS: Class = class(&[READONLY]).of(Categories::BITMAP);
const WRITES: Class = class(&[WRITE, DENYOOM]).of(Categories::BITMAP);

pub(crate) const SPECS: &[Spec] = &[
    spec(32, "setbit", 4, WRITES, FIRST, Updates("setbit"), setbit)
        .takes("<key> <offset> 0|1")
        .summary("Sets a bit and returns its previous value"),
    spec(33, "getbit", 3, READS.and(FAST), FIRST, Reads, getbit)
        .takes("<key> <offset>")
        .summary("Returns a bit"),
    spec(34, "bitcount", -2, READS, FIRST, Reads, bitcount)
        .takes("<key> [<start> <end> [BYTE|BIT]]")
        .summary("Counts the bits that are 1"),
    spec(35, "bitpos", -3, READS, FIRST, Reads, bitpos)
        .takes("<key> 0|1 [<start> [<end> [BYTE|BIT]]]")
        .summary("Finds the first 0 or 1"),
    spec(36, "bitop", -4, WRITES, Keys::Range { first: 2, last: -1, step: 1 }, Stores("set"), bitop)
        .takes("AND|OR|XOR|NOT|DIFF|DIFF1|ANDOR|ONE <destination> <key>...")
        .summary("Combines strings bit by bit"),
    spec(37, "bitfield", -2, WRITES, FIRST, Varies(flags_of_bitfield, "setbit"), bitfield)
        .changes(MODIFIES.union(KeyFlags::ACCESS))
        .counts(|args| {
            args[1..]
                .array_windows()
                .any(|[name, _, _, delta]| &*Word::new(name) == "incrby" && is_one(delta))
        })
        .takes(
            "<key> [GET <type> <offset>|SET <type> <offset> <value>|INCRBY <type> <offset> \
             <increment>|OVERFLOW WRAP|SAT|FAIL]...",
        )
        .summary("Reads and changes integers of any width within a string"),
    spec(38, "bitfield_ro", -2, READS.and(FAST), FIRST, Reads, bitfield_ro)
        .takes("<key> [GET <type> <offset>]...")
        .summary("Reads integers of any width within a string"),
];

const BAD_OFFSET: CommandError = CommandError::new("ERR bit offset is not an integer or out of range");
const BAD_BIT: CommandError = CommandError::new("ERR bit is not an integer or out of range");

/// Bit offsets must be below this number, as in Redis. A bitmap that is longer than
/// `value-bytes-max` is stored sparsely.
const BITS_MAX: i64 = 512 << 23;

fn setbit(call: &mut Call) -> Result<Reply, Failure> {
    let args = call.args();
    let offset = parse_offset(&args[1])?;
    let bit = parse_integer(&args[2]).filter(|bit| matches!(bit, 0 | 1)).ok_or(BAD_BIT)?;
    let opened = call.open(&args[0])?;
    let old = match opened.string()?.cloned() {
        Some(value) => byte_at(call, &value, offset / 8)?,
        None => 0,
    };
    let mask = 0x80 >> (offset % 8);
    let new = if bit == 1 { old | mask } else { old & !mask };
    // As in Redis, a write that changes nothing aborts no transaction and sends no event.
    if new == old && offset / 8 < opened.string()?.map_or(0, Stored::len) {
        return Ok(Reply::Integer(bit));
    }
    let byte = Bytes::copy_from_slice(&[new]);
    match call.needs_sparse(opened.string()?, offset / 8 + 1) {
        true => call.patch_sparse(opened, &[(offset / 8, byte)])?,
        false => call.patch(opened, &[(offset / 8, byte)])?,
    };
    Ok(Reply::Integer(i64::from(old & mask != 0)))
}

fn getbit(call: &mut Call) -> Result<Reply, Failure> {
    let args = call.args();
    let offset = parse_offset(&args[1])?;
    let Some(value) = call.string(&args[0])? else { return Ok(Reply::Integer(0)) };
    let byte = byte_at(call, &value, offset / 8)?;
    Ok(Reply::Integer(i64::from(byte & (0x80 >> (offset % 8)) != 0)))
}

fn parse_offset(text: &[u8]) -> Result<u64, CommandError> {
    let offset = parse_integer(text).filter(|offset| (0..BITS_MAX).contains(offset));
    offset.map(i64::cast_unsigned).ok_or(BAD_OFFSET)
}

/// Returns the byte at a position of the string, or 0 if the string ends before it.
fn byte_at(call: &mut Call, value: &Stored, at: u64) -> Result<u8, Failure> {
    if at >= value.len() {
        return Ok(0);
    }
    Ok(call.read(value, at..at + 1)?[0])
}

fn bitcount(call: &mut Call) -> Result<Reply, Failure> {
    let args = call.args();
    let (start, end, unit) = match args.len() {
        1 => (0, -1, Unit::Byte),
        3 | 4 => (integer(&args[1])?, integer(&args[2])?, Unit::parse(args.get(3))?),
        _ => return Err(CommandError::SYNTAX.into()),
    };
    let Some(value) = call.string(&args[0])? else { return Ok(Reply::Integer(0)) };
    if start < 0 && end < 0 && start > end {
        return Ok(Reply::Integer(0));
    }
    let bits = unit.bits(start, end, value.len());
    let mut ones = 0;
    call.visit_stored(&value, bits.start / 8..bits.end.div_ceil(8), &mut |call, base, text| {
        call.spend_on_elements(text.len() as u64 / 128)?;
        let (words, rest) = text.as_chunks();
        ones += words.iter().map(|word| u64::from(u64::from_le_bytes(*word).count_ones())).sum::<u64>();
        ones += rest.iter().map(|byte| u64::from(byte.count_ones())).sum::<u64>();
        // The first and the last byte may contain ones outside of the range, which don't count.
        let outside = (base * 8..bits.start).chain(bits.end..(base + text.len() as u64) * 8);
        ones -=
            outside.filter(|bit| text[(bit / 8 - base) as usize] & (0x80 >> (bit % 8)) != 0).count() as u64;
        Ok(true)
    })?;
    Ok(Reply::length(ones))
}

fn bitpos(call: &mut Call) -> Result<Reply, Failure> {
    let args = call.args();
    let wanted = match integer(&args[1])? {
        0 => false,
        1 => true,
        _ => return Err(CommandError::new("ERR The bit argument must be 1 or 0.").into()),
    };
    if args.len() > 5 {
        return Err(CommandError::SYNTAX.into());
    }
    let start = args.get(2).map_or(Ok(0), |start| integer(start))?;
    let unit = Unit::parse(args.get(4))?;
    let end = args.get(3).map_or(Ok(-1), |end| integer(end))?;
    // A missing key is an endless array of zeros.
    let Some(value) = call.string(&args[0])? else {
        return Ok(Reply::Integer(if wanted { -1 } else { 0 }));
    };
    let bits = unit.bits(start, end, value.len());
    if bits.is_empty() {
        return Ok(Reply::Integer(-1));
    }
    // All bits before `bit` differ from the wanted one.
    let skipped = if wanted { 0 } else { 0xff };
    let mut bit = bits.start;
    let mut is_found = false;
    call.visit_stored(&value, bits.start / 8..bits.end.div_ceil(8), &mut |call, base, text| {
        call.spend_on_elements(text.len() as u64 / 8)?;
        if bit < base * 8 && !wanted {
            return Ok(false);
        }
        bit = bit.max(base * 8);
        let end = bits.end.min((base + text.len() as u64) * 8);
        while bit < end && !is_found {
            let byte = text[(bit / 8 - base) as usize];
            is_found = (byte & (0x80 >> (bit % 8)) != 0) == wanted;
            bit = if byte == skipped { bit / 8 * 8 + 8 } else { bit + u64::from(!is_found) };
        }
        Ok(!is_found)
    })?;
    if is_found || !wanted && bit < bits.end {
        return Ok(Reply::length(bit));
    }
    // Without the argument `end`, the search goes on in endless zeros after the string.
    let follows = !wanted && args.len() < 4;
    Ok(Reply::Integer(if follows { value.len().cast_signed() * 8 } else { -1 }))
}

#[derive(Clone, Copy, PartialEq)]
enum Unit {
    Byte,
    Bit,
}

impl Unit {
    fn parse(arg: Option<&Bytes>) -> Result<Unit, CommandError> {
        match arg {
            None => Ok(Unit::Byte),
            Some(arg) if arg.eq_ignore_ascii_case(b"byte") => Ok(Unit::Byte),
            Some(arg) if arg.eq_ignore_ascii_case(b"bit") => Ok(Unit::Bit),
            Some(_) => Err(CommandError::SYNTAX),
        }
    }

    /// Converts an inclusive range of bytes or bits to a range of bits. Negative positions count
    /// from the end of the string, whose length is `bytes`.
    fn bits(self, start: i64, end: i64, bytes: u64) -> Range<u64> {
        let scale = if self == Unit::Byte { 8 } else { 1 };
        let len = (bytes * 8 / scale).cast_signed();
        let from_end = |at: i64| if at < 0 { (at + len).max(0) } else { at };
        let (start, end) = (from_end(start), from_end(end).min(len - 1));
        if start > end {
            return 0..0;
        }
        start.cast_unsigned() * scale..(end + 1).cast_unsigned() * scale
    }
}

fn bitfield(call: &mut Call) -> Result<Reply, Failure> {
    let operations = Operation::parse_all(call.options(1))?;
    let key = &call.args()[0];
    if operations.iter().all(|operation| matches!(operation.action, Action::Get)) {
        return read_fields(call, &operations);
    }
    let opened = call.open(key)?;
    let value = opened.string()?.cloned();
    let writes = operations.iter().filter(|operation| !matches!(operation.action, Action::Get));
    let end = writes.map(|operation| operation.bytes().end).max().unwrap_or(0);
    let is_sparse = call.needs_sparse(value.as_ref(), end);
    let parts = operations.iter().map(Operation::bytes).collect();
    let mut spans = Spans::read(call, value.as_ref(), parts, end, is_sparse)?;
    let replies = operations.iter().map(|operation| operation.execute(&mut spans)).collect();
    if !spans.has_changed() {
        return Ok(Reply::Array(replies));
    }
    let parts = spans.into_patches(call);
    match is_sparse {
        true => call.patch_sparse(opened, &parts)?,
        false => call.patch(opened, &parts)?,
    };
    Ok(Reply::Array(replies))
}

fn bitfield_ro(call: &mut Call) -> Result<Reply, Failure> {
    let operations = Operation::parse_all(call.options(1))?;
    if operations.iter().any(|operation| !matches!(operation.action, Action::Get)) {
        return Err(CommandError::new("ERR BITFIELD_RO only supports the GET subcommand").into());
    }
    read_fields(call, &operations)
}

fn read_fields(call: &mut Call, operations: &[Operation]) -> Result<Reply, Failure> {
    let value = call.string(&call.args()[0])?;
    let is_sparse = matches!(value, Some(Stored::Sparse(_)));
    let parts = operations.iter().map(Operation::bytes).collect();
    let mut spans = Spans::read(call, value.as_ref(), parts, 0, is_sparse)?;
    Ok(Reply::Array(operations.iter().map(|operation| operation.execute(&mut spans)).collect()))
}

/// An operation of `BITFIELD` on an integer.
struct Operation {
    action: Action,
    signed: bool,
    /// Width of the integer, in bits.
    bits: u64,
    /// Position of the integer's first bit.
    offset: u64,
    overflow: Overflow,
}

enum Action {
    Get,
    Set(i64),
    Add(i64),
}

/// Treatment of results that don't fit the integer's width.
#[derive(Clone, Copy)]
enum Overflow {
    /// Keep the lowest bits.
    Wrap,
    /// Take the nearest number that fits.
    Saturate,
    /// Change nothing, and reply nil.
    Fail,
}

impl Operation {
    fn parse_all(mut options: Options) -> Result<Vec<Operation>, CommandError> {
        let mut operations = Vec::new();
        let mut overflow = Overflow::Wrap;
        while let Some(word) = options.next() {
            let (name, needed) = match &*word {
                "get" => ("get", 2),
                "set" => ("set", 3),
                "incrby" => ("incrby", 3),
                "overflow" => ("overflow", 1),
                _ => return Err(CommandError::SYNTAX),
            };
            if options.len() < needed {
                return Err(CommandError::SYNTAX);
            }
            if name == "overflow" {
                overflow = match &*options.next().expect("counted above") {
                    "wrap" => Overflow::Wrap,
                    "sat" => Overflow::Saturate,
                    "fail" => Overflow::Fail,
                    _ => return Err(CommandError::new("ERR Invalid OVERFLOW type specified")),
                };
                continue;
            }
            let (signed, bits) = parse_type(options.value()?)?;
            let offset = parse_field_offset(options.value()?, bits)?;
            let action = match name {
                "get" => Action::Get,
                "set" => Action::Set(options.integer()?),
                _ => Action::Add(options.integer()?),
            };
            operations.push(Operation { action, signed, bits, offset, overflow });
        }
        Ok(operations)
    }

    /// Positions of the bytes that contain the integer.
    fn bytes(&self) -> Range<u64> {
        self.offset / 8..(self.offset + self.bits).div_ceil(8)
    }

    fn execute(&self, spans: &mut Spans) -> Reply {
        let span = spans.at(self.offset / 8);
        let old = self.get(&span.text, span.start);
        let (target, reply_old) = match self.action {
            Action::Get => return Reply::Integer(old as i64),
            Action::Set(value) => (self.reinterpret(value), true),
            Action::Add(delta) => (old + i128::from(delta), false),
        };
        let Some(new) = self.fit(target) else { return Reply::Nil };
        self.set(&mut span.text, span.start, new);
        span.has_changed |= new != old;
        Reply::Integer(if reply_old { old } else { new } as i64)
    }

    /// Reinterprets the bits of a negative argument as unsigned if the field is unsigned.
    fn reinterpret(&self, value: i64) -> i128 {
        if self.signed { value.into() } else { value.cast_unsigned().into() }
    }

    fn get(&self, text: &[u8], base: u64) -> i128 {
        let bit = |at: u64| {
            let byte = text.get((at / 8 - base) as usize).copied().unwrap_or(0);
            i128::from(byte & (0x80 >> (at % 8)) != 0)
        };
        let value = (self.offset..self.offset + self.bits).fold(0, |value, at| value << 1 | bit(at));
        if self.signed && value >> (self.bits - 1) == 1 { value - (1 << self.bits) } else { value }
    }

    fn set(&self, text: &mut [u8], base: u64, value: i128) {
        for position in 0..self.bits {
            let at = self.offset + position;
            let byte = &mut text[(at / 8 - base) as usize];
            let mask = 0x80 >> (at % 8);
            if value >> (self.bits - 1 - position) & 1 == 1 { *byte |= mask } else { *byte &= !mask }
        }
    }

    /// Applies `overflow` to a result that doesn't fit the integer's width. Returns the number to
    /// store, or `None` if the operation fails.
    fn fit(&self, value: i128) -> Option<i128> {
        let (min, max) = match self.signed {
            true => (-(1 << (self.bits - 1)), (1 << (self.bits - 1)) - 1),
            false => (0, (1 << self.bits) - 1),
        };
        if (min..=max).contains(&value) {
            return Some(value);
        }
        match self.overflow {
            Overflow::Wrap => {
                let low = value & ((1 << self.bits) - 1);
                Some(if low > max { low - (1 << self.bits) } else { low })
            }
            Overflow::Saturate => Some(value.clamp(min, max)),
            Overflow::Fail => None,
        }
    }
}

/// Parses the type of an integer, such as `i16` or `u8`. Returns whether the integer is signed, and
/// its width in bits.
fn parse_type(text: &[u8]) -> Result<(bool, u64), CommandError> {
    const BAD_TYPE: CommandError = CommandError::new(
        "ERR Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64 is.",
    );
    let (sign, width) = text.split_first().ok_or(BAD_TYPE)?;
    let max = match sign {
        b'i' => 64,
        b'u' => 63,
        _ => return Err(BAD_TYPE),
    };
    let bits = parse_integer(width).filter(|bits| (1..=max).contains(bits)).ok_or(BAD_TYPE)?;
    Ok((*sign == b'i', bits.cast_unsigned()))
}

/// Parses the offset of an integer, in bits. After a `#`, the unit is the integer's width instead.
fn parse_field_offset(text: &[u8], bits: u64) -> Result<u64, CommandError> {
    let (text, scale) = text.strip_prefix(b"#").map_or((text, 1), |text| (text, bits.cast_signed()));
    let offset = parse_integer(text).and_then(|offset| offset.checked_mul(scale));
    let offset = offset.filter(|offset| (0..BITS_MAX).contains(offset)).ok_or(BAD_OFFSET)?;
    Ok(offset.cast_unsigned())
}

/// `BITFIELD` needs permission to write only for `SET` and `INCRBY`.
fn flags_of_bitfield(args: &[Bytes]) -> KeyFlags {
    let writes = args[1..].iter().any(|word| matches!(&*Word::new(word), "set" | "incrby"));
    if writes { MODIFIES | KeyFlags::ACCESS } else { REVEALS }
}
