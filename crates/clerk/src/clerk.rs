//! [`Clerk`], the handle through which an application makes calls.

mod shards;
mod typed;

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use pontoon_resp::{Reply, cluster::ShardId};
use tokio::{
    sync::{mpsc, oneshot},
    time::Instant,
};

use crate::{
    ClerkError, ClerkOptions, OptionsError,
    command::{Command, copies},
    driver,
    machine::{CallId, ClerkRequest},
};

/// Maximum number of commands in the queue to the driver.
const COMMANDS_MAX: usize = 1024;

/// A client for one cluster. Cloning is cheap, and clones share one session per shard and one
/// connection per server.
///
/// Up to [`ClerkOptions::inflight_max`] calls run concurrently. If two calls must execute in order,
/// await the first before you start the second.
///
/// To cancel a call, drop its future, for example with your own timeout. The call may still be
/// executed, but never after a write that you start later in the same shard.
#[derive(Debug, Clone)]
pub struct Clerk {
    commands: mpsc::Sender<driver::Command>,
    /// Reports calls whose futures were dropped, each at most once.
    abandoned: mpsc::UnboundedSender<CallId>,
    next_call: Arc<AtomicU64>,
    deadline: Duration,
    /// Set in a handle from [`Clerk::shards`].
    shard: Option<ShardId>,
}

impl Clerk {
    /// Creates a Clerk. Connections are opened lazily, on the first call.
    ///
    /// # Errors
    ///
    /// Fails if an option is invalid.
    ///
    /// # Panics
    ///
    /// Panics if called outside a Tokio runtime.
    pub fn connect(options: ClerkOptions) -> Result<Clerk, OptionsError> {
        options.check()?;
        let options = options.clamp();
        let (commands, command_queue) = mpsc::channel(COMMANDS_MAX);
        let (abandoned, abandoned_queue) = mpsc::unbounded_channel();
        let deadline = options.deadline;
        tokio::spawn(driver::run(options, command_queue, abandoned_queue));
        Ok(Clerk { commands, abandoned, next_call: Arc::default(), deadline, shard: None })
    }

    /// Executes any data command exactly once and returns its RESP2 reply, which is never a
    /// [`Reply::Error`].
    ///
    /// ```no_run
    /// # use pontoon_clerk::{Clerk, ClerkError, Reply};
    /// # async fn example(clerk: Clerk) -> Result<(), ClerkError> {
    /// clerk.call(&["ZINCRBY", "scores", "5", "ann"]).await?;
    /// if clerk.call(&["SET", "lock", "my token", "NX", "PX", "30000"]).await? == Reply::Ok {
    ///     // The lock is ours.
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// Returns a [`ClerkError`] if the call fails. Blocking commands (`BLPOP`, `XREAD BLOCK`) and
    /// connection or server commands (`MULTI`, `SUBSCRIBE`, `SELECT`, `INFO`) are
    /// [rejected](ClerkError::Rejected). With `cluster-mode strict`, so are commands that apply to
    /// all keys or scripts (`DBSIZE`, `SCAN`, `FLUSHALL`, `SCRIPT`); use [`Clerk::shards`] for
    /// those.
    pub async fn call(&self, words: &[impl AsRef<[u8]>]) -> Result<Reply, ClerkError> {
        self.execute(copies(words)).await
    }

    /// Executes commands in order, atomically and exactly once, and returns one reply per command.
    ///
    /// As with `MULTI` and `EXEC`, a failed command yields a [`Reply::Error`] without stopping the
    /// others, and blocking commands return immediately.
    ///
    /// ```no_run
    /// # async fn example(clerk: pontoon_clerk::Clerk) -> Result<(), pontoon_clerk::ClerkError> {
    /// let replies = clerk.transaction(&[&["DECR", "stock"], &["LPUSH", "orders", "ann"]]).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// Returns a [`ClerkError`] if the call fails. The whole transaction is
    /// [rejected](ClerkError::Rejected) if any command isn't a data command or has the wrong number
    /// of arguments.
    pub async fn transaction<W: AsRef<[u8]>>(&self, commands: &[&[W]]) -> Result<Vec<Reply>, ClerkError> {
        self.transaction_if(&[], commands).await?.ok_or_else(|| unexpected_reply(&Reply::Nil))
    }

