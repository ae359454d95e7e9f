//! Client-side caching (`CLIENT TRACKING`), which tells clients when their cached keys change.
//!
//! Since every server applies every entry, each keeps a local, unreplicated table of its own
//! clients' keys. Two rules ensure that a cache never stays stale:
//!
//! - A key is added to the table **before** its read is submitted, so every change is either seen
//!   by the read or reported by the table. A script's keys are only known once it runs, so scripts
//!   go through the log, and their keys are added in log order.
//! - An invalidation is sent **after** the replies to all requests that the connection has
//!   submitted. Otherwise the client could cache a reply whose key is no longer tracked. It may
//!   only overtake a single request that fetches a job from other keys.
//!
//! Spurious invalidations are harmless, so if the changed keys are unknown or too numerous, the
//! client is told to flush its whole cache. A server that is out of service also closes the
//! connection.

mod options;

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    sync::Arc,
    task::Waker,
};

use bytes::{Bytes, BytesMut};
use pontoon_kv::{
    Command, WriteKind,
    registry::{CONDITION, READONLY, RUNS_SCRIPT},
};
use pontoon_replica::{Answer, Request};
use pontoon_resp::{Protocol, Reply};

pub use self::options::Options;
use crate::{
    notify::{Fingerprint, Interest, Invalidation, Mailbox, TrackerId, Trackers},
    pipeline::Pipeline,
    protocol::Notice,
};

/// The channel in the messages for a RESP2 client.
const CHANNEL: &str = "__redis__:invalidate";

/// A request that reads more keys than this empties its client's cache instead. Adding them would
/// hold up all users of the table.
const KEYS_PER_REQUEST_MAX: usize = 1 << 16;

/// A connection's tracking state. Dropping it turns tracking off.
#[derive(Debug)]
pub struct Tracking {
    trackers: Arc<Trackers>,
    /// Invalidations that clients have redirected to this connection.
    redirected: Arc<Mailbox>,
    /// Set from `CLIENT TRACKING ON` to `OFF`.
    tracker: Option<Box<Tracker>>,
    /// Whether a proxy has got [`Notice::Redirect`].
    is_pinned: bool,
}

#[derive(Debug)]
struct Tracker {
    id: TrackerId,
    options: Options,
    mailbox: Arc<Mailbox>,
    /// The unanswered requests that the table expects, by their numbers.
    expected: BTreeMap<u32, Fingerprint>,
    /// Whether `CLIENT CACHING` has made the present request an exception.
    is_exception: bool,
    is_redirect_broken: bool,
}

/// The connection properties that determine how invalidations are encoded.
#[derive(Debug, Clone, Copy, Default)]
pub struct Recipient {
    /// The protocol that the client has chosen.
    pub protocol: Protocol,
    /// Whether the client has subscriptions, which RESP2 requires for receiving invalidations.
    pub is_subscriber: bool,
    /// Whether a proxy has opened the connection.
    pub is_proxied: bool,
}

impl Tracking {
    /// Creates the state for a new connection, with tracking off. `redirected` is the mailbox that
    /// other clients can target with [`Options::redirect`].
    pub fn new(trackers: Arc<Trackers>, redirected: Arc<Mailbox>) -> Tracking {
        Tracking { trackers, redirected, tracker: None, is_pinned: false }
    }

    /// Handles `CLIENT TRACKING ON`. The options replace any earlier ones, except that prefixes
    /// accumulate.
    ///
    /// # Errors
    ///
    /// Returns the error reply if the options conflict with each other or with earlier options, or
    /// if the prefixes exceed their limits.
    pub fn turn_on(&mut self, mut options: Options) -> Result<(), String> {
        options.check(self.options())?;
        let tracker = self.tracker.get_or_insert_with(|| {
            let mailbox = Arc::<Mailbox>::default();
            Box::new(Tracker {
                id: self.trackers.enter(mailbox.clone()),
                options: Options::default(),
                mailbox,
                expected: BTreeMap::new(),
                is_exception: false,
                is_redirect_broken: false,
            })
        });
        let old = mem::take(&mut tracker.options.prefixes);
        if options.is_broadcast && options.prefixes.is_empty() && !old.contains(&Bytes::new()) {
            options.prefixes.push(Bytes::new());
        }
        self.trackers.add_prefixes(tracker.id, &options.prefixes);
        options.prefixes.extend(old);
        options.prefixes.sort();
        options.redirect.iter().for_each(|(_, target)| target.mark_as_target());
        tracker.options = options;
        tracker.is_redirect_broken = false;
        Ok(())
    }

    /// Handles `CLIENT TRACKING OFF`.
    pub fn turn_off(&mut self) {
        if let Some(tracker) = self.tracker.take() {
            self.trackers.leave(tracker.id, &tracker.options.prefixes, tracker.expected.into_values());
        }
    }

