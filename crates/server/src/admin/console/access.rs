//! Console authentication: transport and host checks, logins and sessions.

use std::{
    collections::{BTreeMap, VecDeque},
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::{Duration, Instant},
};

use hyper::{
    HeaderMap, StatusCode,
    header::{COOKIE, HeaderValue},
};
use parking_lot::Mutex;
use pontoon_kv::acl::{PasswordHash, User, UserId, Users, hash_password};
use pontoon_net::tls::is_local;
use pontoon_resp::Address;
use serde::Deserialize;

use super::Refusal;
use crate::{Settings, client::Service};

const SESSION_TIME: Duration = Duration::from_secs(12 * 3600);
/// Maximum number of sessions. At the limit, a login evicts the oldest session of the user who has
/// the most, so that one user can't log everyone else out.
const SESSIONS_MAX: usize = 1024;
/// Delay before a failed login is reported, as on the client port.
const WRONG_PASSWORD_PAUSE: Duration = Duration::from_millis(500);

/// The connection of a browser.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Browser {
    pub(crate) address: SocketAddr,
    /// The address of the admin port.
    pub(crate) own: SocketAddr,
    pub(crate) has_tls: bool,
}

impl Browser {
    /// Refuses a connection that isn't secure enough for passwords and data.
    pub(super) fn check_connection(&self, service: &Service) -> Result<(), Refusal> {
        self.check_transport(&service.settings, service.users().default_user().is_open())
    }

    fn check_transport(&self, settings: &Settings, is_open: bool) -> Result<(), Refusal> {
        let is_allowed = settings.admin_login_without_tls || settings.insecure && is_open;
        match () {
            () if self.has_tls => Ok(()),
            () if needs_certificate(settings) => Err(Refusal::forbidden(
                "This server needs a client certificate. Open the console with https://.",
            )),
            () if is_allowed || is_local(self.address, self.own) => Ok(()),
            () if settings.tls.is_some() => Err(Refusal::forbidden("Open the console with https://.")),
            () => Err(Refusal::forbidden(
                "Without TLS, your password and your data would cross the network unencrypted. Use a tunnel \
                 (ssh -L), or start the server with --tls-cert-file or --admin-login-without-tls.",
            )),
        }
    }

    /// Whether the browser may act as a passwordless user. The startup check doesn't cover this,
    /// because the admin port can be public while the client port is on loopback.
    fn needs_no_password(&self, settings: &Settings) -> bool {
        is_local(self.address, self.own) || settings.insecure || needs_certificate(settings)
    }

    /// Browsers send a host's cookies to all its ports, so each port has its own name.
    fn cookie_name(&self) -> String {
        format!("pontoon-{}", self.own.port())
    }

    fn cookie(&self, token: &str, time: Duration) -> HeaderValue {
        let name = self.cookie_name();
        let seconds = time.as_secs();
        let secure = if self.has_tls { "; Secure" } else { "" };
        let cookie =
            format!("{name}={token}; Max-Age={seconds}; Path=/api; HttpOnly; SameSite=Strict{secure}");
        cookie.try_into().expect("the text is ASCII")
    }

    /// The hash of the token in the request's cookie.
    fn token(&self, headers: &HeaderMap) -> Option<PasswordHash> {
        let cookies = headers.get_all(COOKIE).iter().filter_map(|header| header.to_str().ok());
        let mut cookies =
            cookies.flat_map(|header| header.split(';')).filter_map(|pair| pair.trim().split_once('='));
        cookies
            .find(|(name, _)| *name == self.cookie_name())
            .map(|(_, token)| hash_password(token.as_bytes()))
    }
}

fn needs_certificate(settings: &Settings) -> bool {
    settings.tls.as_ref().is_some_and(|files| files.client_ca.is_some())
}

/// Refuses a host name that the operator hasn't configured. Otherwise any website could point its
/// own name at this server and read the console through a visitor's browser (DNS rebinding).
pub(super) fn check_host(header: Option<&HeaderValue>, settings: &Settings) -> Result<(), Refusal> {
    let host = host_of(header.and_then(|header| header.to_str().ok()).unwrap_or_default());
    let own = [&settings.admin_listen, &settings.advertise, &settings.advertise_client];
    let own = own.into_iter().flatten().chain([&settings.listen, &settings.peer_listen]);
    let own = own.chain(settings.cluster.initial_members.get(&settings.node));
    let mut names = own.chain(&settings.admin_names).map(|name| host_of(name)).chain(["localhost"]);
    if host.parse::<IpAddr>().is_ok() || names.any(|name| !name.is_empty() && name.eq_ignore_ascii_case(host))
    {
        return Ok(());
    }
    let text = "Unknown host name. Use the server's IP address, or add the name to --admin-names.";
    Err(Refusal(StatusCode::MISDIRECTED_REQUEST, text.into()))
}

