//! A state with a flipped bit in one of its stored values.
//!
//! The real store checks a block whenever it's read, at startup or later. Values that were written
//! since startup are read from memory, so damage on the disk doesn't affect them.

use bytes::Bytes;
use pontoon_kv::{Index, MemStore, Reader, Store, StoreError, WriteBatch};

/// A state or a view of it, possibly damaged.
#[derive(Debug, Clone)]
pub(crate) struct Damaged<R> {
    pub(crate) pairs: R,
    pub(crate) key: Option<Bytes>,
}

impl<R> Damaged<R> {
    fn check(&self, key: &[u8]) -> Result<(), StoreError> {
        match &self.key {
            Some(damaged) if damaged == key => {
                Err(StoreError::Failed(format!("the block of {key:x?} is damaged")))
            }
            _ => Ok(()),
        }
    }
}

impl<R: Reader> Reader for Damaged<R> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.check(key)?;
        self.pairs.get(key)
    }

    fn scan(
        &self,
        from: &[u8],
        to: &[u8],
        visit: &mut dyn FnMut(Bytes, Bytes) -> bool,
    ) -> Result<(), StoreError> {
        let mut result = Ok(());
        self.pairs.scan(from, to, &mut |key, value| {
            result = self.check(&key);
            result.is_ok() && visit(key, value)
        })?;
        result
    }
}

impl Store for Damaged<MemStore> {
    type View = Damaged<<MemStore as Store>::View>;

    fn write(&mut self, index: Index, batch: WriteBatch) -> Result<(), StoreError> {
        self.key = self.key.take().filter(|key| batch.iter().all(|(written, _)| written != key));
        self.pairs.write(index, batch)
    }

    fn view(&self) -> Self::View {
        Damaged { pairs: self.pairs.view(), key: self.key.clone() }
    }
}
