//! A user's right to see the names of keys.
//!
//! Redis's `SCAN` and `SLOWLOG` show the keys of all users. The console and `PONTOON SLOW` show
//! only keys that the user may read.

use bytes::Bytes;
use pontoon_kv::acl::User;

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_right_to_write_shows_no_key() {
        let mut user = User::new("ada".into());
        for rule in ["~a:*", "%R~b:*", "%RW~c:*", "%W~*"] {
            user.change(rule.as_bytes()).expect("a valid rule");
        }
        assert_eq!(readable_patterns(&user), ["a:*", "b:*", "c:*"]);
        assert!(!may_read_all_keys(&user));
    }
}
