//! Views of the state for `PONTOON BACKUP`.

use std::sync::Arc;

use bytes::Bytes;
use pontoon_kv::{GroupId, Index, Reader, SnapshotWriter};
use pontoon_storage::backup::ShardOrigin;

use super::{Fatal, snapshots::PinnedView};
use crate::peer::SnapshotSource;

/// Pins a view of the current state, and returns it with the index of its last log entry and its
/// shard. Call this on a thread that may wait for a disk.
pub type PinView = Arc<
    dyn Fn() -> Result<(Index, Option<ShardOrigin>, Box<dyn SnapshotSource + Send>), String> + Send + Sync,
>;

/// Maximum number of simultaneous backups. Each backup has a view of the state, which keeps memory
/// and files in use.
const BACKUPS_MAX: usize = 4;

/// The view of one backup. Until it's dropped, the backup counts toward [`BACKUPS_MAX`].
struct Backup<R> {
    view: PinnedView<R>,
    _place: Arc<()>,
}

pub(crate) fn pin_for_backups<R: Reader + Send + 'static>(
    view: impl Fn() -> R + Send + Sync + 'static,
    group: GroupId,
    fatal: Fatal,
) -> PinView {
    let places = Arc::new(());
    Arc::new(move || {
        let place = places.clone();
        if Arc::strong_count(&places) > 1 + BACKUPS_MAX {
            return Err(format!("{BACKUPS_MAX} other backups are in progress: try again later"));
        }
        let view = view();
        let shard = ShardOrigin::of(&view).map_err(|error| error.to_string())?;
        let snapshot = SnapshotWriter::new(view, group).map_err(|error| error.to_string())?;
        let index = snapshot.header().applied.index;
        Ok((
            index,
            shard,
            Box::new(Backup { view: PinnedView { snapshot, fatal: fatal.clone() }, _place: place }),
        ))
    })
}

impl<R: Reader> SnapshotSource for Backup<R> {
    fn next_block(&mut self) -> Result<Option<Bytes>, String> {
        self.view.next_block()
    }
}

#[cfg(test)]
mod tests {
    use pontoon_kv::{Applied, Encoding, MemStore, layout::APPLIED_KEY};

    use super::*;

    #[test]
    fn a_server_runs_at_most_four_backups_at_a_time() {
        let applied = Applied::initial([]);
        let pair = (Bytes::from(APPLIED_KEY), applied.encode());
        let store = MemStore::from_pairs([pair]).expect("a state");
        let (fatal, _failed) = crossbeam_channel::bounded(1);
        let pin = pin_for_backups(move || store.clone(), GroupId(1), Fatal(fatal));
        let mut views: Vec<_> = (0..BACKUPS_MAX).map(|_| pin().expect("there is room")).collect();
        assert!(pin().is_err());
        views.pop();
        assert_eq!(pin().expect("there is room again").0, applied.index);
    }
}
