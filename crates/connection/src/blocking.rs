//! Blocking commands such as `BLPOP`. [`pontoon_kv::blocking`] explains why the connection does the
//! waiting rather than the state machine.
//!
//! Before attempting to take data, a client counts the available elements. The count usually reads
//! this server's local state without a round trip, because the attempt in the log has the final
//! say. `Freshness` describes when a local read isn't sufficient. A client skips the count if
//! this server has submitted a push for it, and *follows* that push into the log.
//!
//! An attempt that takes data is never interrupted, since the data would be lost. Such an attempt
//! has no deadline ([`Request::Take`]), and the wait can only end between attempts.
//!
//! If the server can't keep waiting, it closes the connection so that the client reconnects and
//! retries. An error reply would make some job runners exit, and an empty reply would be mistaken
//! for a timeout.

use std::{
    collections::BTreeMap,
    mem,
    sync::Arc,
    time::{Duration, Instant},
    vec,
};

use bytes::Bytes;
use pontoon_kv::{
    Command, CommandError, NodeId,
    blocking::{BlockingCall, GRACE_MS, Miss, Waiter, delay_ms},
    mutants::{Mutant, planted},
};
use pontoon_replica::{Answer, NotExecuted, Request, Unknown};
use pontoon_resp::Reply;

use crate::{
    Progress, Task, Wakeup,
    notify::{BlockedClient, BlockedClients, Reason},
};

/// Pause between attempts to get data while the cluster can't execute them.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// After its first confirmed look, a command waits at least this long, or its whole timeout if that
/// is shorter. An election holds back writes as well as looks, so a command that timed out right
/// after it would just miss those writes, and a repeated `XREAD` of `$` would skip them.
const WAIT_AFTER_LOOK: Duration = Duration::from_millis(100);

/// A client [claims](Command::claim) its queue after being woken this many times without getting
/// data. An element that goes to another client counts twice, unless its push and its pop are
/// applied together.
const LOSSES_MAX: u32 = 3;
/// Minimum interval between a client's claims on the same queue.
const CLAIM_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum duration of a claim.
const CLAIM_TIME_MAX: Duration = Duration::from_secs(10);

/// Creates the task for a blocking command, which waits until data arrives or the command times
/// out. `waited` is the part of the timeout that has passed since a proxy first sent the command.
/// `connection` is the driver's number for the client's connection on the server `node`.
///
/// `unblocked` can end the wait early by returning a reply, as for `CLIENT UNBLOCK`. Until it does,
/// it is polled every time the task resumes.
pub fn wait_for_data<S>(
    call: BlockingCall,
    waited: Duration,
    node: NodeId,
    connection: u32,
    blocked: Arc<BlockedClients>,
    mut unblocked: impl FnMut(&mut S, &Wakeup<'_>) -> Option<Reply> + Send + 'static,
) -> Task<S> {
    let bytes = call.bytes();
    let is_counted = call.sources.iter().all(|source| source.available.is_some() && !source.is_group);
    let state = State::New;
    let mut wait = WaitForData {
        must_attempt: call.sources.iter().any(|source| source.is_group),
        freshness: if is_counted { Freshness::Unknown } else { Freshness::Confirming },
        due: None,
        call,
        waited,
        node,
        connection,
        losses: 0,
        claims: BTreeMap::new(),
        blocked,
        client: None,
        end: None,
        unblocked: None,
        is_first: true,
        counts: None,
        state,
    };
    let task = Task::new(move |state, mut wakeup| {
        wait.unblocked = wait.unblocked.take().or_else(|| unblocked(state, &wakeup));
        match wakeup.answer.take() {
            Some(answer) => wait.on_answer(answer, &wakeup),
            None => wait.proceed(&wakeup),
        }
    });
    task.with_bytes(bytes).blocking()
}

/// A blocking command in progress. It *looks* for data by counting the elements of its sources, and
/// then making an attempt at each source that has some.
struct WaitForData {
    call: BlockingCall,
    waited: Duration,
    blocked: Arc<BlockedClients>,
    node: NodeId,
    connection: u32,
    /// Number of fruitless wakeups since the client's last claim.
    losses: u32,
    /// The queues that the client has claimed, with the times of its latest claims.
    claims: BTreeMap<Bytes, Instant>,
    /// The client's registration in the wait queues. `None` before its first look.
    client: Option<BlockedClient>,
    /// The time at which the command's timeout passes.
    end: Option<Instant>,
    /// When data will become available without a write: for `XREADGROUP` with `CLAIM`, or when
    /// another client's claim expires.
    due: Option<Instant>,
    /// Whether an attempt is due even without data, as for a consumer that its group must record.
    must_attempt: bool,
    unblocked: Option<Reply>,
    /// Whether a key of the wrong type makes the command fail. In later looks, `BLPOP` and the like
    /// skip such a key.
    is_first: bool,
    freshness: Freshness,
    /// Element counts for the sources that the current look has yet to visit. `None` if this look
    /// skipped counting.
    counts: Option<vec::IntoIter<Reply>>,
    state: State,
}

/// Whether this server's state has all writes that were acknowledged before the call.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Freshness {
    /// A local count can justify an attempt on the first source. It can't prove that the first
    /// source is empty, so the later sources must not be tried yet.
    Unknown,
    /// The look uses a linearizable read, or the log.
    Confirming,
    /// A linearizable look has succeeded. Only now may the client be given an empty reply.
    Confirmed,
}

