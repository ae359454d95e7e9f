//! The user table and its records in the replicated state.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;

use super::{DEFAULT_USER, Denied, RuleError, User, UserId, hash_passwords, rule_level};
use crate::{
    CommandError, Database, DecodeError, FeatureLevel, Index, Reader, Reply, StoreError,
    codec::{Decoder, Encoding, put_bytes, put_list, put_varint},
    data::overlay::Overlay,
    exec::spec::{ACL_DELUSER, ACL_SETUSER, Spec},
    store::{
        layout::{SYSTEM, USER, corrupt},
        try_scan,
    },
};

const USERS_MAX: usize = 1_000;
const NAME_BYTES_MAX: usize = 128;

/// A change to the user table. Rules use `ACL SETUSER` syntax, with passwords already hashed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum UserChange {
    /// Applies rules to a user, which is created if it doesn't exist.
    Set {
        /// The username.
        name: Bytes,
        /// The rules to apply, in order.
        rules: Vec<Bytes>,
    },
    /// Creates a user with these rules, unless the state has a record of the user.
    Create {
        /// The username.
        name: Bytes,
        /// The rules to apply, in order.
        rules: Vec<Bytes>,
    },
    /// Removes users. The reply is the number of users that existed.
    Delete {
        /// The usernames. Unknown names are ignored, and `default` is an error.
        names: Vec<Bytes>,
    },
}

/// All users by name.
///
/// Invariants:
/// - There is a user `default`. Until the state has a record of it, `default` may do everything and
///   needs no password.
/// - At least one user can authenticate and change users.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Users {
    by_name: BTreeMap<Bytes, Arc<User>>,
    has_default_record: bool,
}

impl Default for Users {
    fn default() -> Users {
        let mut user = User::new(DEFAULT_USER.into());
        for rule in ["on", "nopass", "allkeys", "allchannels", "allcommands"] {
            user.change(rule.as_bytes()).expect("the rule is valid");
        }
        let by_name = BTreeMap::from([(user.name.clone(), Arc::new(user))]);
        Users { by_name, has_default_record: false }
    }
}

impl Users {
    pub(crate) fn load(reader: &dyn Reader) -> Result<Users, StoreError> {
        let mut users = Users::default();
        try_scan(reader, &[SYSTEM, USER], &[SYSTEM, USER + 1], |key, record| {
            let name = key.slice(2..);
            users.has_default_record |= name == DEFAULT_USER;
            users.by_name.insert(name.clone(), Arc::new(UserRecord::load(&name, record)?));
            Ok(())
        })?;
        Ok(users)
    }

    /// Looks up a user by its case-sensitive name.
    pub fn get(&self, name: &[u8]) -> Option<&Arc<User>> {
        self.by_name.get(name)
    }

