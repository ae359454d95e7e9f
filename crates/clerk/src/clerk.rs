//! [`Clerk`], the handle with which a program makes calls.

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

/// A client of one cluster. This is a cheap handle: its clones share one session in each shard,
/// and one connection to each server.
///
/// Calls run concurrently, up to [`ClerkOptions::inflight_max`]. Two calls are executed in order
/// only if you await the first one before you start the second.
///
/// To abandon a call, drop its future, for example with a timeout of your own. The call may still
/// be executed, but never after a write that you start later in the same shard.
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
        Ok(Clerk { commands, abandoned, next_call: Arc::default(), deadline, shard: None })
    }

    /// Executes any command on data exactly once, and returns its reply in the types of RESP2. The
    /// reply is never a [`Reply::Error`].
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
    /// Any [`ClerkError`]. Commands that wait (`BLPOP`, `XREAD BLOCK`), and commands
    /// about a connection or a server (`MULTI`, `SUBSCRIBE`, `SELECT`, `INFO`) are
    /// [rejected](ClerkError::Rejected). With `cluster-mode strict`, so are commands on all keys or
    /// scripts (`DBSIZE`, `SCAN`, `FLUSHALL`, `SCRIPT`): see [`Clerk::shards`].
    pub async fn call(&self, words: &[impl AsRef<[u8]>]) -> Result<Reply, ClerkError> {
        self.execute(copies(words)).await
    }

    /// Executes commands in order, as one atomic step and exactly once. Returns a reply for each.
    ///
    /// As with `MULTI` and `EXEC`, a command that fails has a [`Reply::Error`] as its reply, and
    /// the others are still executed. A blocking command doesn't wait.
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
    /// Any [`ClerkError`]. If a command isn't about data, or has a wrong number of
    /// arguments, the whole transaction is [rejected](ClerkError::Rejected).
    pub async fn transaction<W: AsRef<[u8]>>(&self, commands: &[&[W]]) -> Result<Vec<Reply>, ClerkError> {
        self.transaction_if(&[], commands).await?.ok_or_else(|| unexpected_reply(&Reply::Nil))
    }

    /// Executes a [transaction](Clerk::transaction) only if each key of `unchanged` still has the
    /// given [revision](Clerk::revision). `None`: a key has changed, and nothing was executed.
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
    /// Fails like [`Clerk::transaction`].
    pub async fn transaction_if<W: AsRef<[u8]>>(
        &self,
        unchanged: &[(W, u64)],
        commands: &[&[W]],
    ) -> Result<Option<Vec<Reply>>, ClerkError> {
        if unchanged.is_empty() && commands.is_empty() {
            return Ok(Some(Vec::new()));
        }
        let (mut conditions, mut parts) = (Vec::new(), Vec::new());
        for (key, revision) in unchanged {
            let words = copies(&[b"UNCHANGED", key.as_ref(), revision.to_string().as_bytes()]);
            conditions.push(Command::new(words)?);
        }
        for words in commands {
            parts.push(Command::new(copies(words))?);
        }
        // The server would take it for a condition, which has no reply.
        if parts.first().is_some_and(|first| first.is_one_of("unchanged")) {
            let text = "ERR not executed: give conditions to Clerk::transaction_if, instead of UNCHANGED";
            return Err(ClerkError::Rejected(text.to_string()));
        }
        match self.submit_batch(conditions, parts).await? {
            Reply::Nil => Ok(None),
            Reply::Array(replies) if replies.len() == commands.len() => Ok(Some(replies)),
            other => Err(unexpected_reply(&other)),
        }
    }

    /// Waits for all calls to end, then ends the sessions. Later calls on other clones are not
    /// executed.
    ///
    /// If you drop all clones instead, the same happens in the background.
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

/// A caller that waits for the outcome of a call. Dropping it earlier abandons the call.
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
    ClerkError::Unknown { reason: format!("the server replied with {kind} that does not fit the request") }
}
