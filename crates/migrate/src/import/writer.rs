//! Pipelines operations to the cluster and ensures that each is applied exactly once.
//!
//! Every request carries the number of operations that precede it. The cluster executes a request
//! only when that number matches, and acknowledges duplicates without executing them, so after any
//! failure the writer simply resends all unacknowledged requests.

use std::{collections::VecDeque, mem};

use bytes::{Bytes, BytesMut};
use pontoon_cli_support::terminal::failure::Failure;
use pontoon_kv::registry::{self, CommandTree, USES_INDEXES};
use pontoon_resp::{ErrorCode, Protocol, Reply};

use super::{
    cluster::{ImportClient, is_another, refusal},
    doubts::Doubt,
    id::ImportId,
    libraries,
    position::Position,
    slots,
};
use crate::reader::quoted;

/// Size and weight limits for a request, chosen so that it executes in tens of milliseconds.
const REQUEST_BYTES: usize = 1 << 20;
const REQUEST_WEIGHT: u64 = 16 << 10;
/// Weight of an operation, in addition to that of its elements.
const OPERATION_WEIGHT: u64 = 3;
/// Number of requests in flight.
const WINDOW: usize = 4;

/// A command for the cluster.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Operation {
    pub(crate) database: u64,
    pub(crate) words: Vec<Bytes>,
    /// About the number of elements that the command writes.
    pub(crate) weight: u64,
    /// Whether a failure is expected, and only causes a warning.
    pub(crate) may_fail: bool,
    /// Why the command may have had another effect in the source.
    pub(crate) doubt: Option<Doubt>,
}

impl Operation {
    pub(crate) fn new(database: u64, words: Vec<Bytes>) -> Operation {
        Operation { database, weight: words.len() as u64 / 2, words, may_fail: false, doubt: None }
    }

    /// Whether the operation creates, changes or drops a search index or an alias.
    pub(crate) fn is_on_index(&self) -> bool {
        self.words.first().and_then(|name| registry::find(name)).is_some_and(|spec| spec.has(USES_INDEXES))
    }

    /// Whether the operation changes functions or cached scripts, which all databases share.
    fn is_on_scripts(&self) -> bool {
        let is = |name: &[u8]| self.words.first().is_some_and(|own| own.eq_ignore_ascii_case(name));
        is(b"function") || is(b"script")
    }
}

/// A callback that receives a record's operations in order.
pub(crate) type Emit<'a, 'e> = &'a mut (dyn FnMut(Operation) -> Result<(), Failure> + 'e);

/// How to handle a failed operation. Exceeding a limit always stops the import, because the
/// operation succeeded on the source and raising the limit fixes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum OnFailure {
    #[default]
    Stop,
    /// Skip the operation, as Redis does when loading an append-only file.
    Skip,
    /// Stop, but say that `--accept-loss indexes` would skip the operation.
    OfferLoss,
}

/// An operation that failed and was skipped.
pub(crate) struct Skipped {
    /// Number of its [`Section`](super::check::Section).
    pub(crate) section: u64,
    /// The location, command name and error, formatted for a warning.
    pub(crate) text: String,
}

/// The reason why the cluster hasn't executed a request.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Cause {
    /// An operation has failed.
    Command,
    /// An operation has exceeded a limit.
    Limit,
    /// A server has refused the request as a whole, usually because of its size.
    Request,
}

pub(crate) struct Writer<'c> {
    pub(crate) cluster: &'c mut ImportClient,
    /// Applies to the operations that are pushed from now on.
    pub(crate) on_failure: OnFailure,
    /// Skipped operations, for the caller to drain and report.
    pub(crate) skipped: Vec<Skipped>,
    /// Whether to skip an operation on an index that fails. The check of a file has reported these.
    pub(crate) skips_indexes: bool,
    epoch: u64,
    is_confined: bool,
    /// Number of operations that the cluster has acknowledged.
    acknowledged: u64,
    /// Full requests without a reply. The first `sent` of them are on the current connection.
    queue: VecDeque<Request>,
    sent: usize,
    filling: Request,
    /// The place after the last operation.
    position: Position,
    /// Number of upcoming operations to drop because a previous run already applied them.
    repeated: u64,
}

#[derive(Default)]
struct Request {
    /// The words of all operations, encoded.
    bytes: BytesMut,
    marks: Vec<Mark>,
    weight: u64,
}

/// An operation in a request.
struct Mark {
    bytes: usize,
    words: usize,
    /// The section and the offset of its record.
    section: u64,
    offset: u64,
    on_failure: OnFailure,
    after: Position,
}

