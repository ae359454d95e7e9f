//! Program order: a client's requests take effect in the order in which it sent them, even in a
//! pipeline and across keys.

use super::{Violation, ensure};

/// The latest value that a client has seen for a set of equal, monotonic counters.
#[derive(Debug, Default)]
pub(crate) struct ProgramOrder {
    latest: i64,
}

impl ProgramOrder {
    /// Checks the value of a counter in the client's next reply.
    pub(crate) fn on_counter(&mut self, client: usize, value: i64) -> Result<(), Violation> {
        let before = std::mem::replace(&mut self.latest, value);
        ensure!(value >= before, "a pipeline is executed in order", "a{client} sees {value} after {before}");
        Ok(())
    }
}
