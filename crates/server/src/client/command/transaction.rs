//! Transactions: `MULTI`, `EXEC`, `DISCARD`, `WATCH` and `UNWATCH`.
//!
//! The commands of a transaction wait in the connection. `EXEC` puts them into one `BATCH`, which
//! begins with an `UNCHANGED` for each watched key. So the state machine checks the keys and
//! executes the commands as one step. Commands about the connection aren't in the batch: the server
//! answers them after the batch.

use std::{collections::BTreeMap, mem};

use bytes::Bytes;
use pontoon_kv::{
    Command, Database, LimitExceeded, Limits, Reply,
    acl::User,
    registry::{self, *},
};
use pontoon_replica::Request;
use pontoon_wire::resp::Value;

use super::{
    Action, Continuation, Handler, Reject, ServerCommand, answer, command, connection, copies, resolve,
};
use crate::client::{reply, service::Service, state::ConnectionState};

const SLOW: Class = class(&[NOSCRIPT, LOADING, STALE]).of(Categories::TRANSACTION);
const FLAGS: Class = SLOW.and(FAST).and(ALLOW_BUSY);
const AT_ONCE: Class = FLAGS.and(NOT_QUEUED);

pub(super) const COMMANDS: &[ServerCommand] = &[
    command("multi", 1, AT_ONCE, Handler::Action(multi)).summary("Begins a transaction"),
    command("exec", -1, SLOW.and(NOT_QUEUED).and(BATCH), Handler::Action(exec))
        .summary("Executes the transaction as one step"),
    command("discard", 1, AT_ONCE, Handler::Action(discard))
        .summary("Ends the transaction without executing it"),
    command("watch", -2, AT_ONCE, Handler::Action(watch))
        .on(ALL, Inspects)
        .summary("Lets the next EXEC do nothing if one of the keys changes"),
    command("unwatch", 1, FLAGS, Handler::Value(unwatch)).summary("Forgets all watched keys"),
];

const COMMAND_OVERHEAD_BYTES: u64 = 128;
const ARGUMENT_OVERHEAD_BYTES: u64 = 64;
/// Expected size of a reply that the server makes itself, for example to `INFO` or `COMMAND`. This
/// counts toward the size of a transaction, because all its replies are in memory together.
const LOCAL_REPLY_BYTES: u64 = 256 << 10;

#[derive(Debug, Default)]
pub(crate) struct Transaction {
    /// Commands since `MULTI`.
    queue: Option<Queue>,
    /// Revision of each watched key.
    watched: BTreeMap<(Database, Bytes), i64>,
    watched_bytes: u64,
}

#[derive(Debug)]
struct Queue {
    commands: Vec<Command>,
    /// Commands that the server answers itself, with their positions among the replies.
    locals: Vec<(usize, Vec<Bytes>)>,
    /// Database of the next command.
    database: Database,
    bytes: u64,
    /// Whether a command was refused. If so, `EXEC` returns an error and executes nothing.
    is_broken: bool,
}

impl Transaction {
    pub(crate) fn bytes(&self) -> u64 {
        self.queue.as_ref().map_or(0, |queue| queue.bytes) + self.watched_bytes
    }

    /// Number of commands since `MULTI`, and their size.
    pub(crate) fn queued(&self) -> Option<(usize, u64)> {
        self.queue.as_ref().map(|queue| (queue.len(), queue.bytes))
    }

    /// Called when a command is refused. If a transaction has begun, its `EXEC` will return an
    /// error and execute nothing.
    pub(crate) fn refuse_command(&mut self) {
        if let Some(queue) = &mut self.queue {
            // `EXEC` won't execute the queued commands, so free their memory.
            *queue = Queue { is_broken: true, ..Queue::new(queue.database) };
        }
    }
}

impl Queue {
    fn new(database: Database) -> Queue {
        Queue { commands: Vec::new(), locals: Vec::new(), database, bytes: 0, is_broken: false }
    }