    /// Returns the client's options, or `None` if tracking is off.
    pub fn options(&self) -> Option<&Options> {
        self.tracker.as_ref().map(|tracker| &tracker.options)
    }

    /// Sets whether `CLIENT CACHING` is in effect, which makes the next reads tracked under `OPTIN`
    /// and untracked under `OPTOUT`.
    pub fn set_exception(&mut self, is_exception: bool) {
        self.tracker.iter_mut().for_each(|tracker| tracker.is_exception = is_exception);
    }

    /// Whether `CLIENT CACHING` applies.
    pub fn is_exception(&self) -> bool {
        self.tracker.as_ref().is_some_and(|tracker| tracker.is_exception)
    }

    /// Whether an invalidation was lost because the `REDIRECT` target had disconnected.
    pub fn is_redirect_broken(&self) -> bool {
        self.tracker.as_ref().is_some_and(|tracker| tracker.is_redirect_broken)
    }

    /// Tells the client to empty its cache, after the replies to its requests so far.
    pub fn invalidate_all(&self) {
        self.tracker.iter().for_each(|tracker| tracker.mailbox.push(Invalidation::All));
    }

    /// Returns the requests that turn tracking on for a proxy's next link.
    pub fn requests(&self) -> Vec<Vec<Bytes>> {
        let Some(options) = self.options() else { return Vec::new() };
        // The proxy may repeat this for a later read than the one that was meant. That's harmless
        // with `YES`, but `NO` would leave the read untracked.
        let caching = ["CLIENT", "CACHING", "YES"].map(Bytes::from).into();
        [options.request()]
            .into_iter()
            .chain((options.is_opt_in && self.is_exception()).then_some(caching))
            .collect()
    }

    /// Returns the memory used by the client's prefixes, in bytes.
    pub fn bytes(&self) -> usize {
        const PREFIX_OVERHEAD_BYTES: usize = 256;
        let prefixes = self.options().into_iter().flat_map(|options| &options.prefixes);
        prefixes.map(|prefix| prefix.len() + PREFIX_OVERHEAD_BYTES).sum()
    }

    /// Sends a read-only script through the log if the client caches the keys that it reads.
    pub(crate) fn route(&self, request: Request) -> Request {
        let is_logged = |command: &Command| self.caches_reads() && command.is_read() && runs_script(command);
        match request {
            Request::Plain(command) if is_logged(&command) => Request::LoggedRead(command),
            Request::WithId(id, command) if id.kind == WriteKind::Unordered && is_logged(&command) => {
                Request::LoggedRead(command)
            }
            request => request,
        }
    }

    /// Adds a request's keys to the table, before the request is submitted. `may_be_cached` is
    /// false if the client doesn't get the reply, as with the reads for `WATCH` and `BLPOP`.
    pub(crate) fn on_submit(&mut self, number: u32, request: &Request, may_be_cached: bool) {
        let caches_reads = may_be_cached && self.caches_reads();
        let (Some(tracker), Some(command)) = (&mut self.tracker, request.command()) else { return };
        let interest = Interest {
            reads: caches_reads && runs_script(command),
            skips_writes: tracker.options.skips_own_writes && !command.is_read(),
        };
        if interest != Interest::default() {
            tracker.expected.insert(number, self.trackers.expect(tracker.id, command, interest));
        }
        let is_cached = |part: &&Command| {
            caches_reads && part.spec().has(READONLY) && !part.spec().has(RUNS_SCRIPT | CONDITION)
        };
        let reads = command.parts().iter().filter(is_cached);
        let keys: Vec<&Bytes> = reads.flat_map(|read| read.spec().named_keys(read.args())).collect();
        // A session may answer with the reply of an execution long ago.
        let may_be_recorded = request.is_once() && !command.is_read();
        if keys.len() > KEYS_PER_REQUEST_MAX || may_be_recorded && (interest.reads || !keys.is_empty()) {
            tracker.mailbox.push(Invalidation::All);
        } else if !keys.is_empty() {
            self.trackers.add_keys(tracker.id, &keys);
        }
    }

    pub(crate) fn on_answer(&mut self, number: u32, answer: &Answer) {
        if let Some(tracker) = &mut self.tracker
            && let Some(request) = tracker.expected.remove(&number)
        {
            self.trackers.on_answer(tracker.id, request, matches!(answer, Answer::Reply(_)));
        }
    }

    /// Reports that the connection closes, so that others needn't redirect to it.
    pub(crate) fn on_closing(&self) {
        self.redirected.close();
    }

