//! Checks that a fence stops the writers of the imported databases, and no one else.

use std::collections::BTreeSet;

use pontoon_cli_support::remote::import::{name_target, text, used_databases};
use pontoon_resp::Reply;

use super::Session;
use crate::{
    args::{ImportArgs, Loss},
    filter::Filter,
    import::id::LinkId,
    source::{CLIENT_NAME, Source},
};

/// A connection whose user may write.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Writer {
    user: String,
    database: u64,
    /// Whether it's known to use its database. Monitors and administrators stay in database 0 too.
    is_application: bool,
}

pub(in crate::import) fn check(source: &Source, import: &LinkId, args: &ImportArgs) -> Result<(), String> {
    let imported = &import.databases;
    let is_imported = |database: &u64| imported.is_empty() || imported.contains(database);
    if !args.fence_users.is_empty() {
        if args.accept_loss.contains(&Loss::Writes) {
            return Ok(());
        }
        let is_missed =
            |writer: &&Writer| is_imported(&writer.database) && !args.fence_users.contains(&writer.user);
        let writers = Session::open(source)?.writers().map_err(|error| {
            format!("{error}. If no other user writes to the imported keys, add --accept-loss writes")
        })?;
        if let Some(Writer { user, database, .. }) = writers.iter().find(is_missed) {
            return Err(format!(
                "a client of the user {user:?} is using database {database} of {source}, and could still write \
                 to it (see CLIENT LIST). Add that user to --fence-users, or close its connections. If it \
                 doesn't write to the imported keys, add --accept-loss writes"
            ));
        }
    } else if args.fence && !imported.is_empty() {
        let mut session = Session::open(source)?;
        let mut others = BTreeSet::from_iter(used_databases(session.call(&["INFO", "keyspace"])?));
        let applications = session.writers()?.into_iter().filter(|writer| writer.is_application);
        others.extend(applications.map(|writer| writer.database));
        others.retain(|database| !is_imported(database));
        if !others.is_empty() {
            return Err(format!(
                "--fence would also stop all writes to {} of {source}, which this import leaves behind. Use \
                 --fence-users, or --fence-all if no one needs to write there any more",
                name_target(&Vec::from_iter(others))
            ));
        }
    } else if args.fence && import.filter_fingerprint != Filter::default().fingerprint() {
        return Err(format!(
            "--fence would also stop all writes to the keys of {source} that this import skips. Use \
             --fence-users, or --fence-all if no one needs to write them any more"
        ));
    }
    Ok(())
}

impl Session<'_> {
    fn writers(&mut self) -> Result<BTreeSet<Writer>, String> {
        let commands = self.commands()?;
        let clients = text(self.call(&["CLIENT", "LIST"])?);
        let parse = |line: &str| {
            let field = |name| line.split(' ').find_map(|pair| pair.strip_prefix(name)).unwrap_or_default();
            let (name, command) = (field("name="), field("cmd="));
            // The flag `S` marks a replica.
            if field("flags=").contains('S') || name.starts_with("sentinel-") || name == CLIENT_NAME {
                return None;
            }
            // Redis 5 has no users.
            let user = Some(field("user=")).filter(|user| !user.is_empty()).unwrap_or("default").to_string();
            let unreadable = |_| format!("{} sent an unexpected reply to CLIENT LIST", self.source);
            Some(field("db=").parse().map_err(unreadable).map(|database| {
                // A pool's last command may be its health check.
                let is_application = database != 0 || command == "ping" || commands.uses_keys(command);
                Writer { user, database, is_application }
            }))
        };
        let connections: BTreeSet<Writer> = clients.lines().filter_map(parse).collect::<Result<_, _>>()?;
        let mut writers = BTreeSet::new();
        for connection in connections {
            let user = &connection.user;
            let may_write = match self.call(&["ACL", "GETUSER", user]) {
                Ok(Reply::Nil) => false,
                Ok(rules) => !matches!(commands.deny(user, rules), Ok(None)),
                Err(_) => true,
            };
            if may_write {
                writers.insert(connection);
            }
        }
        Ok(writers)
    }
}