enum State {
    New,
    /// Resolving `$` to the last entry id of each stream.
    ReadsLastIds,
    Counts,
    /// Takes or reads data from the source at this position.
    Attempts(usize),
    Claims,
    /// Waits for a write to one of the keys.
    Idle,
    /// Waits until this time, because the cluster didn't execute a request.
    Paused(Instant),
}

impl WaitForData {
    /// Resumes the wait when there is no new answer from the core.
    fn proceed(&mut self, wakeup: &Wakeup<'_>) -> Progress {
        if self.is_taking() && !planted(Mutant::ClosesDuringPop) {
            return Progress::Wait(None);
        }
        if let Some(end) = self.interruption(wakeup) {
            return end;
        }
        let is_over = self.end.is_some_and(|end| end <= wakeup.now);
        let has_looked = self.freshness == Freshness::Confirmed;
        let timed_out = || match has_looked {
            true => Progress::Replies(vec![Reply::NullArray]),
            false => Progress::Disconnect("a blocking command timed out before it could check for data"),
        };
        match self.state {
            State::New => self.begin(wakeup),
            // Without a quorum, the count may outlast the client's timeout.
            State::Counts | State::Claims if has_looked && is_over => timed_out(),
            State::Counts | State::Claims if has_looked => Progress::Wait(self.end),
            State::Idle | State::Paused(_) if is_over => timed_out(),
            State::Idle if self.due.is_some_and(|due| due <= wakeup.now) => {
                self.due = None;
                self.must_attempt = self.call.sources[0].is_group;
                self.client().stop_idling();
                self.look(wakeup)
            }
            State::Idle if self.client().follow(&self.call.sources[0], wakeup.now) => self.follow(wakeup),
            // Without a count, the attempt would leave elements even for clients already served.
            State::Idle if self.client().take_turn() => {
                match self.must_attempt && self.client().ahead(&self.call.sources[0]) > 0 {
                    true => self.count(wakeup),
                    false => self.look(wakeup),
                }
            }
            State::Idle => Progress::Wait(self.end.into_iter().chain(self.due).min()),
            State::Paused(until) if until <= wakeup.now => self.look(wakeup),
            State::Paused(until) => Progress::Wait(Some(self.end.map_or(until, |end| end.min(until)))),
            State::ReadsLastIds | State::Counts | State::Claims | State::Attempts(_) => Progress::Wait(None),
        }
    }

