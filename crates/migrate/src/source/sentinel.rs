//! Asks Redis Sentinel for a master and its replicas.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use pontoon_cli_support::remote::{
    access::Access,
    connection::{Connection, ConnectionError, Remote},
    import::{fields, text},
};
use pontoon_resp::{ErrorCode, Reply};

use super::join_address;

/// Time limit for one Sentinel, after which the next one is asked.
const TIMEOUT: Duration = Duration::from_secs(3);

/// The Sentinels that watch a master.
#[derive(Clone)]
pub(super) struct Sentinels {
    pub(super) addresses: Vec<String>,
    pub(super) master_name: String,
    pub(super) access: Access,
}

impl Sentinels {
    /// Returns the master's address according to the first Sentinel that knows it.
    pub(super) fn master(&self) -> Result<String, ConnectionError> {
        let mut reasons = Vec::new();
        for address in &self.addresses {
            let reason = match self.ask(address, "GET-MASTER-ADDR-BY-NAME").map(<[Reply; 2]>::try_from) {
                Ok(Ok([host, port])) => return Ok(join_address(&text(host), &text(port))),
                Ok(Err(_)) => "unexpected reply".to_string(),
                Err(reason) => reason,
            };
            reasons.push(format!("{address}: {reason}"));
        }
        Err(ConnectionError::Unreachable(format!("no Sentinel named the master ({})", reasons.join("; "))))
    }

    /// Returns every replica that a Sentinel lists, even if it's down.
    pub(super) fn replicas(&self) -> Result<BTreeSet<String>, String> {
        let answers: Vec<_> = self.addresses.iter().map(|address| self.ask(address, "REPLICAS")).collect();
        if let Some(Err(reason)) = answers.first().filter(|_| answers.iter().all(Result::is_err)) {
            return Err(format!("no Sentinel listed the replicas ({reason})"));
        }
        let address = |replica| {
            let replica = fields(replica);
            // An importer has no port.
            Some(join_address(replica.get("ip")?, replica.get("port").filter(|port| *port != "0")?))
        };
        Ok(answers.into_iter().flatten().flatten().filter_map(address).collect())
    }

    fn ask(&self, address: &str, subcommand: &str) -> Result<Vec<Reply>, String> {
        let deadline = Instant::now() + TIMEOUT;
        let reply = Connection::open_to(Remote::Source, address, &self.access, deadline)
            .and_then(|mut sentinel| sentinel.call(&["SENTINEL", subcommand, &self.master_name], deadline));
        let refused = || "login refused: check --sentinel-user and --sentinel-password-file".to_string();
        match reply {
            Ok(Reply::Array(values)) => Ok(values),
            Ok(Reply::Error(error)) if ErrorCode::NoAuth.begins(&error) => Err(refused()),
            Ok(Reply::Error(error)) => Err(error.into_owned()),
            Ok(_) => Err(format!("it watches no master named {:?}", self.master_name)),
            Err(ConnectionError::RefusedBySource(_)) => Err(refused()),
            Err(error) => Err(error.to_string()),
        }
    }
}
