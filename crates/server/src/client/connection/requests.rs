//! Passes a connection's requests to its state machine, and the machine's requests to the core.

use std::{sync::Arc, time::Duration};

use pontoon_connection::{Host, RequestTimer, copies, is_http};
use pontoon_kv::{ClusterMode, CommandError, Limit, Limits};
use pontoon_net::memory::SHARE_BYTES_MIN;
use pontoon_replica::{Answer, NotExecuted, Overload, Request};
use pontoon_resp::Parsed;
use tokio::time::Instant;

use super::{
    Connection, Next, Upload,
    input::{NextRequest, UPLOAD_BYTES_MIN},
};
use crate::{
    client::{
        command::{self, Action, Reject},
        reply,
        service::Service,
    },
    core::{
        admission::Permit,
        memory::{LARGE_REPLY_BYTES, Usage, answer_bytes},
        reactor::AnswerBatch,
    },
    diagnosis::slow_log,
};

/// If a request has waited this long for its answer, the arguments of later requests are copied.
/// Otherwise even a short argument would keep an input buffer of up to 512 KiB in memory.
const COPY_AFTER: Duration = Duration::from_millis(100);

/// A connection whose requests are waiting for reads keeps reading until it has this many bytes.
const PREVIEW_BYTES_MAX: usize = 256 << 10;

