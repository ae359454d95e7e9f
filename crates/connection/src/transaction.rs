//! Transactions: `MULTI`, `EXEC`, `DISCARD`, `WATCH` and `UNWATCH`.
//!
//! Commands are queued in the connection until `EXEC` submits them as a single `BATCH`, preceded by
//! an `UNCHANGED` condition for each watched key. The state machine checks the keys and executes
//! the commands in one atomic step. Connection commands are left out of the batch, and the server
//! answers them afterward.

mod scanner;

use std::{collections::BTreeMap, mem};

use bytes::Bytes;
use pontoon_kv::{
    Command, Database, LimitExceeded, Limits,
    acl::{Denied, User},
    registry::INTERNAL,
};
use pontoon_replica::Request;
use pontoon_resp::Reply;

pub use self::scanner::Scanner;
use crate::{Action, Progress, Task, copies, reply};

const COMMAND_OVERHEAD_BYTES: u64 = 128;
const ARGUMENT_OVERHEAD_BYTES: u64 = 64;

/// A connection's queued commands and watched keys.
#[derive(Debug, Default)]
pub struct Transaction {
    /// The commands queued since `MULTI`, or `None` outside a transaction.
    pub queue: Option<Queue>,
    /// Revision of each watched key.
    watched: BTreeMap<(Database, Bytes), i64>,
    watched_bytes: u64,
    /// Keys that were watched since [`Transaction::take_new_watches`]. `None`: all are new.
    new_watches: Option<Vec<(Database, Bytes, i64)>>,
}

/// The commands between `MULTI` and `EXEC`.
#[derive(Debug)]
pub struct Queue {
    commands: Vec<Command>,
    of_server: Vec<ServerCommand>,
    /// Number of the client's commands.
    len: usize,
    /// The database that the next queued command will use.
    pub database: Database,
    bytes: u64,
    /// Whether a command was refused. If so, `EXEC` returns an error and executes nothing.
    pub is_broken: bool,
}

/// A queued command that the server answers itself.
#[derive(Debug)]
struct ServerCommand {
    /// The position among the replies.
    place: usize,
    words: Vec<Bytes>,
    /// Whether the batch has a read for this command, in its place.
    has_read: bool,
}

impl Transaction {
    /// Returns the memory used by queued commands and watched keys, in bytes.
    pub fn bytes(&self) -> u64 {
        self.queue.as_ref().map_or(0, |queue| queue.bytes) + self.watched_bytes
    }

    /// Returns the number of queued commands and their size in bytes, or `None` outside a
    /// transaction.
    pub fn queued(&self) -> Option<(usize, u64)> {
        self.queue.as_ref().map(|queue| (queue.len, queue.bytes))
    }

    /// Returns a scanner for the connection's next requests. `database` is the selected one.
    pub fn scanner(&self, database: Database) -> Scanner {
        match &self.queue {
            Some(queue) => Scanner::new(queue.database, Some(&queue.commands)),
            None => Scanner::new(database, None),
        }
    }

    /// Number of watched keys.
    pub fn watched_keys(&self) -> usize {
        self.watched.len()
    }

    /// Called when a command is refused. If a transaction has begun, its `EXEC` will return an
    /// error and execute nothing.
    pub fn refuse_command(&mut self) {
        if let Some(queue) = &mut self.queue {
            // `EXEC` won't execute the queued commands, so free their memory.
            *queue = Queue { is_broken: true, ..Queue::new(queue.database) };
        }
    }

    /// Handles `MULTI`, and returns its reply.
    pub fn begin(&mut self, database: Database) -> Reply {
        if self.queue.is_some() {
            return reply::error("ERR MULTI calls can not be nested");
        }
        self.queue = Some(Queue::new(database));
        Reply::Ok
    }

