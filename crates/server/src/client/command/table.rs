//! The table of the commands that a server answers itself.

use bytes::Bytes;
use pontoon_kv::{Database, acl::User, registry::*};
use pontoon_resp::Reply;

use super::{
    Action, Reject, acl, admin, client, cluster, command_info, config, connection, diagnosis, monitor,
    pubsub, replication, sentinel, server, session, transaction,
};
use crate::client::{service::Service, state::ConnectionState};

/// A command that this server answers, or turns into a request for the core.
pub(super) struct ServerCommand {
    pub(super) spec: Spec,
    pub(super) handler: Handler,
    /// Whether the `audit` log records each call of this command.
    pub(super) is_audited: bool,
}

/// Executes a command. The state is `None` if the client is connected to another server.
pub(super) type ExecuteForMember =
    fn(&[Bytes], Option<&mut ConnectionState>, &Service) -> Result<Reply, Reject>;

/// Combines the replies of several servers. The reply of the client's own server comes first.
pub(super) type Combine = fn(Vec<Reply>) -> Reply;

/// Like [`Combine`], but also gets the request's words, and the members that haven't answered.
pub(super) type CombineChanges = fn(&[Bytes], Vec<Reply>, &[pontoon_kv::NodeId]) -> Reply;

/// The implementation of a command. Its functions get all words of the request, after a check that
/// their number matches the spec's arity.
#[derive(Clone, Copy)]
pub(super) enum Handler {
    Reply(fn(&[Bytes], &mut ConnectionState, &Service) -> Result<Reply, Reject>),
    Action(fn(&[Bytes], &mut ConnectionState, &Service) -> Result<Action, Reject>),
    /// All servers execute the first function, and the second one combines their replies. The first
    /// function gets the state only on the client's own server.
    All(ExecuteForMember, Combine),
    /// Like `All`, for a command that changes something. It includes standbys, and waits longer for
    /// a slow server.
    AllPatiently(ExecuteForMember, CombineChanges),
    /// The request's second word names one of these subcommands.
    Subcommands(&'static [ServerCommand]),
    /// A command that the second function may finish later. In a transaction, the first function
    /// answers the command immediately.
    Slow(
        fn(&[Bytes], &mut ConnectionState, &Service) -> Result<Reply, Reject>,
        fn(&[Bytes], &mut ConnectionState, &Service) -> Result<Action, Reject>,
    ),
    Help,
}

pub(super) const fn command(name: &'static str, arity: i32, class: Class, handler: Handler) -> ServerCommand {
    ServerCommand::new(Spec::of_server(name, arity, class), handler)
}

/// A command that only has subcommands.
pub(super) const fn container(name: &'static str, subcommands: &'static [ServerCommand]) -> ServerCommand {
    command(name, -2, class(&[]), Handler::Subcommands(subcommands))
}

pub(super) const fn help(name: &'static str) -> ServerCommand {
    command(name, 2, class(&[LOADING, STALE]), Handler::Help).summary("Describes the subcommands")
}

impl ServerCommand {
    pub(super) const fn new(spec: Spec, handler: Handler) -> ServerCommand {
        if !matches!(handler, Handler::Subcommands(_)) {
            spec.assert_routed();
        }
        ServerCommand { spec, handler, is_audited: false }
    }

    pub(super) const fn summary(self, summary: &'static str) -> ServerCommand {
        ServerCommand { spec: self.spec.summary(summary), ..self }
    }

    pub(super) const fn takes(self, arguments: &'static str) -> ServerCommand {
        ServerCommand { spec: self.spec.takes(arguments), ..self }
    }

    pub(super) const fn on(self, keys: Keys, effect: Effect) -> ServerCommand {
        ServerCommand { spec: self.spec.on(keys, effect), ..self }
    }

    pub(super) const fn audited(self) -> ServerCommand {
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

pub(super) static SERVER_COMMANDS: [&[ServerCommand]; 15] = [
    acl::COMMANDS,
    client::COMMANDS,
    cluster::COMMANDS,
    config::COMMANDS,
    connection::COMMANDS,
    diagnosis::COMMANDS,
    admin::COMMANDS,
    monitor::COMMANDS,
    pubsub::COMMANDS,
    command_info::COMMANDS,
    replication::COMMANDS,
    sentinel::COMMANDS,
    server::COMMANDS,
    session::COMMANDS,
    transaction::COMMANDS,
];

/// Checks whether a user may execute a keyless command that the server answers itself.
pub(crate) fn check_permissions(user: &User, words: &[Bytes]) -> Result<(), Reject> {
    Ok(user.check(&resolve(words)?.spec, Database::FIRST, &words[1..])?)
}

/// Finds the command or the subcommand of a request, and checks the number of its arguments.
pub(super) fn resolve(words: &[Bytes]) -> Result<&'static ServerCommand, Reject> {
    Ok(find_server_command(&words[0]).ok_or_else(|| unknown_command(words))?.resolve(&words[1..])?)
}

/// Like [`resolve`], for a client's request. A proxy is one standalone Redis, which is no Sentinel.
pub(super) fn resolve_for(words: &[Bytes], is_proxied: bool) -> Result<&'static ServerCommand, Reject> {
    if is_proxied && words[0].eq_ignore_ascii_case(sentinel::COMMANDS[0].spec.name.as_bytes()) {
        return Err(unknown_command(words));
    }
    resolve(words)
}

pub(super) fn find_server_command(name: &[u8]) -> Option<&'static ServerCommand> {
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
    if words[0].eq_ignore_ascii_case(b"himport") {
        return Reject::NoTemplates(shown(&words[0], SHOWN_BYTES_MAX));
    }
    if words[0].get(..3).is_some_and(|family| family.eq_ignore_ascii_case(b"ft.")) {
        return Reject::UnsupportedSearch(shown(&words[0], SHOWN_BYTES_MAX));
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

#[cfg(test)]
mod tests {
    use pontoon_kv::registry;

    use super::*;

    #[test]
    fn each_row_of_the_routing_table_has_a_command() {
        for (name, policy) in registry::server_policies() {
            assert_eq!(
                command_info::find(name.as_bytes(), pontoon_kv::Levels::KNOWN.highest)
                    .map(Spec::request_policy),
                Some(policy),
                "{name}"
            );
        }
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
