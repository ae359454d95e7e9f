//! `INFO`, `SHUTDOWN`, and stubs for Redis's persistence and module commands.

use std::time::Duration;

use bytes::Bytes;
use pontoon_connection::{Progress, Task};
use pontoon_kv::{Command, registry::*};
use pontoon_resp::Reply;
use tokio::time::timeout;

use super::{
    Action, Reject,
    dispatch::later,
    info, modules,
    table::{Handler, ServerCommand, command, container, help},
    words::{text, verbatim},
};
use crate::client::{
    service::Service,
    state::{ConnectionState, Exit},
};

/// Timeout for counting the keys for `INFO`.
const COUNT_TIMEOUT: Duration = Duration::from_secs(1);

const MANAGES: Class = class(&[ADMIN, NOSCRIPT]);
const SAVES_NOTHING: &str = "Not supported: use `pontoon backup`";

pub(super) const COMMANDS: &[ServerCommand] = &[
    command("bgrewriteaof", 1, MANAGES, Handler::Reply(save)).summary(SAVES_NOTHING),
    command("bgsave", -1, MANAGES, Handler::Reply(save)).summary(SAVES_NOTHING),
    ServerCommand::new(INFO, Handler::Slow(info, info_with_keyspace)),
    command("lastsave", 1, class(&[ADMIN, NO_DATABASE, LOADING, STALE, FAST]), Handler::Reply(last_save))
        .summary("Returns the Unix time of the last backup, or 0"),
    container("module", MODULE).summary("Describes the built-in modules"),
    command("save", 1, MANAGES, Handler::Reply(save)).summary(SAVES_NOTHING),
    command("shutdown", -1, class(&[ADMIN, NOSCRIPT, LOADING, STALE, ALLOW_BUSY]), Handler::Action(shutdown))
        .takes("[NOSAVE | SAVE] [NOW] [FORCE]")
        .audited()
        .summary("Stops this server, as SIGTERM does"),
];

const MODULE: &[ServerCommand] = &[
    help("module|help"),
    command(
        "module|list",
        2,
        MANAGES.and(NO_DATABASE),
        Handler::Reply(|_, _, service| Ok(modules::list(service.level()))),
    )
    .summary("Lists the Redis modules whose commands are built in"),
];

/// Refuses to save. After an `OK`, a backup script would copy a dump file that doesn't exist.
fn save(_: &[Bytes], _: &mut ConnectionState, _: &Service) -> Result<Reply, Reject> {
    let text = "ERR not executed: Pontoon has no dump file, and every acknowledged write is already on \
         disk. To make a backup, run `pontoon backup`";
    Err(Reject::Other(text.to_string()))
}

fn last_save(_: &[Bytes], _: &mut ConnectionState, service: &Service) -> Result<Reply, Reject> {
    Ok(Reply::Integer(service.core.members().cluster.last_backup.cast_signed()))
}

/// Stops the server. The options of Redis make no difference: there's nothing to save, and no
/// replica to wait for.
fn shutdown(words: &[Bytes], _: &mut ConnectionState, _: &Service) -> Result<Action, Reject> {
    let options: Vec<String> = words[1..].iter().map(|option| text(option)).collect();
    if options == ["abort"] {
        return Err(Reject::Other("ERR No shutdown in progress.".to_string()));
    }
    let is_known = |option: &String| matches!(&**option, "nosave" | "save" | "now" | "force");
    let has = |option: &str| options.iter().any(|given| given == option);
    if !options.iter().all(is_known) || has("save") && has("nosave") {
        return Err(Reject::Syntax);
    }
    // There's no reply. The connection closes when the server has stopped.
    let task = Task::new(|state: &mut ConnectionState, wakeup| {
        if state.exit.replace(Exit::Shutdown).is_none() {
            state.service.core.request_stop();
        }
        if wakeup.is_closing { Progress::Disconnect("the server is stopping") } else { Progress::Wait(None) }
    });
    Ok(Action::Task(task.blocking()))
}

/// The read that `INFO` adds to a transaction, so that `keyspace` reflects the transaction's
/// writes.
pub(super) fn read_for_info(words: &[Bytes]) -> Option<Command> {
    info::wants_keyspace(&sections(words)).then(Command::key_counts)
}

/// Replies to an `INFO` in a transaction, with the reply of [`read_for_info`].
pub(super) fn info_with_counts(words: &[Bytes], counts: Reply, state: &ConnectionState) -> Reply {
    let Reply::Bytes(lines) = counts else { return counts };
    verbatim(info::with_keyspace(info::text(&sections(words), state), &String::from_utf8_lossy(&lines)))
}

/// Replies to an `INFO` in a transaction that needs no read.
fn info(words: &[Bytes], state: &mut ConnectionState, _: &Service) -> Result<Reply, Reject> {
    Ok(verbatim(info::text(&sections(words), state)))
}

fn info_with_keyspace(
    words: &[Bytes],
    state: &mut ConnectionState,
    service: &Service,
) -> Result<Action, Reject> {
    let sections = sections(words);
    let text = info::text(&sections, state);
    if !info::wants_counts(&sections) {
        return Ok(Action::Reply(verbatim(text)));
    }
    let counted = service.keyspaces.clone().next();
    Ok(later(async move {
        // If the state disk hangs, the client still gets the other sections.
        verbatim(match timeout(COUNT_TIMEOUT, counted).await {
            Ok(Ok(keyspaces)) => info::with_counts(text, &sections, &keyspaces),
            _ => text,
        })
    }))
}

fn sections(words: &[Bytes]) -> Vec<String> {
    words[1..].iter().map(|section| text(section)).collect()
}