    fn len(&self) -> usize {
        self.commands.len() + self.locals.len()
    }

    fn push(&mut self, words: &[Bytes], user: &User, limits: &Limits) -> Result<&'static Spec, Reject> {
        if let Some(spec) = registry::find(&words[0]) {
            // A batch can't contain a batch, and `UNCHANGED` has an effect only at the start of a
            // batch.
            if spec.has(BATCH | CONDITION) {
                return Err(Reject::NotInTransaction);
            }
            let command = user.permit(Command::new(spec, self.database, &copies(&words[1..]))?)?;
            command.check(limits)?;
            self.reserve(command.bytes(), limits)?;
            self.bytes += ARGUMENT_OVERHEAD_BYTES * command.args().len() as u64;
            let spec = command.spec();
            self.commands.push(command);
            return Ok(spec);
        }
        let command = resolve(words)?;
        user.check(&command.spec, &words[1..])?;
        if matches!(command.handler, Handler::Action(_)) {
            return Err(Reject::NotInTransaction);
        }
        let reply_bytes = if command.spec.has(SHORT_REPLY) { 0 } else { LOCAL_REPLY_BYTES };
        self.reserve(reply_bytes + words.iter().map(|word| word.len() as u64).sum::<u64>(), limits)?;
        if command.spec == SELECT {
            self.database = connection::database(&words[1]).unwrap_or(self.database);
        }
        self.locals.push((self.len(), copies(words)));
        Ok(&command.spec)
    }

    fn reserve(&mut self, bytes: u64, limits: &Limits) -> Result<(), LimitExceeded> {
        let (bytes, max) = (self.bytes + bytes, limits.command_bytes_max());
        if bytes > max {
            return Err(LimitExceeded::Command { bytes, max });
        }
        self.bytes = bytes + COMMAND_OVERHEAD_BYTES;
        Ok(())
    }
}

/// Queues a command if a transaction has begun. Returns `None` if the command must be executed now.
pub(super) fn queue(
    words: &[Bytes],
    state: &mut ConnectionState,
    service: &Service,
) -> Option<Result<Action, Reject>> {
    let (queue, user) = (state.transaction.queue.as_mut()?, state.user.as_ref()?);
    let is_executed = super::find_server_command(&words[0]).is_some_and(|found| found.spec.has(NOT_QUEUED));
    // A wrong number of arguments breaks the transaction, even for commands that aren't queued,
    // such as `WATCH`.
    let result = match is_executed {
        true if resolve(words).is_ok() => return None,
        true => resolve(words).map(|command| &command.spec),
        false => queue.push(words, user, &service.limits()),
    };
    if result.is_err() || queue.is_broken {
        state.transaction.refuse_command();
    }
    // `INFO` counts refused commands, too.
    let spec = result.as_ref().ok().copied().or_else(|| registry::find(&words[0]));
    state.command = spec.unwrap_or(state.command);
    Some(result.map(|_| Action::Queued))
}

fn multi(_: &[Bytes], state: &mut ConnectionState, _: &Service) -> Result<Action, Reject> {
    if state.transaction.queue.is_some() {
        return Err(Reject::Other("ERR MULTI calls can not be nested".to_string()));
    }
    state.transaction.queue = Some(Queue::new(state.database));
    Ok(Action::Reply(Value::OK))
}

