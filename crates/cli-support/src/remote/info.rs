//! A server's progress, from its `INFO` command.

use std::{
    collections::BTreeMap,
    fmt, thread,
    time::{Duration, Instant},
};

use pontoon_resp::{Reply, cluster::SlotRange};
use serde::Serialize;

use super::{
    access::Access,
    connection::{Connection, ConnectionError, while_refused},
};

/// Time limit for a server's answer. A slower server counts as unreachable.
pub const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

/// The address and reply of a server.
pub type Row = (String, Result<Info, ConnectionError>);

/// A server's progress: the raft section of its `INFO`, with the same names.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Info {
    /// Name of the cluster.
    pub cluster_name: String,
    /// `None`: the server hasn't applied the cluster's first entries.
    pub cluster_id: Option<String>,
    /// Ids of the cluster's first members. A restored cluster has its old name, but a new founder.
    pub founders: String,
    /// The slots of the server's shard. Node ids and log positions mean nothing in other shards.
    #[serde(skip)]
    pub slots: SlotRange,
    pub node_id: u64,
    /// Identifies the server's data folder. (Servers of different clusters may have the same
    /// `node_id`.)
    pub folder_id: String,
    /// `leader`, `follower`, `candidate` or `learner`.
    pub role: String,
    pub term: u64,
    pub leader: Option<u64>,
    /// The last log entry that is on a majority, as far as the server knows.
    pub commit_index: u64,
    /// The last log entry that the server has executed.
    pub applied_index: u64,
    pub last_index: u64,
    /// The last entry that the server has deleted from its log.
    pub trimmed_index: u64,
    pub log_bytes: u64,
    pub sessions: u64,
    /// Requests without a reply.
    pub waiting: u64,
    /// Keys in which commands have found a damaged value.
    pub damaged_keys: u64,
    /// On the leader: by how much the cluster's time is ahead of the clocks of most servers.
    pub clock_ahead_ms: u64,
    pub program_version: String,
    pub feature_level: u64,
    /// Whether the feature level can rise: `none`, `ready`, or the ids of the servers that need a
    /// newer version first.
    pub upgrade: String,
}

impl Info {
    /// Parses the reply to `INFO raft`.
    pub fn from_reply(reply: Reply) -> Result<Info, ConnectionError> {
        match reply {
            Reply::Bytes(text) | Reply::Verbatim(text) => parse(&String::from_utf8_lossy(&text)),
            Reply::Error(error) => Err(ConnectionError::Refused(error.into_owned())),
            _ => Err(ConnectionError::NotPontoon("its INFO isn't text".to_string())),
        }
    }
}

/// Asks one server for its `INFO` repeatedly. All requests use the same connection until it breaks.
#[derive(Debug)]
pub struct Probe {
    address: String,
    access: Access,
    connection: Option<Connection>,
}

impl Probe {
    pub fn new(address: String, access: Access) -> Probe {
        Probe { address, access, connection: None }
    }

    /// Asks the server, even if it's out of service. This may take longer than `timeout` if a DNS
    /// lookup does, or if the server refuses connections.
    pub fn info(&mut self, timeout: Duration) -> Result<Info, ConnectionError> {
        // The server may have closed the connection of the last request.
        if self.connection.is_some() {
            match self.ask(timeout) {
                Err(ConnectionError::Closed) => {}
                result => return result,
            }
        }
        while_refused(ConnectionError::is_not_listening, || self.ask(timeout))
    }

    fn ask(&mut self, timeout: Duration) -> Result<Info, ConnectionError> {
        let deadline = Instant::now() + timeout;
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => Connection::open(&self.address, &self.access, deadline)?,
        };
        let info = Info::from_reply(connection.call(&["INFO", "raft"], deadline)?)?;
        self.connection = Some(connection);
        Ok(info)
    }
}

/// Asks all servers at the same time.
pub fn ask_all(servers: Vec<String>, access: &Access) -> Vec<Row> {
    let asked: Vec<_> = servers
        .into_iter()
        .map(|server| {
            let mut probe = Probe::new(server.clone(), access.clone());
            (server, thread::spawn(move || probe.info(ANSWER_TIMEOUT)))
        })
        .collect();
    asked
        .into_iter()
        .map(|(server, answer)| (server, answer.join().expect("a probe does not panic")))
        .collect()
}

