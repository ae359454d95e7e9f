//! ACL categories and subcommands.

use super::{
    ADMIN, BITMAP, BLOCKING, CONNECTION, DANGEROUS, DENYOOM, FAST, GEO, HASH, HYPERLOGLOG, KEYSPACE, LIST,
    PUBSUB, READONLY, SCRIPTING, SET, SORTED_SET, STREAM, STRING, Spec, TRANSACTION, WRITE,
};

/// Set of commands for which a user can have rights.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Category {
    /// Name with `@`.
    pub name: &'static str,
    flag: u32,
    /// Whether the category contains the commands with the flag, or those without it.
    has_flag: bool,
    /// Group that `COMMAND DOCS` reports for the commands of this category. Empty: there is none.
    group: &'static str,
}

const fn category(flag: u32, name: &'static str, group: &'static str) -> Category {
    Category { name, flag, has_flag: true, group }
}

pub const CATEGORIES: [Category; 21] = [
    category(WRITE, "@write", ""),
    category(READONLY, "@read", ""),
    category(ADMIN, "@admin", ""),
    category(DANGEROUS, "@dangerous", ""),
    category(BLOCKING, "@blocking", ""),
    category(STRING, "@string", "string"),
    category(BITMAP, "@bitmap", "bitmap"),
    category(HASH, "@hash", "hash"),
    category(LIST, "@list", "list"),
    category(SET, "@set", "set"),
    category(SORTED_SET, "@sortedset", "sorted-set"),
    category(PUBSUB, "@pubsub", "pubsub"),
    category(GEO, "@geo", "geo"),
    category(HYPERLOGLOG, "@hyperloglog", "hyperloglog"),
    category(STREAM, "@stream", "stream"),
    category(SCRIPTING, "@scripting", "scripting"),
    category(KEYSPACE, "@keyspace", "generic"),
    category(TRANSACTION, "@transaction", "transactions"),
    category(CONNECTION, "@connection", "connection"),
    category(FAST, "@fast", ""),
    Category { name: "@slow", flag: FAST, has_flag: false, group: "" },
];

const SUBCOMMANDS: [(&str, &[&str]); 6] = [
    ("function", &["delete", "dump", "flush", "help", "kill", "list", "load", "restore", "stats"]),
    ("memory", &["help", "usage"]),
    ("object", &["encoding", "freq", "help", "idletime", "refcount"]),
    ("script", &["exists", "flush", "help", "kill", "load"]),
    ("xgroup", &["create", "createconsumer", "delconsumer", "destroy", "help", "setid"]),
    ("xinfo", &["consumers", "groups", "help", "stream"]),
];

impl Spec {
    pub fn categories(&self) -> impl Iterator<Item = &'static str> {
        CATEGORIES.iter().filter(|category| self.is_in(category)).map(|category| category.name)
    }

    pub fn is_in(&self, category: &Category) -> bool {
        // Scripting commands are in neither `@write` nor `@read`. Instead, the commands that a
        // script calls are checked.
        let is_exempt = category.flag & (WRITE | READONLY) != 0 && self.has(SCRIPTING);
        self.has(category.flag) == category.has_flag && !is_exempt
    }

    /// Whether a request is in a category. The subcommand can matter: `FUNCTION LOAD` is in
    /// `@write`, but `FUNCTION LIST` isn't.
    pub fn is_request_in(&self, subcommand: Option<&[u8]>, category: &Category) -> bool {
        let flags = subcommand.map_or(0, |name| self.subcommand_flags(name));
        self.is_in(category) || category.flag == WRITE && flags & WRITE != 0
    }

    /// Flags that a subcommand has in addition to those of its command.
    pub(crate) fn subcommand_flags(&self, name: &[u8]) -> u32 {
        match (self.name, &name[..name.len().min(16)].to_ascii_lowercase()[..]) {
            ("function", b"load" | b"restore") => WRITE | DENYOOM,
            ("function", b"delete" | b"flush") => WRITE,
            ("script", b"load") => DENYOOM,
            _ => 0,
        }
    }

    /// The command's group, as `COMMAND DOCS` reports it.
    pub fn group(&self) -> &'static str {
        let group = CATEGORIES.iter().find(|category| self.is_in(category) && !category.group.is_empty());
        group.map_or("server", |category| category.group)
    }

    /// Names of the command's subcommands. Empty for commands that a server answers without the
    /// state machine.
    pub fn subcommands(&self) -> &'static [&'static str] {
        SUBCOMMANDS.iter().find(|(name, _)| *name == self.name).map_or(&[], |(_, subcommands)| subcommands)
    }
}