impl<'c> Writer<'c> {
    /// Starts or resumes an import, aborting any open one first if `restarts` is set. The caller
    /// must continue with the record at [`Writer::position`].
    pub(crate) fn begin(
        cluster: &'c mut ImportClient,
        id: ImportId,
        source: &str,
        restarts: bool,
    ) -> Result<Writer<'c>, Failure> {
        let status = cluster.begin(&id.to_string(), source, restarts)?;
        let position = Position::parse(&status.position).ok_or_else(|| is_another(&status))?;
        Ok(Writer {
            cluster,
            on_failure: OnFailure::Stop,
            skipped: Vec::new(),
            skips_indexes: true,
            epoch: status.epoch,
            is_confined: !status.databases.is_empty(),
            acknowledged: status.operations,
            queue: VecDeque::new(),
            sent: 0,
            filling: Request::default(),
            position,
            repeated: position.done,
        })
    }

    pub(crate) fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Whether the import has only some databases, and therefore can't change functions.
    pub(crate) fn is_confined(&self) -> bool {
        self.is_confined
    }

    pub(crate) fn position(&self) -> Position {
        self.position
    }

    /// Adds the next operation of the current record, unless it belongs to another shard.
    pub(crate) fn push(&mut self, operation: Operation) -> Result<(), Failure> {
        if self.is_confined && operation.is_on_scripts() {
            // The libraries of a file or a snapshot have been added before its keys.
            if self.position.section == Position::STREAM {
                self.flush()?;
                libraries::add(self.cluster, &libraries::loaded_by(&operation.words)?)?;
            }
            return Ok(());
        }
        let own = if self.cluster.is_unsharded() {
            Some(operation)
        } else {
            slots::part_for(&self.cluster.shard, operation)
        };
        let Some(operation) = own else { return Ok(()) };
        if self.repeated > 0 {
            self.repeated -= 1;
            return Ok(());
        }
        // A full request is held until now so that `end_record` can still update its position.
        if self.filling.bytes.len() >= REQUEST_BYTES || self.filling.weight >= REQUEST_WEIGHT {
            self.send_until(WINDOW)?;
        }
        self.position.done += 1;
        let on_failure = match operation.is_on_index() {
            _ if operation.may_fail => OnFailure::Skip,
            true if self.skips_indexes => OnFailure::Skip,
            true => OnFailure::OfferLoss,
            false => self.on_failure,
        };
        self.filling.add(operation, self.position, on_failure);
        Ok(())
    }

    /// Notes that the current record has no more operations, and that the next one is at `next`.
    pub(crate) fn end_record(&mut self, next: Position) {
        self.position = next;
        match self.filling.marks.last_mut() {
            Some(last) => last.after = next,
            None => self.filling.add(Operation::new(0, Vec::new()), next, OnFailure::Stop),
        }
    }

    /// Waits until the cluster has all operations.
    pub(crate) fn flush(&mut self) -> Result<(), Failure> {
        self.send_until(0)
    }

    /// Sends the current request, then waits until at most `len` requests are in flight.
    fn send_until(&mut self, len: usize) -> Result<(), Failure> {
        if !self.filling.marks.is_empty() {
            self.queue.push_back(mem::take(&mut self.filling));
        }
        while let Some(reply) = self.exchange(len)? {
            let request = self.queue.pop_front().expect("the queue isn't empty");
            let Reply::Error(error) = reply else {
                self.acknowledged += request.marks.len() as u64;
                self.sent -= 1;
                continue;
            };
            self.on_error(request, &error)?;
            self.cluster.disconnect();
            self.sent = 0;
        }
        Ok(())
    }

    /// Sends any unsent requests. If more than `len` are in flight, waits for the oldest one's
    /// reply.
    fn exchange(&mut self, len: usize) -> Result<Option<Reply>, Failure> {
        self.cluster.retry(|mut attempt| {
            if attempt.is_new {
                self.sent = 0;
            }
            while let Some(request) = self.queue.get(self.sent) {
                let earlier = self.queue.iter().take(self.sent).map(|request| request.marks.len() as u64);
                attempt.send(&request.encode(self.epoch, self.acknowledged + earlier.sum::<u64>()))?;
                self.sent += 1;
            }
            (self.queue.len() > len).then(|| attempt.receive()).transpose()
        })
    }

    /// Puts a request that wasn't executed back into the queue, in a form that may succeed.
    fn on_error(&mut self, mut request: Request, error: &str) -> Result<(), Failure> {
        let (_, rest) = error.split_once(' ').unwrap_or_default();
        let numbered = rest.split_once(' ').and_then(|(at, reason)| Some((at.parse().ok()?, reason)));
        let (cause, (at, reason)) = match (ErrorCode::of(error), numbered) {
            (Some(ErrorCode::Failed), Some(numbered)) => (Cause::Command, numbered),
            (Some(ErrorCode::Exceeded), Some(numbered)) => (Cause::Limit, numbered),
            (Some(ErrorCode::OverLimit | ErrorCode::Err | ErrorCode::Protocol), _) => {
                (Cause::Request, (request.marks.len() / 2, error))
            }
            _ => return Err(refusal(error)),
        };
        let Mark { section, on_failure, after, .. } = request.marks[0];
        let rest = if (1..request.marks.len()).contains(&at) {
            // Send the preceding operations separately. With a fresh step budget, this one may
            // succeed.
            request.split_off(at)
        } else if cause == Cause::Command && on_failure == OnFailure::Skip {
            self.skipped.push(Skipped { section, text: request.describe(reason) });
            // Substitute a no-op so that later operations keep their numbers.
            let rest = mem::take(&mut request).split_off(1);
            request.add(Operation::new(0, Vec::new()), after, OnFailure::Stop);
            rest
        } else if cause == Cause::Command && on_failure == OnFailure::OfferLoss {
            return Err(Failure::new(format_args!(
                "{}. To go on without it, run the command again with --accept-loss indexes",
                request.describe(reason)
            )));
        } else {
            return Err(Failure::new(format_args!(
                "{}. {}",
                request.describe(reason),
                advice(cause, reason)
            )));
        };
        if !rest.marks.is_empty() {
            self.queue.push_front(rest);
        }
        self.queue.push_front(request);
        Ok(())
    }
}