    fn on_answer(&mut self, answer: Answer, wakeup: &Wakeup<'_>) -> Progress {
        if self.is_taking() && self.end_attempt(&answer) {
            return self.look(wakeup);
        }
        let reply = match answer {
            Answer::Reply(reply) => Some(reply),
            Answer::NotExecuted(NotExecuted::Stopping | NotExecuted::OutOfService(_))
            | Answer::Unknown(Unknown::Stopping) => {
                return Progress::Disconnect("the server is stopping");
            }
            Answer::Unknown(_) if self.is_taking() => {
                return Progress::Disconnect("the outcome of a blocking command is unknown");
            }
            // The session of a proxy's write has refused the attempt, and would refuse the next
            // one.
            Answer::NotExecuted(NotExecuted::Refused(_)) => return Progress::Answer(answer),
            Answer::NotExecuted(_) | Answer::Unknown(_) => None,
            Answer::ReadIndex { .. } | Answer::Opened(_) | Answer::Done => {
                unreachable!("the request was a command")
            }
        };
        match (mem::replace(&mut self.state, State::Idle), reply) {
            (State::Counts, Some(Reply::Array(mut counts))) => {
                if self.freshness == Freshness::Unknown {
                    counts.truncate(usize::from(matches!(counts.first(), Some(Reply::Integer(_)))));
                }
                self.counts = Some(counts.into_iter());
                self.attempt(0, wakeup)
            }
            (State::ReadsLastIds, Some(error @ Reply::Error(_))) | (State::Counts, Some(error)) => end(error),
            (State::ReadsLastIds, Some(ids)) => {
                self.call.set_last_ids(&ids);
                self.look(wakeup)
            }
            (State::ReadsLastIds, None) => {
                Progress::Disconnect("couldn't read the last entry ids of the streams")
            }
            (State::Attempts(at), Some(reply)) => self.on_attempt(at, reply, wakeup),
            (State::Counts | State::Attempts(_), None) => {
                self.end_look(State::Paused(wakeup.now + RETRY_PAUSE), wakeup)
            }
            (State::Claims, _) => self.end_look(State::Idle, wakeup),
            (State::New | State::Idle | State::Paused(_), _) => unreachable!("there was no request"),
        }
    }

    /// Reports an attempt's answer to the queues. Returns true if the attempt has followed a push and
    /// was refused. The push may have been refused too, which is no reason to end the wait.
    fn end_attempt(&self, answer: &Answer) -> bool {
        let is_refused =
            matches!(answer, Answer::Reply(Reply::Error(_)) | Answer::NotExecuted(NotExecuted::Refused(_)));
        let miss = match answer {
            Answer::Reply(reply) if !is_refused => Miss::of(reply),
            _ => Some(Miss::Empty),
        };
        self.client().end_attempt(miss.as_ref()) && is_refused
    }

    fn begin(&mut self, wakeup: &Wakeup<'_>) -> Progress {
        self.end =
            self.timeout().and_then(|timeout| wakeup.now.checked_add(timeout.saturating_sub(self.waited)));
        let Some(read) = self.call.last_ids.take() else {
            self.enter(wakeup);
            let follows = self.client().follow(&self.call.sources[0], wakeup.now);
            return if follows { self.follow(wakeup) } else { self.look(wakeup) };
        };
        // The first look must check the types of all keys, unless this read does.
        self.is_first =
            read.args().len() < self.call.sources.iter().map(|source| source.store_keys.len()).sum();
        self.submit(read, State::ReadsLastIds, wakeup)
    }

    fn enter(&mut self, wakeup: &Wakeup<'_>) {
        self.client.get_or_insert_with(|| {
            self.blocked.enter(&self.call.sources, self.connection, wakeup.waker.clone())
        });
    }

    /// Makes an attempt at the first source, right behind a push. A miss says nothing about the other
    /// sources, so the client keeps any turn that it has, and a first look starts over.
    fn follow(&mut self, wakeup: &Wakeup<'_>) -> Progress {
        self.counts = Some(Vec::new().into_iter());
        self.submit_attempt(0, 0, wakeup)
    }

