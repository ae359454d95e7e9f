//! HyperLogLog cardinality estimation (Flajolet et al., 2007), with 16,384 registers.
//!
//! The encoding matches Redis, so values can move between the two. See "Formats of Redis" in
//! `docs/internals/formats.md`. A new value starts out sparse and becomes dense under the same
//! conditions as in Redis.

use std::ops::Range;

use crate::CommandError;

const REGISTERS: usize = 1 << 14;
const REGISTER_BITS: usize = 6;
/// Number of bits of an element's hash that determine a register's value.
const VALUE_BITS: usize = 50;

const MAGIC: &[u8] = b"HYLL";
pub(crate) const HEADER_BYTES: usize = 16;
/// Position of the header's byte that says whether the registers are dense or sparse.
const FORM: usize = 4;
const DENSE: u8 = 0;
const SPARSE: u8 = 1;
/// Position of the cached estimate in the header.
const ESTIMATE: usize = 8;
/// Flag in the last byte of the cached estimate: a register has changed since the estimate was
/// computed.
const OUTDATED: u8 = 0x80;

/// Length of a value in the dense form.
pub(crate) const DENSE_BYTES: usize = HEADER_BYTES + REGISTERS * REGISTER_BITS / 8;
/// Length up to which a value stays in the sparse form.
const SPARSE_BYTES_MAX: usize = 3000;

const NO_SKETCH: CommandError = CommandError::new("WRONGTYPE Key is not a valid HyperLogLog string value.");
const CORRUPT: CommandError = CommandError::new("INVALIDOBJ Corrupted HLL object detected");

/// Register that an element belongs to, and the value to which the element raises that register.
pub(crate) fn place(element: &[u8]) -> (usize, u8) {
    let hash = hash(element);
    let rest = hash >> REGISTERS.ilog2() | 1 << VALUE_BITS;
    (hash as usize % REGISTERS, rest.trailing_zeros() as u8 + 1)
}

fn hash(bytes: &[u8]) -> u64 {
    super::murmur::hash(bytes, 0xadc8_3b19)
}

/// Returns the estimate in a value's header, if it's up to date.
pub(crate) fn kept_estimate(value: &[u8]) -> Result<Option<u64>, CommandError> {
    let header = check_header(value, value.len())?;
    let estimate = header[ESTIMATE..].iter().rfold(0, |number, byte| number << 8 | u64::from(*byte));
    Ok((header[HEADER_BYTES - 1] & OUTDATED == 0).then_some(estimate))
}

/// Whether a value of `len` bytes that begins with `start` has the dense form.
pub(crate) fn is_dense(start: &[u8], len: usize) -> Result<bool, CommandError> {
    Ok(check_header(start, len)?[FORM] == DENSE)
}

/// Marks the estimate in a header as outdated. Returns whether it was up to date.
pub(crate) fn outdate(header: &mut [u8]) -> bool {
    let was_current = header[HEADER_BYTES - 1] & OUTDATED == 0;
    header[HEADER_BYTES - 1] |= OUTDATED;
    was_current
}

fn check_header(start: &[u8], len: usize) -> Result<&[u8; HEADER_BYTES], CommandError> {
    let header = start.first_chunk().filter(|header| header.starts_with(MAGIC)).ok_or(NO_SKETCH)?;
    let is_known = match header[FORM] {
        DENSE => len == DENSE_BYTES,
        SPARSE => true,
        _ => false,
    };
    if is_known { Ok(header) } else { Err(NO_SKETCH) }
}

#[derive(Debug, Clone)]
pub(crate) struct Sketch {
    header: [u8; HEADER_BYTES],
    registers: Registers,
}

#[derive(Debug, Clone)]
enum Registers {
    /// Six bits for each register, from the lowest bit to the highest.
    Dense(Vec<u8>),
    Sparse(Runs),
}

/// Decodes a HyperLogLog into one byte per register, or returns `None` for any other string. Values
/// with equal registers give the same estimate even if their encodings differ.
pub fn hyperloglog_registers(value: &[u8]) -> Option<Vec<u8>> {
    Sketch::parse(value).ok().map(|sketch| sketch.values())
}

impl Sketch {
    pub(crate) fn new() -> Sketch {
        let mut header = [0; HEADER_BYTES];
        header[..MAGIC.len()].copy_from_slice(MAGIC);
        header[FORM] = SPARSE;
        let mut runs = Runs::default();
        runs.push(Run { len: REGISTERS, value: 0 });
        Sketch { header, registers: Registers::Sparse(runs) }
    }

    pub(crate) fn parse(value: &[u8]) -> Result<Sketch, CommandError> {
        let header = *check_header(value, value.len())?;
        let registers = &value[HEADER_BYTES..];
        let registers = match header[FORM] {
            DENSE => Registers::Dense(registers.to_vec()),
            _ => Registers::Sparse(Runs::parse(registers).ok_or(CORRUPT)?),
        };
        Ok(Sketch { header, registers })
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut value = self.header.to_vec();
        match &self.registers {
            Registers::Dense(registers) => value.extend_from_slice(registers),
            Registers::Sparse(runs) => runs.runs.iter().for_each(|run| run.write(&mut value)),
        }
        value
    }

