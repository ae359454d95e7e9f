//! Counts the bytes of a snapshot while it's sent.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use bytes::Bytes;

use crate::peer::SnapshotSource;

pub(super) struct CountedSource {
    pub(super) source: Box<dyn SnapshotSource + Send>,
    /// A counter from [`Transfers::begin`](crate::stats::transfers::Transfers::begin).
    pub(super) bytes: Arc<AtomicU64>,
}

impl SnapshotSource for CountedSource {
    fn next_block(&mut self) -> Result<Option<Bytes>, String> {
        let block = self.source.next_block()?;
        self.bytes.fetch_add(block.as_ref().map_or(0, Bytes::len) as u64, Ordering::Relaxed);
        Ok(block)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stats::transfers::Transfers;

    struct Endless;

    impl SnapshotSource for Endless {
        fn next_block(&mut self) -> Result<Option<Bytes>, String> {
            Ok(Some(Bytes::from_static(b"block")))
        }
    }

    #[test]
    fn a_snapshot_reports_progress_until_its_transfer_ends() {
        let transfers = Transfers::default();
        let mut source = CountedSource { source: Box::new(Endless), bytes: transfers.begin(4) };
        (0..3).for_each(|_| drop(source.next_block()));
        assert_eq!(transfers.sent_bytes(), [(4, 15)].into());
        drop(source);
        assert!(transfers.sent_bytes().is_empty());
    }
}