/// Parses lines such as `raft_term:7`.
fn parse(text: &str) -> Result<Info, ConnectionError> {
    let pairs: BTreeMap<&str, &str> =
        text.lines().filter_map(|line| line.trim().strip_prefix("raft_")?.split_once(':')).collect();
    let text = |name: &str| pairs.get(name).copied().ok_or_else(|| missing(name));
    let number = |name: &str| text(name)?.parse::<u64>().map_err(|_| missing(name));
    Ok(Info {
        cluster_name: text("cluster_name")?.to_string(),
        cluster_id: Some(text("cluster_id")?.to_string()).filter(|id| !id.is_empty()),
        founders: text("founders")?.to_string(),
        slots: text("slots").unwrap_or("0-16383").parse().map_err(|_| missing("slots"))?,
        node_id: number("node_id")?,
        folder_id: text("folder_id")?.to_string(),
        role: text("role")?.to_string(),
        term: number("term")?,
        // Without a leader, the value is 0 or isn't a number.
        leader: text("leader")?.parse().ok().filter(|leader| *leader != 0),
        commit_index: number("commit_index")?,
        applied_index: number("applied_index")?,
        last_index: number("last_index")?,
        trimmed_index: number("trimmed_index")?,
        log_bytes: number("log_bytes")?,
        sessions: number("sessions")?,
        waiting: number("waiting")?,
        damaged_keys: number("damaged_keys")?,
        clock_ahead_ms: number("clock_ahead_ms")?,
        program_version: text("program_version")?.to_string(),
        feature_level: number("feature_level")?,
        upgrade: text("upgrade")?.to_string(),
    })
}

fn missing(name: impl fmt::Display) -> ConnectionError {
    ConnectionError::NotPontoon(format!("its INFO has no raft_{name}"))
}

/// Returns the leader with the highest term. Leaders of earlier terms don't know yet that they have
/// been replaced.
pub fn leader<'a>(infos: impl IntoIterator<Item = &'a Info>) -> Option<&'a Info> {
    infos.into_iter().filter(|info| info.role == "leader").max_by_key(|info| info.term)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn info(node_id: u64, role: &str, term: u64) -> Info {
        Info {
            cluster_name: "orders".to_string(),
            cluster_id: Some("0123456789abcdef".to_string()),
            founders: "1,2,3".to_string(),
            slots: SlotRange::ALL,
            node_id,
            folder_id: format!("f{node_id}"),
            role: role.to_string(),
            term,
            leader: None,
            commit_index: 9,
            applied_index: 8,
            last_index: 10,
            trimmed_index: 3,
            log_bytes: 4096,
            sessions: 2,
            waiting: 0,
            damaged_keys: 0,
            clock_ahead_ms: 0,
            program_version: "0.1.0".to_string(),
            feature_level: 1,
            upgrade: "none".to_string(),
        }
    }

    const TEXT: &str = "# Raft\r\nraft_cluster_name:orders\r\nraft_founders:1,2,3\r\n\
        raft_node_id:2\r\nraft_folder_id:f2\r\nraft_role:follower\r\nraft_term:7\r\nraft_leader:1\r\nraft_commit_index:9\r\n\
        raft_applied_index:8\r\nraft_last_index:10\r\nraft_trimmed_index:3\r\nraft_log_bytes:4096\r\nraft_sessions:2\r\nraft_waiting:0\r\n\
        raft_clock_ahead_ms:0\r\nraft_cluster_id:0123456789abcdef\r\n\
        raft_damaged_keys:0\r\nraft_program_version:0.1.0\r\nraft_feature_level:1\r\nraft_upgrade:none\r\n";

    #[test]
    fn an_info_is_parsed_by_its_names() {
        assert_eq!(parse(TEXT).unwrap(), Info { leader: Some(1), ..info(2, "follower", 7) });
        assert_eq!(parse(&TEXT.replace("raft_leader:1", "raft_leader:0")).unwrap().leader, None);
    }

    #[test]
    fn the_info_of_a_redis_server_is_refused() {
        let error = parse("# Server\r\nredis_version:7.0.0\r\n").unwrap_err();
        assert_eq!(error.to_string(), "not a Pontoon server: its INFO has no raft_cluster_name");
        assert!(parse(&TEXT.replace("raft_term:7", "raft_term:x")).is_err());
    }

    #[test]
    fn the_leader_with_the_highest_term_counts() {
        let infos = [info(1, "leader", 3), info(2, "leader", 4), info(3, "follower", 5)];
        assert_eq!(leader(&infos).map(|info| info.node_id), Some(2));
        assert_eq!(leader(&infos[2..]), None);
    }
}
