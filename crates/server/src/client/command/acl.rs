//! `ACL`: commands that manage users and their permissions. `pontoon_kv::acl` defines both.

use bytes::Bytes;
use pontoon_connection::copies;
use pontoon_kv::{
    Change, Command, FeatureLevel, Levels,
    acl::{Denied, RuleError, User, UserChange, Users, hash_passwords},
    registry::{self, *},
};
use pontoon_resp::Reply;

use super::{
    Action, Reject, command_info,
    dispatch::change,
    table::{Handler, ServerCommand, command, container, find_server_command, help, resolve},
    unsupported,
    words::{bulk, integer, text},
};
use crate::client::{first_users, service::Service, state::ConnectionState};

pub(super) const COMMANDS: &[ServerCommand] =
    &[container("acl", SUBCOMMANDS).summary("Manages users and their permissions")];

const OWN: Class = class(&[NOSCRIPT, LOADING, STALE]);
const ALL: Class = OWN.and(ADMIN);

const SUBCOMMANDS: &[ServerCommand] = &[
    command("acl|cat", -2, OWN, Handler::Reply(categories))
        .takes("[<category>]")
        .summary("Lists the ACL categories, or the commands in a category"),
    ServerCommand::new(ACL_DELUSER, Handler::Action(delete_users)).takes("<user>...").audited(),
    command("acl|dryrun", -4, ALL, Handler::Reply(dry_run))
        .takes("<user> <command> [<argument>...]")
        .summary("Returns whether a user may run a command, without running it"),
    command("acl|genpass", -2, OWN, Handler::Reply(generate_password))
        .takes("[<bits>]")
        .summary("Returns a random password"),
    command("acl|getuser", 3, ALL, Handler::Reply(get_user))
        .takes("<user>")
        .summary("Returns the permissions of a user"),
    help("acl|help"),
    command("acl|list", 2, ALL, Handler::Reply(list)).summary("Returns all users with their rules"),
    command("acl|load", 2, ALL, Handler::Reply(refuse_file))
        .summary("Not supported: users are stored in the cluster"),
    command("acl|log", -2, ALL, Handler::All(log, join_logs))
        .takes("[<count> | RESET]")
        .summary("Lists failed logins and denied requests on all servers"),
    command("acl|save", 2, ALL, Handler::Reply(refuse_file))
        .summary("Not supported: users are stored in the cluster"),
    ServerCommand::new(ACL_SETUSER, Handler::Action(set_user)).takes("<user> [<rule>...]").audited(),
    command("acl|users", 2, ALL, Handler::Reply(names)).summary("Returns the names of all users"),
    command("acl|whoami", 2, OWN, Handler::Reply(who_am_i)).summary("Returns the connection's username"),
];

fn who_am_i(_: &[Bytes], state: &mut ConnectionState, _: &Service) -> Result<Reply, Reject> {
    Ok(Reply::Bytes(state.client.labels().user.clone()))
}

fn names(_: &[Bytes], _: &mut ConnectionState, service: &Service) -> Result<Reply, Reject> {
    Ok(Reply::Array(service.users().iter().map(|user| Reply::Bytes(user.name().clone())).collect()))
}

fn list(_: &[Bytes], _: &mut ConnectionState, service: &Service) -> Result<Reply, Reject> {
    let line = |user: &User| [b"user ", &user.name()[..], b" ", &user.rules().join(&b' ')].concat();
    Ok(Reply::Array(service.users().iter().map(|user| bulk(line(user))).collect()))
}

fn get_user(words: &[Bytes], _: &mut ConnectionState, service: &Service) -> Result<Reply, Reject> {
    let users = service.users();
    let Some(user) = users.get(&words[2]) else { return Ok(Reply::Nil) };
    let mut flags = vec![bulk(if user.is_on() { "on" } else { "off" })];
    flags.extend(user.needs_no_password().then(|| bulk("nopass")));
    let joined = |rules: &mut dyn Iterator<Item = Bytes>| bulk(rules.collect::<Vec<_>>().join(&b' '));
    let mut fields = vec![
        (bulk("flags"), Reply::Set(flags)),
        (bulk("passwords"), Reply::Array(user.password_hashes().map(bulk).collect())),
        (bulk("commands"), joined(&mut user.command_rules())),
        (bulk("keys"), joined(&mut user.key_rules())),
        (bulk("channels"), joined(&mut user.channel_rules())),
    ];
    // Redis lacks this field, so only restricted users have it. Valkey leaves it empty for none.
    let shown = |rule: Bytes| if rule == "resetdbs" { Bytes::new() } else { rule };
    fields.extend(user.database_rule().map(|rule| (bulk("databases"), Reply::Bytes(shown(rule)))));
    fields.push((bulk("selectors"), Reply::Array(Vec::new())));
    Ok(Reply::Map(fields))
}

