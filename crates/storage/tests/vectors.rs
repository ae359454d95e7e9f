//! Views read vectors through a cache, wherever their chunks are.

use bytes::Bytes;
use pontoon_kv::{
    Index, Reader, Sketch, Store, StoreError, VectorFormat, WriteBatch,
    layout::{CHUNK_BYTES, ValueId},
};
use pontoon_storage::{StateOptions, StateStore};

use crate::common::{
    Directory, Model, Rng,
    state::{open_with, small, write, write_durably},
};

fn open(directory: &Directory) -> StateStore {
    open_with(directory.path(), StateOptions { memtable_bytes: 8 << 20, ..small() })
}

fn chunks(id: u64, vector: &[u8]) -> WriteBatch {
    let key = |number: u32| Bytes::from([&[3], &id.to_be_bytes()[..], &number.to_be_bytes()].concat());
    let numbered = (0..).zip(vector.chunks(CHUNK_BYTES));
    numbered.map(|(number, chunk)| (key(number), Some(Bytes::copy_from_slice(chunk)))).collect()
}

fn sketch(vector: &[u8]) -> Sketch {
    Sketch::new(VectorFormat::of_bytes(vector.len()), vector)
}

fn read(reader: &impl Reader, ids: &[u64], bytes: usize) -> Result<Vec<Sketch>, StoreError> {
    let (ids, mut vectors): (Vec<_>, _) = (ids.iter().copied().map(ValueId).collect(), Vec::new());
    reader.sketches(&ids, VectorFormat::of_bytes(bytes), &mut |sketch| vectors.push(sketch.clone()))?;
    Ok(vectors)
}

#[test]
fn a_view_gets_its_vectors_from_memory_and_disk_in_order() {
    for bytes in [8, 3072, CHUNK_BYTES, CHUNK_BYTES + 4, 3 * CHUNK_BYTES] {
        let (directory, mut model, mut rng) = (Directory::in_memory(), Model::new(), Rng::new(1));
        let mut store = open(&directory);
        let vector = |id| Rng::new(id + 1).bytes(bytes).to_vec();
        write_durably(&mut store, &mut model, (0..30).flat_map(|id| chunks(id, &vector(id))).collect());
        write(&mut store, &mut model, (30..40).flat_map(|id| chunks(id, &vector(id))).collect());
        let view = store.view();
        for round in 0..4 {
            let ids: Vec<u64> = (0..60).map(|_| rng.below(40)).collect();
            let expected = Ok(ids.iter().map(|id| sketch(&vector(*id))).collect());
            assert!(read(&view, &ids, bytes) == expected, "{bytes} bytes, round {round}");
            if round == 1 {
                assert!(read(&store, &ids, bytes) == expected);
                let removals = model.keys().map(|key| (key.clone(), None)).collect();
                write_durably(&mut store, &mut model, removals);
            }
        }
        assert!(matches!(read(&view, &[40], bytes), Err(StoreError::Corrupt(_))));
        assert!(matches!(read(&view, &[0], bytes + 1), Err(StoreError::Corrupt(_))));
    }
}

#[test]
fn cached_vectors_do_not_outlive_their_state() {
    let directory = Directory::in_memory();
    let mut old = open(&directory);
    write(&mut old, &mut Model::new(), chunks(1, b"old"));
    let view = old.view();
    assert_eq!(read(&view, &[1], 3).unwrap(), [sketch(b"old")]);
    let mut stage = old.handle().stage(Index(2)).unwrap();
    stage.push(chunks(1, b"new").into_iter().map(|(key, chunk)| (key, chunk.unwrap())).collect()).unwrap();
    let new = old.install(stage.finish().unwrap()).unwrap();
    assert_eq!(read(&view, &[1], 3).unwrap(), [sketch(b"old")]);
    assert_eq!(read(&new.view(), &[1], 3).unwrap(), [sketch(b"new")]);
}
