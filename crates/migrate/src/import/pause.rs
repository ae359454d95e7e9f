//! Detects a `CLIENT PAUSE` that Sentinel will take for a failure.
//!
//! Such a source is silent, but its writers haven't stopped: they will continue on the replica that
//! Sentinel promotes.

use std::time::{Duration, Instant};

use pontoon_cli_support::remote::import::text;

use crate::source::Source;

const LIST_TIMEOUT: Duration = Duration::from_secs(10);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Fails if Sentinel watches the source, and the source holds writes.
pub(super) fn check(source: &Source) -> Result<(), String> {
    let failed = |error| format!("{source}: {error}");
    let mut connection = source.connect().map_err(failed)?;
    let clients = connection.call(&["CLIENT", "LIST"], Instant::now() + LIST_TIMEOUT).map_err(failed)?;
    let is_watched = source.has_sentinels() || text(clients).contains(" name=sentinel-");
    // Few versions report a pause. It holds this read too, because it may update a cached count.
    if is_watched && connection.call(&["PFCOUNT", "pontoon:probe"], Instant::now() + PROBE_TIMEOUT).is_err() {
        return Err(format!(
            "{source} is paused, so Sentinel will promote a replica that accepts writes: run CLIENT UNPAUSE, \
             and then --finish with --fence or --fence-users"
        ));
    }
    Ok(())
}
