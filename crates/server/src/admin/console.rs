//! The web console: a read-only view of the cluster.
//!
//! The frontend in `console/assets` needs no build step, and fetches its data from a JSON API:
//!
//! | request | reply | permission |
//! | --- | --- | --- |
//! | `POST /api/login`, `POST /api/logout` | a cookie | |
//! | `GET /api/session` | the user, its databases, the cluster's name and the shard | |
//! | `GET /api/overview?after=MS` | health, problems, members, samples | `pontoon\|doctor` |
//! | `GET /api/slow` | the reply to `PONTOON SLOW` | `pontoon\|slow` |
//! | `GET /api/cluster` | settings, users, an import | one for each part |
//! | `POST /api/keys`, `POST /api/key` | a page of keys, or of a value | those of the commands |
//! | `POST /api/summary` | the prefixes and queues among the next keys | those of the commands |
//!
//! Keys are sent in the request body to keep them out of HTTP access logs. An error is
//! `{"error": sentence}`. `access` handles authentication. Every reply to a logged-in browser has
//! the [`VIEWER`] header.

mod access;
mod cluster;
mod keys;

use std::{
    hash::{DefaultHasher, Hash, Hasher},
    time::Duration,
};

use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::{
    Method, Request, Response, StatusCode,
    body::Incoming,
    header::{CONTENT_TYPE, HOST, HeaderValue, SET_COOKIE},
    http::request::Parts,
};
use pontoon_kv::acl::User;
use serde::de::DeserializeOwned;
use serde_json::{Value as Json, json};
use tokio::{sync::Mutex, time::timeout};

pub(super) use self::access::Browser;
use self::access::Sessions;
use crate::client::{Service, check_permissions, permissions};

/// Maximum length of a request's body. An escaped key takes up to five times its length.
/// Tested by `cli/tests/console.rs: the_console_sets_strict_headers_and_checks_the_host_name`.
const BODY_BYTES_MAX: usize = 512 << 10;
/// How long a key browser request may wait for earlier ones to finish.
const TURN_TIMEOUT: Duration = Duration::from_secs(3);

const SCRIPT: &str = "text/javascript; charset=utf-8";
/// Path, media type and contents of the page's files.
const ASSETS: [(&str, &str, &str); 14] = [
    ("/", "text/html; charset=utf-8", include_str!("console/assets/index.html")),
    ("/style.css", "text/css; charset=utf-8", include_str!("console/assets/style.css")),
    ("/icon.svg", "image/svg+xml", include_str!("console/assets/icon.svg")),
    ("/main.js", SCRIPT, include_str!("console/assets/main.js")),
    ("/view.js", SCRIPT, include_str!("console/assets/view.js")),
    ("/chart.js", SCRIPT, include_str!("console/assets/chart.js")),
    ("/overview.js", SCRIPT, include_str!("console/assets/overview.js")),
    ("/shards.js", SCRIPT, include_str!("console/assets/shards.js")),
    ("/slow.js", SCRIPT, include_str!("console/assets/slow.js")),
    ("/keys.js", SCRIPT, include_str!("console/assets/keys.js")),
    ("/summary.js", SCRIPT, include_str!("console/assets/summary.js")),
    ("/prefixes.js", SCRIPT, include_str!("console/assets/prefixes.js")),
    ("/json.js", SCRIPT, include_str!("console/assets/json.js")),
    ("/cluster.js", SCRIPT, include_str!("console/assets/cluster.js")),
];

const TEXT: &str = "text/plain; charset=utf-8";
/// The pages of the manual that the doctor's problems refer to. They're built in, so that the links
/// work without internet access and describe this version.
/// Tested by `cli/tests/console.rs: the_console_serves_every_manual_page_that_the_doctor_cites`.
const MANUAL: [(&str, &str, &str); 5] = [
    ("/docs/operations/backlogs.md", TEXT, include_str!("../../../../docs/operations/backlogs.md")),
    ("/docs/operations/divergence.md", TEXT, include_str!("../../../../docs/operations/divergence.md")),
    ("/docs/operations/recover.md", TEXT, include_str!("../../../../docs/operations/recover.md")),
    ("/docs/operations/replication.md", TEXT, include_str!("../../../../docs/operations/replication.md")),
    (
        "/docs/operations/request-stops-servers.md",
        TEXT,
        include_str!("../../../../docs/operations/request-stops-servers.md"),
    ),
];

