//! Command dispatch: turns a parsed request into an action.

use std::time::Duration;

use bytes::Bytes;
use pontoon_connection::{
    Progress, Task, copies,
    protocol::{Control, Envelope},
    proxy::{read_locally, read_nothing, read_unordered},
};
use pontoon_kv::{
    Change, Command,
    registry::{self, *},
};
use pontoon_replica::Request;
use pontoon_resp::Reply;

use super::{
    Action, Reject,
    blocking::block,
    command_info, metadata, monitor, proxy, pubsub,
    slots::redirect,
    table::{Handler, ServerCommand, find_server_command, resolve, resolve_for},
    tracking, transaction,
};
use crate::client::{
    access_log::AuditRecord,
    service::Service,
    state::{ConnectionState, NO_COMMAND},
};

/// Unwraps a request from its proxy envelope, if any, and interprets it. `check` may reject the
/// action. Also returns the command under which the request is counted in the statistics.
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
    state.replay_time = envelope.replay_time();
    let action = match words.is_empty() {
        true => state.user.as_ref().map(|_| read_nothing()).ok_or(Reject::NoAuth),
        false => queue_or_execute(words, envelope.age, state, service).and_then(check),
    };
    let mut action = match &mut state.proxy {
        Some(proxy) => match &state.user {
            Some(user) => action.map(|action| proxy.with_id(envelope, user.principal(), action)),
            None => action,
        },
        None => action.and_then(|action| redirect(action, state)),
    };
    // Only a linearizable request can show that the client's password hadn't been revoked.
    if envelope.is_local && state.is_login_confirmed() {
        action =
            action.map(|action| read_locally(action, &service.limits(), &state.transaction, &state.tracking));
    }
    if state.proxy.as_ref().is_some_and(|proxy| proxy.is_unordered) {
        action = action.map(|action| read_unordered(action, &state.tracking));
    }
    if let Ok(action) = &mut action
        && action.request().is_some_and(Request::changes_metadata)
    {
        metadata::extend(action, state);
    }
    (action, state.command)
}

/// Queues a request in the open transaction, or executes it. `age` is set if a proxy is retrying
/// the request after sending it to another server.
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
            if state.proxy.is_some() {
                proxy::check_routing(command.spec(), false, state.database, service)?;
            }
            if spec.has(BLOCKING) {
                return block(command, age.unwrap_or_default(), state);
            }
            return Ok(Action::Request(Request::Plain(command)));
        }
        Some(spec) => {
            spec.resolve(&words[1..])?;
            return Err(Reject::NoAuth);
        }
        None => resolve_for(words, state.proxy.is_some())?,
    };
    // No session protects these commands. A retried `SHUTDOWN` would stop one server after
    // another.
    if command.is_audited && age.is_some() {
        let text = "UNKNOWN the proxy lost its server connection: the command may have been executed; \
             check before retrying";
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
    if state.proxy.is_some() {
        proxy::check_routing(&command.spec, false, state.database, service)?;
    }
    match command.handler {
        Handler::Action(answer) | Handler::Slow(_, answer) => answer(words, state, service),
        Handler::All(execute, combine) if service.members.are_needed() => {
            let own = execute(words, Some(state), service)?;
            let members = service.members.clone();
            let words = copies(words);
            Ok(later(async move { combine([own].into_iter().chain(members.ask(words).await).collect()) }))
        }
        Handler::AllPatiently(execute, combine) if !service.members.all_others().is_empty() => {
            let own = execute(words, Some(state), service)?;
            let members = service.members.clone();
            let words = copies(words);
            // A proxy must get the reply before its own timeout.
            let patience = service.settings.request_timeout / 2;
            Ok(later(async move {
                let (others, missing) = members.ask_all_within(patience, words.clone()).await;
                combine(&words, [own].into_iter().chain(others).collect(), &missing)
            }))
        }
        _ => answer(command, words, state, service).map(Action::Reply),
    }
}

/// Finishes a command with the reply of a future, which starts after the earlier requests.
pub(super) fn later(reply: impl Future<Output = Reply> + Send + 'static) -> Action {
    Action::Task(Task::after(reply, |_, reply| reply))
}

/// Submits a change that the cluster must agree on, and logs the outcome. Later requests wait,
/// because the change may concern them.
pub(super) fn change(change: Change, state: &mut ConnectionState) -> Action {
    // A client that sets a password for its own user stays logged in, as in Redis.
    state.confirm_login();
    let mut record = AuditRecord::new(state.command.name, state);
    Action::Task(Task::after_answer(Request::Change(change), move |_, answer| {
        record.on_answer(&answer);
        Progress::Answer(answer)
    }))
}

/// Submits a progress report. Reports arrive every second, so they aren't written to the audit log.
pub(super) fn report(change: Change) -> Action {
    Action::Task(Task::after_answer(Request::Change(change), |_, answer| Progress::Answer(answer)))
}

/// Executes a command for a client of another server. Returns `None` if the command fails, or isn't
/// one that all servers execute.
pub(crate) fn answer_member(words: &[Bytes], service: &Service) -> Option<Reply> {
    match words.first().and_then(|_| resolve(words).ok())?.handler {
        Handler::All(execute, _) | Handler::AllPatiently(execute, _) => execute(words, None, service).ok(),
        _ => None,
    }
}

/// Answers a command without the core.
pub(super) fn answer(
    command: &ServerCommand,
    words: &[Bytes],
    state: &mut ConnectionState,
    service: &Service,
) -> Result<Reply, Reject> {
    match command.handler {
        Handler::Reply(answer) | Handler::Slow(answer, _) => answer(words, state, service),
        Handler::Action(_) => Err(Reject::NotInTransaction),
        // In a transaction, the reply can't wait for other servers.
        Handler::All(execute, combine) => Ok(combine(vec![execute(words, Some(state), service)?])),
        Handler::AllPatiently(execute, combine) => {
            Ok(combine(words, vec![execute(words, Some(state), service)?], &service.members.all_others()))
        }
        // Only COMMAND may come without a subcommand.
        Handler::Subcommands(_) => Ok(command_info::all(service.level())),
        Handler::Help => {
            let lines = find_server_command(&words[0]).expect("HELP belongs to a command").help();
            Ok(Reply::Array(lines.into_iter().map(|line| Reply::Status(line.into())).collect()))
        }
    }
}
