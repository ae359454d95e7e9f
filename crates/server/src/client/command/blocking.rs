//! Waits for data on behalf of clients, for commands such as `BLPOP`. [`pontoon_kv::blocking`]
//! explains why these commands don't wait in the log.
//!
//! An attempt that takes data is never interrupted, because the data would be lost. It has no
//! deadline ([`Request::Take`]), and a timeout or an [`Unblock`] ends the wait only between
//! attempts.

use std::time::Duration;

use bytes::Bytes;
use pontoon_connection::notify::BlockedClient;
use pontoon_kv::{
    Command, CommandError, Reply,
    blocking::{BlockingCall, Source, found_nothing},
};
use pontoon_replica::{Answer, NotExecuted, Request, Unknown};
use pontoon_wire::resp::Value;
use tokio::{
    sync::oneshot,
    time::{Instant, sleep, sleep_until},
};

use crate::{
    client::reply,
    core::{ClientHandle, CoreHandle},
};

/// Pause between attempts to get data while the cluster can't execute them.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// How a client's wait ends without data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Unblock {
    /// The client gets the same reply as after a timeout.
    TimedOut,
    /// The client gets the error of `CLIENT UNBLOCK`.
    Error,
    Disconnect(Disconnect),
}

/// Outcome of an attempt to get data.
enum Attempt {
    Reply(Value),
    NoData,
    /// The cluster didn't execute the attempt.
    Failed,
}

/// Reason for closing the connection of a client that waits for data, such as a stopping server.
/// An error reply would make some job runners exit, and an empty reply would look like a timeout.
/// When the connection closes, clients reconnect and send the command again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Disconnect(pub(crate) &'static str);

/// Executes a blocking command: waits until there's data, until the command's timeout has passed,
/// or until `unblocked` gets a message.
pub(crate) async fn wait_for_data(
    call: BlockingCall,
    unblocked: oneshot::Receiver<Unblock>,
    core: CoreHandle,
) -> Result<Value, Disconnect> {
    match (Wait { connection: InternalClient::new(&core), unblocked }).run(call, &core).await {
        Ok(reply) => Ok(reply),
        Err(Unblock::TimedOut) => Ok(Value::NullArray),
        Err(Unblock::Error) => Ok(reply::error("UNBLOCKED client unblocked via CLIENT UNBLOCK")),
        Err(Unblock::Disconnect(disconnect)) => Err(disconnect),
    }
}

async fn until(end: Option<Instant>) {
    match end {
        Some(end) => sleep_until(end).await,
        None => std::future::pending().await,
    }
}

/// A blocking command in progress.
struct Wait {
    connection: InternalClient,
    unblocked: oneshot::Receiver<Unblock>,
}

impl Wait {
    async fn run(&mut self, mut call: BlockingCall, core: &CoreHandle) -> Result<Value, Unblock> {
        let end = call.timeout_ms.and_then(|ms| Instant::now().checked_add(Duration::from_millis(ms)));
        let mut is_first = true;
        if let Some(read) = call.last_ids.take() {
            let read_keys = read.args().len();
            match self.execute(read).await? {
                Some(error @ Reply::Error(_)) => return Ok(reply::executed(error)),
                Some(ids) => {
                    // The first attempt must check the types of all keys, unless this read has
                    // already done so.
                    is_first = read_keys < call.sources.iter().map(|source| source.store_keys.len()).sum();
                    call.set_last_ids(&ids);
                }
                None => {
                    return Err(Unblock::Disconnect(Disconnect("the ids of the last entries are unknown")));
                }
            }
        }
        // From now on, `INFO` counts the client as blocked, so other programs can expect that the
        // client gets new data. Before this point, an `XREAD` with the id `$` could still miss new
        // entries.
        let blocked = core.blocked_clients().enter(&call.sources);
        loop {
            let attempt = self.look(&call.sources, &blocked, is_first, end).await?;
            is_first = false;
            let has_failed = match attempt {
                Attempt::Reply(reply) => return Ok(reply),
                Attempt::NoData => false,
                Attempt::Failed => true,
            };
            tokio::select! {
                biased;
                how = &mut self.unblocked => return Err(how.unwrap_or(Unblock::TimedOut)),
                () = until(end) => return Err(Unblock::TimedOut),
                () = sleep(RETRY_PAUSE), if has_failed => {}
                () = blocked.turn(), if !has_failed => {}
            }
        }
    }