/// The header with a fingerprint of the user and its permissions. When it changes, the page discards
/// everything that it has, because that may be another user's data, or no longer permitted.
const VIEWER: &str = "pontoon-viewer";

const HEADERS: [(&str, &str); 6] = [
    (
        "content-security-policy",
        "default-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
         require-trusted-types-for 'script'",
    ),
    ("x-content-type-options", "nosniff"),
    ("referrer-policy", "no-referrer"),
    ("cross-origin-resource-policy", "same-origin"),
    ("x-frame-options", "DENY"),
    ("cache-control", "no-store"),
];

/// The state that all requests share.
#[derive(Default)]
pub(super) struct Console {
    pub(super) sessions: Sessions,
    /// Serializes key browser requests, because their reads don't count toward the client memory
    /// limit.
    turn: Mutex<()>,
}

/// An HTTP error status, with a message for the user.
#[derive(Debug, PartialEq, Eq)]
struct Refusal(StatusCode, String);

impl Refusal {
    fn forbidden(reason: impl ToString) -> Refusal {
        Refusal(StatusCode::FORBIDDEN, reason.to_string())
    }

    fn into_response(self) -> Response<Full<Bytes>> {
        let mut response = json_response(&json!({ "error": self.1 }));
        *response.status_mut() = self.0;
        response
    }
}

/// Whether the path belongs to the console.
pub(super) fn has_path(path: &str) -> bool {
    path.starts_with("/api/") || find_file(path).is_some()
}

fn find_file(path: &str) -> Option<(&'static str, &'static str, &'static str)> {
    ASSETS.into_iter().chain(MANUAL).find(|(own, ..)| *own == path)
}

