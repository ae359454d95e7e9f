//! `pontoon mismatch`: lists the keys that differ between servers, or ends a mismatch.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use pontoon_admin::{Member, name_servers};
use pontoon_cli_support::{
    remote::{
        client::ShardClient,
        connection::ConnectionError,
        info,
        shards::{self, Shard},
    },
    terminal::{
        failure::{FAILED, Failure},
        output::print_line,
        progress::{Progress, Unit},
    },
};
use pontoon_kv::consistency::listing::purpose;
use pontoon_resp::Reply;

use super::{
    admin_client::{AdminClient, shards_to_change},
    wait::another_answers,
};
use crate::args::MismatchArgs;

pub fn run(args: MismatchArgs) -> Result<(), Failure> {
    let shards = shards_to_change(&args.call)?;
    let timeout = args.call.timeout.0;
    if !args.dismiss && args.trust.is_none() {
        let shards = shards::narrow(shards, args.only.shard)?;
        let results = shards.iter().map(|shard| compare(shard, args.limit, timeout)).collect();
        let are_equal = shards::all_of(&shards, results)?;
        return if are_equal.contains(&false) { Err(Failure::silent(FAILED)) } else { Ok(()) };
    }
    let mut cluster = AdminClient::of_shard(&shards::select(shards, args.only.shard)?, timeout);
    if let Some(id) = args.trust {
        cluster.call(&["PONTOON", "TRUST", &id.to_string()])?;
        let reason = format!("server {id} is trusted, but can't lead until it's running and caught up");
        cluster.await_leader(|leader| leader == id, &reason)?;
        print_line(format_args!("server {id} is trusted and leads: replace the servers that differ from it"));
    } else {
        cluster.call(&["PONTOON", "DISMISS"])?;
        print_line("no server is a suspect now; the next pass reports any difference that remains");
    }
    Ok(())
}

/// Prints a shard's differences. Returns whether all of its members were compared, are equal, and
/// aren't suspects.
fn compare(shard: &Shard, keys_max: usize, timeout: Duration) -> Result<bool, Failure> {
    let mut cluster = AdminClient::of_shard(shard, timeout);
    let Reply::Integer(entry) = cluster.call(&["PONTOON", "COMPARE"])? else {
        return Err(Failure::new("the reply to PONTOON COMPARE is malformed"));
    };
    let status = cluster.status()?;
    let say = |line: String| print_line(format_args!("{}{line}", shard.prefix()));
    let mut replicas = Vec::new();
    let opened = shards::in_parallel(&status.members, |member| Replica::open(member, shard, entry, timeout));
    for replica in opened {
        match replica {
            Ok(replica) => replicas.push(replica),
            Err(failure) => say(format!("not compared: {failure}")),
        }
    }
    if replicas.len() < status.members.len().min(2) {
        say("nothing was compared, because too few servers answered: try again".into());
        return Ok(false);
    }
    let found = Differences::find(&mut replicas, keys_max)?;
    for (key, groups) in &found.keys {
        describe(key, groups, &mut replicas)?.into_iter().for_each(say);
    }
    for ((purpose, groups), count) in &found.internal {
        let groups: Vec<String> = groups.iter().map(|ids| name_servers(ids)).collect();
        say(format!("internal records for {purpose}: {count} different ({})", groups.join(" against ")));
    }
    let keys = match found.key_count {
        0 => "no keys differ".to_string(),
        1 => "1 key differs".to_string(),
        count if count > keys_max => format!("{count} keys differ (raise --limit to see them all)"),
        count => format!("{count} keys differ"),
    };
    let ids: Vec<u64> = replicas.iter().map(|replica| replica.id).collect();
    say(format!("compared {} at entry {entry}: {keys}", name_servers(&ids)));
    let check = status.consistency.unwrap_or_default();
    say(check.to_string());
    let are_equal = found.key_count == 0 && found.internal.is_empty();
    if found.key_count == 0 && !are_equal {
        say("writes may not repair internal records, so replace the servers that you don't trust".into());
    } else if are_equal && check.was_copied {
        say("if this data is correct, run `pontoon mismatch --dismiss`".into());
    }
    Ok(are_equal && check.diverged.is_empty() && replicas.len() == status.members.len())
}

/// Returns a line that names a key, and a line for each version of its value.
fn describe(key: &Bytes, groups: &Groups, replicas: &mut [Replica]) -> Result<Vec<String>, Failure> {
    let mut lines = vec![String::new()];
    for ids in groups {
        let replica = replicas.iter_mut().find(|replica| replica.id == ids[0]).expect("it was compared");
        let value = match &replica.ask("SHOW", key)? {
            Reply::Array(parts) if let [Reply::Bytes(name), Reply::Bytes(value)] = &parts[..] => {
                lines[0] = String::from_utf8_lossy(name).into_owned();
                String::from_utf8_lossy(value).into_owned()
            }
            Reply::Nil => "missing".to_string(),
            _ => return Err(replica.malformed()),
        };
        lines.push(format!("  {}: {value}", name_servers(ids)));
    }
    Ok(lines)
}

