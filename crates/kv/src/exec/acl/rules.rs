//! Parsing and formatting of `ACL SETUSER` rules.

use std::ops::RangeInclusive;

use bytes::Bytes;

use super::{Databases, KeyPattern, PasswordHash, User, hash_password};
use crate::{
    FeatureLevel,
    exec::spec::{Access, Categories, Spec},
};

/// Maximum total number of a user's passwords, patterns and command rules.
const RULES_MAX: usize = 256;
/// Length of a rule, in bytes.
const RULE_BYTES: RangeInclusive<usize> = 1..=1024;

/// The reason why an ACL rule is invalid. Messages match Redis wherever it has the same error.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RuleError {
    /// The rule is empty or malformed.
    #[error("Syntax error")]
    Syntax,
    /// The rule refers to an unknown command or category.
    #[error("Unknown command or category name in ACL")]
    UnknownCommand,
    /// The rule tries to restrict the first argument of a subcommand.
    #[error("Allowing first-arg of a subcommand is not supported")]
    SubcommandArgument,
    /// The rule removes a password that the user doesn't have.
    #[error("The password you are trying to remove from the user does not exist")]
    UnknownPassword,
    /// The password hash is not 64 lowercase hexadecimal digits.
    #[error(
        "The password hash must be exactly 64 characters and contain only lowercase hexadecimal characters"
    )]
    NotAHash,
    /// The rule adds a key pattern to a user who can already access all keys.
    #[error(
        "Adding a pattern after the * pattern (or the 'allkeys' flag) is not valid and does not have any effect. \
         Try 'resetkeys' to start with an empty list of patterns"
    )]
    KeysAfterAll,
    /// The rule adds a channel pattern to a user who can already access all channels.
    #[error(
        "Adding a pattern after the * pattern (or the 'allchannels' flag) is not valid and does not have any effect. \
         Try 'resetchannels' to start with an empty list of channels"
    )]
    ChannelsAfterAll,
    /// The rule names a database that doesn't exist.
    #[error("The provided database ID is out of range")]
    UnknownDatabase,
    /// The rule is a selector, which Pontoon doesn't support.
    #[error("selectors aren't supported: create another user for these permissions")]
    Selector,
    /// The rule is too long, or the user has too many rules.
    #[error("a user is limited to {RULES_MAX} rules of at most {max} bytes each", max = RULE_BYTES.end())]
    TooMany,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct CommandRule {
    pub(super) permits: bool,
    commands: Commands,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Commands {
    All,
    Category(Categories),
    /// A command with all of its subcommands, or with only one of them. Names are in lower case.
    Named(Bytes, Option<Bytes>),
}

impl CommandRule {
    pub(super) fn for_all(permits: bool) -> CommandRule {
        CommandRule { permits, commands: Commands::All }
    }

    /// Parses a rule for commands, without its `+` or `-`.
    fn parse(permits: bool, name: &[u8]) -> Result<CommandRule, RuleError> {
        let name = name.to_ascii_lowercase();
        let commands = if name == b"@all" {
            Commands::All
        } else if let Some(name) = name.strip_prefix(b"@") {
            Commands::Category(Categories::find(name).ok_or(RuleError::UnknownCommand)?)
        } else {
            let mut parts = name.split(|byte| *byte == b'|').map(Bytes::copy_from_slice);
            match (parts.next(), parts.next(), parts.next()) {
                (Some(command), subcommand, None) if !command.is_empty() => {
                    Commands::Named(command, subcommand)
                }
                _ => return Err(RuleError::UnknownCommand),
            }
        };
        Ok(CommandRule { permits, commands })
    }

    pub(super) fn concerns(&self, spec: &Spec, args: &[Bytes]) -> bool {
        match &self.commands {
            Commands::All => true,
            Commands::Category(category) => spec.is_in(*category),
            Commands::Named(command, first) => {
                let is_given =
                    |first: &Bytes| args.first().is_some_and(|arg| arg.eq_ignore_ascii_case(first));
                let (name, subcommand) = spec.names();
                let is_meant =
                    |first: &Bytes| subcommand.map_or_else(|| is_given(first), |own| *first == own);
                *command == name && first.as_ref().is_none_or(is_meant)
            }
        }
    }

    /// Whether this rule makes an earlier rule redundant.
    fn replaces(&self, earlier: &CommandRule) -> bool {
        match (&self.commands, &earlier.commands) {
            (Commands::All, _) => true,
            (Commands::Named(command, None), Commands::Named(of, _)) => command == of,
            (own, earlier) => own == earlier,
        }
    }

    fn text(&self) -> Bytes {
        let sign = if self.permits { "+" } else { "-" };
        let name = match &self.commands {
            Commands::All => &b"@all"[..],
            Commands::Category(category) => {
                return format!("{sign}@{}", category.names().collect::<String>()).into();
            }
            Commands::Named(command, None) => command,
            Commands::Named(command, Some(subcommand)) => {
                return [sign.as_bytes(), command, b"|", subcommand].concat().into();
            }
        };
        [sign.as_bytes(), name].concat().into()
    }
}

impl User {
    /// Applies one `ACL SETUSER` rule. Command names are left for the server to validate, because
    /// it has commands that this crate doesn't know.
    ///
    /// # Errors
    ///
    /// Returns an error if the rule is malformed, too long, or conflicts with existing rules. The
    /// user is unchanged.
    pub fn change(&mut self, rule: &[u8]) -> Result<(), RuleError> {
        if !RULE_BYTES.contains(&rule.len()) {
            return Err(if rule.is_empty() { RuleError::Syntax } else { RuleError::TooMany });
        }
        match rule {
            [b'>', password @ ..] => self.add_password(hash_password(password)),
            [b'#', hash @ ..] => self.add_password(parse_hash(hash)?),
            [b'<', password @ ..] => self.remove_password(hash_password(password))?,
            [b'!', hash @ ..] => self.remove_password(parse_hash(hash)?)?,
            [b'~', pattern @ ..] => self.add_keys(pattern, Access::BOTH)?,
            [b'%', rest @ ..] => self.add_keys_for(rest)?,
            [b'&', pattern @ ..] => self.add_channels(pattern)?,
            [b'+', name @ ..] => self.add_command_rule(CommandRule::parse(true, name)?),
            [b'-', name @ ..] => self.add_command_rule(CommandRule::parse(false, name)?),
            [b'(', ..] => return Err(RuleError::Selector),
            word => self.apply_word(&word.to_ascii_lowercase())?,
        }
        Ok(())
    }

    fn apply_word(&mut self, word: &[u8]) -> Result<(), RuleError> {
        match word {
            b"on" => self.is_on = true,
            b"off" => self.is_on = false,
            b"nopass" => (self.needs_no_password, self.passwords) = (true, Vec::new()),
            b"resetpass" => (self.needs_no_password, self.passwords) = (false, Vec::new()),
            b"allkeys" => self.add_keys(b"*", Access::BOTH)?,
            b"resetkeys" => self.keys.clear(),
            b"allchannels" => self.add_channels(b"*")?,
            b"resetchannels" => self.channels.clear(),
            b"allcommands" => self.add_command_rule(CommandRule::for_all(true)),
            b"nocommands" => self.add_command_rule(CommandRule::for_all(false)),
            b"reset" => *self = User { created: self.created, ..User::new(self.name.clone()) },
            // Accepted because Redis prints them in lists of rules. They have no effect: `RESTORE`
            // checks every payload, and there are no selectors.
            b"sanitize-payload" | b"skip-sanitize-payload" | b"clearselectors" => {}
            _ => self.databases = Databases::parse(word).ok_or(RuleError::Syntax)??,
        }
        Ok(())
    }

    fn add_password(&mut self, hash: PasswordHash) {
        self.needs_no_password = false;
        if !self.passwords.contains(&hash) {
            self.passwords.push(hash);
        }
    }

    fn remove_password(&mut self, hash: PasswordHash) -> Result<(), RuleError> {
        let at = self.passwords.iter().position(|own| *own == hash).ok_or(RuleError::UnknownPassword)?;
        self.passwords.remove(at);
        Ok(())
    }

    pub(crate) fn is_unrestricted(&self) -> bool {
        self.commands.iter().all(|rule| rule.permits)
            && self.has_all_keys()
            && self.has_all_channels()
            && self.databases == Databases::ALL
    }

    pub(crate) fn has_all_keys(&self) -> bool {
        self.keys.iter().any(|own| own.pattern == "*" && own.access == Access::BOTH)
    }

    fn has_all_channels(&self) -> bool {
        self.channels.iter().any(|own| own == "*")
    }

    /// Adds a pattern like `R~cart:*`.
    fn add_keys_for(&mut self, rule: &[u8]) -> Result<(), RuleError> {
        let (flags, pattern) = rule
            .iter()
            .position(|byte| *byte == b'~')
            .map(|at| rule.split_at(at))
            .ok_or(RuleError::Syntax)?;
        let access = match &*flags.to_ascii_uppercase() {
            b"R" => Access::READ,
            b"W" => Access::WRITE,
            b"RW" | b"WR" => Access::BOTH,
            _ => return Err(RuleError::Syntax),
        };
        self.add_keys(&pattern[1..], access)
    }

    fn add_keys(&mut self, pattern: &[u8], access: Access) -> Result<(), RuleError> {
        let pattern = checked_pattern(pattern)?;
        if pattern == "*" && access == Access::BOTH {
            self.keys = vec![KeyPattern { pattern, access }];
            return Ok(());
        }
        if self.has_all_keys() {
            return Err(RuleError::KeysAfterAll);
        }
        match self.keys.iter_mut().find(|own| own.pattern == pattern) {
            Some(own) => own.access = own.access.union(access),
            None => self.keys.push(KeyPattern { pattern, access }),
        }
        // `%R~*` and `%W~*` have become `~*`, which makes all other patterns redundant.
        if self.has_all_keys() {
            self.keys.retain(|own| own.pattern == "*");
        }
        Ok(())
    }

    fn add_channels(&mut self, pattern: &[u8]) -> Result<(), RuleError> {
        let pattern = checked_pattern(pattern)?;
        if pattern == "*" {
            self.channels.clear();
        } else if self.has_all_channels() {
            return Err(RuleError::ChannelsAfterAll);
        }
        if !self.channels.contains(&pattern) {
            self.channels.push(pattern);
        }
        Ok(())
    }

    fn add_command_rule(&mut self, rule: CommandRule) {
        self.commands.retain(|earlier| !rule.replaces(earlier));
        self.commands.push(rule);
    }

    /// Refuses a user with a rule or a category that doesn't exist at this level, because an
    /// older binary couldn't load the user's record.
    pub(crate) fn check_level(&self, level: FeatureLevel) -> Result<(), RuleError> {
        if self.database_rule().is_some_and(|rule| !level.includes(rule_level(&rule))) {
            return Err(RuleError::Syntax);
        }
        let is_known = |rule: &CommandRule| match rule.commands {
            Commands::Category(category) => Categories::at_level(level).contains(category),
            Commands::All | Commands::Named(..) => true,
        };
        if self.commands.iter().all(is_known) { Ok(()) } else { Err(RuleError::UnknownCommand) }
    }

    /// Refuses a user with so many rules that checks would take too long.
    pub(super) fn check_size(&self) -> Result<(), RuleError> {
        let rules = self.rule_count();
        if rules > RULES_MAX { Err(RuleError::TooMany) } else { Ok(()) }
    }

    /// The rules that turn a new user into this one, in the order of `ACL LIST`.
    pub fn rules(&self) -> Vec<Bytes> {
        let mut rules = vec![Bytes::from(if self.is_on { "on" } else { "off" })];
        rules.extend(self.needs_no_password.then(|| "nopass".into()));
        rules.extend(self.password_hashes().map(|hash| format!("#{hash}").into()));
        rules.extend(self.key_rules());
        rules.extend((!self.has_all_channels()).then(|| "resetchannels".into()));
        rules.extend(self.channel_rules());
        rules.extend(self.database_rule());
        rules.extend(self.command_rules());
        rules
    }

    /// SHA-256 of each password, in hexadecimal digits.
    pub fn password_hashes(&self) -> impl Iterator<Item = String> {
        self.passwords.iter().map(hex::encode)
    }

    /// The key patterns as rules of `ACL SETUSER`, such as `~cart:*` or `%R~price:*`.
    pub fn key_rules(&self) -> impl Iterator<Item = Bytes> {
        self.keys.iter().map(|KeyPattern { pattern, access }| {
            let prefix = match *access {
                Access::READ => "%R~",
                Access::WRITE => "%W~",
                _ => "~",
            };
            [prefix.as_bytes(), pattern].concat().into()
        })
    }

    /// The channel patterns as rules of `ACL SETUSER`, such as `&news.*`.
    pub fn channel_rules(&self) -> impl Iterator<Item = Bytes> {
        self.channels.iter().map(|pattern| [b"&", &pattern[..]].concat().into())
    }

    /// The rule that restricts the user to some databases, such as `db=1,2` or `resetdbs`, or
    /// `None` if the user may access all of them.
    pub fn database_rule(&self) -> Option<Bytes> {
        self.databases.rule()
    }

    /// The rules on commands, such as `+@read` or `-keys`, in the order in which they apply.
    pub fn command_rules(&self) -> impl Iterator<Item = Bytes> {
        self.commands.iter().map(CommandRule::text)
    }
}

/// Returns the feature level that introduced a rule's syntax. Below it, the rule is a syntax error.
pub fn rule_level(rule: &[u8]) -> FeatureLevel {
    match RULE_BYTES.contains(&rule.len()) && Databases::parse(rule).is_some() {
        true => FeatureLevel::first_with(|rules| rules.database_users),
        false => FeatureLevel::FIRST,
    }
}

/// Replaces the password in a rule with its hash, so that the log never contains a password.
pub fn hash_passwords(rule: &Bytes) -> Bytes {
    let hash = |sign, password| format!("{sign}{}", hex::encode(hash_password(password))).into();
    match &rule[..] {
        [b'>', password @ ..] => hash('#', password),
        [b'<', password @ ..] => hash('!', password),
        _ => rule.clone(),
    }
}

fn checked_pattern(pattern: &[u8]) -> Result<Bytes, RuleError> {
    match pattern.iter().any(|byte| byte.is_ascii_whitespace() || *byte == 0) {
        true => Err(RuleError::Syntax),
        false => Ok(Bytes::copy_from_slice(pattern)),
    }
}

fn parse_hash(text: &[u8]) -> Result<PasswordHash, RuleError> {
    let digit = |byte: u8| match byte {
        b'0'..=b'9' => Some(byte - b'0'),
        b'a'..=b'f' => Some(byte - b'a' + 10),
        _ => None,
    };
    let (pairs, []) = text.as_chunks() else { return Err(RuleError::NotAHash) };
    let bytes: Option<Vec<u8>> =
        pairs.iter().map(|[high, low]| Some(digit(*high)? << 4 | digit(*low)?)).collect();
    bytes.and_then(|bytes| bytes.try_into().ok()).ok_or(RuleError::NotAHash)
}
