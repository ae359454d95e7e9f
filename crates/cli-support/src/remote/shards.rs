//! Finds all shards of a cluster, from the address of any server.
//!
//! A server's shard map may be missing the newest shards, but every shard knows where its own range
//! ends. Discovery therefore asks each known shard for its map until no new shard turns up.

use std::{
    collections::{BTreeMap, BTreeSet},
    panic,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use pontoon_admin::ServerStatus;
use pontoon_resp::cluster::{Pins, ShardId, ShardMap, Shards, Slot, SlotRange};

use super::{
    access::Access,
    client::{Patience, ShardClient},
    connection::{DEAD_AFTER, Identity},
    info::{Probe, Row, STATUS, ask_all},
    pin::Pin,
};
use crate::terminal::failure::Failure;

/// Time limit for the map, from servers that have just answered.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(5);

/// A shard and how to reach its servers. An unsharded cluster counts as one shard.
#[derive(Debug, Clone)]
pub struct Shard {
    /// The slots that the shard owns.
    pub slots: SlotRange,
    /// The cluster's pinned databases. Empty in an unsharded cluster, where pins don't affect
    /// routing.
    pub pins: Pins,
    /// The servers' client addresses. Empty after a restore until `pontoon meet` has run.
    pub servers: Vec<String>,
    /// The connection settings, restricted to this shard in a sharded cluster.
    pub access: Access,
}

impl Shard {
    /// The only shard of a cluster.
    pub fn unsharded(servers: Vec<String>, access: Access) -> Shard {
        Shard { slots: SlotRange::ALL, pins: Pins::default(), servers, access }
    }

    /// The shard's id, which is its first slot.
    pub fn id(&self) -> ShardId {
        self.slots.shard()
    }

    /// Whether this is the cluster's only shard, in which case messages don't mention shards.
    pub fn is_unsharded(&self) -> bool {
        self.slots == SlotRange::ALL
    }

    /// The slot that a database is pinned to, if any. `database` may be out of range, because a
    /// migration source can have more databases than Pontoon.
    pub fn pin_of(&self, database: u64) -> Option<Slot> {
        self.pins.get(database.try_into().ok()?)
    }

    /// Whether a key of a database belongs to this shard.
    pub fn owns(&self, database: u64, key: &[u8]) -> bool {
        self.is_unsharded() || self.slots.contains(self.pin_of(database).unwrap_or_else(|| Slot::of(key)))
    }

    /// The beginning of a line about this shard: `shard 8192: `, or nothing for the only one.
    pub fn prefix(&self) -> String {
        if self.is_unsharded() { String::new() } else { format!("shard {}: ", self.id()) }
    }

    /// Puts the [prefix](Shard::prefix) before each line, except for a suggested command.
    pub fn label(&self, text: &str) -> String {
        let label =
            |line: &str| if line.starts_with("  $") { line.to_string() } else { self.prefix() + line };
        text.split_inclusive('\n').map(label).collect()
    }
}

/// Returns all shards in slot order, including shards that don't respond.
///
/// An unsharded cluster is reached through the given addresses. In a sharded cluster, a proxy's
/// address is used only to discover the servers.
///
/// # Errors
///
/// Returns an error if none of `servers` answers before the deadline.
pub fn find(servers: &[String], access: &Access, deadline: Instant) -> Result<Vec<Shard>, Failure> {
    let mut given = ShardClient::new(servers.to_vec(), access.clone());
    let identity = Identity::from_reply(given.call(&["PONTOON", "ID"], Patience::Request, deadline)?);
    let Identity { cluster, slots, .. } = identity.map_err(Failure::new)?;
    if slots == SlotRange::ALL {
        return Ok(vec![Shard::unsharded(given.addresses().to_vec(), access.clone())]);
    }
    let pin = access.pin.clone().unwrap_or_else(|| Arc::new(Pin::new(cluster)));
    let access = Access { pin: Some(pin), ..access.clone() };
    let first = ask(&mut given, deadline)?;
    let mut asked = BTreeSet::from([first.own]);
    let mut addresses = BTreeMap::new();
    learn(&mut addresses, &first);
    // Only the given address may be reachable from here, through a tunnel for example.
    let own = addresses.entry(first.own).or_default();
    if let Some(answering) = given.answering().map(str::to_string)
        && !own.contains(&answering)
        && is_direct(&answering, &access)
    {
        own.insert(0, answering);
    }
    loop {
        let shards = list(&addresses, first.map.pins(), &access);
        let new: Vec<Shard> = shards.iter().filter(|shard| asked.insert(shard.id())).cloned().collect();
        if new.is_empty() {
            return Ok(shards);
        }
        // An unresponsive shard must not use up the whole timeout.
        let deadline = Instant::now() + DEAD_AFTER;
        let answers = in_parallel(&new, |shard| ask(&mut ShardClient::of(shard), deadline));
        for answer in answers.iter().flatten() {
            learn(&mut addresses, answer);
        }
    }
}

/// Returns each shard with the status of its servers. `given` holds the status of the servers on
/// the command line, which is returned as is for an unsharded cluster.
///
/// # Errors
///
/// Returns an error if the cluster is sharded and [`find`] fails.
pub fn discover(given: Vec<Row>, access: &Access) -> Result<Vec<(Shard, Vec<Row>)>, Failure> {
    let is_part = |(_, info): &&Row| info.as_ref().is_ok_and(|info| info.slots != SlotRange::ALL);
    let parts: Vec<String> = given.iter().filter(is_part).map(|(server, _)| server.clone()).collect();
    if parts.is_empty() {
        let servers = given.iter().map(|(server, _)| server.clone()).collect();
        return Ok(vec![(Shard::unsharded(servers, access.clone()), given)]);
    }
    let shards = find(&parts, access, Instant::now() + DISCOVERY_TIMEOUT)?;
    Ok(in_parallel(shards, |shard| {
        let rows = ask_all(shard.servers.clone(), &shard.access);
        (shard, rows)
    }))
}

fn ask(servers: &mut ShardClient, deadline: Instant) -> Result<Shards, Failure> {
    let reply = servers.call(&["PONTOON", "SHARDS"], Patience::Poll, deadline)?;
    Shards::from_reply(&reply).ok_or_else(|| Failure::new("the server's list of shards is malformed"))
}

/// Whether an address is known to lead to a server without a proxy. A proxy can't stand for one
/// shard: it answers some commands for all shards, and refuses others.
fn is_direct(address: &str, access: &Access) -> bool {
    let mut probe = Probe::new(address.to_string(), access.clone());
    probe.ask(STATUS, DEAD_AFTER).is_ok_and(|status: ServerStatus| !status.is_proxied)
}

/// Merges an answer into the known addresses. A shard knows its own servers best.
fn learn(addresses: &mut BTreeMap<ShardId, Vec<String>>, answer: &Shards) {
    for shard in answer.map.shards() {
        let known = addresses.entry(shard).or_default();
        let told = answer.map.servers(shard);
        if known.is_empty() || (shard == answer.own && !told.is_empty()) {
            *known = told.to_vec();
        }
    }
}

fn list(addresses: &BTreeMap<ShardId, Vec<String>>, pins: Pins, access: &Access) -> Vec<Shard> {
    let mut map = ShardMap::default();
    for (shard, servers) in addresses {
        map.insert(*shard, servers.clone());
    }
    let shard = |id: ShardId| Shard {
        slots: map.slots(id),
        pins,
        servers: map.servers(id).to_vec(),
        access: Access { shard: Some(id), ..access.clone() },
    };
    map.shards().map(shard).collect()
}

/// Returns the shard that `--shard` names, or the only one.
///
/// # Errors
///
/// Returns an error if there's no such shard, or there are several and none is named.
pub fn select(mut shards: Vec<Shard>, wanted: Option<ShardId>) -> Result<Shard, Failure> {
    let names = shards.iter().map(|shard| shard.id().to_string()).collect::<Vec<_>>().join(", ");
    match wanted {
        None if shards.len() == 1 => Ok(shards.remove(0)),
        None => Err(Failure::new(format_args!(
            "nothing was done, because the cluster has several shards: choose one of {names} with --shard"
        ))),
        Some(id) => shards.into_iter().find(|shard| shard.id() == id).ok_or_else(|| {
            Failure::new(format_args!("nothing was done, because there is no shard {id}: use one of {names}"))
        }),
    }
}

/// Returns the shard that `--shard` names, or all.
///
/// # Errors
///
/// Returns an error if there's no such shard.
pub fn narrow(shards: Vec<Shard>, wanted: Option<ShardId>) -> Result<Vec<Shard>, Failure> {
    if wanted.is_none() { Ok(shards) } else { Ok(vec![select(shards, wanted)?]) }
}

/// Runs `work` on all shards in parallel, so that an unresponsive shard doesn't delay the others.
/// The results are in the same order as `shards`.
pub fn in_parallel<S: Send, T: Send>(
    shards: impl IntoIterator<Item = S>,
    work: impl Fn(S) -> T + Sync,
) -> Vec<T> {
    thread::scope(|scope| {
        let threads: Vec<_> = shards.into_iter().map(|shard| scope.spawn(|| work(shard))).collect();
        threads
            .into_iter()
            .map(|work| work.join().unwrap_or_else(|panic| panic::resume_unwind(panic)))
            .collect()
    })
}

/// Succeeds if each shard has done its part of a command, and returns the results.
///
/// # Errors
///
/// Returns an error if any shard failed. The message has one line per failed shard, and the highest
/// exit code is used.
pub fn all_of<T>(shards: &[Shard], results: Vec<Result<T, Failure>>) -> Result<Vec<T>, Failure> {
    let mut done = Vec::new();
    let mut failures = Vec::new();
    for (shard, result) in shards.iter().zip(results) {
        match result {
            Ok(value) => done.push(value),
            Err(failure) if shard.is_unsharded() => return Err(failure),
            Err(failure) => failures.push((shard, failure)),
        }
    }
    let Some(code) = failures.iter().map(|(_, failure)| failure.code()).max() else { return Ok(done) };
    let lines = failures.iter().map(|(shard, failure)| format!("\n  {}{failure}", shard.prefix()));
    let lines: String = lines.collect();
    Err(Failure::with_code(
        code,
        format_args!("failed in {} of {} shards:{lines}", failures.len(), shards.len()),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answer(own: &str, rows: &[(&str, &str)]) -> Shards {
        let mut map = ShardMap::default();
        for (shard, server) in rows {
            map.insert(shard.parse().unwrap(), vec![server.to_string()]);
        }
        Shards { own: own.parse().unwrap(), map }
    }

    fn three() -> Vec<Shard> {
        let mut addresses = BTreeMap::new();
        learn(&mut addresses, &answer("0", &[("0", "a:1"), ("8192", "old:1")]));
        learn(&mut addresses, &answer("8192", &[("0", "old:2"), ("8192", "b:1"), ("12288", "c:1")]));
        list(&addresses, Pins::default(), &Access::default())
    }

    #[test]
    fn each_shard_overrides_what_the_others_report_about_it() {
        let rows: Vec<_> =
            three().iter().map(|shard| format!("{} {}", shard.slots, shard.servers[0])).collect();
        assert_eq!(rows, ["0-8191 a:1", "8192-12287 b:1", "12288-16383 c:1"]);
    }

    #[test]
    fn the_shard_is_never_guessed_if_there_are_several() {
        let error = select(three(), None).unwrap_err().to_string();
        assert!(error.ends_with("choose one of 0, 8192, 12288 with --shard"), "{error}");
        assert!(select(three(), "5".parse().ok()).is_err());
        assert_eq!(select(three(), "8192".parse().ok()).unwrap().servers, ["b:1"]);
    }

    #[test]
    fn a_failure_names_its_shards_and_has_the_worst_code() {
        let results = vec![Err(Failure::new("no")), Ok(()), Err(Failure::with_code(3, "maybe"))];
        let expected = "failed in 2 of 3 shards:\n  shard 0: no\n  shard 12288: maybe";
        assert_eq!(all_of(&three(), results), Err(Failure::with_code(3, expected)));
    }
}