impl Request {
    fn add(
        &mut self,
        Operation { database, words, weight, .. }: Operation,
        after: Position,
        on_failure: OnFailure,
    ) {
        let start = self.bytes.len();
        let count = words.len();
        put_words(&mut self.bytes, [database, count as u64].map(|number| number.to_string().into()));
        put_words(&mut self.bytes, words);
        self.marks.push(Mark {
            bytes: self.bytes.len() - start,
            words: count + 2,
            section: after.section,
            offset: after.offset,
            on_failure,
            after,
        });
        self.weight += weight + OPERATION_WEIGHT;
    }

    fn split_off(&mut self, at: usize) -> Request {
        let marks = self.marks.split_off(at);
        Request {
            bytes: self.bytes.split_off(self.marks.iter().map(|mark| mark.bytes).sum()),
            marks,
            weight: 0,
        }
    }

    fn encode(&self, epoch: u64, from: u64) -> BytesMut {
        let after = self.marks.last().expect("a request has an operation").after;
        let numbers = [epoch, from, after.replication_offset().unwrap_or(0)].map(|number| number.to_string());
        let head = [&["IMPORT".into(), "APPLY".into()], &numbers[..], &[after.to_string()]].concat();
        let words = head.len() + self.marks.iter().map(|mark| mark.words).sum::<usize>();
        let mut out = BytesMut::from(format!("*{words}\r\n").as_str());
        put_words(&mut out, head.into_iter().map(Bytes::from));
        out.extend_from_slice(&self.bytes);
        out
    }

    /// Describes the failure of the first operation.
    fn describe(&self, reason: &str) -> String {
        let mut bytes = self.bytes.clone();
        let mut parser = pontoon_resp::ReplyParser::default();
        let word =
            |_| if let Ok(Some(Reply::Bytes(word))) = parser.parse(&mut bytes) { word } else { Bytes::new() };
        let words: Vec<_> = (0..self.marks[0].words.min(5)).map(word).collect();
        format!(
            "offset {}, database {}: {}: {}",
            self.marks[0].offset,
            String::from_utf8_lossy(&words[0]),
            shown(&words[2..]),
            reason.trim_end_matches('.')
        )
    }
}

fn advice(cause: Cause, reason: &str) -> &'static str {
    match cause {
        Cause::Command if ErrorCode::BusyKey.begins(reason) => {
            "Two files contain this key: pass one file per shard, and use --restart"
        }
        Cause::Command => {
            "Nothing after it was written: use --restart, perhaps with --skip, or run `pontoon import --abort`"
        }
        Cause::Limit | Cause::Request => {
            "Raise that limit with `pontoon config`, and run the same command again"
        }
    }
}

fn put_words(out: &mut BytesMut, words: impl IntoIterator<Item = Bytes>) {
    words.into_iter().for_each(|word| pontoon_resp::encode(&Reply::Bytes(word), Protocol::Resp2, out));
}

/// Formats a command's name and key for a message, omitting any values.
pub(crate) fn shown(words: &[Bytes]) -> String {
    let Some((name, args)) = words.split_first() else { return String::new() };
    let is_container = registry::find(name).is_some_and(|spec| !spec.subcommands().is_empty());
    let args = args.iter().take(if is_container { 2 } else { 1 }).map(|arg| quoted(arg));
    [quoted(&name.to_ascii_uppercase()).replace('"', "")]
        .into_iter()
        .chain(args)
        .collect::<Vec<_>>()
        .join(" ")
}
