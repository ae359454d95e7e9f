//! Redis's users can be recreated, even if their rules name commands that Pontoon lacks.

use pontoon_resp::Reply;

use super::{server::Program, start_cluster};
use crate::support::{Connection, text};

fn names(redis: &mut Connection, request: &str) -> Vec<String> {
    let Reply::Array(names) = redis.ask(request) else { panic!("{request} failed") };
    names.iter().map(text).collect()
}

#[test]
fn every_command_and_category_of_redis_can_be_denied() {
    let cluster = start_cluster();
    let mut client = cluster.connect(1);
    for redis in [Program::Redis88, Program::Valkey9].into_iter().filter_map(|program| program.start(None)) {
        let mut redis = redis.connect();
        let categories = names(&mut redis, "ACL CAT").into_iter().map(|name| format!("@{name}"));
        for name in categories.chain(names(&mut redis, "COMMAND LIST")) {
            assert_eq!(client.ask(&format!("ACL SETUSER ann +@all -{name}")), Reply::Ok, "{name}");
        }
    }
}

#[test]
fn the_denial_of_a_missing_command_is_kept_and_a_typo_is_refused() {
    let mut cluster = start_cluster();
    let rules = "+@all -replicaof -client|pause -ts.add -@timeseries";
    assert_eq!(cluster.connect(1).ask(&format!("ACL SETUSER ann {}", rules.to_uppercase())), Reply::Ok);
    cluster.kill(1);
    cluster.restart(1);
    let mut client = cluster.connect(cluster.await_leader());
    assert_eq!(client.ask("SET key value"), Reply::Ok);
    assert!(names(&mut client, "ACL LIST")[0].ends_with(rules));
    for (rule, reason) in [
        ("-replicaf", "Unknown command"),
        ("-client|paws", "Unknown command"),
        ("-sync|now", "Unknown command"),
        ("-@arrays", "Unknown command"),
        ("+replicaof", "leave the rule out"),
    ] {
        let reply = client.ask(&format!("ACL SETUSER ann {rule}"));
        assert!(matches!(&reply, Reply::Error(error) if error.contains(reason)), "{rule}: {reply:?}");
    }
}
