//! [`Clerk`], the handle with which a program makes calls.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use pontoon_resp::Value;
use tokio::{
    sync::{mpsc, oneshot},
    time::Instant,
};

use crate::{
    ClerkError, ClerkOptions, Operation, OperationReply, OptionsError,
    driver::{self, Command},
    machine::{CallId, Request},
    operation::{self, unexpected_reply},
};

/// Maximum number of commands in the queue to the driver.
const COMMANDS_MAX: usize = 1024;

/// Maximum length of a string in the Redis protocol. Servers close a connection that exceeds it.
const WORD_BYTES_MAX: usize = 512 << 20;

/// A client of one cluster. This is a cheap handle: its clones share one session, and one
/// connection to each server.
///
/// Calls run concurrently, up to [`ClerkOptions::inflight_max`]. Two calls are executed in order
/// only if you await the first one before you start the second.
///
/// To abandon a call, drop its future, for example with a timeout of your own. The call may still
/// be executed, but never after a write that you start later.
#[derive(Debug, Clone)]
pub struct Clerk {
    commands: mpsc::Sender<Command>,
    /// Reports calls whose futures were dropped, each at most once.
    abandoned: mpsc::UnboundedSender<CallId>,
    next_call: Arc<AtomicU64>,
    deadline: Duration,
}

impl Clerk {
    /// Creates a Clerk. It connects to a server at the first call.
    ///
    /// # Errors
    ///
    /// An option is invalid.
    ///
    /// # Panics
    ///
    /// Outside of a tokio runtime.
    pub fn connect(options: ClerkOptions) -> Result<Clerk, OptionsError> {
        options.check()?;
        let options = options.clamp();
        let (commands, command_queue) = mpsc::channel(COMMANDS_MAX);
        let (abandoned, abandoned_queue) = mpsc::unbounded_channel();
        let deadline = options.deadline;
        tokio::spawn(driver::run(options, command_queue, abandoned_queue));
        Ok(Clerk { commands, abandoned, next_call: Arc::default(), deadline })
    }

    pub async fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Result<(), ClerkError> {
        let put = Operation::Put { key: key.into(), value: value.into() };
        match self.operate(put).await? {
            OperationReply::Put => Ok(()),
            other => unreachable!("the reply to a put is {other:?}"),
        }
    }

    /// Appends to the key's value and returns the new length in bytes. A missing key counts as
    /// empty.
    pub async fn append(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Result<u64, ClerkError> {
        let append = Operation::Append { key: key.into(), value: value.into() };
        match self.operate(append).await? {
            OperationReply::Appended(length) => Ok(length),
            other => unreachable!("the reply to an append is {other:?}"),
        }
    }

    /// Reads the key's value, as of some moment during the call. `None`: there is no such key.
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<Bytes>, ClerkError> {
        match self.operate(Operation::Get { key: key.into() }).await? {
            OperationReply::Value(value) => Ok(value),
            other => unreachable!("the reply to a get is {other:?}"),
        }
    }

    /// Deletes the key and returns whether it existed.
    pub async fn delete(&self, key: impl Into<Bytes>) -> Result<bool, ClerkError> {
        match self.operate(Operation::Delete { key: key.into() }).await? {
            OperationReply::Deleted(deleted) => Ok(deleted),
            other => unreachable!("the reply to a delete is {other:?}"),
        }
    }

    /// Executes operations in order, as one atomic step, and returns a reply for each. An operation
    /// sees the effects of those before it. If one is rejected, the others are still executed.
    pub async fn batch(&self, operations: Vec<Operation>) -> Result<Vec<OperationReply>, ClerkError> {
        if operations.is_empty() {
            return Ok(Vec::new());
        }
        let value = self.call(operation::batch_request(&operations)).await?;
        operation::batch_replies(&operations, value)
    }

    /// Waits for all calls to end, then ends the session. Later calls on other clones are not
    /// executed.
    ///
    /// If you drop all clones instead, the same happens in the background.
    pub async fn close(self) {
        let (done, closed) = oneshot::channel();
        if self.commands.send(Command::Close(done)).await.is_ok() {
            // An error means that the driver has ended already.
            let _ = closed.await;
        }
    }

    async fn operate(&self, operation: Operation) -> Result<OperationReply, ClerkError> {
        let value = self.call(operation.request()).await?;
        match operation.reply(value)? {
            // The machine reports a rejected call as an error, so this reply fits no request.
            OperationReply::Rejected(error) => Err(unexpected_reply(&Value::Error(error.into()))),
            reply => Ok(reply),
        }
    }

    async fn call(&self, request: Request) -> Result<Value, ClerkError> {
        let (Request::Read(words) | Request::Write(words)) = &request;
        if let Some(long) = words.iter().find(|word| word.len() > WORD_BYTES_MAX) {
            let text = format!("ERR {} bytes are more than any server accepts as a key or value", long.len());
            return Err(ClerkError::Rejected(text));
        }
        let call = CallId(self.next_call.fetch_add(1, Ordering::Relaxed));
        let (caller, outcome) = oneshot::channel();
        let deadline = Instant::now() + self.deadline;
        if self.commands.send(Command::Call { call, request, deadline, caller }).await.is_err() {
            return Err(ClerkError::NotExecuted { reason: "the clerk is closed".to_string() });
        }
        let mut waiting = Waiting { call, outcome, has_ended: false, abandoned: &self.abandoned };
        let outcome = (&mut waiting.outcome).await;
        waiting.has_ended = true;
        match outcome {
            Ok(outcome) => outcome,
            // The driver outlives all calls, unless its runtime is shut down.
            Err(_) => Err(ClerkError::Unknown { reason: "the clerk's runtime was shut down".to_string() }),
        }
    }
}

/// A caller that waits for the outcome of a call. Dropping it earlier abandons the call.
struct Waiting<'a> {
    call: CallId,
    outcome: oneshot::Receiver<Result<Value, ClerkError>>,
    has_ended: bool,
    abandoned: &'a mpsc::UnboundedSender<CallId>,
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        if !self.has_ended {
            // Closes the channel before it sends the message. So if the driver takes the call only
            // later, it sees that the caller is gone.
            self.outcome.close();
            // An error means that the driver has ended, and the call with it.
            let _ = self.abandoned.send(self.call);
        }
    }
}