fn set_user(words: &[Bytes], state: &mut ConnectionState, service: &Service) -> Result<Action, Reject> {
    let name = &words[2];
    let rules = &words[3..];
    let users = service.users();
    let level = service.level();
    if service.settings.password.is_some() && !users.has_default_record() {
        let text =
            "NOTREADY not executed: the default user's initial password is still being stored; try again";
        return Err(Reject::Other(text.to_string()));
    }
    // Check the rules here: the state machine gets passwords only as hashes, and doesn't know all
    // commands. So it would miss some errors.
    for rule in rules {
        let checked = match &rule[..] {
            [b'+', name @ ..] if unsupported::contains(&text(name)) => {
                Err("Pontoon doesn't have this command, so leave the rule out".to_string())
            }
            [b'+', name @ ..] => check_command(name, true, level).map_err(|error| error.to_string()),
            // A denial is kept in case the command appears, after an upgrade or in a later version.
            // Every version stores any command name, so only categories depend on the level.
            [b'-', name @ ..] if unsupported::contains(&text(name)) => Ok(()),
            [b'-', name @ ..] => {
                check_command(name, false, Levels::KNOWN.highest).map_err(|error| error.to_string())
            }
            _ => Ok(()),
        };
        checked.map_err(|error| {
            let rule = String::from_utf8_lossy(rule);
            Reject::Other(format!("ERR Error in ACL SETUSER modifier '{rule}': {error}"))
        })?;
    }
    let mut changed = Users::clone(&users);
    // The core refuses the rules of a later level, with better advice than a syntax error.
    changed.set(name, rules, Levels::KNOWN.highest)?;
    let is_safe = |users| first_users::check(&service.settings, service.listen, users).is_ok();
    if is_safe(&users) && !is_safe(&changed) {
        let text = "ERR not executed: this would let anyone who can reach this server read and change the \
             data without a password. To allow that, start all servers with --insecure";
        return Err(Reject::Other(text.to_string()));
    }
    let name = name.clone();
    let rules = rules.iter().map(hash_passwords).collect();
    Ok(change_users(UserChange::Set { name, rules }, state))
}

fn delete_users(words: &[Bytes], state: &mut ConnectionState, _: &Service) -> Result<Action, Reject> {
    Ok(change_users(UserChange::Delete { names: copies(&words[2..]) }, state))
}

fn change_users(users: UserChange, state: &mut ConnectionState) -> Action {
    let author = state.user.as_ref().map(|user| user.id().into());
    change(Change::Users { author, change: users }, state)
}

/// Refuses a rule for an unknown command or category. As in Redis, a rule can permit a command with
/// one specific first argument, such as `+select|0`.
fn check_command(name: &[u8], permits: bool, level: FeatureLevel) -> Result<(), RuleError> {
    let name = text(name);
    let (command, subcommand) = name.split_once('|').map_or((&*name, None), |(name, sub)| (name, Some(sub)));
    let Some(spec) = command_info::find(command.as_bytes(), level) else {
        let is_category = |name: &str| name == "all" || find_category(name.as_bytes(), level).is_some();
        return name
            .strip_prefix('@')
            .is_some_and(is_category)
            .then_some(())
            .ok_or(RuleError::UnknownCommand);
    };
    let known: Vec<&str> = command_info::subcommands(spec).filter_map(|spec| spec.names().1).collect();
    match subcommand {
        None => Ok(()),
        Some(subcommand) if known.contains(&subcommand) => Ok(()),
        Some(subcommand) => match subcommand.split_once('|') {
            Some((subcommand, _)) if known.contains(&subcommand) => Err(RuleError::SubcommandArgument),
            None if known.is_empty() && permits => Ok(()),
            _ => Err(RuleError::UnknownCommand),
        },
    }
}

/// Error for a wrong number of arguments. Redis uses this text for subcommands with optional
/// arguments.
fn wrong_arguments(words: &[Bytes]) -> Reject {
    let name = String::from_utf8_lossy(&words[1]);
    Reject::Other(format!("ERR unknown subcommand or wrong number of arguments for '{name}'. Try ACL HELP."))
}

fn find_category(name: &[u8], level: FeatureLevel) -> Option<Categories> {
    Categories::find(name).filter(|category| Categories::at_level(level).contains(*category))
}

