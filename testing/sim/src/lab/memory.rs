//! The memory rows, from the course's 2024 edition. Servers must not keep old values, replies that
//! were acknowledged, or anything about reads. The limits are the original's, in bytes.

use super::Run;
use crate::{
    check::Violation,
    cluster::{self, Cluster, reply, text},
    linearizability::Action,
};

const MIB: u64 = 1 << 20;

/// Two clients write a value of 10 MiB and read it. Then a short value replaces it.
pub(super) fn get(cluster: &mut dyn Cluster, _: &Run) -> Result<(), Violation> {
    check(cluster, 10 * MIB, &[&format!("SET k {}", large()), "GET k", "SET k 0"])
}

/// Two clients write a value of 10 MiB. Then a short value replaces it.
pub(super) fn put(cluster: &mut dyn Cluster, _: &Run) -> Result<(), Violation> {
    check(cluster, 10 * MIB, &[&format!("SET k {}", large()), "SET k 0"])
}

/// Two clients append 10 MiB each.
pub(super) fn append(cluster: &mut dyn Cluster, _: &Run) -> Result<(), Violation> {
    check(cluster, 30 * MIB, &["DEL k", &format!("APPEND k {}", large())])
}

fn large() -> String {
    "x".repeat(10 << 20)
}

/// Sends each command through two clients.
fn check(cluster: &mut dyn Cluster, limit: u64, commands: &[&str]) -> Result<(), Violation> {
    let load = &mut |cluster: &mut dyn Cluster| {
        commands.iter().try_for_each(|command| cluster.many_clients(2, command))
    };
    cluster.check_memory(limit, load)
}

/// Many clients write 1,000 bytes once each. A client may add 200 bytes to a server's memory.
pub(super) fn many_puts(cluster: &mut dyn Cluster, run: &Run) -> Result<(), Violation> {
    many_clients(cluster, run, 100_000, 200, &format!("SET k {}", "v".repeat(1_000)))
}

/// Many clients read once each. A client may add 10 bytes to a server's memory.
pub(super) fn many_gets(cluster: &mut dyn Cluster, run: &Run) -> Result<(), Violation> {
    many_clients(cluster, run, 20_000, 10, "GET k")
}

fn many_clients(
    cluster: &mut dyn Cluster,
    run: &Run,
    clients: u64,
    bytes_each: u64,
    command: &str,
) -> Result<(), Violation> {
    let clients = if run.quick { 4_000 } else { clients };
    let each_pass = clients / cluster.memory_passes();
    let load = &mut |cluster: &mut dyn Cluster| cluster.many_clients(each_pass, command);
    cluster.check_memory(bytes_each * clients, load)
}

/// 1,000 appends of 1,000 bytes.
pub(super) fn many_appends(cluster: &mut dyn Cluster, _: &Run) -> Result<(), Violation> {
    let clerk = cluster.add_clerk(None);
    let each_pass = 1_000 / cluster.memory_passes();
    let mut number = 0;
    let load = &mut |cluster: &mut dyn Cluster| {
        cluster::put(cluster, clerk, "k", "")?;
        for _ in 0..each_pass {
            number += 1;
            let op = cluster.call(clerk, &text("k"), Action::Append(text(&format!("{number:-<999};"))));
            reply(cluster, op)?;
        }
        Ok(())
    };
    cluster.check_memory(3_000_000, load)
}
