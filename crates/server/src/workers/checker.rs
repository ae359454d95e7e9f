//! The thread that hashes key ranges for the [consistency check](pontoon_kv::consistency), and
//! verifies the state's files in between.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use crossbeam_channel::{Receiver, RecvTimeoutError};
use pontoon_kv::{Change, NodeId, StoreError, consistency::Range};
use pontoon_replica::Input;
use pontoon_storage::state::{StateHandle, View};

use super::ComparedView;
use crate::core::CoreHandle;

const SCRUB_INTERVAL: Duration = Duration::from_secs(1);
/// A pass over the files takes at least as long as reading this much, so that a small cluster stays
/// idle. At the default rate, that's two minutes.
const SCRUB_BYTES_MIN: u64 = 480 << 20;

pub(crate) struct Checker {
    pub(crate) node: NodeId,
    pub(crate) compared: Arc<ComparedView>,
    /// Disconnected when the apply thread ends.
    pub(crate) ranges: Receiver<Range<View>>,
    pub(crate) state: StateHandle,
    pub(crate) checks_files: bool,
    pub(crate) core: CoreHandle,
}

impl Checker {
    /// Runs until the server stops, or the state turns out to be unreadable.
    pub(crate) fn run(self) -> Result<(), StoreError> {
        let mut scrub = self.state.scrub();
        let mut scrubbed_bytes = 0;
        let mut deadline = Instant::now() + SCRUB_INTERVAL;
        loop {
            self.compared.release_if_idle();
            match self.ranges.recv_deadline(deadline) {
                Ok(range) => {
                    let report = range.report(self.node)?;
                    self.core.blocking_submit(Input::Propose(Change::Check(report)));
                }
                Err(RecvTimeoutError::Timeout) => {
                    if scrub.is_done() && scrubbed_bytes >= SCRUB_BYTES_MIN {
                        scrub = self.state.scrub();
                        scrubbed_bytes = 0;
                    }
                    let bytes = self.core.limits().check_rate * SCRUB_INTERVAL.as_secs();
                    if self.checks_files {
                        scrub.advance(bytes as usize)?;
                    }
                    scrubbed_bytes += bytes;
                    deadline = Instant::now() + SCRUB_INTERVAL;
                }
                Err(RecvTimeoutError::Disconnected) => return Ok(()),
            }
        }
    }
}