/// Removes the port, and the brackets of an IPv6 address.
fn host_of(address: &str) -> &str {
    Address::parse_with_default_port(address, 0).map_or(address, |address| address.host)
}

#[derive(Deserialize)]
pub(super) struct Login {
    user: String,
    password: String,
}

/// This server's console sessions, which don't survive a restart.
#[derive(Default)]
pub(crate) struct Sessions {
    oldest_first: Mutex<VecDeque<Session>>,
}

struct Session {
    /// The hash of the cookie's token. Comparing hashes avoids leaking the token through timing.
    token: PasswordHash,
    user: UserId,
    /// The session ends when its user no longer has this password.
    password: PasswordHash,
    ends: Instant,
    /// A revoked session is kept, so that its browser can learn why it has ended.
    is_revoked: bool,
}

impl Sessions {
    /// Checks a name and a password, and returns the cookie of a new session.
    pub(super) async fn log_in(
        &self,
        login: Login,
        browser: Browser,
        service: &Service,
    ) -> Result<HeaderValue, Refusal> {
        let users = service.users();
        let password = hash_password(login.password.as_bytes());
        let user = users.get(login.user.as_bytes());
        let Some(user) = user.filter(|user| accepts(user, &password, browser, &service.settings)) else {
            service.access_log.on_refused_console_login(login.user.as_bytes(), browser.address, service);
            tokio::time::sleep(WRONG_PASSWORD_PAUSE).await;
            return Err(Refusal(
                StatusCode::UNAUTHORIZED,
                "Wrong username or password, or the user is disabled.".into(),
            ));
        };
        let mut random = [0; 16];
        getrandom::fill(&mut random)
            .map_err(|error| Refusal(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))?;
        let token = format!("{:032x}", u128::from_le_bytes(random));
        let ends = Instant::now() + SESSION_TIME;
        self.add(Session {
            token: hash_password(token.as_bytes()),
            user: user.id(),
            password,
            ends,
            is_revoked: false,
        });
        Ok(browser.cookie(&token, SESSION_TIME))
    }

    /// Ends the request's session, and returns a `Set-Cookie` value that clears the cookie.
    pub(super) fn log_out(&self, headers: &HeaderMap, browser: Browser) -> HeaderValue {
        let token = browser.token(headers);
        self.oldest_first.lock().retain(|session| Some(session.token) != token);
        browser.cookie("", Duration::ZERO)
    }

    /// Ends the sessions whose user was disabled or whose password was removed. Otherwise a stolen
    /// cookie would work again once the user is re-enabled.
    pub(crate) fn end_revoked(&self, users: &Users) {
        for session in &mut *self.oldest_first.lock() {
            session.is_revoked |=
                !users.get(&session.user.name).is_some_and(|user| user.accepts(&session.password));
        }
    }

    /// Whether the request belongs to a session.
    pub(super) fn has(&self, headers: &HeaderMap, browser: Browser) -> bool {
        self.find(browser.token(headers), Instant::now()).is_some()
    }

    /// The request's user, with the user's current permissions.
    pub(super) fn user(
        &self,
        headers: &HeaderMap,
        browser: Browser,
        service: &Service,
    ) -> Result<Arc<User>, Refusal> {
        let users = service.users();
        let settings = &service.settings;
        let logged_in = self.find(browser.token(headers), Instant::now()).and_then(|(id, password)| {
            users.get(&id.name).filter(|user| user.id() == id && accepts(user, &password, browser, settings))
        });
        let default =
            Some(users.default_user()).filter(|user| user.is_open() && browser.needs_no_password(settings));
        logged_in.or(default).cloned().ok_or_else(|| self.explain_end(browser.token(headers)))
    }

    /// Says why a request has no valid session. A browser drops its cookie when that expires.
    fn explain_end(&self, token: Option<PasswordHash>) -> Refusal {
        let is_known = self.oldest_first.lock().iter().any(|session| Some(session.token) == token);
        let reason = match token {
            None => "You're logged out. A session lasts 12 hours, or until you log out in any tab.",
            Some(_) if is_known => {
                "Your session has ended, because its password was removed, or its user was disabled or deleted."
            }
            Some(_) => "Your session has ended, because this server has restarted or has too many sessions.",
        };
        Refusal(StatusCode::UNAUTHORIZED, reason.into())
    }

    fn add(&self, session: Session) {
        let mut sessions = self.oldest_first.lock();
        if sessions.len() == SESSIONS_MAX {
            let mut counts = BTreeMap::<_, usize>::new();
            for other in sessions.iter().chain([&session]) {
                *counts.entry(&other.user.name).or_default() += 1;
            }
            let most = counts.values().max();
            let oldest = sessions.iter().position(|other| counts.get(&other.user.name) == most);
            sessions.remove(oldest.expect("a user with the most sessions has an old one"));
        }
        sessions.push_back(session);
    }