    fn look(&mut self, wakeup: &Wakeup<'_>) -> Progress {
        self.enter(wakeup);
        self.counts = None;
        if self.must_attempt { self.attempt(0, wakeup) } else { self.count(wakeup) }
    }

    fn count(&mut self, wakeup: &Wakeup<'_>) -> Progress {
        let counts: Vec<_> = self.call.sources.iter().filter_map(|source| source.available.clone()).collect();
        match counts.is_empty() {
            true => self.attempt(0, wakeup),
            false => self.submit(Command::batch(counts), State::Counts, wakeup),
        }
    }

    /// Makes an attempt at the first source that may have data, from this position on.
    fn attempt(&mut self, from: usize, wakeup: &Wakeup<'_>) -> Progress {
        for (at, source) in self.call.sources.iter().enumerate().skip(from) {
            if source.available.is_some()
                && let Some(counts) = &mut self.counts
            {
                match counts.next() {
                    Some(Reply::Integer(elements @ 1..)) => {
                        if !self.client().share(source, elements as usize) {
                            continue;
                        }
                    }
                    Some(error @ Reply::Error(_)) if self.is_first || source.is_group => return end(error),
                    count => {
                        let delay = count.as_ref().and_then(delay_ms).map(Duration::from_millis);
                        let due = delay.and_then(|delay| wakeup.now.checked_add(delay));
                        self.due = self.due.into_iter().chain(due).min();
                        continue;
                    }
                }
            }
            // Without a count, only the attempt can leave elements for the clients ahead.
            let (reason, ahead) = match self.counts {
                Some(_) => (Reason::Counted, 0),
                None if self.is_first => (Reason::Arrival, self.client().ahead(source)),
                None => (Reason::Retry, self.client().ahead(source)),
            };
            if !source.attempt.is_read() {
                self.client().begin_attempt(source, reason, wakeup.now);
            }
            return self.submit_attempt(at, ahead, wakeup);
        }
        if self.freshness == Freshness::Unknown {
            self.freshness = Freshness::Confirming;
            return self.look(wakeup);
        }
        if self.freshness == Freshness::Confirming {
            self.freshness = Freshness::Confirmed;
            let wait = self.timeout().unwrap_or_default().min(WAIT_AFTER_LOOK);
            self.end = self.end.map(|end| end.max(wakeup.now + wait));
        }
        match self.withdrawal(wakeup).or_else(|| self.claim(wakeup.now)) {
            Some(claim) => self.submit(claim, State::Claims, wakeup),
            None => self.end_look(State::Idle, wakeup),
        }
    }

    fn submit_attempt(&mut self, at: usize, ahead: usize, wakeup: &Wakeup<'_>) -> Progress {
        let claimed = self.claims.keys().cloned().collect();
        let attempt = self.call.sources[at].attempt_in_turn(self.waiter(), ahead, claimed);
        self.submit(attempt, State::Attempts(at), wakeup)
    }

    /// Returns a command that ends the claim of a client that has left. That claim would hold back
    /// an element, and look like a rival on another server, for whose sake nobody follows pushes.
    fn withdrawal(&self, wakeup: &Wakeup<'_>) -> Option<Command> {
        if wakeup.is_closing {
            return None;
        }
        self.call.sources.iter().filter_map(|source| source.queue.as_ref()).find_map(|queue| {
            let client = self.client().take_abandoned_claim(queue, wakeup.now)?;
            Some(Command::claim(queue.clone(), Waiter { node: self.node, client }, 0))
        })
    }

