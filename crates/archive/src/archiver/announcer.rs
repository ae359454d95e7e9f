//! Announces the archiver to every server, for `pontoon doctor` and `pontoon upgrade`.
//!
//! Unlike progress reports, announcements bypass the log. They must expire when an archiver stops,
//! and renewing them in the log would keep an idle cluster writing.

use std::{
    process,
    time::{Duration, Instant},
};

use pontoon_admin::{Archiver, to_json};
use pontoon_cli_support::remote::{client::ShardClient, shards::in_parallel};
use pontoon_kv::Levels;

use super::{POLL_INTERVAL, Shared};

/// Servers list an archiver for 12 s, so this tolerates one failed attempt.
const INTERVAL: Duration = Duration::from_secs(5);
const TIMEOUT: Duration = Duration::from_secs(2);

pub(super) fn run(shared: &Shared) {
    let mut archiver = Archiver {
        name: format!("{}/{}", pontoon_os::host_name().unwrap_or_default(), process::id()),
        binary_version: env!("CARGO_PKG_VERSION").to_string(),
        feature_level_max: Levels::KNOWN.highest.0,
        ..Archiver::default()
    };
    let mut due_at = Instant::now();
    while shared.pause(POLL_INTERVAL) {
        let is_base_failing = shared.progress.lock().is_base_failing;
        if is_base_failing != archiver.is_base_failing || Instant::now() >= due_at {
            archiver.is_base_failing = is_base_failing;
            archiver.is_retention_failing = shared.progress.lock().is_retention_failing;
            due_at = Instant::now() + INTERVAL;
            announce(shared, &archiver);
        }
    }
}

/// Ignores failures, because the other threads warn about unreachable servers and refusals.
fn announce(shared: &Shared, archiver: &Archiver) {
    let words = ["PONTOON", "ARCHIVED", "BY", &to_json(archiver)];
    in_parallel(shared.servers(), |server| {
        let mut client = ShardClient::new(vec![server], shared.access.clone());
        let _ = client.try_each(TIMEOUT, |attempt| attempt.connection.call(&words, attempt.deadline));
    });
}
