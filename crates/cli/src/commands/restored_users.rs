//! Decides which users a restored cluster gets.
//!
//! Neither candidate is safe by default: the old logins may have been revoked, and the newest may
//! be an intruder's. So wherever they can differ, the operator has to choose.

use std::{cell::LazyCell, sync::Arc};

use pontoon_cli_support::terminal::failure::Failure;
use pontoon_kv::acl::{User, Users};
use pontoon_storage::new_cluster::Restoring;

const CHOICES: &str = "Add --keep-users to restore these users. Or take the users from elsewhere with --users-from: \
    an old server's data directory, a newer backup, or the end of an archive";

type Newest = Result<Arc<Users>, Failure>;

/// Where the users of a restored cluster come from.
pub(super) enum UserSource {
    /// The restored data, by the operator's choice or because nothing newer exists.
    Restored,
    /// `--users-from`.
    Other(Arc<Users>),
    /// The running cluster that a shard rejoins. Until then, the shard serves nothing.
    Cluster,
    /// The restored backup, unless it has passwords.
    Backup,
    /// An archive's restore point, unless the users differ from the archive's newest.
    RestorePoint(LazyCell<Newest, Box<dyn FnOnce() -> Newest>>),
}

impl UserSource {
    /// Gives a restored shard its users. Returns a report, unless there are no logins to speak of.
    pub(super) fn apply(&self, restoring: &mut Restoring) -> Result<Option<String>, Failure> {
        let own = restoring.machine.users().clone();
        let has_passwords = own.iter().any(|user| user.password_hashes().next().is_some());
        let refuse = |reason: String| {
            Err(Failure::new(format_args!(
                "nothing was restored, because {reason}\nThe users at the restore point are:{}\n{CHOICES}",
                list(&own)
            )))
        };
        match self {
            UserSource::Other(users) => {
                restoring.replace_users(users).map_err(Failure::new)?;
                return Ok(Some(format!("The users from --users-from are:{}", list(users))));
            }
            UserSource::Cluster => return Ok(Some("The shard will adopt its cluster's users.".to_string())),
            UserSource::Backup if has_passwords => {
                return refuse("the backup has passwords, which may have been revoked since.".to_string());
            }
            UserSource::RestorePoint(newest) => match &**newest {
                Ok(newest) => {
                    let changes = changes(&own, newest);
                    if !changes.is_empty() {
                        return refuse(format!("the users changed after the restore point:{changes}"));
                    }
                }
                Err(error) if has_passwords => {
                    return refuse(format!("the archive's newest users are unknown ({error})."));
                }
                // No password can come back, and a server without one accepts only local clients.
                Err(_) => {
                    let note = "The archive's newest users are unknown. The restored users are:";
                    return Ok(Some(format!("{note}{}", list(&own))));
                }
            },
            UserSource::Restored | UserSource::Backup => {}
        }
        Ok((*own != Users::default()).then(|| format!("The restored users are:{}", list(&own))))
    }
}

/// Describes each user on a new line.
fn list(users: &Users) -> String {
    users.iter().map(|user| line(user, &describe(user))).collect()
}

/// Describes each difference on a new line.
fn changes(old: &Users, new: &Users) -> String {
    let deleted = old.iter().filter(|user| new.get(user.name()).is_none()).map(|user| line(user, "deleted"));
    let others = new.iter().filter_map(|user| {
        let change = match old.get(user.name()) {
            None => "created",
            Some(old) if old.rules() == user.rules() => return None,
            Some(old) if old.password_hashes().eq(user.password_hashes()) => "changed",
            Some(_) => "password changed",
        };
        Some(line(user, &format!("{change}, now {}", describe(user))))
    });
    deleted.chain(others).collect()
}

fn line(user: &User, text: &str) -> String {
    format!("\n  {}: {text}", user.name().escape_ascii())
}

/// Returns a user's rules, with the number of passwords in place of their hashes.
fn describe(user: &User) -> String {
    let rules = user.rules().into_iter().filter(|rule| !rule.starts_with(b"#"));
    let rules = rules.map(|rule| rule.escape_ascii().to_string()).collect::<Vec<_>>().join(" ");
    match user.password_hashes().count() {
        0 => rules,
        1 => format!("{rules} (1 password)"),
        count => format!("{rules} ({count} passwords)"),
    }
}
