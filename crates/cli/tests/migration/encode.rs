//! Writes RDB files, payloads and append-only files by hand.

use bytes::BytesMut;
use pontoon_kv::rdb::{self, CRC64};
use pontoon_resp::encode_request;

pub(crate) fn length(len: usize) -> Vec<u8> {
    if len < 64 { vec![len as u8] } else { [&[0x80][..], &(len as u32).to_be_bytes()].concat() }
}

pub(crate) fn string(text: impl AsRef<[u8]>) -> Vec<u8> {
    [&length(text.as_ref().len()), text.as_ref()].concat()
}

pub(crate) fn key(value_type: u8, name: &str, value: &[u8]) -> Vec<u8> {
    [&[value_type], &string(name)[..], value].concat()
}

/// Returns an auxiliary field.
pub(crate) fn field(name: &str, value: &str) -> Vec<u8> {
    [vec![250], string(name), string(value)].concat()
}

pub(crate) fn expiry(unix_ms: &str) -> Vec<u8> {
    [&[252][..], &unix_ms.parse::<u64>().unwrap().to_le_bytes()].concat()
}

/// Returns a value that consists of a count followed by that many records.
pub(crate) fn counted(count: usize, record: impl Fn(usize) -> Vec<u8>) -> Vec<u8> {
    length(count).into_iter().chain((0..count).flat_map(record)).collect()
}

/// Returns a listpack of strings below 64 bytes. The parser ignores its header.
pub(crate) fn listpack(elements: &[&str]) -> Vec<u8> {
    let element =
        |text: &&str| [&[0x80 | text.len() as u8], text.as_bytes(), &[1 + text.len() as u8]].concat();
    string([vec![0; 6], elements.iter().flat_map(element).collect(), vec![0xff]].concat())
}

pub(crate) fn file(header: &str, records: &[Vec<u8>]) -> Vec<u8> {
    let bytes = [header.as_bytes(), &records.concat(), &[0xff]].concat();
    [&bytes[..], &CRC64.checksum(&bytes).to_le_bytes()].concat()
}

pub(crate) fn commands(text: &str) -> Vec<u8> {
    let mut out = BytesMut::new();
    text.split("; ").for_each(|command| encode_request(&command.split(' ').collect::<Vec<_>>(), &mut out));
    out.to_vec()
}

pub(crate) fn payload(bytes: &[u8]) -> Vec<u8> {
    let mut payload = bytes.to_vec();
    rdb::seal(&mut payload, rdb::Version(10));
    payload
}

pub(crate) fn command(words: &[&[u8]]) -> Vec<u8> {
    let mut out = BytesMut::new();
    encode_request(words, &mut out);
    out.to_vec()
}