    /// Takes or reads data from the first source that has any. If `is_first` is true, a key of the
    /// wrong type makes the command fail. In later attempts, `BLPOP` and the like skip such a key.
    async fn look(
        &mut self,
        sources: &[Source],
        client: &BlockedClient,
        is_first: bool,
        end: Option<Instant>,
    ) -> Result<Attempt, Unblock> {
        let counts = sources.iter().filter_map(|source| source.available.clone()).collect::<Vec<_>>();
        let counts = match counts.is_empty() {
            true => Vec::new(),
            false => {
                let read = self.execute(Command::batch(counts));
                // Without a majority, this read may take longer than the client wants to wait.
                let counts = tokio::select! {
                    counts = read => counts?,
                    () = until(end), if !is_first => return Ok(Attempt::NoData),
                };
                match counts {
                    Some(Reply::Array(counts)) => counts,
                    Some(error) => return Ok(Attempt::Reply(reply::executed(error))),
                    None => return Ok(Attempt::Failed),
                }
            }
        };
        let mut counts = counts.into_iter();
        for source in sources {
            if source.available.is_some() {
                match counts.next() {
                    Some(Reply::Integer(elements @ 1..)) => client.share(source, elements as usize),
                    Some(error @ Reply::Error(_)) if is_first => {
                        return Ok(Attempt::Reply(reply::executed(error)));
                    }
                    _ => continue,
                }
            }
            match self.execute(source.attempt.clone()).await? {
                None => return Ok(Attempt::Failed),
                Some(reply) if found_nothing(&reply) => {}
                // `XREAD` keeps waiting while one of its keys isn't a stream. `XREADGROUP` gets the
                // error.
                Some(Reply::Error(error))
                    if !is_first && source.attempt.is_read() && error == CommandError::WRONG_TYPE => {}
                Some(Reply::Error(error)) if !is_first && source.available.is_none() => {
                    return Ok(Attempt::Reply(self.on_lost_group(error, &source.attempt).await?));
                }
                Some(reply) => return Ok(Attempt::Reply(reply::executed(reply))),
            }
        }
        Ok(Attempt::NoData)
    }

    /// Returns the error for a consumer whose group no longer exists. As in Redis, the text differs
    /// if the whole stream is gone.
    async fn on_lost_group(&mut self, error: CommandError, read: &Command) -> Result<Value, Unblock> {
        let words: Vec<_> = [Bytes::from("exists")].into_iter().chain(read.keys().cloned()).collect();
        let exists = Command::parse(read.database(), &words).expect("a stream's reader has keys");
        let all = Reply::Integer(words.len() as i64 - 1);
        let is_gone = error == CommandError::WRONG_TYPE
            || self.execute(exists).await?.is_some_and(|found| found != all);
        Ok(match is_gone {
            true => reply::error("UNBLOCKED the stream key no longer exists"),
            false => reply::executed(Reply::Error(error)),
        })
    }

    /// Executes a command, unless the client is unblocked first. Only a read can be interrupted.
    async fn execute(&mut self, command: Command) -> Result<Option<Reply>, Unblock> {
        if let Ok(how) = self.unblocked.try_recv() {
            return Err(how);
        }
        let is_read = command.is_read();
        tokio::select! {
            biased;
            how = &mut self.unblocked, if is_read => Err(how.unwrap_or(Unblock::TimedOut)),
            reply = self.connection.execute(command) => reply.map_err(Unblock::Disconnect),
        }
    }
}

/// A connection to the core for the server's own commands. It executes one command at a time.
pub(crate) struct InternalClient {
    handle: ClientHandle,
    next: u32,
    /// Number of the unanswered write, if there is one.
    write: Option<u32>,
}

impl InternalClient {
    pub(crate) fn new(core: &CoreHandle) -> InternalClient {
        InternalClient { handle: core.connect(), next: 0, write: None }
    }

    /// Executes a command. Returns `None` if the cluster didn't execute it. A write waits for its
    /// outcome without a time limit.
    pub(crate) async fn execute(&mut self, command: Command) -> Result<Option<Reply>, Disconnect> {
        let (number, is_read) = (self.next, command.is_read());
        self.next = self.next.wrapping_add(1);
        let request = if is_read { Request::Plain(command) } else { Request::Take(command) };
        if self.handle.submit(vec![(number, request, None)]).is_err() {
            return Ok(None);
        }
        self.write = (!is_read).then_some(number);
        let answer = self.handle.answers.recv().await.and_then(|mut answers| answers.pop());
        self.write = None;
        match answer {
            Some((_, Answer::Reply(reply))) => Ok(Some(reply)),
            Some((_, Answer::NotExecuted(NotExecuted::Stopping) | Answer::Unknown(Unknown::Stopping)))
            | None => Err(Disconnect("the server is stopping")),
            Some((_, Answer::Unknown(_))) if !is_read => {
                Err(Disconnect("the outcome of a command that waits is unknown"))
            }
            Some((_, Answer::NotExecuted(_) | Answer::Unknown(_))) => Ok(None),
            Some((_, Answer::Opened(_) | Answer::Done)) => unreachable!("the request was a command"),
        }
    }
}

impl Drop for InternalClient {
    fn drop(&mut self) {
        self.write.inspect(|number| self.handle.leave(*number));
    }
}
