//! Spawns named threads.

use std::thread;

use pontoon_cli_support::terminal::failure::Failure;

/// Starts a detached thread.
pub fn spawn(name: &str, run: impl FnOnce() + Send + 'static) -> Result<(), Failure> {
    let spawned = thread::Builder::new().name(name.to_string()).spawn(run);
    spawned.map(drop).map_err(|error| {
        Failure::new(format_args!("cannot start a thread: {error}; raise the process limit (ulimit -u)"))
    })
}