fn categories(words: &[Bytes], _: &mut ConnectionState, service: &Service) -> Result<Reply, Reject> {
    let level = service.level();
    Ok(match &words[2..] {
        [] => Reply::Array(Categories::at_level(level).names().map(bulk).collect()),
        [name] => {
            let known = find_category(name, level).ok_or_else(|| {
                Reject::Other(format!("ERR Unknown category '{}'", String::from_utf8_lossy(name)))
            })?;
            command_info::names_if(level, |spec| spec.is_in(known))
        }
        _ => return Err(wrong_arguments(words)),
    })
}

fn generate_password(words: &[Bytes], _: &mut ConnectionState, _: &Service) -> Result<Reply, Reject> {
    let bits = match &words[2..] {
        [] => 256,
        [bits] => integer::<i64>(bits)?,
        _ => return Err(wrong_arguments(words)),
    };
    let bits = usize::try_from(bits).ok().filter(|bits| (1..=4096).contains(bits)).ok_or_else(|| {
        let text =
            "ERR ACL GENPASS argument must be the number of bits for the output password, a positive number up to 4096";
        Reject::Other(text.to_string())
    })?;
    let mut bytes = vec![0; bits.div_ceil(8)];
    getrandom::fill(&mut bytes).expect("an operating system without randomness runs no server");
    let mut digits = hex::encode(bytes);
    digits.truncate(bits.div_ceil(4));
    Ok(bulk(digits))
}

fn dry_run(words: &[Bytes], state: &mut ConnectionState, service: &Service) -> Result<Reply, Reject> {
    let users = service.users();
    let name = || String::from_utf8_lossy(&words[2]);
    let user =
        users.get(&words[2]).ok_or_else(|| Reject::Other(format!("ERR User '{}' not found", name())))?;
    let request = &words[3..];
    let checked = match registry::find(&request[0]).filter(|spec| service.level().includes(spec.since)) {
        Some(spec) => user.permit(Command::new(spec, state.database, &request[1..])?).map(drop),
        None if find_server_command(&request[0]).is_none() => {
            let name = String::from_utf8_lossy(&request[0]);
            return Err(Reject::Other(format!("ERR Command '{name}' not found")));
        }
        None => {
            let command = resolve(request)?;
            user.check(&command.spec, state.database, &request[1..])
        }
    };
    let shown = |name: &Bytes| String::from_utf8_lossy(name).into_owned();
    let lacks = |right: String| bulk(format!("User {} has no permissions to {right}", name()));
    Ok(match checked {
        Ok(()) => Reply::Ok,
        Err(Denied::Command { command, .. }) => lacks(format!("run the '{command}' command")),
        Err(Denied::Key(key)) => lacks(format!("access the '{}' key", shown(&key))),
        Err(Denied::Channel(channel)) => lacks(format!("access the '{}' channel", shown(&channel))),
        Err(Denied::Database(object)) => lacks(format!("access database {}", shown(&object))),
        Err(denied @ (Denied::SortOption(_) | Denied::TooLong)) => bulk(denied.to_string()),
    })
}

/// Refuses `ACL LOAD` and `ACL SAVE`, as Redis does if it has no ACL file.
fn refuse_file(_: &[Bytes], _: &mut ConnectionState, _: &Service) -> Result<Reply, Reject> {
    let text = "ERR This Redis instance is not configured to use an ACL file: user changes are stored in \
         the cluster automatically";
    Err(Reject::Other(text.to_string()))
}

fn log(words: &[Bytes], _: Option<&mut ConnectionState>, service: &Service) -> Result<Reply, Reject> {
    const COUNT_DEFAULT: usize = 10;
    let count = match &words[2..] {
        [] => COUNT_DEFAULT,
        [word] if text(word) == "reset" => {
            service.access_log.reset();
            return Ok(Reply::Ok);
        }
        [count] => usize::try_from(integer::<i64>(count)?).unwrap_or(0),
        _ => return Err(wrong_arguments(words)),
    };
    Ok(Reply::Array(service.access_log.entries(count)))
}

/// Concatenates the `ACL LOG` entries of all servers, starting with the local ones.
fn join_logs(replies: Vec<Reply>) -> Reply {
    if replies[0] == Reply::Ok {
        return Reply::Ok;
    }
    let entries = replies.into_iter().filter_map(|reply| match reply {
        Reply::Array(entries) => Some(entries),
        _ => None,
    });
    Reply::Array(entries.flatten().collect())
}
