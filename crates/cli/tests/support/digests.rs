//! Compares the states of replicas.

use std::collections::BTreeMap;

use pontoon_resp::{Identity, Reply};

use super::{Connection, eventually};

/// A reply to `DEBUG DIGEST`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Digest {
    applied_index: u64,
    hash: String,
}

/// The cluster id and the first slot, which all replicas of a shard have in common.
type Shard = (String, u16);

/// Waits until the replicas of each shard have applied the same entries, and returns one digest per
/// shard. `ports` lists the client ports, and `password` is the default user's.
///
/// # Errors
///
/// Returns an error if the states differ, or if a server doesn't answer or catch up in time.
pub fn compare(ports: impl Fn() -> Vec<u16>, password: Option<&str>) -> Result<Vec<Digest>, String> {
    let mut obstacle = String::new();
    let shards = eventually(|| at_equal_indexes(&ports(), password).map_err(|error| obstacle = error).ok());
    let shards = shards.ok_or_else(|| format!("cannot compare the replicas: {obstacle}"))?;
    if shards.values().any(|digests| digests.iter().any(|digest| *digest != digests[0])) {
        return Err(format!("states differ: {shards:?}"));
    }
    Ok(shards.into_values().map(|mut digests| digests.remove(0)).collect())
}

fn at_equal_indexes(ports: &[u16], password: Option<&str>) -> Result<BTreeMap<Shard, Vec<Digest>>, String> {
    let mut shards: BTreeMap<Shard, Vec<Digest>> = BTreeMap::new();
    for port in ports {
        let (shard, digest) = ask(*port, password).map_err(|error| format!("port {port}: {error}"))?;
        let digests = shards.entry(shard).or_default();
        if let Some(other) = digests.iter().find(|other| other.applied_index != digest.applied_index) {
            return Err(format!("port {port} has {digest:?}, but another replica has {other:?}"));
        }
        digests.push(digest);
    }
    Ok(shards)
}

fn ask(port: u16, password: Option<&str>) -> Result<(Shard, Digest), String> {
    let mut connection = Connection::open(port).map_err(|error| error.to_string())?;
    let mut call = |request: &[&str]| match connection.try_call(request) {
        Some(Reply::Error(error)) => Err(error.into_owned()),
        reply => reply.ok_or_else(|| format!("no reply to {request:?}")),
    };
    if let Some(password) = password {
        call(&["AUTH", password])?;
    }
    let identity = Identity::from_reply(&call(&["PONTOON", "ID"])?).expect("an identity");
    let cluster = identity.cluster.ok_or("the server has not joined a cluster")?;
    let Reply::Status(digest) = call(&["DEBUG", "DIGEST"])? else { panic!("a digest is a status") };
    let (index, hash) = digest.split_once(':').expect("an index and a hash");
    let digest = Digest { applied_index: index.parse().unwrap(), hash: hash.to_string() };
    Ok(((cluster, identity.slots.first.number()), digest))
}