impl Connection<'_> {
    /// Submits or answers the requests that have arrived, until the pipeline is full or the time
    /// slice ends. Also encodes the replies and messages that are ready.
    pub(super) fn process_requests(&mut self) -> Next {
        let now = self.time_slice.start();
        let version = self.host.service.core.limits_version();
        if self.limits_version.replace(version) != Some(version) {
            self.input.set_limits(self.host.service.limits(), self.input.is_authenticated);
        }
        if let Some(refusal) = self.machine.refusal() {
            self.refuse_large_write(refusal);
            // A delay would outlast the refusal, and the rest of the pipeline would then run.
            self.host.delay = None;
        }
        let had_task = self.machine.has_task();
        let mut commands = 0;
        let mut is_over = false;
        let next = loop {
            // The time slice may have begun before the request was sent, so a timeout that counted
            // from then could pass too early.
            let time = if self.machine.has_task() { Instant::now() } else { now };
            self.machine.look_for_write(&mut self.input, &mut self.host, time.into_std());
            let is_ready = self.machine.advance(&mut self.host, time.into_std());
            self.on_login();
            if !is_ready || self.host.large_write.is_some() || self.host.delay.is_some() {
                break Next::Progress;
            }
            if is_over {
                break Next::Turn;
            }
            if self.host.state.exit.is_some() {
                self.machine.dismiss();
                continue;
            }
            if let Some(subscription) = &self.host.state.subscription
                && !self.input.is_empty()
                && !self.machine.is_pipelining()
                && !self.machine.refuses_pipeline()
                && !subscription.admits_request()
            {
                break Next::Messages;
            }
            if !self.adopt_user() {
                break Next::Progress;
            }
            match self.input.next_request() {
                next if self.machine.is_pipelining() && !self.may_follow_change(&next) => {
                    self.input.put_back(next);
                    break Next::Progress;
                }
                Ok(Some((parsed, bytes))) => {
                    // A large buffer would sit idle, or take the next upload without asking.
                    if bytes >= UPLOAD_BYTES_MIN
                        && (self.input.buffer.is_empty() || !self.memory.has_headroom())
                    {
                        self.input.shrink();
                    }
                    let words = if let Parsed::Request(words) = &parsed { &words[..] } else { &[] };
                    if self.machine.on_next_request(words, &self.host, now.into_std()) {
                        commands += 1;
                        self.host.state.on_request(bytes + self.input.waiting_bytes());
                        self.on_request(parsed, now);
                    }
                    self.skip_wait_if_lost();
                    self.end_complete_upload();
                    is_over = self.time_slice.is_over_after(bytes);
                }
                Ok(None) if self.input.has_ended => self.machine.close(),
                Ok(None) if self.machine.on_input_drained() => {}
                // A wait would outlast the refusal, and the rest of the pipeline would then run.
                Ok(None) if self.machine.refuses_pipeline() => break Next::Bytes,
                Ok(None) => break self.admit_upload(),
                Err(error) => {
                    self.machine.reply(reply::error(format_args!("ERR {error}")), &mut self.host);
                    self.machine.dismiss();
                }
            }
        };
        if matches!(next, Next::Progress | Next::Messages) {
            // Others mustn't wait for an upload that isn't being read.
            self.end_upload();
        }
        let is_submitted = self.submit();
        if self.host.large_write.is_none() {
            self.machine.on_submitted();
        }
        self.awaits_preview = next == Next::Progress && self.preview_requests(now);
        if commands > 0 || had_task && !self.machine.has_task() {
            self.host.core.reactor.counters.requests.add(commands);
            self.host.state.publish(now, self.bytes());
        }
        if is_submitted { next } else { Next::Turn }
    }

    /// Shows the machine the requests that are waiting behind reads, so that other clients can see
    /// their writes. Returns whether it wants more than have arrived.
    fn preview_requests(&mut self, now: Instant) -> bool {
        let host = &self.host;
        if !self.input.is_authenticated
            || host.state.exit.is_some()
            || host.large_write.is_some()
            || host.delay.is_some()
        {
            return false;
        }
        while let Some(skipped) = self.machine.next_preview() {
            match self.input.peek(skipped) {
                Some(Ok(Some((Parsed::Request(words), _))))
                    if self.machine.preview(words, host, now.into_std()) => {}
                Some(_) => return false,
                None => return self.input.waiting_bytes() < PREVIEW_BYTES_MAX,
            }
        }
        false
    }

    /// Whether to act on the next input although subscription changes are still unconfirmed.
    fn may_follow_change(&self, next: &NextRequest) -> bool {
        match next {
            Ok(Some((Parsed::Request(words), _))) => self.machine.admits(words),
            Ok(None) => !self.input.has_ended && !self.input.is_uploading(),
            Ok(Some((Parsed::TooLarge { .. }, _))) | Err(_) => false,
        }
    }

    fn on_request(&mut self, parsed: Parsed, now: Instant) {
        let is_copied = self.waits_long(now);
        let machine = &mut self.machine;
        let host = &mut self.host;
        let words = match parsed {
            Parsed::Request(words) => words,
            Parsed::TooLarge { .. } if !host.state.is_authenticated() => {
                return machine.reject(reply::error(Reject::NoAuth), host);
            }
            Parsed::TooLarge { bytes } => {
                host.state.transaction.refuse_command();
                host.service.core.metrics().limit_refusals.add(Limit::ValueBytes);
                return machine.reject(reply::too_large(bytes, &self.input.limits), host);
            }
        };
        if is_http(&words) {
            host.on_disconnect("the client sent an HTTP request (possible cross-protocol attack)");
            return machine.close();
        }
        let mut words = if is_copied { copies(&words) } else { words };
        let service = host.service;
        let limits = &self.input.limits;
        let (action, spec) =
            command::interpret(&mut words, &mut host.state, service, |action| check(action, service, limits));
        if limits.cluster_mode != ClusterMode::No
            && let Ok(action) = &action
            && let Some(command) = action.request().and_then(Request::command)
        {
            command::count_slots(spec, command, limits, service);
        }
        let mut timer = RequestTimer::new(spec, slow_log::first_words(words));
        timer.database = host.state.database;
        if let Some(user) = &host.state.user {
            host.meter.on_request(&mut timer, user, &host.core.reactor.counters.ledger);
        }
        let timer = if is_copied { timer.detached() } else { timer };
        match action {
            Ok(action) => self.machine.on_request(action, timer, &mut self.host),
            Err(reject) => {
                if let Some(limit) = reject.limit() {
                    service.core.metrics().limit_refusals.add(limit);
                }
                self.host.on_end(&timer, Some(Duration::ZERO), reject.outcome());
                match reject.depends_on_server() {
                    true => self.machine.reject(reply::error(reject), &mut self.host),
                    false => self.machine.reply(reply::error(reject), &mut self.host),
                }
            }
        }
    }

    /// Whether the oldest request has waited for its answer for at least [`COPY_AFTER`].
    fn waits_long(&mut self, now: Instant) -> bool {
        let number = self.machine.oldest();
        self.oldest = number.map(|number| self.oldest.filter(|old| old.0 == number).unwrap_or((number, now)));
        self.oldest.is_some_and(|(_, since)| since != now && now.duration_since(since) >= COPY_AFTER)
    }

    /// Adapts the connection's limits if the client has just logged in or out, or is a proxy.
    fn on_login(&mut self) {
        if self.host.state.proxy.is_some() && !self.input.has_envelopes {
            self.input.has_envelopes = true;
            self.input.set_limits(self.input.limits, self.input.is_authenticated);
        }
        if self.host.state.is_authenticated() != self.input.is_authenticated {
            self.unauthenticated = None;
            if let Some(multiplexed) = &mut self.multiplexed {
                multiplexed.on_login();
            }
            self.input.set_limits(self.input.limits, self.host.state.is_authenticated());
        }
    }

    /// Attributes the next requests to the user who is now logged in. Returns false while the
    /// previous user's requests are in progress, because any of them may still be submitted.
    fn adopt_user(&mut self) -> bool {
        let Some(user) = &self.host.state.user else { return true };
        if let Some(sender) = &self.sender {
            if Arc::ptr_eq(sender, user) {
                return true;
            }
            // A wait would outlast a refusal, and the rest of the pipeline would then run.
            let may_wait = self.machine.is_busy() && !self.machine.refuses_pipeline();
            if may_wait && sender.principal() != user.principal() {
                return false;
            }
        }
        self.host.core.set_user(user.principal());
        self.sender = Some(user.clone());
        true
    }

    /// Submits the batch to the core. Returns false if it's refused, or the client was killed.
    fn submit(&mut self) -> bool {
        if !self.host.core.has_batch() {
            return true;
        }
        match self.host.state.client.unless_killed(|| self.host.core.submit()) {
            Some(Ok(())) => return true,
            Some(Err(refusals)) => self.answer(refusals),
            None => self.machine.cut(&mut self.host),
        }
        false
    }

    /// Submits the large write that was waiting for a permit, or refuses it if the wait timed out.
    pub(super) fn on_permit(&mut self, permit: Option<Permit>) {
        match self.host.large_write.take_if(|_| permit.is_some()) {
            Some((number, request, _)) => self.host.core.add(number, request, permit),
            None => self.refuse_large_write(NotExecuted::Busy(Overload::LargeWrites)),
        }
    }

    fn refuse_large_write(&mut self, refusal: NotExecuted) {
        if let Some((number, ..)) = self.host.large_write.take() {
            self.answer([(number, Answer::NotExecuted(refusal))]);
        }
    }

    pub(super) fn on_answers(&mut self, AnswerBatch { list, in_transit }: AnswerBatch) {
        if in_transit.is_empty() {
            return self.answer(list);
        }
        let sizes = list.iter().map(|(_, answer)| answer_bytes(answer));
        self.large_reply_bytes += sizes.filter(|bytes| *bytes > LARGE_REPLY_BYTES).sum::<usize>();
        self.in_transit.extend(in_transit);
        self.answer(list);
    }

    fn answer(&mut self, answers: impl IntoIterator<Item = (u32, Answer)>) {
        let now = Instant::now().into_std();
        self.host.has_input = !self.input.is_empty();
        for (number, answer) in answers {
            if let Answer::NotExecuted(NotExecuted::Busy(cause)) = answer {
                self.host.service.core.metrics().overloads.add(cause);
            }
            self.machine.on_answer(number, answer, &mut self.host, now);
        }
    }

    /// The memory that the connection uses.
    fn bytes(&self) -> usize {
        let state = &self.host.state;
        self.input.bytes()
            + self.machine.bytes()
            + self.own_output_bytes()
            + state.transaction.bytes() as usize
            + state.tracking.bytes()
            + state.subscription.as_ref().map_or(0, |subscription| subscription.bytes())
    }

    /// The unsent output, except for messages that other subscribers share.
    fn own_output_bytes(&self) -> usize {
        let shared =
            self.host.state.subscription.as_ref().map_or(0, |subscription| subscription.batch_bytes());
        self.host.output.len().saturating_sub(shared)
    }

    /// Reports the connection's memory to the limit for all clients. Call this before any wait.
    pub(super) fn count_memory(&mut self, next: Next) {
        let bytes = self.bytes();
        let output = self.own_output_bytes();
        let replies = self.machine.reply_bytes() + output;
        self.large_reply_bytes = self.large_reply_bytes.min(replies);
        let small_output = output.saturating_sub(self.large_reply_bytes);
        let large_replies = self.large_reply_bytes
            + self.multiplexed.as_ref().map_or(0, |own| own.queued_bytes(small_output, &self.input.limits));
        let usage =
            Usage { buffers: bytes - large_replies, small_replies: replies - large_replies, large_replies };
        let must_send =
            next == Next::Bytes && (self.upload == Upload::Receiving || self.input.is_uploading());
        let must_read = small_output > SHARE_BYTES_MIN
            && self.multiplexed.as_ref().is_none_or(|own| !own.stream.has_credit());
        let is_paused = must_send && !must_read && !self.input.is_uploading();
        self.memory.set_progress((must_send || must_read).then_some(self.progress), is_paused);
        self.memory.set(usage, self.host.output.stalled_since(), &self.input.limits);
        self.in_transit.clear();
        // The next upload may have begun before the previous one was answered.
        if self.upload != Upload::None && !self.machine.is_waiting() {
            self.memory.settle();
            if self.upload == Upload::Finished {
                self.upload = Upload::None;
            }
        }
    }
}

/// Rejects a request that the core would refuse because of its size, or because of full disks.
fn check(action: Action, service: &Service, limits: &Limits) -> Result<Action, Reject> {
    if let Some(request) = action.request() {
        if service.core.is_disk_full() && request.stores_data() {
            return Err(CommandError::DISK_FULL.into());
        }
        request.command().map_or(Ok(()), |command| command.check(limits))?;
    }
    Ok(action)
}
