//! Limits for unauthenticated clients, which get little memory, no session and no lasting barrier.

use bytes::Bytes;
use pontoon_kv::acl::DEFAULT_USER;
use pontoon_net::unauthenticated::REQUEST_LIMITS;
use pontoon_resp::ErrorCode;

use super::{Env, Relay, intake::hello_version, place::is_word, request::PendingRequest};
use crate::{Router, logins::LoginDigest};

/// The limit applied separately to an unauthenticated client's input, pending requests and unread
/// replies.
pub(super) const UNAUTHENTICATED_BYTES_MAX: usize = REQUEST_LIMITS.request_bytes_max;

pub(super) const NO_AUTH: Bytes = Bytes::from_static(b"-NOAUTH Authentication required.\r\n");

/// How many of a connection's pending requests are searched for a login.
const GREETING_REQUESTS_MAX: usize = 4;

/// User names in the log are truncated to this length.
const USER_BYTES_MAX: usize = 256;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Login {
    /// No server has accepted the client yet.
    Missing,
    /// The client's next request is too large, unless the user `default` needs no password. The
    /// relay has opened a link to find out.
    Probed,
    /// The client has logged in, or doesn't need to.
    Done,
}

impl Relay {
    /// Whether the client has logged in, or doesn't need to.
    pub fn is_authenticated(&self) -> bool {
        matches!(self.client.login, Login::Done)
    }

    /// Returns the user's name if a server has refused a login since the last call.
    pub(crate) fn take_refused_user(&mut self) -> Option<Box<str>> {
        self.client.refused_user.take()
    }

    /// Whether the client is authenticated, or will be once a server has answered it.
    pub(super) fn is_trusted(&self, router: &Router) -> bool {
        self.is_authenticated()
            || !router.logins.are_required
            || self.pending_login().is_some_and(|login| router.logins.contains(login))
    }

    #[cold]
    pub(super) fn review_login(&mut self, env: &Env) {
        let needs_none = !env.router.has_password
            || self.lanes.iter().any(|lane| lane.link.state.is_ready() && !lane.link.is_anonymous());
        if needs_none || self.client.context.has_login() {
            self.client.login = Login::Done;
        }
    }

    /// Handles an incomplete request that fills the input of an unauthenticated client.
    #[cold]
    pub(super) fn limit_input(&mut self, env: &mut Env) {
        while self.client.buffers.from_client.len() >= UNAUTHENTICATED_BYTES_MAX
            && self.takes_replies()
            && !self.client.lifecycle.is_closing()
            && self.requests().next().is_none()
        {
            let mut request = self.client.intake.insert(vec!["PING".into()], env.now);
            request.wants_reply = self.client.login == Login::Probed;
            if request.wants_reply {
                request.answer(NO_AUTH);
                self.client.lifecycle.close();
            }
            self.client.login = Login::Probed;
            self.client.inbox.push(request);
            self.steer(env);
        }
    }

    /// Returns the credentials in an unauthenticated client's pending login, if any.
    pub(super) fn pending_login(&self) -> Option<LoginDigest> {
        self.requests().take(GREETING_REQUESTS_MAX).find_map(PendingRequest::login)
    }
}

impl PendingRequest {
    /// The login in an `AUTH` or a `HELLO`.
    pub(super) fn login(&self) -> Option<LoginDigest> {
        self.credentials().map(|(name, password)| LoginDigest::new(name, password))
    }

    /// Returns the user's name if this request is a login, and `reply` refuses its credentials.
    pub(super) fn refused_user(&self, reply: &[u8]) -> Option<Box<str>> {
        let (name, _) = self.credentials()?;
        let error = str::from_utf8(reply.strip_prefix(b"-")?).ok()?;
        let name = String::from_utf8_lossy(&name[..name.len().min(USER_BYTES_MAX)]);
        ErrorCode::WrongPass.begins(error).then(|| name.into())
    }

    fn credentials(&self) -> Option<(&[u8], &[u8])> {
        let at = if hello_version(&self.words).is_some() { 2 } else { 0 };
        match self.words.get(at + 1..)? {
            _ if !is_word(&self.words, at, "auth") => None,
            [] => None,
            [password] => Some((DEFAULT_USER, password)),
            [name, password, ..] => Some((name, password)),
        }
    }
}
