//! `BITOP`: bitwise operations between strings. Shorter strings are padded with zeros.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::{
    Call, CommandError, Failure, Reply,
    data::{collection::Bitmap, record::Stored},
    redis::argv::Word,
    store::layout::CHUNK_BYTES,
};

/// The condition on which a bit of the result is 1.
#[derive(Clone, Copy, PartialEq)]
enum Operator {
    And,
    Or,
    Xor,
    Not,
    /// The bit is set in the first source only.
    Diff,
    /// The bit is clear in the first source and set in at least one other.
    Diff1,
    /// The bit is set in the first source and in at least one other.
    AndOr,
    /// The bit is set in exactly one source.
    One,
}

/// `BITOP operator destination key...`
pub(super) fn bitop(call: &mut Call) -> Result<Reply, Failure> {
    let args = call.args();
    let destination = &args[1];
    let sources = &args[2..];
    let operator = Operator::parse(&args[0], sources.len())?;
    let mut values = Vec::with_capacity(sources.len());
    for key in sources {
        values.push(call.string(key)?.unwrap_or(Stored::Inline(Bytes::new())));
    }
    let lens = values.iter().map(Stored::len);
    let len = lens.clone().max().unwrap_or(0);
    let all = lens.sum::<u64>();
    let opened = call.open(destination)?;
    if len == 0 {
        call.remove(opened)?;
        return Ok(Reply::Integer(0));
    }
    if call.needs_sparse(None, len) {
        let bitmap = operator.apply_sparsely(call, &values, len)?;
        call.write_sparse(opened, bitmap)?;
        return Ok(Reply::length(len));
    }
    // This is the work of combining the chunks. Reading them is counted separately.
    call.spend(2 * all / CHUNK_BYTES as u64)?;
    let result = operator.apply(values.iter().map(|value| call.read(value, 0..value.len())), len as usize)?;
    call.write(opened, &result.into())?;
    Ok(Reply::length(len))
}

impl Operator {
    fn parse(text: &[u8], sources: usize) -> Result<Operator, CommandError> {
        let word = Word::new(text);
        let needed = match (&*word, sources) {
            ("and", _) => return Ok(Operator::And),
            ("or", _) => return Ok(Operator::Or),
            ("xor", _) => return Ok(Operator::Xor),
            ("one", _) => return Ok(Operator::One),
            ("not", 1) => return Ok(Operator::Not),
            ("diff", 2..) => return Ok(Operator::Diff),
            ("diff1", 2..) => return Ok(Operator::Diff1),
            ("andor", 2..) => return Ok(Operator::AndOr),
            ("not", _) => "a single source key",
            ("diff" | "diff1" | "andor", _) => "at least two source keys",
            _ => return Err(CommandError::SYNTAX),
        };
        Err(format!("ERR BITOP {} must be called with {needed}.", word.to_uppercase()).into())
    }

    /// Combines the sources block by block, and skips the blocks that none of them stores.
    fn apply_sparsely(self, call: &mut Call, sources: &[Stored], len: u64) -> Result<Bitmap, Failure> {
        const BLOCK: u64 = Bitmap::BLOCK_BYTES as u64;
        // For the number of each block: the sources that have it, and their bytes.
        let mut blocks = BTreeMap::<u64, Vec<(usize, Bytes)>>::new();
        let mut bytes = 0;
        if self == Operator::Not {
            call.check_memory(len as usize)?;
            call.spend(len / BLOCK)?;
            blocks.extend((0..len.div_ceil(BLOCK)).map(|number| (number, Vec::new())));
        }
        for (source, value) in sources.iter().enumerate() {
            let mut add = |call: &mut Call, start: u64, text: Bytes| -> Result<bool, Failure> {
                bytes += text.len();
                call.check_memory(bytes)?;
                call.spend((text.len() as u64).div_ceil(BLOCK))?;
                for (number, block) in (start / BLOCK..).zip(text.chunks(Bitmap::BLOCK_BYTES)) {
                    blocks.entry(number).or_default().push((source, text.slice_ref(block)));
                }
                Ok(true)
            };
            if let Stored::Sparse(bitmap) = value {
                bitmap.visit(call, 0..value.len(), &mut add)?;
            } else {
                // Pieces would end in the middle of blocks.
                let text = call.read(value, 0..value.len())?;
                add(call, 0, text)?;
            }
        }
        let mut result = Vec::with_capacity(blocks.len());
        for (number, found) in blocks {
            // One empty text stands for all sources that lack the block. Only the first source has
            // a meaning of its own.
            let lacks_first = found.first().is_none_or(|(source, _)| *source > 0);
            let lacks_other = !lacks_first && found.len() < sources.len();
            let texts =
                lacks_first.then(Bytes::new).into_iter().chain(found.into_iter().map(|(_, text)| text));
            let texts = texts.chain(lacks_other.then(Bytes::new)).map(Ok);
            result.push((number, self.apply(texts, BLOCK.min(len - number * BLOCK) as usize)?));
        }
        Bitmap::build(call, len, result.iter().map(|(number, block)| (*number, &block[..])))
    }

    /// Returns the result. `len` is the length of the longest source. The work for each source
    /// depends only on its own length.
    fn apply(
        self,
        mut sources: impl Iterator<Item = Result<Bytes, Failure>>,
        len: usize,
    ) -> Result<Vec<u8>, Failure> {
        let mut result = sources.next().expect("there is a source")?.to_vec();
        // `One`: the bits of several sources. `Diff1` and `AndOr`: those of any but the first.
        let mut others = Vec::new();
        if matches!(self, Operator::One | Operator::Diff1 | Operator::AndOr) {
            others.resize(len, 0);
        }
        result.resize(if self == Operator::And { result.len() } else { len }, 0);
        for source in sources {
            let text = source?;
            match self {
                Operator::And => {
                    result.truncate(text.len());
                    combine(&mut result, &text, |one, other| one & other);
                }
                Operator::Or => combine(&mut result, &text, |one, other| one | other),
                Operator::Xor => combine(&mut result, &text, |one, other| one ^ other),
                Operator::Diff => combine(&mut result, &text, |one, other| one & !other),
                Operator::Diff1 | Operator::AndOr => combine(&mut others, &text, |one, other| one | other),
                Operator::One => {
                    for ((any, several), byte) in result.iter_mut().zip(&mut others).zip(&text[..]) {
                        *several |= *any & byte;
                        *any |= byte;
                    }
                }
                Operator::Not => unreachable!("there is a single source"),
            }
        }
        match self {
            Operator::And => result.resize(len, 0),
            Operator::Not => result.iter_mut().for_each(|byte| *byte = !*byte),
            Operator::Diff1 => combine(&mut result, &others, |first, others| !first & others),
            Operator::AndOr => combine(&mut result, &others, |first, others| first & others),
            Operator::One => combine(&mut result, &others, |any, several| any & !several),
            Operator::Or | Operator::Xor | Operator::Diff => {}
        }
        Ok(result)
    }
}

fn combine(result: &mut [u8], text: &[u8], operation: impl Fn(u8, u8) -> u8) {
    result.iter_mut().zip(text).for_each(|(byte, other)| *byte = operation(*byte, *other));
}
