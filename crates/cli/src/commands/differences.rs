//! Finds the users, functions and settings that differ between shards. Each shard has its own, and
//! a change misses a shard that is down.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use pontoon_admin::{Cause, Problem};
use pontoon_cli_support::remote::{
    import::{fields, text},
    shards::{self, Shard},
};
use pontoon_kv::Setting;
use pontoon_resp::Reply;

use super::cluster::AdminClient;

/// Time limit for all answers of a shard.
const TIMEOUT: Duration = Duration::from_secs(3);

/// Definitions by their names.
type Definitions = BTreeMap<String, String>;

struct Subject {
    noun: &'static str,
    /// `None`: the shard doesn't answer, or the user may not ask. Then it isn't compared.
    read: fn(&mut AdminClient) -> Option<Definitions>,
    /// The command that makes the shards agree.
    remedy: &'static str,
}

const SUBJECTS: [Subject; 3] = [
    Subject { noun: "setting", read: settings, remedy: "pontoon config NAME VALUE" },
    Subject { noun: "user", read: users, remedy: "pontoon each ACL SETUSER NAME reset RULE..." },
    Subject { noun: "library", read: libraries, remedy: "pontoon each FUNCTION LOAD REPLACE - <FILE" },
];

/// Returns a problem for each definition that isn't the same in all these shards.
pub fn find(shards: &[Shard]) -> Vec<Problem> {
    if shards.len() < 2 {
        return Vec::new();
    }
    let answers = shards::in_parallel(shards, |shard| {
        let mut cluster = AdminClient::of_shard(shard, TIMEOUT);
        SUBJECTS.map(|subject| (subject.read)(&mut cluster))
    });
    let mut problems = Vec::new();
    for (at, Subject { noun, remedy, .. }) in SUBJECTS.iter().enumerate() {
        let known: Vec<_> = shards
            .iter()
            .zip(&answers)
            .filter_map(|(shard, answer)| Some((shard.id(), answer[at].as_ref()?)))
            .collect();
        let names: BTreeSet<&String> = known.iter().flat_map(|(_, definitions)| definitions.keys()).collect();
        for name in names {
            let (first, expected) = known[0];
            if let Some((other, _)) = known.iter().find(|(_, found)| found.get(name) != expected.get(name)) {
                let sentence =
                    format!("The {noun} {name:?} differs between shard {first} and shard {other}.");
                problems.push(Problem::new(Cause::ShardsDiffer, sentence, *remedy));
            }
        }
    }
    problems
}

fn settings(cluster: &mut AdminClient) -> Option<Definitions> {
    let words: Vec<&str> = ["CONFIG", "GET"].into_iter().chain(Setting::ALL.map(Setting::name)).collect();
    cluster.call(&words).ok().map(fields)
}

fn users(cluster: &mut AdminClient) -> Option<Definitions> {
    let Reply::Array(lines) = cluster.call(&["ACL", "LIST"]).ok()? else { return None };
    let user = |line: String| Some((line.split(' ').nth(1)?.to_string(), line));
    lines.into_iter().map(text).map(user).collect()
}

fn libraries(cluster: &mut AdminClient) -> Option<Definitions> {
    let Reply::Array(libraries) = cluster.call(&["FUNCTION", "LIST", "WITHCODE"]).ok()? else { return None };
    let library = |mut fields: Definitions| fields.remove("library_name").zip(fields.remove("library_code"));
    libraries.into_iter().map(fields).map(library).collect()
}
