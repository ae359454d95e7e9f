//! Parses and classifies a client's requests.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use pontoon_connection::{is_http, protocol::PROXY};
use pontoon_kv::{limits::COMMAND_PARTS_MAX, registry::ResponsePolicy};
use pontoon_resp::{Parsed, Protocol, Reply, RequestLimits, RequestParser, cluster::Slot, encode};

use super::lifecycle::Lifecycle;
use crate::{
    Router,
    relay::{
        env::Env,
        frames::OK,
        merge::slot_of_scan,
        request::{Kind, PendingRequest, Scope},
        words::{is_word, redirect_at},
    },
};

/// Longer input is assumed to have writes, because parsing it would delay the other clients.
const SCANNED_BYTES_MAX: usize = 256 << 10;

/// Turns a client's input into requests, and gives each a position.
#[derive(Debug)]
pub(crate) struct Intake {
    parser: RequestParser,
    count: u64,
    received_at: Duration,
    /// When the next request arrived, if a shared pipeline has held it since.
    held_since: Option<Duration>,
    /// Whether the open transaction contains a write, or `None` outside `MULTI`. The server may
    /// have refused any of these commands, so this is used only to decide when later writes are
    /// sent.
    transaction_has_write: Option<bool>,
    reply_mode: ReplyMode,
    redirect_member: Option<u64>,
}

/// The `CLIENT REPLY` mode. The proxy implements it locally, because it needs a server reply to
/// every request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ReplyMode {
    On,
    Off,
    Skip,
}

impl ReplyMode {
    /// Counts a request, which may choose a mode. Returns whether the request gets its reply.
    fn on_request(&mut self, chosen: Option<ReplyMode>) -> bool {
        let before = *self;
        *self = match (before, chosen) {
            (ReplyMode::Off, None | Some(ReplyMode::Skip)) => ReplyMode::Off,
            (_, chosen) => chosen.unwrap_or(ReplyMode::On),
        };
        chosen.unwrap_or(before) == ReplyMode::On
    }
}

impl Intake {
    pub(super) fn new() -> Intake {
        // The server checks its own limits.
        let limits = RequestLimits {
            arguments_max: 2 * COMMAND_PARTS_MAX,
            bulk_bytes_max: usize::MAX,
            request_bytes_max: usize::MAX,
            ..RequestLimits::default()
        };
        Intake {
            parser: RequestParser::new(limits),
            count: 0,
            received_at: Duration::ZERO,
            held_since: None,
            transaction_has_write: None,
            reply_mode: ReplyMode::On,
            redirect_member: None,
        }
    }

    /// Number of requests so far, which is also the position of the next one.
    pub(crate) fn count(&self) -> u64 {
        self.count
    }

    /// The time of the latest request.
    pub(crate) fn received_at(&self) -> Duration {
        self.received_at
    }

    /// Whether the next request gets a reply, unless it changes the reply mode.
    pub(crate) fn wants_replies(&self) -> bool {
        self.reply_mode == ReplyMode::On
    }

    /// The server that hosts the target of the latest `REDIRECT`. No other server would accept it.
    pub(crate) fn redirect_member(&self) -> Option<u64> {
        self.redirect_member
    }

    /// The memory of a request that has arrived in part.
    pub(crate) fn bytes(&self) -> usize {
        self.parser.bytes()
    }

    /// Takes the next request out of the client's bytes.
    pub(super) fn next(
        &mut self,
        input: &mut BytesMut,
        lifecycle: &mut Lifecycle,
        env: &Env,
    ) -> Option<PendingRequest> {
        if lifecycle.is_closing() {
            return None;
        }
        let mut request = match self.parser.parse(input) {
            Ok(Some(Parsed::Request(words))) if !is_http(&words) => self.classify(words, lifecycle, env),
            Ok(None) if !lifecycle.has_left() => return None,
            Ok(_) => {
                lifecycle.close();
                return None;
            }
            Err(error) => {
                lifecycle.close();
                let mut request = PendingRequest::new(Vec::new(), Kind::Proxy, env.now);
                request.answer(format!("-ERR {error}\r\n").into());
                request
            }
        };
        self.received_at = env.now;
        if let Some(since) = self.held_since.take() {
            request.received_at = since;
        }
        request.position = self.count;
        self.count += 1;
        Some(request)
    }