    fn find(&self, token: Option<PasswordHash>, now: Instant) -> Option<(UserId, PasswordHash)> {
        let sessions = self.oldest_first.lock();
        let session = sessions.iter().find(|session| Some(session.token) == token && now < session.ends)?;
        (!session.is_revoked).then(|| (session.user.clone(), session.password))
    }
}

fn accepts(user: &User, password: &PasswordHash, browser: Browser, settings: &Settings) -> bool {
    user.accepts(password) && (!user.needs_no_password() || browser.needs_no_password(settings))
}

#[cfg(test)]
mod tests {
    use pontoon_kv::NodeId;

    use super::*;
    use crate::TlsFiles;

    fn settings() -> Settings {
        Settings::new(NodeId(1), "unused".into())
    }

    fn browser(ip: [u8; 4]) -> Browser {
        Browser { address: (ip, 5).into(), own: ([10, 0, 0, 1], 9001).into(), has_tls: false }
    }

    #[test]
    fn only_addresses_and_configured_names_are_accepted_as_hosts() {
        let settings =
            Settings { admin_names: vec!["db.example".into()], listen: "db1:7001".into(), ..settings() };
        let is_known = |host| check_host(Some(&HeaderValue::from_static(host)), &settings).is_ok();
        for host in
            ["10.0.0.1:9001", "10.0.0.1", "[::1]:9001", "[::1]", "localhost:1", "DB.example:9001", "db1:9001"]
        {
            assert!(is_known(host), "{host}");
        }
        for host in
            ["", "other.example", "10.0.0.1.other.example:1", "localhost.other.example", "db.example:x"]
        {
            assert!(!is_known(host), "{host}");
        }
        assert!(check_host(None, &settings).is_err());
    }

    #[test]
    fn remote_clients_need_tls_unless_the_operator_opts_out() {
        let local = browser([127, 0, 0, 1]);
        let remote = browser([10, 0, 0, 9]);
        let browsers = [local, remote, Browser { has_tls: true, ..remote }];
        let admitted =
            |settings: Settings| browsers.map(|browser| browser.check_transport(&settings, false).is_ok());
        assert_eq!(admitted(settings()), [true, false, true]);
        assert_eq!(admitted(Settings { insecure: true, ..settings() }), [true, false, true]);
        let allowing = Settings { admin_login_without_tls: true, ..settings() };
        assert_eq!(admitted(allowing.clone()), [true; 3]);
        let files = TlsFiles { certificate: "c".into(), key: "k".into(), client_ca: Some("a".into()) };
        assert_eq!(admitted(Settings { tls: Some(files), ..allowing }), [false, false, true]);
    }

    #[test]
    fn remote_clients_cannot_log_in_as_a_passwordless_user() {
        let users = Users::default();
        let any = hash_password(b"any");
        let logs_in = |ip, settings| accepts(users.default_user(), &any, browser(ip), &settings);
        assert!(logs_in([127, 0, 0, 1], settings()));
        assert!(!logs_in([10, 0, 0, 9], Settings { admin_login_without_tls: true, ..settings() }));
        assert!(logs_in([10, 0, 0, 9], Settings { insecure: true, ..settings() }));
    }

    #[test]
    fn many_logins_do_not_evict_another_users_session() {
        let sessions = Sessions::default();
        let now = Instant::now();
        let token = |number: usize| hash_password(&number.to_le_bytes());
        for number in 0..=2 * SESSIONS_MAX {
            let user = User::new(if number == 0 { "ada" } else { "script" }.into()).id();
            sessions.add(Session {
                token: token(number),
                user,
                password: token(0),
                ends: now + SESSION_TIME,
                is_revoked: false,
            });
        }
        assert!(sessions.find(Some(token(0)), now).is_some());
    }

    #[test]
    fn sessions_are_bounded_in_number_and_time() {
        let sessions = Sessions::default();
        let now = Instant::now();
        let token = |number: usize| hash_password(&number.to_le_bytes());
        for number in 0..=SESSIONS_MAX {
            let user = Users::default().default_user().id();
            sessions.add(Session {
                token: token(number),
                user,
                password: token(0),
                ends: now + SESSION_TIME,
                is_revoked: false,
            });
        }
        let is_valid = |number, time| sessions.find(Some(token(number)), time).is_some();
        assert_eq!(
            [is_valid(0, now), is_valid(1, now), is_valid(1, now + SESSION_TIME)],
            [false, true, false]
        );
    }
}
