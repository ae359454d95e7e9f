//! Mutations that often reveal bugs in parsers.

use std::ops::Range;

use pontoon_random::Rng;

/// Byte strings with a meaning in Pontoon's formats.
const TOKENS: [&[u8]; 14] = [
    b"\r\n",
    b"\r",
    b"\n",
    b"*",
    b"$",
    b"-1",
    b"\"",
    b"*1\r\n",
    b"$0\r\n\r\n",
    b"%1\r\n",
    b"PONT",
    b"\xff\xff\xff\xff",
    b"\x80\x80\x80\x80\x80\x80\x80\x80\x80\x01",
    b"\0\0\0\0",
];

/// Copies one of the inputs and mutates it in one to four places.
pub(crate) fn mutate(inputs: &[Vec<u8>], random: &mut Rng) -> Vec<u8> {
    let mut bytes = random.pick(inputs).clone();
    for _ in 0..1 + random.index(4) {
        mutate_once(&mut bytes, inputs, random);
    }
    bytes
}

fn mutate_once(bytes: &mut Vec<u8>, inputs: &[Vec<u8>], random: &mut Rng) {
    let at = random.index(bytes.len() + 1);
    match random.index(12) {
        0 => bytes.truncate(at),
        1 => insert(bytes, at, &[random.next() as u8]),
        2 => insert(bytes, at, TOKENS[random.index(TOKENS.len())]),
        3 => {
            let noise = 1 + random.index(8);
            insert(bytes, at, &random.bytes(noise));
        }
        4 => drop(bytes.drain(random_range(bytes, at, 8, random))),
        5 => {
            let repeated = bytes[random_range(bytes, at, 30, random)].to_vec();
            insert(bytes, at, &repeated);
        }
        6 => {
            // Joins the front of this input and the back of another.
            let other = random.pick(inputs);
            bytes.truncate(at);
            bytes.extend_from_slice(&other[random.index(other.len() + 1)..]);
        }
        7 => change_decimal(bytes, at, random),
        8 => change_varint(bytes, at, random),
        9 => change_fixed(bytes, at, random),
        _ if at == bytes.len() => {}
        10 => bytes[at] = random.next() as u8,
        _ => bytes[at] ^= 1 << random.index(8),
    }
}

/// A random range that starts at `at` and has at most `bytes_max` bytes.
fn random_range(bytes: &[u8], at: usize, bytes_max: usize, random: &mut Rng) -> Range<usize> {
    at..(at + 1 + random.index(bytes_max)).min(bytes.len())
}

fn insert(bytes: &mut Vec<u8>, at: usize, piece: &[u8]) {
    bytes.splice(at..at, piece.iter().copied());
}

/// Changes the bytes at `at` as if they were a fixed-width length.
fn change_fixed(bytes: &mut [u8], at: usize, random: &mut Rng) {
    let width = *random.pick(&[1, 2, 4, 8]);
    let rest = bytes.len() - at;
    let Some(field) = bytes[at..].get_mut(..width) else { return };
    let big_endian = random.index(4) == 0;
    if big_endian {
        field.reverse();
    }
    let mut number = [0; 8];
    number[..width].copy_from_slice(field);
    let changed = other_length(u64::from_le_bytes(number), rest, random).to_le_bytes();
    field.copy_from_slice(&changed[..width]);
    if big_endian {
        field.reverse();
    }
}

/// Changes the bytes at `at` as if they were a varint.
fn change_varint(bytes: &mut Vec<u8>, at: usize, random: &mut Rng) {
    let width = bytes[at..].iter().take(9).take_while(|byte| **byte >= 0x80).count() + 1;
    let end = (at + width).min(bytes.len());
    let number = bytes[at..end].iter().rev().fold(0, |number, byte| number << 7 | u64::from(byte & 0x7f));
    let mut changed = other_length(number, bytes.len() - end, random);
    let mut field = Vec::new();
    while changed >= 0x80 {
        field.push(changed as u8 | 0x80);
        changed >>= 7;
    }
    field.push(changed as u8);
    bytes.splice(at..end, field);
}

/// Changes the first decimal number after `at`.
fn change_decimal(bytes: &mut Vec<u8>, at: usize, random: &mut Rng) {
    let Some(start) = bytes[at..].iter().position(u8::is_ascii_digit).map(|skipped| at + skipped) else {
        return;
    };
    let end = start + bytes[start..].iter().take_while(|byte| byte.is_ascii_digit()).count();
    let number = std::str::from_utf8(&bytes[start..end]).expect("digits").parse().unwrap_or(u64::MAX);
    let changed = other_length(number, bytes.len() - end, random);
    bytes.splice(start..end, changed.to_string().into_bytes());
}

/// A length near `number`, near `rest` (the length of the remaining input), or near a power of two.
fn other_length(number: u64, rest: usize, random: &mut Rng) -> u64 {
    let rest = rest as u64;
    let near = [number, rest, 0, 1 << 7, 1 << 14, 1 << 15, 1 << 16, 1 << 29, 1 << 31, 1 << 32, 1 << 63];
    match random.index(8) {
        0 => random.next() >> random.index(64),
        1 => u64::MAX,
        _ => random.pick(&near).wrapping_add(random.index(3) as u64).wrapping_sub(1),
    }
}
