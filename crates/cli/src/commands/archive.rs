//! `pontoon archive`, from its options to its end.

use crossbeam_channel::select;
use pontoon_archive::archiver::Archiver;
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
    let log = logging::start(&args.log_level, args.log_format)?;
    let result = Archiver::start(&args.archiver, GROUP).and_then(|archiver| {
        notify(NotifyState::Ready);
        let failure = select! {
            recv(signals) -> _ => None,
            recv(archiver.failed()) -> failure => Some(failure.unwrap_or_else(|_| Failure::new("the archiver has ended"))),
        };
        archiver.stop();
        failure.map_or(Ok(()), Err)
    });
    log.finish("");
    result
}
