//! Checks that a fence stops the writers of the imported databases, and no one else.

use std::collections::BTreeSet;

use pontoon_cli_support::remote::import::{name_target, text, used_databases};
use pontoon_resp::Reply;

use super::Session;
use crate::{
    args::{ImportArgs, Loss},
    source::Source,
};

/// A user that may write, and a database that one of its connections is using.
type Writer = (String, u64);

/// `imported` has the source's numbers, and is empty if the import takes all databases.
pub(in crate::import) fn check(source: &Source, imported: &[u64], args: &ImportArgs) -> Result<(), String> {
    let is_imported = |database: &u64| imported.is_empty() || imported.contains(database);
    if !args.fence_users.is_empty() {
        if args.accept_loss.contains(&Loss::Writes) {
            return Ok(());
        }
        let is_missed =
            |(user, database): &&Writer| is_imported(database) && !args.fence_users.contains(user);
        let writers = Session::open(source)?.writers().map_err(|error| {
            format!("{error}. If no other user writes to the imported keys, add --accept-loss writes")
        })?;
        if let Some((user, database)) = writers.iter().find(is_missed) {
            return Err(format!(
                "a client of the user {user:?} is using database {database} of {source}, and could still write \
                 to it (see CLIENT LIST). Add that user to --fence-users, or close its connections. If it \
                 doesn't write to the imported keys, add --accept-loss writes"
            ));
        }
    } else if args.fence && !imported.is_empty() {
        let mut session = Session::open(source)?;
        let mut others = BTreeSet::from_iter(used_databases(session.call(&["INFO", "keyspace"])?));
        others.extend(session.writers()?.into_iter().map(|(_, database)| database));
        others.retain(|database| !is_imported(database));
        if !others.is_empty() {
            return Err(format!(
                "--fence would also stop all writes to {} of {source}, which this import leaves behind. Use \
                 --fence-users, or --fence-all if no one needs to write there any more",
                name_target(&Vec::from_iter(others))
            ));
        }
    }
    Ok(())
}

impl Session<'_> {
    fn writers(&mut self) -> Result<BTreeSet<Writer>, String> {
        let commands = self.commands()?;
        let active = |line: &str| {
            let field = |name| line.split(' ').find_map(|pair| pair.strip_prefix(name));
            let user = field("user=").unwrap_or("default");
            let (database, command) = (field("db=")?.parse().ok()?, field("cmd=")?);
            // Replicas, Sentinels and monitors are in database 0 too, so there, only an application's
            // last command gives it away. That may be its pool's health check.
            let is_sentinel = field("name=").is_some_and(|name| name.starts_with("sentinel-"));
            let is_health_check = command == "ping" && field("flags=") == Some("N") && !is_sentinel;
            let is_in_use = database != 0 || is_health_check || commands.uses_keys(command);
            is_in_use.then_some((user.to_string(), database))
        };
        let clients = text(self.call(&["CLIENT", "LIST"])?);
        let mut writers = BTreeSet::new();
        for (user, database) in clients.lines().filter_map(active).collect::<BTreeSet<Writer>>() {
            let may_write = match self.call(&["ACL", "GETUSER", &user]) {
                Ok(Reply::Nil) => false,
                Ok(rules) => !matches!(commands.deny(&user, rules), Ok(None)),
                // Redis 5 has no users.
                Err(_) => true,
            };
            if may_write {
                writers.insert((user, database));
            }
        }
        Ok(writers)
    }
}
