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

/// The shard and member id behind each port. They're remembered between attempts, because a removed
/// server opens its port only now and then.
type Identities = BTreeMap<u16, (Shard, i64)>;

/// The id and role of each member.
type Members = Vec<(i64, String)>;

/// Waits until the members of each shard have applied the same entries, and returns one digest per
/// shard. `ports` lists the client ports, and `password` is the default user's.
///
/// # Errors
///
/// Returns an error if the states differ, or if a server doesn't answer or catch up in time.
pub fn compare(ports: &[u16], password: Option<&str>) -> Result<Vec<Digest>, String> {
    let (mut obstacle, mut identities) = (String::new(), Identities::new());
    let shards = eventually(|| {
        at_equal_indexes(ports, password, &mut identities).map_err(|error| obstacle = error).ok()
    });
    let shards = shards.ok_or_else(|| format!("cannot compare the replicas: {obstacle}"))?;
    if shards.values().any(|digests| digests.iter().any(|digest| *digest != digests[0])) {
        return Err(format!("states differ: {shards:?}"));
    }
    Ok(shards.into_values().map(|mut digests| digests.remove(0)).collect())
}

/// Parses a reply to `PONTOON MEMBERS`.
pub fn members(reply: &Reply) -> Option<Members> {
    let Reply::Array(rows) = reply else { return None };
    let member = |row: &Reply| {
        let Reply::Array(row) = row else { return None };
        let [Reply::Integer(id), Reply::Bytes(role), ..] = &row[..] else { return None };
        Some((*id, String::from_utf8_lossy(role).into_owned()))
    };
    rows.iter().map(member).collect()
}

fn at_equal_indexes(
    ports: &[u16],
    password: Option<&str>,
    identities: &mut Identities,
) -> Result<BTreeMap<Shard, Vec<Digest>>, String> {
    let answers = Vec::from_iter(ports.iter().map(|port| ask(*port, password, identities)));
    // A removed server may not know it, so the most advanced replica decides.
    let is_removed = |(shard, id): &(Shard, i64)| {
        let replicas = answers.iter().flatten().filter(|(own, ..)| own == shard);
        let newest = replicas.max_by_key(|(_, digest, _)| digest.applied_index);
        newest.is_some_and(|(.., members)| members.iter().all(|(member, _)| member != id))
    };
    let mut shards: BTreeMap<Shard, Vec<Digest>> = BTreeMap::new();
    for (port, answer) in ports.iter().zip(&answers) {
        if identities.get(port).is_some_and(is_removed) {
            continue;
        }
        let (shard, digest, _) = answer.clone().map_err(|error| format!("port {port}: {error}"))?;
        let digests = shards.entry(shard).or_default();
        if let Some(other) = digests.iter().find(|other| other.applied_index != digest.applied_index) {
            return Err(format!("port {port} has {digest:?}, but another replica has {other:?}"));
        }
        digests.push(digest);
    }
    Ok(shards)
}

fn ask(
    port: u16,
    password: Option<&str>,
    identities: &mut Identities,
) -> Result<(Shard, Digest, Members), String> {
    let open = || Connection::open(port).ok();
    let connection = if identities.contains_key(&port) { open() } else { eventually(open) };
    let mut connection = connection.ok_or("the server does not accept connections")?;
    let mut call = |request: &[&str]| match connection.try_call(request) {
        Some(Reply::Error(error)) => Err(error.into_owned()),
        reply => reply.ok_or_else(|| format!("no reply to {request:?}")),
    };
    if let Some(password) = password {
        call(&["AUTH", password])?;
    }
    let identity = Identity::from_reply(&call(&["PONTOON", "ID"])?).expect("an identity");
    let cluster = identity.cluster.ok_or("the server has not joined a cluster")?;
    let shard = (cluster, identity.slots.first.number());
    identities.insert(port, (shard.clone(), identity.member.cast_signed()));
    let Reply::Status(digest) = call(&["DEBUG", "DIGEST"])? else { panic!("a digest is a status") };
    let (index, hash) = digest.split_once(':').expect("an index and a hash");
    let digest = Digest { applied_index: index.parse().unwrap(), hash: hash.to_string() };
    Ok((shard, digest, members(&call(&["PONTOON", "MEMBERS"])?).expect("a list of members")))
}
