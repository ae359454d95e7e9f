//! A snapshot is refused unless it's complete, in order and consistent with its header.

use ::bytes::Bytes;
use pontoon_kv::{
    GroupId, MemStore, Reply, SnapshotError, SnapshotReader, SnapshotWriter, Store,
    snapshot::{BLOCK_BYTES, Part, pairs_of},
    state_hash,
};

use crate::common::*;

const GROUP: GroupId = GroupId(1);
const COMPRESSED_PAIRS: u8 = 4;

fn blocks(store: &MemStore) -> Vec<Bytes> {
    let mut writer = SnapshotWriter::new(store.view(), GROUP).unwrap();
    std::iter::from_fn(|| writer.next_block().unwrap()).collect()
}

fn install(blocks: impl IntoIterator<Item = Bytes>) -> Result<MemStore, SnapshotError> {
    let mut reader = SnapshotReader::new(GROUP);
    let mut pairs = Vec::new();
    for block in blocks {
        if let Part::Pairs(some) = reader.push(block)? {
            pairs.extend(some);
        }
    }
    reader.finish()?;
    Ok(MemStore::from_pairs(pairs).unwrap())
}

/// A state with sessions, small and chunked values and a recorded reply.
fn small() -> Group {
    let (mut group, session) = Group::with_session();
    group.open_server();
    for (seq, command) in (1..).zip([set("a", "1"), set("b", vec![b'b'; 5000]), append("c", "3"), get("b")]) {
        group.once(session, seq, 1, command);
    }
    group
}

fn large() -> Group {
    let (mut group, session) = Group::with_session();
    for seq in 1..=300 {
        group.once(session, seq, seq, set(&format!("key {seq:05}"), vec![seq as u8; seq as usize * 20]));
    }
    group.once(session, 301, 301, set("big", vec![b'b'; 1 << 20]));
    group
}

#[test]
fn a_snapshot_contains_the_functions() {
    let mut group = Group::new();
    let library = r"#!lua name=l\nredis.register_function{function_name='f', callback=function() return 7 end, flags={'no-writes'}}";
    assert_eq!(group.run(&format!("FUNCTION LOAD \"{library}\"")), value("l"));
    let machine = open(install(blocks(group.machine.store())).unwrap());
    assert_eq!(machine.read(&command("FCALL_RO f 0")).unwrap(), Reply::Integer(7));
}

#[test]
fn a_snapshot_restores_data_sessions_and_position() {
    for mut group in [small(), large()] {
        let before = group.machine.store().clone();
        let restored = install(blocks(&before)).unwrap();
        assert_eq!(restored, before);
        assert_eq!(state_hash(&restored).unwrap(), state_hash(&before).unwrap());
        let applied = group.machine.applied().clone();
        group.machine.replace(restored).unwrap();
        assert_eq!(*group.machine.applied(), applied);
    }
}

#[test]
fn a_duplicate_request_is_recognized_after_a_snapshot() {
    let (mut group, session) = Group::with_session();
    group.once(session, 1, 1, append("k", "x"));
    let store = install(blocks(group.machine.store())).unwrap();
    group.machine.replace(store).unwrap();
    assert_eq!(group.once(session, 1, 1, append("k", "x")), integer(1));
    assert_eq!(group.get("k"), value("x"));
}

#[test]
fn the_header_matches_the_state() {
    let group = small();
    let writer = SnapshotWriter::new(group.machine.view(), GROUP).unwrap();
    assert_eq!(writer.header().applied, *group.machine.applied());
    assert_eq!(writer.header().group, GROUP);
}

#[test]
fn an_empty_state_has_no_snapshot() {
    assert!(SnapshotWriter::new(MemStore::new().view(), GROUP).is_err());
}

#[test]
fn blocks_are_bounded_and_may_come_from_an_old_view() {
    let mut group = large();
    let mut writer = SnapshotWriter::new(group.machine.view(), GROUP).unwrap();
    let expected = group.hash();
    let mut blocks = Vec::new();
    while let Some(block) = writer.next_block().unwrap() {
        assert!(block.len() <= BLOCK_BYTES + (128 << 10), "a block of {} bytes", block.len());
        blocks.push(block);
        group.execute(append("key 00001", "changed meanwhile"));
    }
    assert!(blocks.len() >= 8, "{} blocks", blocks.len());
    assert_eq!(state_hash(&install(blocks).unwrap()).unwrap(), expected);
}

#[test]
fn a_snapshot_is_compressed_where_that_helps() {
    for (value, bytes_max) in [(vec![b'v'; 1_000_000], 20_000), (Rng::new(1).bytes(1_000_000), 1_005_000)] {
        let mut group = Group::new();
        group.execute(set("key", value));
        let blocks = blocks(group.machine.store());
        assert!(blocks.concat().len() < bytes_max, "{} bytes", blocks.concat().len());
        assert_eq!(install(blocks).unwrap(), *group.machine.store());
    }
}

#[test]
fn every_flipped_bit_is_refused() {
    let blocks = blocks(small().machine.store());
    for (at, block) in blocks.iter().enumerate() {
        for bit in 0..block.len() * 8 {
            let mut corrupt = block.to_vec();
            corrupt[bit / 8] ^= 1 << (bit % 8);
            let mut reader = SnapshotReader::new(GROUP);
            for valid in &blocks[..at] {
                reader.push(valid.clone()).unwrap();
            }
            let error = reader.push(corrupt.into()).unwrap_err();
            assert!(matches!(error, SnapshotError::Corrupt { block, .. } if block as usize == at), "{error}");
        }
    }
}