    /// All users in the order of their names.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<User>> {
        self.by_name.values()
    }

    /// The user `default`, which always exists.
    pub fn default_user(&self) -> &Arc<User> {
        self.get(DEFAULT_USER).expect("there is always a user `default`")
    }

    /// Whether the state has a record of `default`. Without a record, each server's configuration
    /// may set the password of `default`.
    pub fn has_default_record(&self) -> bool {
        self.has_default_record
    }

    /// Returns a copy in which `default` requires `password`. The password is ignored if the state
    /// already has a record for `default`.
    pub fn with_first_password(&self, password: &str) -> Users {
        let mut users = self.clone();
        if !self.has_default_record {
            let mut user = User::clone(self.default_user());
            let rule = hash_passwords(&format!(">{password}").into());
            user.change(&rule).expect("a hash is a valid rule");
            users.by_name.insert(user.name.clone(), Arc::new(user));
        }
        users
    }

    /// Applies a change atomically. Returns `None` if it succeeded and has no reply of its own.
    ///
    /// The author's permissions are checked again here, because the proposing server may not yet
    /// have seen a revocation.
    pub(crate) fn change(
        &mut self,
        author: Option<&UserId>,
        change: &UserChange,
        level: FeatureLevel,
        state: &mut Overlay<'_>,
    ) -> Option<Reply> {
        let spec = match change {
            UserChange::Set { .. } | UserChange::Create { .. } => &ACL_SETUSER,
            UserChange::Delete { .. } => &ACL_DELUSER,
        };
        if let Some(author) = author.filter(|author| !self.may_run(author, spec)) {
            let denied = Denied::Command { user: author.name.clone(), command: spec.name };
            return Some(Reply::Error(denied.to_string().into()));
        }
        match self.try_change(change, level, state) {
            Ok(reply) => reply,
            Err(error) => Some(error.into()),
        }
    }

    fn try_change(
        &mut self,
        change: &UserChange,
        level: FeatureLevel,
        state: &mut Overlay<'_>,
    ) -> Result<Option<Reply>, CommandError> {
        let mut changed = self.clone();
        let (reply, records) = match change {
            UserChange::Create { name, .. } if self.has_record(name) => return Ok(None),
            UserChange::Set { name, rules } | UserChange::Create { name, rules } => {
                let create = || Arc::new(User { created: state.entry.index(), ..User::new(name.clone()) });
                changed.by_name.entry(name.clone()).or_insert_with(create);
                changed.set(name, rules, level)?;
                let record = UserRecord::of(&changed.by_name[name]);
                (None, vec![(record_key(name), Some(record.encode()))])
            }
            UserChange::Delete { names } => {
                if names.iter().any(|name| name == DEFAULT_USER) {
                    return Err(CommandError::new("ERR The 'default' user cannot be removed"));
                }
                // Make store keys only for users that exist. Any other name may be too long for a
                // store key.
                let removed = names.iter().filter(|name| changed.by_name.remove(*name).is_some());
                let records: Vec<_> = removed.map(|name| (record_key(name), None)).collect();
                (Some(Reply::length(records.len() as u64)), records)
            }
        };
        if !changed.by_name.values().any(|user| user.manages_users()) {
            return Err(CommandError::new(
                "ERR not executed: this would leave no user able to manage users; create another +@admin user first",
            ));
        }
        *self = changed;
        records.into_iter().for_each(|(key, record)| state.put(key, record));
        Ok(reply)
    }

    /// The changes that turn the records of `old` into the records of these users.
    pub(crate) fn records_replacing(&self, old: &Users) -> BTreeMap<Bytes, Option<Bytes>> {
        let deleted = old.by_name.keys().map(|name| (record_key(name), None));
        let stored = self.iter().filter(|user| self.has_record(&user.name));
        deleted
            .chain(stored.map(|user| (record_key(&user.name), Some(UserRecord::of(user).encode()))))
            .collect()
    }

    fn may_run(&self, user: &UserId, spec: &Spec) -> bool {
        self.get(&user.name).is_some_and(|found| found.created == user.created && found.may_administer(spec))
    }

    fn has_record(&self, name: &[u8]) -> bool {
        self.by_name.contains_key(name) && (name != DEFAULT_USER || self.has_default_record)
    }

    /// Applies rules to a user, which is created if it doesn't exist. `level` determines which
    /// rules and categories exist.
    ///
    /// # Errors
    ///
    /// Returns an error if the name or a rule is invalid, or there are too many users. Discard this
    /// object, because some rules may have been applied.
    pub fn set(&mut self, name: &Bytes, rules: &[Bytes], level: FeatureLevel) -> Result<(), CommandError> {
        if name.is_empty() || name.len() > NAME_BYTES_MAX {
            let text = format!("ERR not executed: a username must be 1 to {NAME_BYTES_MAX} bytes long");
            return Err(CommandError::from(text));
        }
        if name.iter().any(|byte| byte.is_ascii_whitespace() || *byte == 0) {
            return Err(CommandError::new("ERR Usernames can't contain spaces or null characters"));
        }
        let user = self.by_name.entry(name.clone()).or_insert_with(|| Arc::new(User::new(name.clone())));
        let user = Arc::make_mut(user);
        let refuse = |rule: &[u8], error| {
            let rule = String::from_utf8_lossy(rule);
            CommandError::from(format!("ERR Error in ACL SETUSER modifier '{rule}': {error}"))
        };
        for rule in rules {
            if !level.includes(rule_level(rule)) {
                return Err(refuse(rule, RuleError::Syntax));
            }
            // Check the size after each rule, because the next rule is compared with all earlier
            // ones.
            user.change(rule)
                .and_then(|()| user.check_level(level).and(user.check_size()))
                .map_err(|error| refuse(rule, error))?;
        }
        // The user is recreated from its record, as after a restart. If that fails, the rules are
        // refused.
        *user = UserRecord::of(user).user(name).map_err(|error| refuse(b"", error))?;
        if self.by_name.len() > USERS_MAX {
            return Err(CommandError::from(format!("ERR not executed: the limit is {USERS_MAX} users")));
        }
        self.has_default_record |= name == DEFAULT_USER;
        Ok(())
    }
}

