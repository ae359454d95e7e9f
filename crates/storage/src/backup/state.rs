//! Random access to the state in a backup file.

use std::{
    cell::{Cell, RefCell},
    collections::VecDeque,
    fs::File,
    os::unix::fs::FileExt,
    rc::Rc,
};

use bytes::Bytes;
use pontoon_kv::{Reader, StoreError, snapshot::pairs_of};

/// Maximum number of the backup's blocks that are kept in memory.
const RECENT_MAX: usize = 128;

type Pairs = Vec<(Bytes, Bytes)>;

/// Position of a block of key-value pairs in the backup file.
pub(super) struct Place {
    pub(super) first_key: Bytes,
    pub(super) offset: u64,
    pub(super) length: usize,
}

/// Reads the state in a backup. The backup's checksums must have been verified before.
pub(super) struct BackupState<P> {
    file: File,
    /// The positions of all blocks, in key order.
    places: Vec<Place>,
    /// Recently used blocks with their numbers, in the order of their last use.
    recent: RefCell<VecDeque<(usize, Rc<Pairs>)>>,
    /// Number of bytes read from the file so far. A block may be read several times.
    loaded_bytes: Cell<u64>,
    /// Called with `loaded_bytes` after each block.
    progress: P,
}

impl<P: Fn(u64)> BackupState<P> {
    pub(super) fn new(file: File, places: Vec<Place>, progress: P) -> BackupState<P> {
        BackupState { file, places, recent: RefCell::default(), loaded_bytes: Cell::new(0), progress }
    }

    /// Returns the number of the only block that can contain this key.
    fn block_of(&self, key: &[u8]) -> usize {
        self.places.partition_point(|place| place.first_key <= key).saturating_sub(1)
    }

    fn pairs(&self, number: usize) -> Result<Rc<Pairs>, StoreError> {
        let mut recent = self.recent.borrow_mut();
        if let Some(at) = recent.iter().position(|(other, _)| *other == number) {
            let block = recent.remove(at).expect("it was just found");
            recent.push_back(block.clone());
            return Ok(block.1);
        }
        let failed =
            |reason: String| StoreError::Failed(format!("block {number} cannot be read again: {reason}"));
        let place = &self.places[number];
        let mut block = vec![0; place.length];
        self.file.read_exact_at(&mut block, place.offset).map_err(|error| failed(error.to_string()))?;
        let pairs = Rc::new(pairs_of(&block.into()).map_err(|error| failed(error.to_string()))?);
        self.loaded_bytes.set(self.loaded_bytes.get() + place.length as u64);
        (self.progress)(self.loaded_bytes.get());
        if recent.len() == RECENT_MAX {
            recent.pop_front();
        }
        recent.push_back((number, pairs.clone()));
        Ok(pairs)
    }
}

impl<P: Fn(u64)> Reader for BackupState<P> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        if self.places.is_empty() {
            return Ok(None);
        }
        let pairs = self.pairs(self.block_of(key))?;
        let found = pairs.binary_search_by(|(other, _)| (**other).cmp(key));
        Ok(found.ok().map(|at| pairs[at].1.clone()))
    }

    fn scan(
        &self,
        from: &[u8],
        to: &[u8],
        visit: &mut dyn FnMut(Bytes, Bytes) -> bool,
    ) -> Result<(), StoreError> {
        for number in self.block_of(from)..self.places.len() {
            let pairs = self.pairs(number)?;
            let start = pairs.partition_point(|(key, _)| **key < *from);
            for (key, value) in &pairs[start..] {
                if (!to.is_empty() && **key >= *to) || !visit(key.clone(), value.clone()) {
                    return Ok(());
                }
            }
        }
        Ok(())
    }
}