/// Server ids, grouped by their version of a record.
type Groups = BTreeSet<Vec<u64>>;

#[derive(Default)]
struct Differences {
    /// The store keys of the first keys that differ.
    keys: Vec<(Bytes, Groups)>,
    key_count: usize,
    /// The number of other records that differ, by their purpose.
    internal: BTreeMap<(&'static str, Groups), u64>,
}

impl Differences {
    fn find(replicas: &mut [Replica], keys_max: usize) -> Result<Differences, Failure> {
        let progress = Progress::new("comparing", None, Unit::Items);
        let mut found = Differences::default();
        let mut next = Some(Bytes::new());
        while let Some(from) = next {
            let pages = shards::in_parallel(&mut *replicas, |replica| replica.page(&from));
            let pages = pages.into_iter().collect::<Result<Vec<Page>, Failure>>()?;
            // Pages with different records can end at different keys.
            next = pages.iter().filter_map(|page| page.next.clone()).min();
            let keys: BTreeSet<&Bytes> = pages.iter().flat_map(|page| page.hashes.keys()).collect();
            for key in keys.into_iter().take_while(|key| next.as_ref().is_none_or(|next| *key < next)) {
                let mut versions: BTreeMap<Option<&i64>, Vec<u64>> = BTreeMap::new();
                for (replica, page) in replicas.iter().zip(&pages) {
                    versions.entry(page.hashes.get(key)).or_default().push(replica.id);
                }
                if versions.len() > 1 {
                    found.add(key, versions.into_values().collect(), keys_max);
                }
                progress.advance(purpose(key).is_none().into());
            }
        }
        Ok(found)
    }

    fn add(&mut self, key: &[u8], groups: Groups, keys_max: usize) {
        if let Some(purpose) = purpose(key) {
            *self.internal.entry((purpose, groups)).or_default() += 1;
            return;
        }
        self.key_count += 1;
        if self.keys.len() < keys_max {
            self.keys.push((Bytes::copy_from_slice(key), groups));
        }
    }
}

/// One member's state at the compared entry.
struct Replica {
    id: u64,
    client: ShardClient,
    entry: String,
    timeout: Duration,
}

struct Page {
    hashes: BTreeMap<Bytes, i64>,
    next: Option<Bytes>,
}

impl Replica {
    /// Connects to a member, and waits until it has reached the entry.
    fn open(member: &Member, shard: &Shard, entry: i64, timeout: Duration) -> Result<Replica, Failure> {
        let id = member.id;
        let addresses = vec![member.client.clone()];
        match &info::ask_all(addresses.clone(), &shard.access)[0] {
            (_, Ok(status)) if status.node_id == id => {}
            (_, Ok(status)) => return Err(Failure::new(another_answers(member, status.node_id))),
            (address, Err(error)) => {
                return Err(Failure::new(format_args!("server {id} at {address}: {error}")));
            }
        }
        let client = ShardClient::new(addresses, shard.access.clone()).visiting();
        let mut replica = Replica { id, client, entry: entry.to_string(), timeout };
        replica.ask("SHOW", b"")?;
        Ok(replica)
    }

    fn page(&mut self, from: &[u8]) -> Result<Page, Failure> {
        let Reply::Array(parts) = self.ask("LIST", from)? else { return Err(self.malformed()) };
        let next = match parts.first() {
            Some(Reply::Bytes(next)) => Some(next.clone()),
            Some(Reply::Nil) => None,
            _ => return Err(self.malformed()),
        };
        let hashes = parts[1..].chunks(2).map(|pair| match pair {
            [Reply::Bytes(key), Reply::Integer(hash)] => Ok((key.clone(), *hash)),
            _ => Err(self.malformed()),
        });
        Ok(Page { hashes: hashes.collect::<Result<_, _>>()?, next })
    }

    /// Sends a request, and repeats it if the server is lagging or closes the connection, as an
    /// outvoted one does every second.
    fn ask(&mut self, verb: &str, key: &[u8]) -> Result<Reply, Failure> {
        let words: [&[u8]; 5] = [b"PONTOON", b"COMPARE", self.entry.as_bytes(), verb.as_bytes(), key];
        let reply = self.client.retry(self.timeout, self.timeout, |attempt| {
            match attempt.connection.call(&words, attempt.deadline)? {
                Reply::Error(error) => Err(ConnectionError::Refused(error.into_owned())),
                reply => Ok(reply),
            }
        });
        reply.map_err(|round| Failure::new(format_args!("server {} at {round}", self.id)))
    }

    fn malformed(&self) -> Failure {
        Failure::new(format_args!("server {}'s reply to PONTOON COMPARE is malformed", self.id))
    }
}
