//! Decides which key names, arguments and usernames a user may see.
//!
//! Redis's `SCAN` and `SLOWLOG` show the keys of all users. The console and `PONTOON SLOW` show
//! only keys that the user may read.

use bytes::Bytes;
use pontoon_kv::acl::User;

use super::check_permissions;
use crate::net::text::escape;

/// The user's rules for keys, channels, databases and commands, without passwords.
pub(crate) fn rules(user: &User) -> Vec<Bytes> {
    user.key_rules()
        .chain(user.channel_rules())
        .chain(user.database_rule())
        .chain(user.command_rules())
        .collect()
}

/// The patterns of the keys that the user may read.
pub(crate) fn readable_patterns(user: &User) -> Vec<Bytes> {
    let readable = |rule: Bytes| {
        let prefix = [&b"~"[..], b"%R~"].into_iter().find(|prefix| rule.starts_with(prefix))?;
        Some(rule.slice(prefix.len()..))
    };
    user.key_rules().filter_map(readable).collect()
}

pub(crate) fn may_read_all_keys(user: &User) -> bool {
    readable_patterns(user).iter().any(|pattern| pattern == "*")
}

/// Whether the user may see the arguments of other clients' requests. Arguments contain values, so
/// access to all keys isn't enough: the user might not be allowed any command that reads them.
pub(crate) fn may_see_arguments(user: &User) -> bool {
    let slow_log = ["slowlog", "get"].map(Bytes::from);
    may_read_all_keys(user) && check_permissions(user, &slow_log).is_ok()
}

/// Returns the user's own escaped name if that is the only one that the user may see.
pub(crate) fn only_visible_user(user: &User) -> Option<String> {
    let may_run = |subcommand| check_permissions(user, &["acl", subcommand].map(Bytes::from)).is_ok();
    (!may_run("users") && !may_run("list")).then(|| escape(user.name()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_permission_alone_reveals_no_keys() {
        let mut user = User::new("ada".into());
        for rule in ["~a:*", "%R~b:*", "%RW~c:*", "%W~*", "+@all"] {
            user.change(rule.as_bytes()).expect("a valid rule");
        }
        assert_eq!(readable_patterns(&user), ["a:*", "b:*", "c:*"]);
        assert!(!may_see_arguments(&user));
    }
}