    /// Puts the invalidations that have arrived behind the requests in the pipeline. `waker` is
    /// called when more arrive.
    #[inline]
    pub(crate) fn deliver(&mut self, pipeline: &mut Pipeline, to: Recipient, waker: &Waker) {
        if self.tracker.is_some() || !self.redirected.is_quiet() {
            self.empty_mailboxes(pipeline, to, waker);
        }
    }

    /// Takes the invalidations that may overtake the reply to a request on `own_keys`.
    pub(crate) fn take_early(
        &self,
        own_keys: &BTreeSet<&Bytes>,
        is_cacheable: bool,
        to: Recipient,
        waker: &Waker,
    ) -> Pipeline {
        let mut early = Pipeline::default();
        let Some(tracker) = &self.tracker else { return early };
        if tracker.options.redirect.is_some() || to.protocol != Protocol::Resp3 {
            return early;
        }
        for invalidation in tracker.mailbox.take(waker).0 {
            match invalidation {
                Invalidation::Keys(keys) => {
                    let (own, others): (Vec<_>, Vec<_>) =
                        keys.into_iter().partition(|key| own_keys.contains(key));
                    if !others.is_empty() {
                        to.invalidate(Invalidation::Keys(others), &mut early);
                    }
                    if !own.is_empty() {
                        tracker.mailbox.push(Invalidation::Keys(own));
                    }
                }
                Invalidation::All => {
                    to.invalidate(Invalidation::All, &mut early);
                    if is_cacheable {
                        tracker.mailbox.push(Invalidation::All);
                    }
                }
            }
        }
        early
    }

    fn empty_mailboxes(&mut self, pipeline: &mut Pipeline, to: Recipient, waker: &Waker) {
        let (mut invalidations, is_target) = self.redirected.take(waker);
        let redirects = self.options().is_some_and(|options| options.redirect.is_some());
        if to.is_proxied && (is_target || redirects) && !mem::replace(&mut self.is_pinned, true) {
            pipeline.complete(Notice::Redirect.into(), Some(Protocol::Resp3));
        }
        if let Some(tracker) = &mut self.tracker {
            let (own, _) = tracker.mailbox.take(waker);
            match &tracker.options.redirect {
                _ if own.is_empty() => {}
                Some((id, target)) if target.is_closed() => {
                    tracker.is_redirect_broken = true;
                    if to.protocol == Protocol::Resp3 {
                        to.push(
                            vec![bulk("tracking-redir-broken"), Reply::Integer(id.cast_signed())],
                            pipeline,
                        );
                    }
                }
                Some((_, target)) => pipeline.redirect(target.clone(), own),
                None if to.protocol == Protocol::Resp3 => invalidations.extend(own),
                None => {}
            }
        }
        for invalidation in invalidations {
            to.invalidate(invalidation, pipeline);
        }
    }

    /// Whether the keys of the present request enter the table.
    fn caches_reads(&self) -> bool {
        self.options().is_some_and(|options| match self.is_exception() {
            _ if options.is_broadcast => false,
            true => !options.is_opt_out,
            false => !options.is_opt_in,
        })
    }
}

impl Drop for Tracking {
    /// Flushes the cache behind a `REDIRECT`, since the client may take a long time to notice that
    /// this connection has closed.
    fn drop(&mut self) {
        if let Some((_, target)) = self.options().and_then(|options| options.redirect.as_ref()) {
            target.push(Invalidation::All);
        }
        self.turn_off();
    }
}

impl Recipient {
    fn invalidate(self, invalidation: Invalidation, pipeline: &mut Pipeline) {
        let keys = match invalidation {
            Invalidation::Keys(keys) => Reply::Array(keys.into_iter().map(Reply::Bytes).collect()),
            Invalidation::All => Reply::Nil,
        };
        match self.protocol {
            Protocol::Resp3 => self.push(vec![bulk("invalidate"), keys], pipeline),
            Protocol::Resp2 if self.is_subscriber => {
                self.push(vec![bulk("message"), bulk(CHANNEL), keys], pipeline)
            }
            Protocol::Resp2 => {}
        }
    }

    fn push(self, parts: Vec<Reply>, pipeline: &mut Pipeline) {
        if !self.is_proxied {
            return pipeline.complete(Reply::Push(parts), Some(self.protocol));
        }
        let mut encoded = BytesMut::new();
        pontoon_resp::encode(&Reply::Push(parts), self.protocol, &mut encoded);
        pipeline.complete(Notice::Invalidation(encoded.freeze()).into(), Some(Protocol::Resp3));
    }
}

fn runs_script(command: &Command) -> bool {
    command.parts().iter().any(|part| part.spec().has(RUNS_SCRIPT))
}

fn bulk(text: &'static str) -> Reply {
    Reply::Bytes(text.into())
}