    pub(crate) fn is_dense(&self) -> bool {
        matches!(self.registers, Registers::Dense(_))
    }

    /// Raises a register to at least this value. Returns whether it was lower.
    pub(crate) fn raise(&mut self, register: usize, value: u8) -> bool {
        let is_raised = match &mut self.registers {
            Registers::Dense(registers) => raise_dense(registers, register, value),
            Registers::Sparse(runs) if runs.values[register] >= value => false,
            Registers::Sparse(runs) => {
                if !runs.raise(register, value) {
                    self.make_dense();
                    return self.raise(register, value);
                }
                true
            }
        };
        if is_raised {
            self.outdate();
        }
        is_raised
    }

    pub(crate) fn outdate(&mut self) {
        outdate(&mut self.header);
    }

    pub(crate) fn make_dense(&mut self) {
        if let Registers::Sparse(runs) = &self.registers {
            let mut registers = vec![0; DENSE_BYTES - HEADER_BYTES];
            for (register, value) in (0..).zip(&runs.values) {
                raise_dense(&mut registers, register, *value);
            }
            self.header[FORM] = DENSE;
            self.registers = Registers::Dense(registers);
        }
    }

    pub(crate) fn values(&self) -> Vec<u8> {
        match &self.registers {
            Registers::Sparse(runs) => runs.values.clone(),
            Registers::Dense(registers) => unpack(registers),
        }
    }
}

/// Converts dense registers to one byte each.
fn unpack(registers: &[u8]) -> Vec<u8> {
    let spread = |&[low, middle, high]: &[u8; 3]| {
        let bits = u32::from_le_bytes([low, middle, high, 0]);
        (bits & 0x3f | bits << 2 & 0x3f00 | bits << 4 & 0x3f_0000 | bits << 6 & 0x3f00_0000).to_le_bytes()
    };
    Vec::from_iter(registers.as_chunks().0.iter().map(spread)).into_flattened()
}

/// Positions of the one or two bytes of a dense value that contain a register.
pub(crate) fn register_bytes(register: usize) -> Range<u64> {
    let bit = (8 * HEADER_BYTES + register * REGISTER_BITS) as u64;
    bit / 8..(bit + REGISTER_BITS as u64).div_ceil(8)
}

fn raise_dense(registers: &mut [u8], register: usize, value: u8) -> bool {
    raise_in(&mut registers[register * REGISTER_BITS / 8..], register, value)
}

/// Like [`Sketch::raise`], on a part of a dense value that begins with the [`register_bytes`].
pub(crate) fn raise_in(bytes: &mut [u8], register: usize, value: u8) -> bool {
    let shift = register * REGISTER_BITS % 8;
    let pair = u16::from_le_bytes([bytes[0], bytes.get(1).copied().unwrap_or(0)]);
    if (pair >> shift) as u8 & 0x3f >= value {
        return false;
    }
    let [low, high] = (pair & !(0x3f << shift) | u16::from(value) << shift).to_le_bytes();
    bytes[0] = low;
    if let Some(next) = bytes.get_mut(1) {
        *next = high;
    }
    true
}

/// Registers in the sparse form: runs of equal registers, and the value of each register.
#[derive(Debug, Clone)]
struct Runs {
    runs: Vec<Run>,
    /// Length of the encoded runs.
    bytes: usize,
    values: Vec<u8>,
}

impl Default for Runs {
    fn default() -> Runs {
        Runs { runs: Vec::new(), bytes: 0, values: Vec::with_capacity(REGISTERS) }
    }
}

/// Adjacent registers with the same value.
#[derive(Debug, Clone, Copy)]
struct Run {
    len: usize,
    value: u8,
}

impl Run {
    /// Longest run of zeros that takes one byte.
    const SHORT_ZEROS_MAX: usize = 64;
    const LONG_ZEROS: u8 = 0x40;
    const VALUE: u8 = 0x80;
    /// Longest run of a value other than 0. The highest such value is `VALUE_MAX`.
    const LEN_MAX: usize = 4;
    const VALUE_MAX: u8 = 32;

    fn bytes(self) -> usize {
        if self.value == 0 && self.len > Run::SHORT_ZEROS_MAX { 2 } else { 1 }
    }

    fn write(self, out: &mut Vec<u8>) {
        let len = self.len - 1;
        match self.value {
            0 if self.bytes() == 1 => out.push(len as u8),
            0 => out.extend([Run::LONG_ZEROS | (len >> 8) as u8, len as u8]),
            value => out.push(Run::VALUE | (value - 1) << 2 | len as u8),
        }
    }