/// Answers a request. `service` is `None` while the server is starting.
pub(super) async fn respond(
    request: Request<Incoming>,
    browser: Browser,
    service: Option<&Service>,
    console: &Console,
) -> Response<Full<Bytes>> {
    let mut response = route(request, browser, service, console).await.unwrap_or_else(Refusal::into_response);
    for (name, value) in HEADERS {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}

async fn route(
    request: Request<Incoming>,
    browser: Browser,
    service: Option<&Service>,
    console: &Console,
) -> Result<Response<Full<Bytes>>, Refusal> {
    let sessions = &console.sessions;
    let starting = || Refusal(StatusCode::SERVICE_UNAVAILABLE, "This server is starting.".into());
    let service = service.ok_or_else(starting)?;
    let (head, body) = request.into_parts();
    access::check_host(head.headers.get(HOST), &service.settings)?;
    let path = head.uri.path();
    let is_get = matches!(head.method, Method::GET | Method::HEAD);
    if is_get && let Some((_, media_type, text)) = find_file(path) {
        return Ok(response(media_type, Bytes::from_static(text.as_bytes())));
    }
    // Until clients may connect, the server may not know the cluster's passwords.
    if !service.core.status().accepts_clients {
        return Err(starting());
    }
    browser.check_connection(service)?;
    // Prevents CSRF: a cross-origin request with this content type needs a CORS preflight, which
    // this server never approves.
    let is_json = head.headers.get(CONTENT_TYPE).is_some_and(|media_type| media_type == "application/json");
    let is_post = head.method == Method::POST && is_json;
    match path {
        "/api/login" if is_post => {
            Ok(with_cookie(sessions.log_in(parse(body).await?, browser, service).await?))
        }
        "/api/logout" if is_post => Ok(with_cookie(sessions.log_out(&head.headers, browser))),
        _ => {
            let viewer = sessions.user(&head.headers, browser, service).map(|user| fingerprint(&user));
            let reply = answer(&head, body, (is_get, is_post), browser, service, console).await;
            let mut response = reply.map_or_else(Refusal::into_response, |reply| json_response(&reply));
            if let Ok(viewer) = viewer {
                response.headers_mut().insert(VIEWER, viewer);
            }
            Ok(response)
        }
    }
}

/// Answers an API request that needs a user.
async fn answer(
    head: &Parts,
    body: Incoming,
    (is_get, is_post): (bool, bool),
    browser: Browser,
    service: &Service,
    Console { sessions, turn }: &Console,
) -> Result<Json, Refusal> {
    let path = head.uri.path();
    let user = || sessions.user(&head.headers, browser, service);
    Ok(match path {
        "/api/session" if is_get => {
            cluster::session(service, &*user()?, sessions.has(&head.headers, browser))
        }
        "/api/overview" if is_get => {
            let user = user()?;
            require(&user, &["pontoon", "doctor"])?;
            let after_ms = head.uri.query().and_then(|query| query.strip_prefix("after=")?.parse().ok());
            cluster::overview(service, &user, after_ms).await
        }
        "/api/slow" if is_get => {
            let user = user()?;
            require(&user, &["pontoon", "slow"])?;
            json!(service.slow_requests(&user).await)
        }
        "/api/cluster" if is_get => cluster::configuration(service, &*user()?).await,
        "/api/keys" | "/api/summary" | "/api/key" if is_post => {
            let before = user()?;
            let keys = keys::Browser::new(&service.core, &before, parse(body).await?)?;
            let _turn = timeout(TURN_TIMEOUT, turn.lock()).await.map_err(|_| keys::busy())?;
            let page = match path {
                "/api/keys" => keys.list().await,
                "/api/summary" => keys::summarize(&keys).await,
                _ => keys.value().await,
            }?;
            // The read has brought this server up to date with all earlier ACL changes.
            if user()? != before {
                return Err(Refusal::forbidden("Your permissions have just changed. Try again."));
            }
            page
        }
        _ => return Err(Refusal(StatusCode::NOT_FOUND, "Unknown API endpoint.".into())),
    })
}

/// Returns a value that changes with the user's identity and permissions, but not its passwords.
fn fingerprint(user: &User) -> HeaderValue {
    let mut hasher = DefaultHasher::new();
    (user.name(), user.created().0, permissions::rules(user)).hash(&mut hasher);
    hasher.finish().into()
}

/// Checks that the user is allowed to run a server command.
fn require(user: &User, words: &[&'static str]) -> Result<(), Refusal> {
    let missing =
        |_| Refusal::forbidden(format!("You need the +{} permission to see this.", words.join("|")));
    let words: Vec<Bytes> = words.iter().map(|word| Bytes::from_static(word.as_bytes())).collect();
    check_permissions(user, &words).map_err(missing)
}

async fn parse<T: DeserializeOwned>(body: Incoming) -> Result<T, Refusal> {
    let body = Limited::new(body, BODY_BYTES_MAX).collect().await;
    let body = body.map_err(|_| Refusal(StatusCode::PAYLOAD_TOO_LARGE, "The request is too long.".into()))?;
    // The parser's error may quote a password.
    let malformed = |_| Refusal(StatusCode::BAD_REQUEST, "The request is malformed.".into());
    serde_json::from_slice(&body.to_bytes()).map_err(malformed)
}

fn with_cookie(cookie: HeaderValue) -> Response<Full<Bytes>> {
    let mut response = json_response(&json!({}));
    response.headers_mut().insert(SET_COOKIE, cookie);
    response
}

fn json_response(json: &Json) -> Response<Full<Bytes>> {
    response("application/json", json.to_string().into())
}

fn response(media_type: &'static str, body: Bytes) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(body));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(media_type));
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_page_is_small_and_never_parses_text_as_markup() {
        assert!(ASSETS.iter().map(|(.., text)| text.len()).sum::<usize>() < 100_000);
        for (path, _, text) in ASSETS {
            assert!(
                !["innerHTML", "outerHTML", "insertAdjacentHTML"].iter().any(|way| text.contains(way)),
                "{path}"
            );
        }
    }
}
