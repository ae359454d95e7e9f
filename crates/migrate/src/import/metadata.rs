//! Copies users, settings and pins when `--scan` reads another Pontoon cluster.
//!
//! Whatever the operator has configured in the target is kept. A [`Plan`] holds only the
//! differences between both clusters, so a rerun continues where an interrupted run has stopped.
//! Each change waits as long as it can:
//!
//! 1. Limits that the data may need are raised before it's loaded.
//! 2. The other settings follow before the import finishes, because that starts key expiry.
//! 3. Users come last, because they may end the importer's own access.

use std::collections::BTreeMap;

use bytes::Bytes;
use pontoon_cli_support::{
    remote::import::fields,
    terminal::{
        failure::Failure,
        output::{print_line, print_warning},
    },
};
use pontoon_kv::{
    Limits, Setting, Unit,
    acl::{DEFAULT_USER, RuleError, User, Users},
};
use pontoon_resp::{
    Reply,
    cluster::{Pins, Shards},
};

use super::{application::is_command, cluster::ImportClient};
use crate::{
    args::{ImportArgs, Loss},
    reader::{Reader, quoted, texts, words},
    source::Source,
};

const REQUESTS: [&[&str]; 3] = [&["ACL", "LIST"], &["CONFIG", "GET", "*"], &["PONTOON", "SHARDS"]];

/// The settings whose default may be too low to load the source's data.
const DATA_LIMITS: [&str; 4] = ["key-bytes-max", "value-bytes-max", "write-steps-max", "write-memory-max"];

/// The subcommands of `PONTOON` that early builds had as commands of their own.
const MOVED_COMMANDS: [&[u8]; 6] = [b"backup", b"health", b"members", b"remove", b"transfer", b"upgrade"];

const WITHOUT: &str = "add --data-only to import without users and settings";

/// The users and settings of one cluster.
struct Metadata {
    users: BTreeMap<Bytes, User>,
    limits: Limits,
    /// The names in `CONFIG GET` that aren't cluster settings in this build.
    other_settings: Vec<String>,
    pins: Pins,
}

/// The changes that give the target the source's users and settings.
pub(super) struct Plan {
    settings: Vec<(Setting, u64)>,
    pins: Pins,
    users: Vec<User>,
    /// The source's `value-bytes-max`. A longer string is a bitmap.
    pub(super) string_bytes_max: u32,
}

impl Metadata {
    fn of_new_cluster() -> Metadata {
        let users = BTreeMap::from([(DEFAULT_USER.into(), User::clone(Users::default().default_user()))]);
        Metadata { users, limits: Limits::DEFAULT, other_settings: Vec::new(), pins: Pins::default() }
    }

    /// Parses the replies to [`REQUESTS`].
    fn parse(replies: Vec<Reply>) -> Result<Metadata, String> {
        let [users, settings, shards] = replies.try_into().expect("each request has a reply");
        if let (Reply::Error(error), _) | (_, Reply::Error(error)) = (&users, &settings) {
            return Err(error.to_string());
        }
        let mut metadata = Metadata::of_new_cluster();
        for line in texts(users).ok_or("unexpected reply to ACL LIST")? {
            let user = parse_user(&line)?;
            metadata.users.insert(user.name().clone(), user);
        }
        for (name, text) in fields(settings) {
            // Early builds put the unit into the name of a duration.
            let duration = name.strip_suffix("-ms").and_then(|name| Setting::find(name.as_bytes()));
            let duration = duration.filter(|setting| setting.unit() == Unit::Milliseconds);
            let Some(setting) = Setting::find(name.as_bytes()).or(duration) else {
                metadata.other_settings.push(name);
                continue;
            };
            let value = setting.parse_config(&text).filter(|value| setting.accepts(*value));
            let limits = value.and_then(|value| metadata.limits.with_value(setting, value));
            metadata.limits = limits.ok_or_else(|| format!("this build doesn't support {name} {text}"))?;
        }
        // A build that lacks this reply has no pins.
        metadata.pins = Shards::from_reply(&shards).map_or_else(Pins::default, |shards| shards.map.pins());
        Ok(metadata)
    }

    /// Returns a user that the operator has set up here, other than by giving `default` a password.
    fn own_user(&self, source: Option<&Metadata>) -> Option<&Bytes> {
        let new = Metadata::of_new_cluster();
        let is_in = |other: &Metadata, user: &User| {
            other.users.get(user.name()).is_some_and(|other| self.adopted(other) == *user)
        };
        let is_own = |user: &&User| !is_in(&new, user) && !source.is_some_and(|source| is_in(source, user));
        self.users.values().find(is_own).map(User::name)
    }

