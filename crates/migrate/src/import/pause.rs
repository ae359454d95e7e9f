//! Detects a `CLIENT PAUSE` that Sentinel will take for a failure.
//!
//! Such a source is silent, but its writers haven't stopped: they will continue on the replica that
//! Sentinel promotes.

use std::time::{Duration, Instant};

use pontoon_cli_support::remote::import::text;
use pontoon_resp::{ErrorCode, Reply};

use crate::source::Source;

const LIST_TIMEOUT: Duration = Duration::from_secs(10);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Fails if Sentinel watches the source and the source holds writes, or if that may be the case.
pub(super) fn check(source: &Source) -> Result<(), String> {
    let failed = |error| format!("{source}: {error}");
    let mut connection = source.connect().map_err(failed)?;
    let clients = connection.call(&["CLIENT", "LIST"], Instant::now() + LIST_TIMEOUT).map_err(failed)?;
    let may_be_watched = match clients {
        Reply::Error(_) => true,
        clients => source.has_sentinels() || text(clients).contains(" name=sentinel-"),
    };
    if !may_be_watched {
        return Ok(());
    }
    // Few versions report a pause. It holds this read too, because it may update a cached count.
    match connection.call(&["PFCOUNT", "pontoon:probe"], Instant::now() + PROBE_TIMEOUT) {
        Err(_) => Err(format!(
            "{source} is paused, and either Sentinel watches it or it hides that by rejecting CLIENT LIST. \
             Sentinel would promote a replica that accepts writes: run CLIENT UNPAUSE, and then --finish \
             with --fence or --fence-users"
        )),
        Ok(Reply::Error(error)) if ErrorCode::NoPerm.begins(&error) => Err(format!(
            "cannot check whether {source} is paused under Sentinel: grant the source user ~* +pfcount \
             +client|list, and run --finish again"
        )),
        Ok(_) => Ok(()),
    }
}
