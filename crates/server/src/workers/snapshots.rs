//! Snapshots: views of the state that are pinned for followers, and received snapshots that are
//! staged next to the state.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
};

use bytes::Bytes;
use parking_lot::Mutex;
use pontoon_kv::{
    GroupId, Index, NodeId, Reader, Store,
    snapshot::{Part, SnapshotReader, SnapshotWriter},
};
use pontoon_replica::{Message, SnapshotMeta};
use pontoon_storage::{
    StateStore,
    state::{Stage, Staged, StateHandle},
};

use super::{Fatal, apply_thread::meta_of};
use crate::peer::{SnapshotSink, SnapshotSource, SnapshotStage};

type View = <StateStore as Store>::View;

/// Views of the state, pinned for followers until they are streamed.
///
/// Dropping the last view of a replaced state deletes the state's files. So views are dropped only
/// on threads that may wait for a disk: the apply thread, and the thread that streams a view.
pub(crate) struct PinnedViews {
    views: Mutex<BTreeMap<NodeId, SnapshotWriter<View>>>,
    fatal: Fatal,
}

impl PinnedViews {
    pub(crate) fn new(fatal: Fatal) -> PinnedViews {
        PinnedViews { views: Mutex::default(), fatal }
    }

    /// Pins a view for this follower, and drops the follower's previous view.
    pub(crate) fn pin(&self, to: NodeId, snapshot: SnapshotWriter<View>) {
        let replaced = self.views.lock().insert(to, snapshot);
        drop(replaced);
    }

    pub(crate) fn unpin(&self, to: NodeId) {
        let unpinned = self.views.lock().remove(&to);
        drop(unpinned);
    }

    /// Takes this follower's view as a stream of blocks, if the view's last entry is at `index`.
    pub(crate) fn take(&self, to: NodeId, index: Index) -> Option<Box<dyn SnapshotSource + Send>> {
        let mut views = self.views.lock();
        views.get(&to).filter(|snapshot| snapshot.header().applied.index == index)?;
        let snapshot = views.remove(&to)?;
        Some(Box::new(PinnedView { snapshot, fatal: self.fatal.clone() }))
    }
}

/// A pinned view that is being streamed.
pub(super) struct PinnedView<R> {
    pub(super) snapshot: SnapshotWriter<R>,
    pub(super) fatal: Fatal,
}

impl<R: Reader> SnapshotSource for PinnedView<R> {
    fn next_block(&mut self) -> Result<Option<Bytes>, String> {
        self.snapshot.next_block().map_err(|error| {
            // A server with a corrupt state must stop. Otherwise it would repeat this transfer
            // forever, and the follower would never catch up. An oversized key is on every server.
            if !matches!(error, pontoon_kv::StoreError::Unsupported(_)) {
                self.fatal.report(&error);
            }
            error.to_string()
        })
    }
}

/// Snapshots that were received completely. A new snapshot doesn't replace the previous one,
/// because the core may be about to install that one.
type Complete = Arc<Mutex<Vec<(SnapshotMeta, Staged)>>>;

/// Received snapshots, until the apply thread installs or discards them.
pub(crate) struct StagedSnapshots {
    group: GroupId,
    /// Set after the state store was opened. Other members may connect earlier.
    state: OnceLock<StateHandle>,
    complete: Complete,
    /// True while the disk has no space for a snapshot.
    is_refused: AtomicBool,
}

impl StagedSnapshots {
    pub(crate) fn new(group: GroupId) -> StagedSnapshots {
        StagedSnapshots {
            group,
            state: OnceLock::new(),
            complete: Arc::default(),
            is_refused: AtomicBool::new(false),
        }
    }

    /// Accepts snapshots from now on.
    pub(crate) fn open(&self, state: StateHandle) {
        assert!(self.state.set(state).is_ok(), "a server opens its state once");
    }

    /// Refuses new snapshots, or accepts them again.
    pub(crate) fn set_refused(&self, is_refused: bool) {
        self.is_refused.store(is_refused, Ordering::Relaxed);
    }

    /// Takes a complete snapshot. Dropping it removes its files.
    pub(crate) fn take(&self, meta: &SnapshotMeta) -> Option<Staged> {
        let mut complete = self.complete.lock();
        let at = complete.iter().position(|(other, _)| other == meta)?;
        Some(complete.remove(at).1)
    }
}

impl SnapshotSink for StagedSnapshots {
    fn begin(&self, group: GroupId, message: &Message) -> Result<Box<dyn SnapshotStage>, String> {
        let meta = message.snapshot.clone().ok_or("its message announces no snapshot")?;
        if group != self.group {
            return Err(format!("this server has no group {group}"));
        }
        if self.is_refused.load(Ordering::Relaxed) {
            return Err("this server's disk is full".to_string());
        }
        let state = self.state.get().ok_or("this server is still starting")?;
        let stage = state.stage(meta.index).map_err(|error| error.to_string())?;
        let reader = SnapshotReader::new(self.group);
        let complete = self.complete.clone();
        Ok(Box::new(Staging { meta, stage, reader, has_ended: false, complete }))
    }
}

/// A snapshot that is being received.
struct Staging {
    meta: SnapshotMeta,
    stage: Stage,
    reader: SnapshotReader,
    /// Whether the end block has arrived, and all checksums match.
    has_ended: bool,
    complete: Complete,
}

impl SnapshotStage for Staging {
    fn block(&mut self, block: Bytes) -> Result<(), String> {
        match self.reader.push(block).map_err(|error| error.to_string())? {
            Part::Header(header) if meta_of(&header) == self.meta => Ok(()),
            Part::Header(_) => Err("it isn't the snapshot that was announced".to_string()),
            Part::Pairs(pairs) => self.stage.push(pairs).map_err(|error| error.to_string()),
            Part::End => {
                self.has_ended = true;
                Ok(())
            }
        }
    }

    fn finish(self: Box<Self>, is_wanted: &dyn Fn() -> bool) -> Result<(), String> {
        if !self.has_ended {
            return Err("it ended before its end block".to_string());
        }
        let staged = self.stage.finish().map_err(|error| error.to_string())?;
        if !is_wanted() {
            return Err("the transfer was interrupted".to_string());
        }
        self.complete.lock().push((self.meta, staged));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use pontoon_kv::{Applied, Encoding, StoreError, layout::APPLIED_KEY};

    use super::*;

    /// A state with corruption in every block except the one holding the applied record.
    struct Corrupt;

    impl Reader for Corrupt {
        fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
            assert_eq!(key, APPLIED_KEY);
            Ok(Some(Applied { index: Index(1), ..Applied::default() }.encode()))
        }

        fn scan(
            &self,
            _from: &[u8],
            _to: &[u8],
            _visit: &mut dyn FnMut(Bytes, Bytes) -> bool,
        ) -> Result<(), StoreError> {
            Err(StoreError::Failed("a block does not match its checksum".to_string()))
        }
    }

    #[test]
    fn corruption_found_by_a_snapshot_stops_the_server() {
        let (fatal, failed) = crossbeam_channel::bounded(1);
        let snapshot = SnapshotWriter::new(Corrupt, GroupId(1)).expect("its header can be made");
        let mut view = PinnedView { snapshot, fatal: Fatal(fatal) };
        while matches!(view.next_block(), Ok(Some(_))) {}
        let reason = failed.try_recv().expect("the server is told to stop");
        assert!(reason.contains("checksum"), "{reason}");
    }
}