    /// Returns a user as this cluster would get it. `default` keeps its passwords, so that an import
    /// neither locks the operator out nor opens a protected cluster.
    fn adopted(&self, user: &User) -> User {
        let mut user = user.clone();
        if user.name() == DEFAULT_USER {
            for hash in self.users[DEFAULT_USER].password_hashes() {
                user.change(format!("#{hash}").as_bytes()).expect("a hash is a valid rule");
            }
        }
        user
    }
}

/// Parses a line of `ACL LIST`. Neither names nor rules can contain spaces.
fn parse_user(line: &Bytes) -> Result<User, String> {
    let mut words = line.split(|byte| *byte == b' ').skip(1);
    let name = words.next().ok_or("unexpected reply to ACL LIST")?;
    let mut user = User::new(line.slice_ref(name));
    for rule in words {
        let changed = match rule {
            [sign @ (b'+' | b'-'), command @ ..] if !command.starts_with(b"@") && !is_command(command) => {
                match MOVED_COMMANDS.contains(&command) {
                    true => user.change(&[&[*sign][..], b"pontoon|", command].concat()),
                    false => Err(RuleError::UnknownCommand),
                }
            }
            _ => user.change(rule),
        };
        changed.map_err(|error| {
            format!("this build doesn't support the rule {} of user {}: {error}", quoted(rule), quoted(name))
        })?;
    }
    Ok(user)
}

impl Plan {
    /// Compares both clusters, and warns about everything that won't be copied. Returns `None` if
    /// the source isn't Pontoon, or the target has users of its own. With `--check`, a target
    /// that doesn't answer counts as new.
    pub(super) fn new(
        source: &Source,
        cluster: &mut ImportClient,
        args: &ImportArgs,
    ) -> Result<Option<Plan>, Failure> {
        let mut reader = Reader::of_source(source)?;
        if !reader.is_pontoon()? {
            return Ok(None);
        }
        let theirs = Metadata::parse(reader.replies(REQUESTS.map(words))?);
        let target = if cluster.is_down() {
            Ok(Metadata::of_new_cluster())
        } else {
            let replies: Result<_, _> = REQUESTS.iter().map(|request| cluster.try_call(request)).collect();
            Metadata::parse(replies?)
        };
        let skip = |reason: String| {
            print_warning(format_args!("the users and settings of {source} aren't copied, because {reason}"));
            Loss::check(&[Loss::Users].into(), &args.accept_loss, "nothing was written").map(|()| None)
        };
        let target = match target {
            Ok(target) => target,
            Err(reason) => return skip(format!("this cluster's own can't be read ({reason})")),
        };
        if let Some(name) = target.own_user(theirs.as_ref().ok()) {
            return skip(format!("this cluster has users of its own, such as {}", quoted(name)));
        }
        theirs
            .map_err(|reason| {
                format!("{reason}. Use a source user with +acl|list +config|get, or correct the source")
            })
            .and_then(|theirs| Plan::between(&theirs, &target, cluster.is_unsharded()))
            .map(Some)
            .map_err(|reason| {
                Failure::new(format_args!(
                    "cannot copy the users and settings of {source}, so this run wrote nothing: {reason}. \
                     Otherwise, {WITHOUT}"
                ))
            })
    }

