//! The requests of a run and their outcomes.

mod expiry;

use bytes::Bytes;
use pontoon_kv::Reply;
use pontoon_resp::cluster::{ShardId, Slot};

use self::expiry::{Clocks, Deadline, expiries};
use crate::linearizability::{self, Action, Operation, Response};

/// Number of a request within a run.
pub type Op = usize;

/// The result of a request, as far as its client knows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    Reply(Reply),
    /// Possibly executed, now or later.
    Unknown,
    /// Never executed. Includes commands that failed with an error, and transactions whose watched
    /// key has changed, because they changed nothing.
    NotExecuted,
}

impl From<Reply> for Outcome {
    fn from(reply: Reply) -> Outcome {
        if reply == Reply::NullArray || is_error(&reply) {
            Outcome::NotExecuted
        } else {
            Outcome::Reply(reply)
        }
    }
}

/// Whether a command failed, or any command in a transaction.
pub(crate) fn is_error(reply: &Reply) -> bool {
    match reply {
        Reply::Error(_) => true,
        Reply::Array(replies) => replies.iter().any(is_error),
        _ => false,
    }
}

/// All requests of a run. Calls and returns are numbered in one sequence, so no two are
/// simultaneous.
#[derive(Debug, Default)]
pub struct History {
    operations: Vec<Operation>,
    requests: Vec<Request>,
    in_flight: usize,
    events: u64,
    clocks: Clocks,
    deadlines: Vec<Deadline>,
}

#[derive(Debug)]
struct Request {
    /// Index of the request's operation, unless the checkers ignore the request.
    operation: Option<usize>,
    /// If this is set, the request does nothing unless the key has this value. The reply tells
    /// whether the key had it.
    condition: Option<Bytes>,
    outcome: Option<Outcome>,
}

impl History {
    pub fn call(&mut self, client: u64, key: Bytes, action: Action) -> Op {
        self.events += 1;
        let outcome = linearizability::Outcome::Unknown;
        self.operations.push(Operation { client, key, call: self.events, action, outcome });
        self.add(Some(self.operations.len() - 1))
    }

    /// Adds a request that the checkers ignore.
    pub fn call_unchecked(&mut self) -> Op {
        self.add(None)
    }

    /// Adds a request that sets the time to live of a key if the key has this value.
    pub(crate) fn call_extension(
        &mut self,
        client: u64,
        key: Bytes,
        value: Bytes,
        after_ms: Option<u64>,
    ) -> Op {
        let op = self.call(client, key, Action::Get);
        self.set_deadline(op, value.clone(), after_ms);
        self.requests[op].condition = Some(value);
        op
    }

    /// Records that a request sets the time to live of a value. `None` means that the value never
    /// expires.
    pub(crate) fn set_deadline(&mut self, op: Op, value: Bytes, after_ms: Option<u64>) {
        let operation = self.requests[op].operation.expect("the checkers see requests with a deadline");
        self.deadlines.push(Deadline { operation, value, after_ms });
    }

    /// Records the pin of the clients' database, whose shard's clock applies to all keys.
    pub(crate) fn set_pin(&mut self, pin: Option<Slot>) {
        self.clocks.pin = pin;
    }

    /// Records a shard's clock after one of its servers has applied an entry.
    pub(crate) fn on_clock(&mut self, shard: ShardId, now_ms: u64) {
        let time = self.clocks.of_shard(shard);
        if time.is_before(now_ms) {
            self.events += 1;
            time.change(self.events, now_ms);
        }
    }

    fn add(&mut self, operation: Option<usize>) -> Op {
        self.in_flight += 1;
        self.requests.push(Request { operation, condition: None, outcome: None });
        self.requests.len() - 1
    }

    /// Ends a request.
    ///
    /// # Panics
    ///
    /// If the reply doesn't fit the request.
    pub fn end(&mut self, op: Op, outcome: Outcome) {
        self.events += 1;
        self.in_flight -= 1;
        let request = &mut self.requests[op];
        if let Some(operation) = request.operation.map(|index| &mut self.operations[index]) {
            let (condition, at) = (request.condition.take(), self.events);
            operation.outcome = match &outcome {
                Outcome::Unknown => linearizability::Outcome::Unknown,
                Outcome::NotExecuted => linearizability::Outcome::NotExecuted,
                Outcome::Reply(reply) => {
                    let response = match condition {
                        Some(value) if *reply == Reply::Integer(1) => Response::Value(Some(value)),
                        Some(value) => {
                            operation.action = Action::DeleteIf(value);
                            Response::Removed(false)
                        }
                        None => response(&operation.action, reply),
                    };
                    linearizability::Outcome::Returned { at, response }
                }
            };
        }
        request.outcome = Some(outcome);
    }

    pub fn outcome(&self, op: Op) -> Option<&Outcome> {
        self.requests[op].outcome.as_ref()
    }

    pub fn in_flight(&self) -> usize {
        self.in_flight
    }

    pub fn ended(&self) -> usize {
        self.requests.len() - self.in_flight
    }

    /// Returns the operations that the checkers see: requests, and expiries of values.
    pub fn operations(&self) -> Vec<Operation> {
        let expiries = expiries(&self.operations, &self.deadlines, &self.clocks);
        self.operations.iter().cloned().chain(expiries).collect()
    }
}

fn response(action: &Action, reply: &Reply) -> Response {
    match (action, reply) {
        // In a transaction, an append's response is the last reply. For other actions, it's the
        // first.
        (Action::Append(_), Reply::Array(replies)) if !replies.is_empty() => {
            response(action, &replies[replies.len() - 1])
        }
        (_, Reply::Array(replies)) if !replies.is_empty() => response(action, &replies[0]),
        (Action::Get, Reply::Nil) => Response::Value(None),
        (Action::Get, Reply::Bytes(value)) => Response::Value(Some(value.clone())),
        (Action::Put(_), Reply::Ok) => Response::Done,
        (Action::Append(_), Reply::Integer(length)) => Response::Length(*length as u64),
        (Action::Delete | Action::DeleteIf(_), Reply::Integer(removed)) => Response::Removed(*removed == 1),
        (Action::PutNew(_), reply) if matches!(reply, Reply::Ok | Reply::Nil) => {
            Response::Added(*reply == Reply::Ok)
        }
        (Action::PutNew(_), Reply::Integer(added)) => Response::Added(*added == 1),
        (action, reply) => panic!("the reply to {action:?} is {reply:?}"),
    }
}