impl User {
    /// Loads a user. If it was removed, returns a user without permissions, even if there's a new
    /// user with this name.
    pub(crate) fn load(reader: &dyn Reader, id: &UserId) -> Result<User, StoreError> {
        let UserId { name, created } = id;
        let record = reader.get(&record_key(name))?;
        let user = record.map(|record| UserRecord::load(name, record)).transpose()?;
        Ok(user.filter(|user| user.created == *created).unwrap_or_else(|| User::new(name.clone())))
    }

    fn manages_users(&self) -> bool {
        let can_authenticate = self.is_on && (self.needs_no_password || !self.passwords.is_empty());
        can_authenticate && self.may_administer(&ACL_SETUSER)
    }

    fn may_administer(&self, spec: &Spec) -> bool {
        self.may_run(spec, &[]) && self.databases.check(spec, Database::FIRST, &[]).is_ok()
    }
}

fn record_key(name: &[u8]) -> Bytes {
    [&[SYSTEM, USER], name].concat().into()
}

impl Encoding for UserId {
    const NAME: &'static str = "user id";
    const VERSION: u8 = 1;

    fn write(&self, out: &mut Vec<u8>) {
        put_bytes(out, &self.name);
        put_varint(out, self.created.0);
    }

    fn read(from: &mut Decoder) -> Result<UserId, DecodeError> {
        Ok(UserId { name: from.bytes()?, created: Index(from.varint()?) })
    }
}

/// Record of a user: the log entry that created the user, and the user's [rules](User::rules). The
/// name is in the store key.
pub(crate) struct UserRecord {
    created: Index,
    rules: Vec<Bytes>,
}

impl UserRecord {
    fn of(user: &User) -> UserRecord {
        UserRecord { created: user.created, rules: user.rules() }
    }

    fn load(name: &Bytes, record: Bytes) -> Result<User, StoreError> {
        let record = UserRecord::decode(record).map_err(|error| corrupt("a user record", error))?;
        record.user(name).map_err(|error| corrupt("a user record", error))
    }

    fn user(&self, name: &Bytes) -> Result<User, RuleError> {
        let mut user = User { created: self.created, ..User::new(name.clone()) };
        self.rules.iter().try_for_each(|rule| user.change(rule))?;
        Ok(user)
    }
}

impl Encoding for UserRecord {
    const NAME: &'static str = "user record";
    const VERSION: u8 = 1;

    fn write(&self, out: &mut Vec<u8>) {
        put_varint(out, self.created.0);
        put_list(out, &self.rules, |out, rule| put_bytes(out, rule));
    }

    fn read(from: &mut Decoder) -> Result<UserRecord, DecodeError> {
        Ok(UserRecord { created: Index(from.varint()?), rules: from.list(1, Decoder::bytes)? })
    }
}
