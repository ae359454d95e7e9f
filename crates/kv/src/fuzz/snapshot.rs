//! Snapshots with arbitrary contents.

use bytes::{BufMut, Bytes};

use super::machine::restored;
use crate::{
    Applied, GroupId, Machine, MemStore, SnapshotReader, SnapshotWriter, Store,
    store::{
        snapshot::{END, FRAME_BYTES, Part, seal},
        state_hash::StateHash,
    },
    verify,
};

const GROUP: GroupId = GroupId(1);

/// Flag: the payload is the whole block, without a frame.
const RAW: u8 = 0x80;
/// Flag: the frame has the number of the next block instead of its own.
const LATER: u8 = 0x40;
const _: () = assert!(END < LATER, "a kind leaves room for the flags");

/// Reads a snapshot from blocks of the form `kind: byte, length: u16 little-endian, bytes`.
///
/// Most blocks get a frame with a valid checksum. Otherwise, the reader would refuse every mutated
/// payload because of its checksum. An empty end block gets the right contents. If the reader
/// accepts the snapshot, a new snapshot of the resulting state must have the same contents. The
/// machine can open that state, unless [`verify`] refuses it.
pub fn snapshot(data: &[u8]) {
    let mut reader = SnapshotReader::new(GROUP);
    let mut pairs = Vec::new();
    let mut hash = StateHash::new();
    let mut rest = data;
    for number in 0.. {
        let Some((kind, payload)) = next_block(&mut rest) else { break };
        let block = match kind {
            kind if kind & RAW != 0 => Bytes::copy_from_slice(payload),
            END if payload.is_empty() => {
                let mut end = hash.pairs.to_le_bytes().to_vec();
                end.put_u128_le(hash.digest());
                framed(END, number, &end)
            }
            kind => framed(kind & !LATER, number + u32::from(kind & LATER != 0), payload),
        };
        match reader.push(block) {
            Err(_) => return,
            Ok(Part::Header(header)) => assert_eq!(header.group, GROUP),
            Ok(Part::Pairs(some)) => {
                some.iter().for_each(|(key, value)| hash.pair(key, value));
                pairs.extend(some);
            }
            Ok(Part::End) => break,
        }
    }
    let Ok(header) = reader.finish() else { return };
    let store = MemStore::from_pairs(pairs).expect("an accepted snapshot has an applied record");
    let writer = SnapshotWriter::new(store.view(), GROUP).expect("the same");
    assert_eq!(*writer.header(), header, "the header is that of the state");
    assert_eq!(restored(&store), store, "what was taken is what is given");
    let opened = Machine::open(store.clone(), Applied::default()).is_ok();
    assert!(opened || verify(&store).is_err(), "a verified state can be opened");
}

fn next_block<'a>(rest: &mut &'a [u8]) -> Option<(u8, &'a [u8])> {
    let ([kind, low, high], after) = rest.split_first_chunk()?;
    let length = usize::from(u16::from_le_bytes([*low, *high])).min(after.len());
    let (payload, after) = after.split_at(length);
    *rest = after;
    Some((*kind, payload))
}

fn framed(kind: u8, number: u32, payload: &[u8]) -> Bytes {
    let mut block = vec![kind];
    block.put_u32_le(number);
    block.put_u32_le(0);
    assert_eq!(block.len(), FRAME_BYTES);
    block.extend_from_slice(payload);
    seal(block)
}

/// Converts a snapshot's blocks to a seed input for [`snapshot`].
pub fn unframed(blocks: &[Bytes]) -> Vec<u8> {
    let mut data = Vec::new();
    for block in blocks {
        let payload = if block[0] == END { &[][..] } else { &block[FRAME_BYTES..block.len() - 8] };
        let length = u16::try_from(payload.len()).expect("an example is small");
        data.push(block[0]);
        data.put_u16_le(length);
        data.extend_from_slice(payload);
    }
    data
}