    /// Handles `EXEC`. Unless a watched key has changed, `answer` is called for each queued command
    /// that isn't part of the batch, such as `SELECT`, with the reply to that command's read, if
    /// any.
    ///
    /// # Errors
    ///
    /// Fails if the user has lost a required permission since the command was queued.
    pub fn exec<S: 'static>(
        &mut self,
        user: &User,
        answer: fn(&mut S, &[Bytes], Option<Reply>) -> Reply,
    ) -> Result<Action<S>, Denied> {
        let Some(Queue { commands, mut of_server, is_broken, .. }) = self.queue.take() else {
            return Ok(Action::Reply(reply::error("ERR EXEC without MULTI")));
        };
        let watched = mem::take(self).watched;
        if is_broken {
            return Ok(Action::Reply(reply::error(
                "EXECABORT Transaction discarded because of previous errors.",
            )));
        }
        let conditions = watched
            .into_iter()
            .map(|((database, key), revision)| Command::unchanged(database, key, revision));
        let commands = commands
            .into_iter()
            .map(|command| if command.spec().has(INTERNAL) { Ok(command) } else { user.permit(command) });
        let commands: Vec<Command> = conditions.map(Ok).chain(commands).collect::<Result<_, _>>()?;
        if of_server.is_empty() && !commands.is_empty() {
            return Ok(Action::Request(Request::Plain(Command::batch(commands))));
        }
        let bytes = of_server.iter().flat_map(|own| &own.words).map(Bytes::len).sum();
        let mut finish = move |state: &mut S, reply| {
            let Reply::Array(executed) = reply else { return vec![reply] };
            let mut executed = executed.into_iter();
            let mut replies = Vec::new();
            for ServerCommand { place, words, has_read } in mem::take(&mut of_server) {
                replies.extend(executed.by_ref().take(place - replies.len()));
                replies.push(answer(state, &words, if has_read { executed.next() } else { None }));
            }
            replies.extend(executed);
            vec![Reply::Array(replies)]
        };
        let task = match commands.is_empty() {
            true => Task::new(move |state, _| Progress::Replies(finish(state, Reply::Array(Vec::new())))),
            false => Task::after_reply(Command::batch(commands), finish),
        };
        Ok(Action::Task(task.with_bytes(bytes)))
    }

    /// Handles `DISCARD`, and returns its reply.
    pub fn discard(&mut self) -> Reply {
        if self.queue.is_none() {
            return reply::error("ERR DISCARD without MULTI");
        }
        *self = Transaction::default();
        Reply::Ok
    }

    /// Handles `WATCH`. `find` returns this transaction from the connection's state.
    pub fn watch<S: 'static>(
        &self,
        database: Database,
        keys: &[Bytes],
        find: fn(&mut S) -> &mut Transaction,
    ) -> Action<S> {
        if self.queue.is_some() {
            return Action::Reply(reply::error("ERR WATCH inside MULTI is not allowed"));
        }
        let keys = copies(keys);
        let revisions: Vec<Command> =
            keys.iter().map(|key| Command::revision(database, key.clone())).collect();
        let finish = move |state: &mut S, reply| vec![find(state).on_watched(database, keys, reply)];
        Action::Task(Task::after_reply(Command::batch(revisions), finish))
    }

    /// Remembers the revisions of watched keys. A key that was already watched keeps its first
    /// revision.
    fn on_watched(&mut self, database: Database, keys: Vec<Bytes>, reply: Reply) -> Reply {
        let Reply::Array(revisions) = reply else { return reply };
        for (key, revision) in keys.into_iter().zip(revisions) {
            let Reply::Integer(revision) = revision else { return revision };
            let key_bytes = key.len() as u64;
            self.watched.entry((database, key.clone())).or_insert_with(|| {
                self.new_watches.iter_mut().for_each(|new| new.push((database, key.clone(), revision)));
                self.watched_bytes += key_bytes + COMMAND_OVERHEAD_BYTES;
                revision
            });
        }
        Reply::Ok
    }

    /// Returns the keys that were watched since the last call, with their databases and revisions.
    /// Also returns whether these are all watched keys.
    pub(crate) fn take_new_watches(&mut self) -> (bool, Vec<(Database, Bytes, i64)>) {
        let all =
            || self.watched.iter().map(|((database, key), revision)| (*database, key.clone(), *revision));
        self.new_watches.replace(Vec::new()).map_or_else(|| (true, all().collect()), |new| (false, new))
    }

    /// Watches a key starting from `revision`, which may have been read on another server.
    pub fn watch_since(&mut self, database: Database, key: &Bytes, revision: i64) -> Reply {
        self.on_watched(
            database,
            vec![Bytes::copy_from_slice(key)],
            Reply::Array(vec![Reply::Integer(revision)]),
        )
    }

    /// Forgets all watched keys.
    pub fn unwatch(&mut self) {
        *self = Transaction { queue: self.queue.take(), ..Transaction::default() };
    }
}

impl Queue {
    fn new(database: Database) -> Queue {
        Queue { commands: Vec::new(), of_server: Vec::new(), len: 0, database, bytes: 0, is_broken: false }
    }

    /// Queues a data command.
    ///
    /// # Errors
    ///
    /// Fails if the command or the whole transaction is too large.
    pub fn add(&mut self, command: Command, limits: &Limits) -> Result<(), LimitExceeded> {
        command.check(limits)?;
        self.reserve(command.bytes(), limits)?;
        self.bytes += ARGUMENT_OVERHEAD_BYTES * command.args().len() as u64;
        self.commands.push(command);
        self.len += 1;
        Ok(())
    }

    /// Queues a command that the server answers itself, with a reply of about `reply_bytes`. If
    /// that reply depends on the data, an internal `read` takes the command's place in the batch.
    ///
    /// # Errors
    ///
    /// Returns an error if the transaction is too large.
    pub fn add_of_server(
        &mut self,
        words: &[Bytes],
        read: Option<Command>,
        reply_bytes: u64,
        limits: &Limits,
    ) -> Result<(), LimitExceeded> {
        self.reserve(reply_bytes + words.iter().map(|word| word.len() as u64).sum::<u64>(), limits)?;
        self.of_server.push(ServerCommand {
            place: self.len,
            words: copies(words),
            has_read: read.is_some(),
        });
        self.commands.extend(read);
        self.len += 1;
        Ok(())
    }

    fn reserve(&mut self, bytes: u64, limits: &Limits) -> Result<(), LimitExceeded> {
        let bytes = self.bytes + bytes;
        let max = limits.command_bytes_max();
        if bytes > max {
            return Err(LimitExceeded::Command { bytes, max });
        }
        self.bytes = bytes + COMMAND_OVERHEAD_BYTES;
        Ok(())
    }
}
