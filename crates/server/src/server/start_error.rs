//! Startup errors, classified by whether a retry can help.

use std::{error::Error, io, iter};

use pontoon_storage::DirectoryError;

/// A failure to start the server. The message tells the operator how to fix it.
#[derive(Debug, thiserror::Error)]
#[error("{text}")]
pub struct StartError {
    pub(super) text: String,
    pub(super) cause: Cause,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Cause {
    Permanent,
    Temporary,
    Canceled,
}

impl StartError {
    pub(crate) fn new(error: impl Error + 'static) -> StartError {
        let is_temporary = iter::successors(Some(&error as &(dyn Error + 'static)), |&error| error.source())
            .any(|cause| {
                let is_in_use = matches!(cause.downcast_ref(), Some(DirectoryError::Locked(_)));
                is_in_use || cause.downcast_ref::<io::Error>().is_some_and(is_temporary)
            });
        let cause = if is_temporary { Cause::Temporary } else { Cause::Permanent };
        StartError { text: error.to_string(), cause }
    }

    /// Whether the caller of [`Server::start`](super::Server::start) has canceled the start.
    pub fn is_canceled(&self) -> bool {
        self.cause == Cause::Canceled
    }

    /// Whether a later start with the same settings may succeed: a port or the data directory is in
    /// use, the network isn't up yet, this machine is out of space or open files, or no member
    /// answers.
    pub fn is_temporary(&self) -> bool {
        self.cause == Cause::Temporary
    }
}

fn is_temporary(error: &io::Error) -> bool {
    let is_about_address = matches!(error.kind(), io::ErrorKind::AddrInUse | io::ErrorKind::AddrNotAvailable);
    // `io::ErrorKind` has no variant for a failed DNS lookup.
    let needs_dns = || error.to_string().contains("Temporary failure in name resolution");
    is_about_address || needs_dns() || pontoon_storage::has_run_out(error)
}
