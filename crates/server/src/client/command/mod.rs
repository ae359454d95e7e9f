//! Interprets a client's request: as a command for the state machine, or for this server itself.
//!
//! The registry of the crate `kv` describes the commands of the state machine. All other commands
//! concern the connection or the server, and are in the files of this module. To add a command,
//! write its function in one of these files, and add a line to the file's `COMMANDS`.

mod acl;
mod client;
mod cluster;
mod command_info;
mod config;
mod connection;
mod diagnosis;
pub(crate) mod info;
pub(crate) mod member_queries;
mod members;
mod monitor;
mod proxy;
mod pubsub;
mod replication;
mod sentinel;
mod server;
mod session;
pub(crate) mod tracking;
mod transaction;

use std::{
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use pontoon_connection::{
    Progress, Task, Wakeup,
    blocking::wait_for_data,
    copies,
    protocol::{Control, Envelope},
    proxy::{read_nothing, resolve_ids},
    reply::Outcome,
};
use pontoon_kv::{
    Change, Command, CommandError, LimitExceeded,
    acl::{Denied, User},
    registry::{self, *},
};
use pontoon_replica::Request;
use pontoon_wire::resp::Value;

pub(crate) use self::{
    config::Adjustable,
    members::role as member_role,
    pubsub::{is_subscriber, report_subscriptions},
    sentinel::announce_leaders,
};
use super::{
    access_log::AuditRecord,
    service::Service,
    state::{ConnectionState, NO_COMMAND},
};

pub(crate) type Action = pontoon_connection::Action<ConnectionState>;

/// Reason for not executing a request. If Redis has the same error, its text is the same, too.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Reject {
    #[error("ERR unknown command '{name}'{arguments}")]
    UnknownCommand { name: String, arguments: String },
    #[error(
        "ERR unknown command '{0}': for an RDB file, run `pontoon export`; for a backup, `pontoon backup`"
    )]
    NoSnapshot(String),
    #[error("ERR wrong number of arguments for '{0}' command")]
    Arity(&'static str),
    #[error("ERR syntax error")]
    Syntax,
    #[error("ERR value is not an integer or out of range")]
    NotAnInteger,
    #[error("NOAUTH Authentication required.")]
    NoAuth,
    /// A login with this name was refused.
    #[error("WRONGPASS invalid username-password pair or user is disabled.")]
    WrongPassword(Bytes),
    #[error("ERR Command not allowed inside a transaction")]
    NotInTransaction,
    /// The text says *by this attempt*, because an earlier attempt of a `ONCE` may have been
    /// executed under other limits.
    #[error("OVERLIMIT not executed by this attempt: {0}")]
    Limit(#[from] LimitExceeded),
    /// Error that the command registry finds in a request. The state machine would return the same
    /// text.
    #[error(transparent)]
    Command(#[from] CommandError),
    #[error(transparent)]
    Denied(#[from] Denied),
    #[error("{0}")]
    Other(String),
}

impl Reject {
    /// The request's outcome, for the counters. As in Redis, commands that failed are counted
    /// separately from commands that never began.
    pub(crate) fn outcome(&self) -> Outcome {
        match self {
            Reject::Syntax | Reject::NotAnInteger | Reject::Other(_) => Outcome::Failed,
            _ => Outcome::Rejected,
        }
    }

    /// Whether another server, or this one at another time, could have executed the request.
    pub(crate) fn depends_on_server(&self) -> bool {
        match self {
            Reject::NoAuth | Reject::Denied(_) | Reject::Limit(_) => true,
            Reject::Command(error) => *error == CommandError::DISK_FULL,
            _ => false,
        }
    }
}

/// A command that this server answers, or turns into a request for the core.
struct ServerCommand {
    spec: Spec,
    handler: Handler,
    /// Whether the `audit` log records each call of this command.
    is_audited: bool,
}

/// Executes a command. The state is `None` if the client is connected to another server.
type ExecuteForMember = fn(&[Bytes], Option<&mut ConnectionState>, &Service) -> Result<Value, Reject>;

/// Combines the replies of several servers. The reply of the client's own server comes first.
type Combine = fn(Vec<Value>) -> Value;

/// The implementation of a command. Its functions get all words of the request, after a check that
/// their number matches the spec's arity.
#[derive(Clone, Copy)]
enum Handler {
    Value(fn(&[Bytes], &mut ConnectionState, &Service) -> Result<Value, Reject>),
    Action(fn(&[Bytes], &mut ConnectionState, &Service) -> Result<Action, Reject>),
    /// All servers execute the first function, and the second one combines their replies. The first
    /// function gets the state only on the client's own server.
    All(ExecuteForMember, Combine),
    /// The request's second word names one of these subcommands.
    Subcommands(&'static [ServerCommand]),
    /// A command that the second function may finish later. In a transaction, the first function
    /// answers the command immediately.
    Slow(
        fn(&[Bytes], &mut ConnectionState, &Service) -> Result<Value, Reject>,
        fn(&[Bytes], &mut ConnectionState, &Service) -> Result<Action, Reject>,
    ),
    Help,
}

const fn command(name: &'static str, arity: i32, class: Class, handler: Handler) -> ServerCommand {
    ServerCommand::new(Spec::of_server(name, arity, class), handler)
}

/// A command that only has subcommands.
const fn container(name: &'static str, subcommands: &'static [ServerCommand]) -> ServerCommand {
    command(name, -2, class(&[]), Handler::Subcommands(subcommands))
}

const fn help(name: &'static str) -> ServerCommand {
    command(name, 2, class(&[LOADING, STALE]), Handler::Help).summary("Describes the subcommands")
}

impl ServerCommand {
    const fn new(spec: Spec, handler: Handler) -> ServerCommand {
        ServerCommand { spec, handler, is_audited: false }
    }

    const fn summary(self, summary: &'static str) -> ServerCommand {
        ServerCommand { spec: self.spec.summary(summary), ..self }
    }

    const fn takes(self, arguments: &'static str) -> ServerCommand {
        ServerCommand { spec: self.spec.takes(arguments), ..self }
    }

    const fn on(self, keys: Keys, effect: Effect) -> ServerCommand {
        ServerCommand { spec: self.spec.on(keys, effect), ..self }
    }

    const fn audited(self) -> ServerCommand {
        ServerCommand { is_audited: true, ..self }
    }
}

impl CommandTree for ServerCommand {
    fn spec(&self) -> &Spec {
        &self.spec
    }

    fn subcommands(&self) -> &[ServerCommand] {
        match self.handler {
            Handler::Subcommands(subcommands) => subcommands,
            _ => &[],
        }
    }
}

static SERVER_COMMANDS: [&[ServerCommand]; 15] = [
    acl::COMMANDS,
    client::COMMANDS,
    cluster::COMMANDS,
    config::COMMANDS,
    connection::COMMANDS,
    diagnosis::COMMANDS,
    members::COMMANDS,
    monitor::COMMANDS,
    pubsub::COMMANDS,
    command_info::COMMANDS,
    replication::COMMANDS,
    sentinel::COMMANDS,
    server::COMMANDS,
    session::COMMANDS,
    transaction::COMMANDS,
];

/// Interprets a request, and removes the envelope in which a proxy has sent it. `check` may reject
/// the action. Also returns the command that the request counts for.
pub(crate) fn interpret(
    words: &mut Vec<Bytes>,
    state: &mut ConnectionState,
    service: &Service,
    check: impl FnOnce(Action) -> Result<Action, Reject>,
) -> (Result<Action, Reject>, &'static Spec) {
    if let Some(control) = Control::parse(words) {
        words.clear();
        return (proxy::execute(control, state), &NO_COMMAND);
    }
    tracking::on_request(state);
    state.command = &NO_COMMAND;
    let envelope = if state.proxy.is_some() { Envelope::open(words) } else { Envelope::default() };
    let action = match words.is_empty() {
        true => state.user.as_ref().map(|_| read_nothing()).ok_or(Reject::NoAuth),
        false => queue_or_execute(words, envelope.age, state, service).and_then(check),
    };
    match &mut state.proxy {
        Some(proxy) => (action.map(|action| proxy.in_slot(envelope, action)), state.command),
        None => (action, state.command),
    }
}

/// `age` is that of a request which a proxy has sent to another server before.
fn queue_or_execute(
    words: &[Bytes],
    age: Option<Duration>,
    state: &mut ConnectionState,
    service: &Service,
) -> Result<Action, Reject> {
    let is_queueing = state.transaction.queued().is_some();
    let action = match transaction::queue(words, state, service) {
        Some(queued) => queued,
        None => execute(words, age, state, service),
    };
    if let Err(Reject::Denied(denied)) = &action {
        service.access_log.on_denied(denied, is_queueing, state);
    }
    monitor::show(words, &action, state, service);
    action
}

fn execute(
    words: &[Bytes],
    age: Option<Duration>,
    state: &mut ConnectionState,
    service: &Service,
) -> Result<Action, Reject> {
    pubsub::check(words, state)?;
    let command = match registry::find(&words[0]) {
        Some(spec) if state.is_authenticated() => {
            state.command = spec;
            let command = Command::new(spec, state.database, &words[1..])?;
            state.command = command.spec();
            let command = state.permit(command)?;
            if spec.has(BLOCKING) {
                return block(command, age.unwrap_or_default(), state);
            }
            return Ok(Action::Request(Request::Plain(command)));
        }
        Some(spec) => {
            spec.resolve(&words[1..])?;
            return Err(Reject::NoAuth);
        }
        None => resolve(words)?,
    };
    // No session protects these commands. A repeated `SHUTDOWN` would stop one server after
    // another.
    if command.is_audited && age.is_some() {
        let text =
            "UNKNOWN the proxy has lost its server: the command may have been executed; look at its effect";
        return Err(Reject::Other(text.to_string()));
    }
    let action = state.check(&command.spec, &words[1..]).and_then(|()| start(command, words, state, service));
    // If the cluster must agree on the command, an `AuditRecord` logs the outcome later.
    if command.is_audited && !action.as_ref().is_ok_and(|action| action.request().is_some()) {
        service.access_log.on_admin_command(command.spec.name, state, action.as_ref().map(drop));
    }
    action
}

fn start(
    command: &'static ServerCommand,
    words: &[Bytes],
    state: &mut ConnectionState,
    service: &Service,
) -> Result<Action, Reject> {
    state.command = &command.spec;
    match command.handler {
        Handler::Action(answer) | Handler::Slow(_, answer) => answer(words, state, service),
        Handler::All(execute, combine) if service.members.are_needed() => {
            let own = execute(words, Some(state), service)?;
            let (members, words) = (service.members.clone(), copies(words));
            Ok(later(async move { combine([own].into_iter().chain(members.ask(words).await).collect()) }))
        }
        _ => answer(command, words, state, service).map(Action::Reply),
    }
}

/// Finishes a command with the reply of a future, which starts after the earlier requests.
fn later(reply: impl Future<Output = Value> + Send + 'static) -> Action {
    Action::Task(Task::after(reply, |_, reply| reply))
}

/// Submits a change that the cluster must agree on, and logs the outcome. Later requests wait,
/// because the change may concern them.
fn change(change: Change, state: &mut ConnectionState) -> Action {
    // A client that sets a password for its own user stays logged in, as in Redis.
    state.confirm_login();
    let mut record = AuditRecord::new(state.command.name, state);
    Action::Task(Task::after_answer(Request::Change(change), move |_, answer| {
        record.on_answer(&answer);
        Progress::Answer(answer)
    }))
}

/// Starts a command that waits for data. A command that has a blocking option but doesn't use it,
/// such as `XREAD` without `BLOCK`, becomes an ordinary request.
fn block(command: Command, waited: Duration, state: &ConnectionState) -> Result<Action, Reject> {
    /// Maximum number of keys that a command may wait for. A write that wakes a client updates the
    /// queues of all these keys, so this limits the cost of a write.
    const KEYS_MAX: usize = 1024;
    let service = &state.service;
    command.check(&service.limits())?;
    // Without copies, a waiting command would keep the client's whole input in memory.
    let command = Command::new(command.spec(), command.database(), &copies(command.args()))?;
    let Some(mut call) = command.blocking_call()? else {
        return Ok(Action::Request(Request::Plain(command)));
    };
    call.timeout_ms = call.timeout_ms.map(|ms| ms.saturating_sub(waited.as_millis() as u64));
    if call.sources.iter().map(|source| source.store_keys.len()).sum::<usize>() > KEYS_MAX {
        return Err(Reject::Other(format!("ERR not executed: wait for up to {KEYS_MAX} keys at once")));
    }
    if let Some(last_ids) = call.last_ids.take_if(|_| state.proxy.is_some()) {
        return Ok(resolve_ids(call, last_ids));
    }
    let mut receiver = None;
    let unblocked = move |state: &mut ConnectionState, wakeup: &Wakeup<'_>| {
        let receiver = receiver.get_or_insert_with(|| state.client.on_blocked());
        match Pin::new(receiver).poll(&mut Context::from_waker(wakeup.waker)) {
            Poll::Ready(reply) => Some(reply.unwrap_or(Value::NullArray)),
            Poll::Pending => None,
        }
    };
    Ok(Action::Task(wait_for_data(
        call,
        service.settings.node,
        service.core.blocked_clients().clone(),
        unblocked,
    )))
}

/// Executes a command for a client of another server. Returns `None` if the command fails, or isn't
/// one that all servers execute.
pub(crate) fn answer_member(words: &[Bytes], service: &Service) -> Option<Value> {
    match words.first().and_then(|_| resolve(words).ok())?.handler {
        Handler::All(execute, _) => execute(words, None, service).ok(),
        _ => None,
    }
}

/// Checks whether a user may execute a command that the server answers itself.
pub(crate) fn check_rights(user: &User, words: &[Bytes]) -> Result<(), Reject> {
    Ok(user.check(&resolve(words)?.spec, &words[1..])?)
}

/// Finds the command or the subcommand of a request, and checks the number of its arguments.
fn resolve(words: &[Bytes]) -> Result<&'static ServerCommand, Reject> {
    Ok(find_server_command(&words[0]).ok_or_else(|| unknown_command(words))?.resolve(&words[1..])?)
}

/// Answers a command without the core.
fn answer(
    command: &ServerCommand,
    words: &[Bytes],
    state: &mut ConnectionState,
    service: &Service,
) -> Result<Value, Reject> {
    match command.handler {
        Handler::Value(answer) | Handler::Slow(answer, _) => answer(words, state, service),
        Handler::Action(_) => Err(Reject::NotInTransaction),
        // In a transaction, the reply can't wait for other servers.
        Handler::All(execute, combine) => Ok(combine(vec![execute(words, Some(state), service)?])),
        // Only COMMAND may come without a subcommand.
        Handler::Subcommands(_) => Ok(command_info::all()),
        Handler::Help => {
            let lines = find_server_command(&words[0]).expect("HELP belongs to a command").help();
            Ok(Value::Array(lines.into_iter().map(|line| Value::Simple(line.into())).collect()))
        }
    }
}

fn find_server_command(name: &[u8]) -> Option<&'static ServerCommand> {
    SERVER_COMMANDS
        .into_iter()
        .flatten()
        .find(|command| command.spec.name.as_bytes().eq_ignore_ascii_case(name))
}

/// Returns the error for an unknown command. As in Redis, the text shows the first 128 bytes of the
/// name, and about as many of the arguments.
fn unknown_command(words: &[Bytes]) -> Reject {
    const SHOWN_BYTES_MAX: usize = 128;
    let shown =
        |bytes: &[u8], max: usize| String::from_utf8_lossy(&bytes[..bytes.len().min(max)]).into_owned();
    if replication::asks_for_snapshot(&words[0]) {
        return Reject::NoSnapshot(shown(&words[0], SHOWN_BYTES_MAX));
    }
    let mut rest = String::new();
    for argument in &words[1..] {
        if rest.len() >= SHOWN_BYTES_MAX {
            break;
        }
        rest = format!("{rest}'{}' ", shown(argument, SHOWN_BYTES_MAX - rest.len()));
    }
    if !rest.is_empty() {
        rest.insert_str(0, ", with args beginning with: ");
    }
    Reject::UnknownCommand { name: shown(&words[0], SHOWN_BYTES_MAX), arguments: rest }
}

/// Converts an option or a name to lower case. Only the first 64 bytes of the word are used,
/// because no option or name is longer.
fn text(word: &[u8]) -> String {
    String::from_utf8_lossy(&word[..word.len().min(64)]).to_lowercase()
}

fn integer<T: std::str::FromStr>(word: &[u8]) -> Result<T, Reject> {
    std::str::from_utf8(word)
        .ok()
        .filter(|digits| canonical(digits))
        .and_then(|digits| digits.parse().ok())
        .ok_or(Reject::NotAnInteger)
}

/// Whether an integer has the only form that Redis accepts: no plus sign, no leading zeros, no
/// `-0`.
fn canonical(digits: &str) -> bool {
    let magnitude = digits.strip_prefix('-').unwrap_or(digits);
    digits == "0" || magnitude.starts_with(|first: char| ('1'..='9').contains(&first))
}

fn verbatim(text: impl Into<Bytes>) -> Value {
    Value::Verbatim { format: *b"txt", text: text.into() }
}

fn bulk(text: impl Into<Bytes>) -> Value {
    Value::Bulk(text.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scripts_know_which_commands_a_server_answers() {
        let mut names: Vec<&str> =
            SERVER_COMMANDS.into_iter().flatten().map(|command| command.spec.name).collect();
        names.sort_unstable();
        assert_eq!(names, registry::OF_SERVER);
    }

    #[test]
    fn no_name_belongs_to_two_commands() {
        for command in SERVER_COMMANDS.into_iter().flatten() {
            let name = command.spec.name.as_bytes();
            assert!(registry::find(name).is_none(), "{} is a command on data, too", command.spec.name);
            assert_eq!(find_server_command(name).map(|found| &found.spec), Some(&command.spec));
            assert!(!command.spec.summary.is_empty(), "{} has no summary", command.spec.name);
            for subcommand in command.subcommands() {
                let name = subcommand.spec.name;
                assert!(name.starts_with(&format!("{}|", command.spec.name)), "{name}");
                assert!(!subcommand.spec.summary.is_empty(), "{name} has no summary");
            }
        }
    }
}