    /// Records an unsuccessful look. Returns a claim if other clients keep taking the data first.
    fn claim(&mut self, now: Instant) -> Option<Command> {
        let queue = self.client().take_woken_in()?;
        let source = self.call.sources.iter().find(|source| source.queue.as_ref() == Some(&queue))?;
        if !self.client().is_head(source) {
            return None;
        }
        self.losses = self.losses.saturating_add(1);
        let has_claimed = self.claims.get(&queue).is_some_and(|at| now < *at + CLAIM_INTERVAL);
        if self.losses < LOSSES_MAX || has_claimed {
            return None;
        }
        self.losses = 0;
        self.claims.insert(queue.clone(), now);
        let time =
            self.end.map_or(CLAIM_TIME_MAX, |end| end.saturating_duration_since(now).min(CLAIM_TIME_MAX));
        Some(Command::claim(queue, self.waiter(), time.as_millis() as u64))
    }

    fn timeout(&self) -> Option<Duration> {
        self.call.timeout_ms.map(Duration::from_millis)
    }

    fn waiter(&self) -> Waiter {
        Waiter { node: self.node, client: self.client().number() }
    }

    fn on_attempt(&mut self, at: usize, reply: Reply, wakeup: &Wakeup<'_>) -> Progress {
        let source = &self.call.sources[at];
        // `XREAD` needs no turn, and no session records it.
        let is_unreadable = source.attempt.is_read() && reply == Reply::from(CommandError::WRONG_TYPE);
        let miss =
            if is_unreadable { Some(Miss::SourceFailed(CommandError::WRONG_TYPE)) } else { Miss::of(&reply) };
        match miss {
            None => {
                // The attempt has ended the client's claims.
                self.claims.clear();
                return end(reply);
            }
            Some(Miss::SourceFailed(error)) if self.is_first || source.is_group => {
                return end(error.into());
            }
            Some(Miss::Empty | Miss::SourceFailed(_)) => self.must_attempt = false,
            // The other clients may be gone, so look again after the grace period.
            Some(Miss::LeftForOthers) => {
                self.due = self.due.into_iter().chain([wakeup.now + Duration::from_millis(GRACE_MS)]).min();
            }
        }
        self.attempt(at + 1, wakeup)
    }

    fn end_look(&mut self, state: State, wakeup: &Wakeup<'_>) -> Progress {
        self.is_first = false;
        self.state = state;
        self.proceed(wakeup)
    }

    /// Submits a command, unless the wait must end.
    fn submit(&mut self, command: Command, state: State, wakeup: &Wakeup<'_>) -> Progress {
        self.state = state;
        let has_deadline = !self.is_taking() || planted(Mutant::PopHasDeadline);
        let request = match self.state {
            State::Counts if self.freshness != Freshness::Confirming => Request::LocalRead(command),
            _ if command.is_read() => Request::BlockedRead(command),
            _ if has_deadline => Request::Plain(command),
            _ => Request::Take(command),
        };
        self.interruption(wakeup).unwrap_or(Progress::Submit(request))
    }

    /// Returns the task's final result if the client was unblocked or the connection is closing.
    fn interruption(&mut self, wakeup: &Wakeup<'_>) -> Option<Progress> {
        let unblocked = self.unblocked.take().map(|reply| Progress::Replies(vec![reply]));
        unblocked.or(wakeup.is_closing.then_some(Progress::Disconnect("the connection is closing")))
    }

    /// Whether the core has an attempt that may take data.
    fn is_taking(&self) -> bool {
        matches!(self.state, State::Attempts(at) if !self.call.sources[at].attempt.is_read())
    }

    fn client(&self) -> &BlockedClient {
        self.client.as_ref().expect("a client enters the queues before it looks")
    }
}

impl Drop for WaitForData {
    fn drop(&mut self) {
        let Some(client) = &self.client else { return };
        // The next client of the queue may not know when data is due, so it must look.
        if self.due.is_some() {
            client.stop_idling();
        }
        for (queue, at) in mem::take(&mut self.claims) {
            let latest = at + CLAIM_TIME_MAX;
            client.abandon_claim(queue, self.end.map_or(latest, |end| end.min(latest)));
        }
    }
}

fn end(reply: Reply) -> Progress {
    Progress::Answer(Answer::Reply(reply))
}