    /// Creates a request that isn't in the input, ordered before the client's next request.
    pub(super) fn insert(&mut self, words: Vec<Bytes>, now: Duration) -> PendingRequest {
        let (kind, policy) = Kind::of(&words);
        self.count += 1;
        PendingRequest { position: self.count - 1, policy, ..PendingRequest::new(words, kind, now) }
    }

    /// Records a request that bypassed the relay, so that a drain doesn't take the client for idle.
    /// If it's handed back in the input, it keeps its arrival time as the next request.
    pub(super) fn on_shared_request(&mut self, received_at: Duration, is_handed_back: bool) {
        self.received_at = received_at;
        if is_handed_back {
            self.held_since = Some(received_at);
        }
    }

    /// Returns the [`count`](Self::count) just past the last write in the unparsed input `rest`.
    pub(crate) fn writes_end(&self, rest: &[u8], env: &Env) -> u64 {
        if rest.len() > SCANNED_BYTES_MAX {
            return u64::MAX;
        }
        let mut ahead = Intake::new();
        let mut rest = BytesMut::from(rest);
        let mut lifecycle = Lifecycle::OPEN;
        let requests = std::iter::from_fn(|| ahead.next(&mut rest, &mut lifecycle, env));
        requests
            .filter(|request| request.kind.writes())
            .last()
            .map_or(0, |last| self.count + last.position + 1)
    }

    fn classify(&mut self, words: Vec<Bytes>, lifecycle: &mut Lifecycle, env: &Env) -> PendingRequest {
        let is = |at: usize, name: &str| is_word(&words, at, name);
        let (mut kind, policy) = Kind::of(&words);
        let scope = Scope::of(policy, &words, env.router.splits_commands);
        let mut mode = None;
        let mut reply = None;
        match (kind, words.len()) {
            (Kind::ServerLocal, _) if is(0, "multi") => {
                self.transaction_has_write.get_or_insert(false);
                kind = Kind::Multi;
            }
            (Kind::ServerLocal, _) if is(0, "exec") => {
                kind = Kind::Exec { has_write: self.transaction_has_write.take() == Some(true) };
            }
            (Kind::ServerLocal, _) if is(0, "discard") => self.transaction_has_write = None,
            (Kind::ServerLocal, 1) if is(0, "reset") => {
                self.transaction_has_write = None;
                mode = Some(ReplyMode::On);
            }
            (Kind::ServerLocal, _) if is(0, "quit") => {
                lifecycle.close();
                reply = Some(OK);
            }
            (Kind::ServerLocal, 3)
                if is(0, "client") && is(1, "reply") && self.transaction_has_write.is_none() =>
            {
                let modes = [("on", ReplyMode::On), ("off", ReplyMode::Off), ("skip", ReplyMode::Skip)];
                mode = modes.into_iter().find(|(name, _)| is(2, name)).map(|(_, mode)| mode);
                reply = mode.map(|_| OK);
            }
            (Kind::ServerLocal, _)
                if self.transaction_has_write.is_none()
                    && let Some(at) = redirect_at(&words) =>
            {
                let client = words.get(at + 1).and_then(|id| pontoon_resp::parse_integer(id));
                self.redirect_member =
                    client.and_then(|id| env.router.client_ids.member_of(id.cast_unsigned()));
            }
            (Kind::Unknown, 2)
                if is(0, PROXY) && is(1, "warnings") && self.transaction_has_write.is_none() =>
            {
                reply = Some(warnings(env.router, env.now));
            }
            _ if let Some(has_write) = &mut self.transaction_has_write => *has_write |= kind.writes(),
            _ => {}
        }
        // As in Redis, subscription confirmations ignore `CLIENT REPLY`.
        let wants_reply =
            self.reply_mode.on_request(mode) || matches!(scope, Scope::Every(ResponsePolicy::Subscription));
        let slot = match scope {
            Scope::Every(ResponsePolicy::Cursor) => Some(slot_of_scan(&words)),
            Scope::Every(_) => Some(Slot::default()),
            _ => None,
        };
        let mut request =
            PendingRequest { wants_reply, policy, scope, slot, ..PendingRequest::new(words, kind, env.now) };
        if let Some(reply) = reply {
            request.answer(reply);
        }
        request
    }
}

/// The reply to `PROXY WARNINGS`: a list of texts.
fn warnings(router: &Router, now: Duration) -> Bytes {
    let texts = router.warnings(now).into_iter().map(|text| Reply::Bytes(text.into()));
    let mut reply = BytesMut::new();
    encode(&Reply::Array(texts.collect()), Protocol::Resp2, &mut reply);
    reply.freeze()
}