    /// Visits encoded runs. Returns `None` unless they cover exactly all registers.
    fn visit_all(mut bytes: &[u8], mut visit: impl FnMut(Run)) -> Option<()> {
        let mut left = REGISTERS;
        while let [first, rest @ ..] = bytes {
            let run;
            (run, bytes) = match first >> 6 {
                0 => (Run { len: usize::from(first & 0x3f) + 1, value: 0 }, rest),
                1 => {
                    let (low, rest) = rest.split_first()?;
                    let len = usize::from(first & 0x3f) << 8 | usize::from(*low);
                    (Run { len: len + 1, value: 0 }, rest)
                }
                _ => (Run { len: usize::from(first & 3) + 1, value: (first >> 2 & 0x1f) + 1 }, rest),
            };
            left = left.checked_sub(run.len)?;
            visit(run);
        }
        (left == 0).then_some(())
    }
}

impl Runs {
    fn parse(bytes: &[u8]) -> Option<Runs> {
        let mut runs = Runs::default();
        Run::visit_all(bytes, |run| runs.push(run))?;
        Some(runs)
    }

    fn push(&mut self, run: Run) {
        self.runs.push(run);
        self.bytes += run.bytes();
        self.values.resize(self.values.len() + run.len, run.value);
    }

    /// Raises a register to a higher value. Returns false if the sparse form has no room for it.
    fn raise(&mut self, register: usize, value: u8) -> bool {
        let mut at = 0;
        let mut first = 0;
        while first + self.runs[at].len <= register {
            first += self.runs[at].len;
            at += 1;
        }
        let old = self.runs[at];
        let before = Run { len: register - first, ..old };
        let after = Run { len: old.len - before.len - 1, ..old };
        let parts = [before, Run { len: 1, value }, after].into_iter().filter(|run| run.len > 0);
        let bytes = self.bytes - old.bytes() + parts.clone().map(Run::bytes).sum::<usize>();
        if value > Run::VALUE_MAX || bytes > self.bytes && HEADER_BYTES + bytes > SPARSE_BYTES_MAX {
            return false;
        }
        self.runs.splice(at..=at, parts);
        self.bytes = bytes;
        self.values[register] = value;
        self.merge(at.saturating_sub(1));
        true
    }

    /// Merges adjacent runs with the same value, but only where Redis does, so that the bytes are
    /// the same.
    fn merge(&mut self, mut at: usize) {
        for _ in 0..5 {
            let Some([run, next]) = self.runs.get(at..at + 2) else { break };
            let len = run.len + next.len;
            if run.value > 0 && run.value == next.value && len <= Run::LEN_MAX {
                self.runs[at].len = len;
                self.runs.remove(at + 1);
                self.bytes -= 1;
            } else {
                at += 1;
            }
        }
    }
}

/// The number of registers with each value.
type Histogram = [u32; 1 << REGISTER_BITS];

/// Estimates the number of different elements in an encoded value, without expanding its runs.
pub(crate) fn estimate_encoded(value: &[u8]) -> Result<u64, CommandError> {
    if is_dense(value, value.len())? {
        return Ok(estimate(&unpack(&value[HEADER_BYTES..])));
    }
    let mut numbers: Histogram = [0; _];
    let count = |run: Run| numbers[usize::from(run.value)] += run.len as u32;
    Run::visit_all(&value[HEADER_BYTES..], count).ok_or(CORRUPT)?;
    Ok(estimate_histogram(&numbers))
}

/// Estimates the number of different elements from the values of all registers.
pub(crate) fn estimate(values: &[u8]) -> u64 {
    let mut numbers: Histogram = [0; _];
    values.iter().for_each(|value| numbers[usize::from(*value)] += 1);
    estimate_histogram(&numbers)
}

/// Otmar Ertl, "New cardinality estimation algorithms for HyperLogLog sketches", arXiv:1702.01284,
/// algorithm 6.
fn estimate_histogram(numbers: &Histogram) -> u64 {
    const HALF_OF_INVERSE_LN_2: f64 = 0.721_347_520_444_481_7;
    let all = REGISTERS as f64;
    let mut sum = all * tau((all - f64::from(numbers[VALUE_BITS + 1])) / all);
    for number in numbers[1..=VALUE_BITS].iter().rev() {
        sum = (sum + f64::from(*number)) * 0.5;
    }
    sum += all * sigma(f64::from(numbers[0]) / all);
    (HALF_OF_INVERSE_LN_2 * all * all / sum).round() as u64
}

/// Correction for registers with the value 0.
fn sigma(mut x: f64) -> f64 {
    if x == 1.0 {
        return f64::INFINITY;
    }
    let mut factor = 1.0;
    let mut sum = x;
    loop {
        x *= x;
        let last = sum;
        sum += x * factor;
        factor += factor;
        if sum == last {
            return sum;
        }
    }
}

/// Correction for registers with the highest value.
fn tau(mut x: f64) -> f64 {
    if x == 0.0 || x == 1.0 {
        return 0.0;
    }
    let mut factor = 1.0;
    let mut sum = 1.0 - x;
    loop {
        x = x.sqrt();
        let last = sum;
        factor *= 0.5;
        sum -= (1.0 - x) * (1.0 - x) * factor;
        if sum == last {
            return sum / 3.0;
        }
    }
}
