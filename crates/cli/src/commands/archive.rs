//! `pontoon archive`: runs one archiver per shard until the process is told to stop.

use crossbeam_channel::RecvTimeoutError;
use pontoon_archive::archiver::Archivers;
use pontoon_cli_support::terminal::failure::Failure;
use pontoon_server::GROUP;

use crate::{
    args::ArchiveArgs,
    process::{
        logging,
        service_manager::{NotifyState, notify},
        signals,
    },
};

pub fn run(args: &ArchiveArgs) -> Result<(), Failure> {
    let signals = signals::listen()?;
    let log = logging::start(&args.log.log_level, args.log.log_format)?;
    let result = Archivers::start(&args.archiver, GROUP).and_then(|mut archivers| {
        notify(NotifyState::Ready);
        let mut result = Ok(());
        while result.is_ok()
            && !archivers.is_done()
            && signals.recv_timeout(Archivers::POLL_INTERVAL) == Err(RecvTimeoutError::Timeout)
        {
            result = archivers.poll();
        }
        if result.is_ok() && args.archiver.new_base && !archivers.is_done() {
            result =
                Err(Failure::new("stopped before every shard had a new base backup: run the command again"));
        }
        archivers.stop();
        result
    });
    log.finish("");
    result
}
