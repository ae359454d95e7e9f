//! Reads the CBOR in which Redis 8.8 saves a document. `docs/internals/formats.md` describes it in
//! the section "Formats of Redis".

use ciborium_ll::{Decoder, Header, simple};
use half::{bf16, f16};

use super::{DEPTH_MAX, Number, quote};

/// Converts CBOR to text, which must still pass [`canonical`](super::canonical): that refuses
/// infinite numbers, and names that aren't strings. `None`: Redis isn't known to write these bytes.
pub(crate) fn text_of_cbor(mut input: &[u8]) -> Option<Vec<u8>> {
    let mut out = Vec::new();
    convert(&mut input, 0, &mut out)?;
    input.is_empty().then_some(out)
}

fn convert(input: &mut &[u8], depth: usize, out: &mut Vec<u8>) -> Option<()> {
    match header(input)? {
        Header::Simple(simple::NULL) => out.extend(b"null"),
        Header::Simple(simple::TRUE) => out.extend(b"true"),
        Header::Simple(simple::FALSE) => out.extend(b"false"),
        Header::Positive(number) => Number::Integer(number.into()).write(out),
        Header::Negative(inverted) => Number::Integer((!i64::try_from(inverted).ok()?).into()).write(out),
        Header::Float(number) => Number::Float(number).write(out),
        Header::Text(len) => out.extend(quote(str::from_utf8(input.split_off(..len?)?).ok()?)),
        Header::Array(len) if depth < DEPTH_MAX => {
            put_all(out, *b"[]", len?, |out| convert(input, depth + 1, out))?;
        }
        Header::Map(len) if depth < DEPTH_MAX => put_all(out, *b"{}", len?, |out| {
            convert(input, depth + 1, out)?;
            out.push(b':');
            convert(input, depth + 1, out)
        })?,
        Header::Tag(tag) => {
            let Header::Bytes(Some(len)) = header(input)? else { return None };
            let (width, number) = element_type(tag).filter(|(width, _)| len.is_multiple_of(*width))?;
            put_all(out, *b"[]", len / width, |out| {
                let mut bits = [0; 8];
                bits[..width].copy_from_slice(input.split_off(..width)?);
                number(u64::from_le_bytes(bits)).write(out);
                Some(())
            })?;
        }
        _ => return None,
    }
    Some(())
}

fn header(input: &mut &[u8]) -> Option<Header> {
    Decoder::from(input).pull().ok()
}

fn put_all(
    out: &mut Vec<u8>,
    [open, close]: [u8; 2],
    len: usize,
    mut put: impl FnMut(&mut Vec<u8>) -> Option<()>,
) -> Option<()> {
    out.push(open);
    for at in 0..len {
        out.extend((at > 0).then_some(b','));
        put(out)?;
    }
    out.push(close);
    Some(())
}

/// The width of an array's elements in bytes, and the function that turns their bits into a number.
type ElementType = (usize, fn(u64) -> Number);

/// Decodes a typed array tag: the little-endian tags of RFC 8746, and Redis's tag for bfloat16.
fn element_type(tag: u64) -> Option<ElementType> {
    let unsigned = |bits: u64| Number::Integer(bits.into());
    Some(match tag {
        64 => (1, unsigned),
        69 => (2, unsigned),
        70 => (4, unsigned),
        71 => (8, unsigned),
        72 => (1, |bits| Number::Integer((bits as i8).into())),
        77 => (2, |bits| Number::Integer((bits as i16).into())),
        78 => (4, |bits| Number::Integer((bits as i32).into())),
        79 => (8, |bits| Number::Integer((bits as i64).into())),
        84 => (2, |bits| Number::Float(F16.with(|all| all[bits as usize]))),
        65536 => (2, |bits| Number::Float(BF16.with(|all| all[bits as usize]))),
        85 => (4, |bits| {
            Number::Float(ryu::Buffer::new().format(f32::from_bits(bits as u32)).parse().unwrap_or(f64::NAN))
        }),
        86 => (8, |bits| Number::Float(f64::from_bits(bits))),
        _ => return None,
    })
}

// Rounding a float takes far longer than its two bytes pay for, so each value is rounded only once.
// The conversions with `const` don't depend on the CPU.
thread_local! {
    static F16: Vec<f64> = round_all(f16::from_bits, f16::to_f64_const, f16::from_f64_const);
    static BF16: Vec<f64> = round_all(bf16::from_bits, bf16::to_f64_const, bf16::from_f64_const);
}

/// Rounds every 16-bit float to the fewest decimal digits that read back as that float.
fn round_all<F: Copy + PartialEq>(
    from_bits: fn(u16) -> F,
    widen: fn(F) -> f64,
    narrow: fn(f64) -> F,
) -> Vec<f64> {
    let shortest = |float| {
        let exact = widen(float);
        let mut rounded = (0..5).filter_map(|decimals| format!("{exact:.decimals$e}").parse().ok());
        rounded.find(|number| narrow(*number) == float).unwrap_or(exact)
    };
    (0..=u16::MAX).map(from_bits).map(shortest).collect()
}
