//! The checks at the end of a run: without faults, the cluster works, and its history is
//! linearizable.

use std::collections::BTreeMap;

use bytes::Bytes;
use pontoon_kv::Reply;

use crate::{
    check::{Violation, check_exactly_once, ensure},
    cluster::{Cluster, Server, outcome, reply},
    deadline::{Deadline, wait_while_progressing},
    history::Outcome,
    linearizability::{Action, CheckResult, Operation, check},
    time::{MS, SECOND},
};

/// Time limit for requests in flight to end after the faults, in microseconds.
const REQUESTS_END_WITHIN_US: u64 = 30 * SECOND;

/// Time limit for each server to execute a write and a read after the faults, in microseconds.
const SERVES_WITHIN_US: u64 = 10 * SECOND;

/// Ends all faults and workloads, and checks the cluster and its history. Returns the members.
pub fn settle(cluster: &mut dyn Cluster) -> Result<Vec<Server>, Violation> {
    cluster.heal();
    cluster.stop_clients();
    let ended = wait_while_progressing(cluster, REQUESTS_END_WITHIN_US, |cluster| cluster.in_flight() == 0)?;
    ensure!(ended, "requests end", "{} don't", cluster.in_flight());
    let servers = cluster.members()?;
    for server in &servers {
        let mut deadline = Deadline::new(cluster, SERVES_WITHIN_US);
        while !serves(cluster, *server)? {
            let in_time = !deadline.has_passed(cluster);
            ensure!(in_time, "every server serves after the faults", "server {server} doesn't");
            cluster.run_for(100 * MS)?;
        }
    }
    cluster.come_to_rest(&servers)?;
    check_history(cluster)?;
    Ok(servers)
}

fn serves(cluster: &mut dyn Cluster, server: Server) -> Result<bool, Violation> {
    let (database, key) = cluster.key_of(server, &format!("served-by-{server}"));
    let written = outcome(cluster, server, &format!("{database}SET {key} yes"))?;
    let read = outcome(cluster, server, &format!("{database}GET {key}"))?;
    Ok(written == Outcome::Reply(Reply::Ok) && read == Outcome::Reply(Reply::Bytes("yes".into())))
}

/// Reads each key one last time. Checks that its value has every acknowledged append once and in
/// order, and that the whole history is linearizable.
fn check_history(cluster: &mut dyn Cluster) -> Result<(), Violation> {
    let reader = cluster.add_clerk(None);
    let operations = cluster.operations();
    let mut by_key: BTreeMap<&Bytes, Vec<&Operation>> = BTreeMap::new();
    operations.iter().for_each(|operation| by_key.entry(&operation.key).or_default().push(operation));
    for (key, operations) in by_key {
        let op = cluster.call(reader, key, Action::Get);
        let Reply::Bytes(value) = reply(cluster, op)? else { continue };
        check_exactly_once(&operations, &value)?;
    }
    let details = match check(&cluster.operations()) {
        CheckResult::Linearizable => return Ok(()),
        CheckResult::Violation(conflict) => format!("\n{conflict}"),
        CheckResult::Undecided { steps } => {
            format!("undecided after {steps} steps, which counts as a failure")
        }
    };
    Err(Violation::new("linearizability", details))
}
