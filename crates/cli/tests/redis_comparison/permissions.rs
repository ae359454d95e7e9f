//! Every form of every command needs the same key, channel and category permissions as in Redis.

use std::collections::BTreeSet;

use bytes::Bytes;
use pontoon_kv::registry::{self, Categories};
use pontoon_swarm::{Syntax, Words};

use super::redis::{Protocol, RedisServer, Session};
use crate::support::Cluster;

#[test]
fn commands_need_the_same_permissions_as_in_redis() {
    let Some(redis) = RedisServer::start() else { return };
    let pontoon = Cluster::start(1, &[]);
    let mut sessions = [redis.port(), pontoon.port(1)].map(|port| Session::open(port, Protocol::Resp2));
    let users = users();
    let for_each_user = |line: &dyn Fn(usize) -> String| -> Vec<Words> {
        let words = |line: String| line.split(' ').map(|word| Bytes::from(word.to_string())).collect();
        (0..users.len()).map(line).map(words).collect()
    };
    for session in &mut sessions {
        let replies = session.replies(&for_each_user(&|user| format!("ACL SETUSER {user} {}", users[user])));
        assert!(replies.iter().all(|reply| reply == b"+OK\r\n"));
    }
    let mut differences = Vec::new();
    for request in requests() {
        pontoon.watchdog.reset();
        let dry_runs = for_each_user(&|user| format!("ACL DRYRUN {user} {request}"));
        let [redis, pontoon] = sessions.each_mut().map(|session| session.replies(&dry_runs));
        for (rules, (redis, pontoon)) in users.iter().zip(redis.iter().zip(&pontoon)) {
            let (expected, actual) = (redis.escape_ascii(), pontoon.escape_ascii());
            if redis[0] != pontoon[0] || redis[0] == b'-' {
                differences.push(format!("{request}, with {rules}: {expected} in Redis, but {actual}"));
            }
        }
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

/// ACL rules for one user per combination of permissions on the first key and the other keys, and
/// for one user per category.
fn users() -> Vec<String> {
    let permissions = ["%R~", "%W~", "~", "~no"];
    let on_keys =
        permissions.map(|first| permissions.map(|others| format!("+@all {first}k1 {others}k[2-9]")));
    // This Redis has no modules.
    let on_categories = (Categories::JSON | Categories::SEARCH | Categories::BLOOM | Categories::EMPTY)
        .complement()
        .names()
        .map(|name| format!("+@{name} ~* &*"));
    on_keys.into_iter().flatten().chain(on_categories).chain(["+@all ~* &1".into()]).collect()
}

/// A request for each form of each command that Redis has. The keys are `k1`, `k2` and so on.
pub(crate) fn requests() -> BTreeSet<String> {
    let forms =
        Syntax::all().iter().filter(|syntax| !syntax.has_mark('!')).flat_map(|syntax| syntax.forms(2));
    let is_compared = |form: &Vec<&str>| {
        let is_own = ["REVISION", "UNCHANGED"].contains(&form[0]);
        // Redis checks the patterns of `SORT` only when it executes the command.
        let has_pattern =
            registry::find(form[0].as_bytes()).is_some_and(|spec| spec.has(registry::KEY_PATTERNS));
        !(is_own || has_pattern && form.contains(&"GET"))
    };
    let others = ["EVAL 1 2 key key", "EVALSHA 1 2 key key", "EVAL_RO 1 2 key key", "EVALSHA_RO 1 2 key key"];
    let others = others.into_iter().chain(["SUBSCRIBE 1", "SSUBSCRIBE 1 2", "PSUBSCRIBE 1", "PSUBSCRIBE ?"]);
    let request = |form: Vec<&str>| {
        let mut keys = (1..).map(|number| format!("k{number}"));
        let words = form.into_iter().map(|word| match word {
            "key" | "any-key" => keys.next().unwrap(),
            literal if literal == literal.to_uppercase() => literal.into(),
            _ => "1".into(),
        });
        words.collect::<Vec<_>>().join(" ")
    };
    forms.filter(is_compared).chain(others.map(|line| line.split(' ').collect())).map(request).collect()
}
