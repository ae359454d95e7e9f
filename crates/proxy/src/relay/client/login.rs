//! Tracks whether a client has logged in. Until then, it gets little memory, no session and no
//! lasting barrier.

use std::mem;

use pontoon_net::unauthenticated::REQUEST_LIMITS;
use pontoon_resp::ErrorCode;

use crate::{
    logins::LoginDigest,
    relay::{request::PendingRequest, words::credentials},
};

/// The limit applied separately to an unauthenticated client's input, pending requests and unread
/// replies.
pub(crate) const UNAUTHENTICATED_BYTES_MAX: usize = REQUEST_LIMITS.request_bytes_max;

/// How many of a connection's pending requests are searched for a login.
const GREETING_REQUESTS_MAX: usize = 4;

/// User names in the log are truncated to this length.
const USER_BYTES_MAX: usize = 256;

/// A client's authentication status.
#[derive(Debug, Default)]
pub(crate) struct Login {
    state: State,
    /// The user in the latest refused login, until the driver has logged it.
    refused_user: Option<Box<str>>,
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum State {
    /// No server has accepted the client yet.
    #[default]
    Missing,
    /// The client's next request is too large, unless the user `default` needs no password. The
    /// relay has opened a link to find out.
    Probed,
    /// The client has logged in, or doesn't need to.
    Done,
    /// The proxy refuses the client, whatever its login.
    Denied,
}

impl Login {
    /// Whether the client has logged in, or doesn't need to.
    #[inline]
    pub(crate) fn is_done(&self) -> bool {
        self.state == State::Done
    }

    /// Whether `bytes` is below `bytes_max`, or below the lower limit for an unauthenticated
    /// client.
    #[inline]
    pub(crate) fn allows(&self, bytes: usize, bytes_max: usize) -> bool {
        bytes < UNAUTHENTICATED_BYTES_MAX || bytes < bytes_max && self.is_done()
    }

    /// Records that the client has logged in, or doesn't need to.
    pub(crate) fn accept(&mut self) {
        if !self.is_denied() {
            self.state = State::Done;
        }
    }

    /// Whether the proxy refuses the client.
    pub(crate) fn is_denied(&self) -> bool {
        self.state == State::Denied
    }

    pub(super) fn deny(&mut self) {
        self.state = State::Denied;
    }

    /// Remembers the user's name if `request` is a login, and `reply` refuses its credentials.
    pub(crate) fn on_reply(&mut self, request: &PendingRequest, reply: &[u8]) {
        if let Some((name, _)) = credentials(&request.words)
            && let Some(error) = reply.strip_prefix(b"-")
            && str::from_utf8(error).is_ok_and(|error| ErrorCode::WrongPass.begins(error))
        {
            let name = &name[..name.len().min(USER_BYTES_MAX)];
            self.refused_user = Some(String::from_utf8_lossy(name).into());
        }
    }

    /// Returns the user's name if a server has refused a login since the last call.
    pub(crate) fn take_refused_user(&mut self) -> Option<Box<str>> {
        self.refused_user.take()
    }

    /// Records that the relay is finding out whether an unauthenticated client needs a login.
    /// Returns false if it has already tried.
    pub(super) fn begin_probe(&mut self) -> bool {
        mem::replace(&mut self.state, State::Probed) != State::Probed
    }
}

/// Returns the credentials of a login among a client's first unanswered requests.
pub(crate) fn pending_login<'a>(requests: impl Iterator<Item = &'a PendingRequest>) -> Option<LoginDigest> {
    requests.take(GREETING_REQUESTS_MAX).find_map(PendingRequest::login)
}