fn exec(words: &[Bytes], state: &mut ConnectionState, service: &Service) -> Result<Action, Reject> {
    if words.len() > 1 {
        state.transaction = Transaction::default();
        let text = "EXECABORT Transaction discarded because of: wrong number of arguments for 'exec' command";
        return Err(Reject::Other(text.to_string()));
    }
    let Some(queue) = state.transaction.queue.take() else {
        return Err(Reject::Other("ERR EXEC without MULTI".to_string()));
    };
    let watched = mem::take(&mut state.transaction).watched;
    if queue.is_broken {
        let text = "EXECABORT Transaction discarded because of previous errors.";
        return Err(Reject::Other(text.to_string()));
    }
    let conditions =
        watched.into_iter().map(|((database, key), revision)| Command::unchanged(database, key, revision));
    // The user's rights may have changed since the commands were queued.
    let commands = queue.commands.into_iter().map(|command| state.permit(command));
    let commands: Vec<Command> = conditions.map(Ok).chain(commands).collect::<Result<_, _>>()?;
    if commands.is_empty() {
        let reply = on_executed(queue.locals, Reply::Array(Vec::new()), state, service);
        return Ok(Action::Reply(reply));
    }
    let request = Request::Plain(Command::batch(commands));
    Ok(match queue.locals.is_empty() {
        true => Action::Request(request),
        false => Action::Continued(request, Continuation::Exec(queue.locals)),
    })
}

/// Completes the reply to `EXEC`: answers the queued commands that aren't in the batch, such as
/// `SELECT`. Does nothing if a watched key has changed.
pub(super) fn on_executed(
    locals: Vec<(usize, Vec<Bytes>)>,
    reply: Reply,
    state: &mut ConnectionState,
    service: &Service,
) -> Value {
    let executed = match reply::executed(reply) {
        Value::Array(executed) => executed,
        aborted => return aborted,
    };
    let mut replies = Vec::with_capacity(executed.len() + locals.len());
    let mut executed = executed.into_iter();
    let exec = state.command;
    for (place, words) in locals {
        replies.extend(executed.by_ref().take(place - replies.len()));
        let reply = resolve(&words).and_then(|command| {
            state.command = &command.spec;
            let checked = state.check(&command.spec, &words[1..]);
            let reply = checked.and_then(|()| answer(command, &words, state, service));
            if command.is_audited {
                service.access_log.on_admin_command(command.spec.name, state, reply.as_ref().map(drop));
            }
            reply
        });
        replies.push(reply.unwrap_or_else(reply::error));
    }
    state.command = exec;
    replies.extend(executed);
    Value::Array(replies)
}

fn discard(_: &[Bytes], state: &mut ConnectionState, _: &Service) -> Result<Action, Reject> {
    if state.transaction.queue.is_none() {
        return Err(Reject::Other("ERR DISCARD without MULTI".to_string()));
    }
    state.transaction = Transaction::default();
    Ok(Action::Reply(Value::OK))
}

fn watch(words: &[Bytes], state: &mut ConnectionState, _: &Service) -> Result<Action, Reject> {
    if state.transaction.queue.is_some() {
        return Err(Reject::Other("ERR WATCH inside MULTI is not allowed".to_string()));
    }
    let keys = copies(&words[1..]);
    let revisions: Vec<Command> =
        keys.iter().map(|key| Command::revision(state.database, key.clone())).collect();
    Ok(Action::Continued(Request::Plain(Command::batch(revisions)), Continuation::Watch(keys)))
}

/// Remembers the revisions of watched keys. A key that was already watched keeps its first
/// revision.
pub(super) fn on_watched(keys: Vec<Bytes>, reply: Reply, state: &mut ConnectionState) -> Value {
    let Reply::Array(revisions) = reply else { return reply::executed(reply) };
    for (key, revision) in keys.into_iter().zip(revisions) {
        let Reply::Integer(revision) = revision else { return reply::executed(revision) };
        let Transaction { watched, watched_bytes, .. } = &mut state.transaction;
        let key_bytes = key.len() as u64;
        watched.entry((state.database, key)).or_insert_with(|| {
            *watched_bytes += key_bytes + COMMAND_OVERHEAD_BYTES;
            revision
        });
    }
    Value::OK
}

fn unwatch(_: &[Bytes], state: &mut ConnectionState, _: &Service) -> Result<Value, Reject> {
    state.transaction = Transaction { queue: state.transaction.queue.take(), ..Transaction::default() };
    Ok(Value::OK)
}
