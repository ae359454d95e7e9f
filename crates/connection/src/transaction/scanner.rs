//! Finds the writes among requests that have arrived, but can't be executed yet.

use bytes::Bytes;
use pontoon_kv::{
    Command, Database,
    registry::{self, BATCH, BLOCKING, READONLY},
};
use pontoon_resp::parse_integer;

/// Only a transaction's first writes count, as do only a command's first keys.
const TRANSACTION_WRITES_MAX: usize = 64;

/// The server commands that neither wait nor change how later requests are executed.
const NEUTRAL: [&str; 6] = ["client", "echo", "info", "ping", "unwatch", "watch"];

/// Follows a connection's database and transaction through its requests, assuming that each
/// succeeds. A mistake can only delay a read, or let it miss a write that isn't acknowledged.
#[derive(Debug)]
pub struct Scanner {
    database: Database,
    /// The writes since `MULTI`.
    transaction: Option<Vec<Command>>,
}

impl Scanner {
    /// Starts in this database, with the commands of the open transaction, if there is one.
    pub fn new(database: Database, transaction: Option<&[Command]>) -> Scanner {
        let writes = |commands: &[Command]| {
            commands
                .iter()
                .take(TRANSACTION_WRITES_MAX)
                .filter(|command| !command.is_read())
                .cloned()
                .collect()
        };
        Scanner { database, transaction: transaction.map(writes) }
    }

    /// Returns the writes that the next request executes. Returns `None`, and stays before the
    /// request, if that may block or may change the user.
    pub fn scan(&mut self, words: &[Bytes]) -> Option<Vec<Command>> {
        let (name, args) = words.split_first()?;
        let Some(spec) = registry::find(name) else { return self.scan_server_command(name, args) };
        if spec.has(READONLY) && !spec.has(BLOCKING | BATCH) {
            return Some(Vec::new());
        }
        let Ok(command) = Command::new(spec, self.database, args) else { return Some(Vec::new()) };
        let writes = command.parts().iter().filter(|part| !part.is_read()).cloned();
        match &mut self.transaction {
            Some(queued) => {
                queued.extend(writes.take(TRANSACTION_WRITES_MAX - queued.len()));
                Some(Vec::new())
            }
            None if matches!(command.blocking_call(), Ok(Some(_))) => None,
            None => Some(writes.collect()),
        }
    }

    fn scan_server_command(&mut self, name: &[u8], args: &[Bytes]) -> Option<Vec<Command>> {
        let is = |wanted: &str| name.eq_ignore_ascii_case(wanted.as_bytes());
        match args {
            [] if is("exec") => return Some(self.transaction.take().unwrap_or_default()),
            [] if is("multi") => _ = self.transaction.get_or_insert_default(),
            [] if is("discard") => self.transaction = None,
            [number] if is("select") => {
                self.database = Database::new(parse_integer(number)?.try_into().ok()?)?
            }
            _ if NEUTRAL.into_iter().any(is) => {}
            _ => return None,
        }
        Some(Vec::new())
    }
}
