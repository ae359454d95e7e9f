//! On every disk, the log begins at or before the end of the durable state. Otherwise a restart
//! loses entries (Raft paper, section 7: a log is only discarded up to a snapshot on stable
//! storage).

use super::{Violation, ensure};
use crate::world::Disk;

/// Checks a disk after each change.
pub(crate) fn check_log_continues(disk: &Disk) -> Result<(), Violation> {
    let (trimmed, state) = (disk.log.trimmed.0, disk.state_index());
    ensure!(
        trimmed <= state,
        "the log continues the state",
        "the log begins after entry {trimmed}, and the state ends at entry {state}"
    );
    Ok(())
}