#[test]
fn a_missing_repeated_or_swapped_block_is_refused() {
    let blocks = blocks(large().machine.store());
    for at in 0..blocks.len() {
        let mut missing = blocks.clone();
        missing.remove(at);
        let error = install(missing).unwrap_err();
        assert!(
            matches!(error, SnapshotError::OutOfOrder { .. } | SnapshotError::Truncated { .. }),
            "{error}"
        );
        let mut repeated = blocks.clone();
        repeated.insert(at, blocks[at].clone());
        assert!(matches!(install(repeated), Err(SnapshotError::OutOfOrder { .. })));
        if at > 0 {
            let mut swapped = blocks.clone();
            swapped.swap(at - 1, at);
            assert!(matches!(install(swapped), Err(SnapshotError::OutOfOrder { .. })));
        }
    }
}

#[test]
fn a_truncated_snapshot_is_refused() {
    let blocks = blocks(small().machine.store());
    for len in 0..blocks.len() {
        let error = install(blocks[..len].to_vec()).unwrap_err();
        assert_eq!(error, SnapshotError::Truncated { blocks: len as u32 });
    }
    for (at, block) in blocks.iter().enumerate() {
        for len in 0..block.len() {
            let mut cut = blocks.clone();
            cut[at] = block.slice(..len);
            assert!(matches!(install(cut), Err(SnapshotError::Corrupt { .. })));
        }
    }
}

#[test]
fn a_block_of_another_snapshot_is_refused() {
    let (one, other) = (small(), large());
    let mut mixed = blocks(one.machine.store());
    mixed[0] = blocks(other.machine.store())[0].clone();
    assert!(matches!(install(mixed), Err(SnapshotError::Mislabelled(_))));
    let mut group = small();
    let before = blocks(group.machine.store());
    group.execute(set("a", "2"));
    let mut mixed = blocks(group.machine.store());
    let last = mixed.len() - 1;
    mixed[last] = before[last].clone();
    assert!(matches!(install(mixed), Err(SnapshotError::Mislabelled(_))));
}

#[test]
fn a_snapshot_of_another_group_is_refused() {
    let blocks = blocks(small().machine.store());
    let error = SnapshotReader::new(GroupId(2)).push(blocks[0].clone()).unwrap_err();
    assert_eq!(error, SnapshotError::Group { expected: GroupId(2), found: GROUP });
}

#[test]
fn random_bytes_are_refused() {
    for_seeds(0..1000, |seed| {
        let mut random = Rng::new(seed);
        let len = random.below(100) as usize;
        assert!(SnapshotReader::new(GROUP).push(random.bytes(len).into()).is_err());
    });
}

/// A valid checksum doesn't prove that the contents are right: their writer may have a bug.
#[test]
fn garbage_with_a_valid_checksum_is_refused() {
    let group = small();
    let blocks = blocks(group.machine.store());
    for_seeds(0..2000, |seed| {
        let mut random = Rng::new(seed);
        let mut forged = blocks.clone();
        let at = random.below(forged.len() as u64) as usize;
        let mut block = forged[at][..forged[at].len() - 8].to_vec();
        // Skip the framing, so that the change hits the contents.
        let place = 9 + random.index(block.len() - 9);
        block[place] = block[place].wrapping_add(random.within((1, 255)) as u8);
        block.extend(xxhash_rust::xxh3::xxh3_64(&block).to_le_bytes());
        forged[at] = block.into();
        let pairs = |blocks: &[Bytes]| pairs_of(&blocks[at]).ok();
        // LZ4 can encode the same bytes in several ways.
        let is_same = blocks[at][0] == COMPRESSED_PAIRS && pairs(&forged) == pairs(&blocks);
        assert_eq!(install(forged).is_ok(), is_same);
    });
}

/// Lab suite, SnapshotSize: "snapshot size is reasonable".
#[test]
fn a_snapshot_after_800_operations_on_one_key_fits_in_500_bytes() {
    let (mut group, session) = Group::with_session();
    let mut seq = 0;
    for _ in 0..200 {
        for text in ["0", "1"] {
            for command in [set("x", text), get("x")] {
                seq += 1;
                group.once(session, seq, seq, command);
            }
            assert_eq!(group.get("x"), value(text));
        }
    }
    let bytes: usize = blocks(group.machine.store()).iter().map(Bytes::len).sum();
    assert!(bytes <= 500, "{bytes} bytes");
}

#[test]
fn a_session_adds_little_to_the_snapshot_size() {
    let mut group = Group::new();
    for at in 0..1000 {
        let session = group.open();
        let put = (write_id(session, 1, 1), set(&format!("{at}"), "v"));
        let entry = group.entry(&with_ids(group.machine.applied().index.0 + 1, [put]));
        group.machine.apply(&[entry]).unwrap();
    }
    let sessions: usize = group.pairs(SESSION).iter().map(|(key, record)| key.len() + record.len()).sum();
    assert!(sessions <= 1000 * 25, "{sessions} bytes for 1000 sessions with one unacknowledged reply each");
}