    fn between(source: &Metadata, target: &Metadata, can_pin: bool) -> Result<Plan, String> {
        let string_bytes_max = source.limits.value_bytes_max;
        let mut plan =
            Plan { settings: Vec::new(), pins: Pins::default(), users: Vec::new(), string_bytes_max };
        let mut limits = target.limits;
        for setting in Setting::ALL {
            let [value, own] = [source.limits, target.limits].map(|limits| limits.get(setting));
            if value != own && own == Limits::DEFAULT.get(setting) {
                limits = limits.with_value(setting, value).expect("the source's value is valid");
                plan.settings.push((setting, value));
            } else if value != own {
                let [value, own] = [value, own].map(|value| setting.format(value));
                print_warning(format_args!(
                    "this cluster keeps its {} of {own:?}, while the source has {value:?}",
                    setting.name()
                ));
            }
        }
        let mut pins = target.pins;
        for (database, slot) in source.pins.iter() {
            if can_pin && pins.get(database).is_none() {
                pins.set(database, Some(slot));
                plan.pins.set(database, Some(slot));
            } else if pins.get(database) != Some(slot) {
                print_warning(format_args!(
                    "this cluster keeps its pins, while the source has {database}:{slot}"
                ));
            }
        }
        limits.check_conflicts(&pins).map_err(|conflict| conflict.to_string())?;
        let mut unknown = source.other_settings.clone();
        unknown.retain(|name| !target.other_settings.contains(name));
        // A target that is down has listed no names at all.
        if !unknown.is_empty() && !target.other_settings.is_empty() {
            print_warning(format_args!("these settings don't exist here: {}", unknown.join(", ")));
        }
        for user in source.users.values() {
            let adopted = target.adopted(user);
            if adopted.password_hashes().count() > user.password_hashes().count() {
                print_warning("the user default keeps this cluster's password, which it lacks in the source");
            }
            if target.users.get(user.name()) != Some(&adopted) {
                plan.users.push(adopted);
            }
        }
        // In an unused cluster, the importer's own user is `default`, or needs no change.
        plan.users.sort_by_key(|user| user.name() == DEFAULT_USER);
        Ok(plan)
    }

    pub(super) fn settings(&self) -> &[(Setting, u64)] {
        &self.settings
    }

    fn raised_limits(&self) -> impl Iterator<Item = &(Setting, u64)> {
        self.settings.iter().filter(|(setting, value)| {
            DATA_LIMITS.contains(&setting.name()) && *value > Limits::DEFAULT.get(*setting)
        })
    }

    /// Returns the limits that the target will have after [`Plan::raise_limits`].
    pub(super) fn limits(&self, present: Limits) -> Limits {
        self.raised_limits().fold(present, |limits, (setting, value)| {
            limits.with_value(*setting, *value).expect("the source's value is valid")
        })
    }

    pub(super) fn raise_limits(&self, cluster: &mut ImportClient) -> Result<(), Failure> {
        set(cluster, self.raised_limits())
    }

    pub(super) fn copy_settings(&self, cluster: &mut ImportClient) -> Result<(), Failure> {
        // Some settings require a pin.
        for (database, slot) in self.pins.iter() {
            let request = ["PONTOON", "PIN", &database.to_string(), &slot.to_string()];
            cluster.call(&request).map_err(|failure| incomplete("a pin", failure))?;
            print_line(format_args!("pinned database {database} to slot {slot}"));
        }
        set(cluster, self.settings.iter())?;
        for (setting, value) in &self.settings {
            print_line(format_args!("copied the setting {} {}", setting.name(), setting.format(*value)));
        }
        Ok(())
    }

    /// Fails if there are users left to copy.
    pub(super) fn check_users(&self) -> Result<(), Failure> {
        if self.users.is_empty() {
            return Ok(());
        }
        let names: Vec<_> = self.users.iter().map(|user| quoted(user.name())).collect();
        Err(Failure::new(format_args!(
            "these users of the source are missing or different in this cluster: {}. If the import was \
             interrupted, rerun it with its original --spool, or create them with ACL SETUSER",
            names.join(", ")
        )))
    }

    pub(super) fn copy_users(&self, cluster: &mut ImportClient) -> Result<(), Failure> {
        for user in &self.users {
            let name = user.name();
            let request =
                [words(&["ACL", "SETUSER"]), vec![name.clone(), "reset".into()], user.rules()].concat();
            let user = format!("user {}", quoted(name));
            cluster.call(&request).map_err(|failure| incomplete(&format!("the {user}"), failure))?;
            print_line(format_args!("copied the {user}"));
        }
        Ok(())
    }
}

/// Changes settings in one command, because some of them require others.
fn set<'a>(
    cluster: &mut ImportClient,
    settings: impl Iterator<Item = &'a (Setting, u64)>,
) -> Result<(), Failure> {
    let mut request = vec!["CONFIG".to_string(), "SET".to_string()];
    request.extend(settings.flat_map(|(setting, value)| [setting.name().into(), setting.to_config(*value)]));
    if request.len() > 2 {
        cluster.call(&request).map_err(|failure| incomplete("the settings", failure))?;
    }
    Ok(())
}

fn incomplete(what: &str, failure: Failure) -> Failure {
    Failure::new(format_args!(
        "cannot copy {what}: {failure}. Fix the cause and run the same command again, with a login of the \
         source if yours no longer works, or {WITHOUT}"
    ))
}
