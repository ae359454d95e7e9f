//! Asks Redis Sentinel for a master and its replicas.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::mpsc,
    thread,
    time::{Duration, Instant},
};

use pontoon_cli_support::remote::{
    access::Access,
    connection::{Connection, ConnectionError, Remote},
    import::{fields, text},
};
use pontoon_resp::{ErrorCode, Reply};

use super::join_address;

/// Time limit for one Sentinel.
const TIMEOUT: Duration = Duration::from_secs(3);

/// The Sentinels that watch a master.
#[derive(Clone)]
pub(super) struct Sentinels {
    pub(super) addresses: Vec<String>,
    pub(super) master_name: String,
    pub(super) access: Access,
}

impl Sentinels {
    /// Returns the master's address according to the majority of the Sentinels that know one.
    pub(super) fn master(&self) -> Result<String, ConnectionError> {
        let (sender, answers) = mpsc::channel();
        for address in self.addresses.clone() {
            let (sentinels, sender) = (self.clone(), sender.clone());
            // These aren't joined, so that a silent Sentinel doesn't delay a majority of all.
            thread::spawn(move || drop(sender.send((sentinels.master_by(&address), address))));
        }
        drop(sender);
        let mut votes = BTreeMap::<String, usize>::new();
        let mut opinions = BTreeSet::new();
        for (answer, sentinel) in answers {
            opinions.insert(format!("{sentinel}: {}", answer.as_ref().unwrap_or_else(|reason| reason)));
            let Ok(master) = answer else { continue };
            let count = votes.entry(master.clone()).or_default();
            *count += 1;
            if 2 * *count > self.addresses.len() {
                return Ok(master);
            }
        }
        let total: usize = votes.values().sum();
        let opinions = Vec::from_iter(opinions).join("; ");
        votes.into_iter().find(|(_, count)| 2 * count > total).map(|(master, _)| master).ok_or_else(|| {
            ConnectionError::Unreachable(match total {
                0 => format!("no Sentinel named the master ({opinions})"),
                _ => format!(
                    "the Sentinels disagree about the master ({opinions}): wait for the failover to end, or \
                     correct the stale ones"
                ),
            })
        })
    }

    fn master_by(&self, sentinel: &str) -> Result<String, String> {
        let reply = <[Reply; 2]>::try_from(self.ask(sentinel, "GET-MASTER-ADDR-BY-NAME")?);
        let [host, port] = reply.map_err(|_| "unexpected reply")?;
        Ok(join_address(&text(host), &text(port)))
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