    /// Executes a [transaction](Clerk::transaction) only if every key in `unchanged` still has the
    /// given [revision](Clerk::revision). Returns `None`, without executing anything, if a key has
    /// changed.
    ///
    /// ```no_run
    /// # async fn example(clerk: pontoon_clerk::Clerk) -> Result<(), pontoon_clerk::ClerkError> {
    /// // Read the revision before the value.
    /// let revision = clerk.revision("owner").await?;
    /// if clerk.get("owner").await?.is_some_and(|owner| owner == "ann") {
    ///     clerk.transaction_if(&[("owner", revision)], &[&["SET", "owner", "bob"]]).await?;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// Fails in the same cases as [`Clerk::transaction`].
    pub async fn transaction_if<W: AsRef<[u8]>>(
        &self,
        unchanged: &[(W, u64)],
        commands: &[&[W]],
    ) -> Result<Option<Vec<Reply>>, ClerkError> {
        if unchanged.is_empty() && commands.is_empty() {
            return Ok(Some(Vec::new()));
        }
        let mut conditions = Vec::new();
        let mut parts = Vec::new();
        for (key, revision) in unchanged {
            let words = copies(&[b"UNCHANGED", key.as_ref(), revision.to_string().as_bytes()]);
            conditions.push(Command::new(words)?);
        }
        for words in commands {
            parts.push(Command::new(copies(words))?);
        }
        // The server would take it for a condition, which has no reply.
        if parts.first().is_some_and(|first| first.is_one_of("unchanged")) {
            let text = "ERR not executed: use Clerk::transaction_if for conditions instead of UNCHANGED";
            return Err(ClerkError::Rejected(text.to_string()));
        }
        match self.submit_batch(conditions, parts).await? {
            Reply::Nil => Ok(None),
            Reply::Array(replies) if replies.len() == commands.len() => Ok(Some(replies)),
            other => Err(unexpected_reply(&other)),
        }
    }

    /// Waits for all pending calls to finish, then closes the sessions. Later calls on other clones
    /// fail without being executed.
    ///
    /// Dropping the last clone does the same in the background.
    pub async fn close(self) {
        let (done, closed) = oneshot::channel();
        if self.commands.send(driver::Command::Close(done)).await.is_ok() {
            // An error means that the driver has ended already.
            let _ = closed.await;
        }
    }

    async fn execute(&self, words: Vec<Bytes>) -> Result<Reply, ClerkError> {
        let command = Command::new(words)?;
        command.check_supported()?;
        if command.is_one_of("function") {
            let owner = Clerk { shard: Some(ShardId::OWNER), ..self.clone() };
            return owner.submit(command.into_request()).await;
        }
        let is_for_all_shards = self.shard.is_none() && command.concerns_all_shards();
        if !command.runs_script() && !is_for_all_shards {
            return self.submit(command.into_request()).await;
        }
        // A script can fail with any text. If that were `SESSIONEXPIRED`, the machine would run the
        // script again in a new session. In a batch, the script's error is an element of the reply,
        // so it can't be taken for a refusal by the server.
        let is_atomic = command.is_read() || is_for_all_shards;
        match self.submit_batch(Vec::new(), vec![command]).await? {
            Reply::Array(mut replies) if replies.len() == 1 => match replies.remove(0) {
                Reply::Error(error) if is_atomic => Err(ClerkError::Rejected(error.into_owned())),
                Reply::Error(error) => Err(ClerkError::ScriptFailed(error.into_owned())),
                reply => Ok(reply),
            },
            other => Err(unexpected_reply(&other)),
        }
    }

    async fn submit(&self, request: ClerkRequest) -> Result<Reply, ClerkError> {
        let call = CallId(self.next_call.fetch_add(1, Ordering::Relaxed));
        let (caller, outcome) = oneshot::channel();
        let deadline = Instant::now() + self.deadline;
        let command = driver::Command::Call { call, request, shard: self.shard, deadline, caller };
        if self.commands.send(command).await.is_err() {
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

/// A guard for a pending call, which abandons the call if it is dropped early.
struct Waiting<'a> {
    call: CallId,
    outcome: oneshot::Receiver<Result<Reply, ClerkError>>,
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

/// The error for a reply that no Pontoon server gives to this request. The request may have been
/// executed.
fn unexpected_reply(value: &Reply) -> ClerkError {
    let kind = match value {
        Reply::Ok | Reply::Status(_) => "a status",
        Reply::Error(_) => "an error",
        Reply::Integer(_) => "an integer",
        Reply::Bytes(_) => "a string",
        Reply::Nil | Reply::NullArray => "nil",
        Reply::Array(_) => "an array",
        _ => "a reply",
    };
    ClerkError::Unknown { reason: format!("the server replied with {kind} that doesn't match the request") }
}
