//! Search with real processes.

use pontoon_resp::Reply;

use crate::{
    shard_operations::{name, serve, start},
    support::{Cluster, Connection, array, bulk, proxy::Proxy, run, text, tokens::clerk, wait_until},
};

const QUERY: [&str; 4] = ["FT.SEARCH", "shop", "@color:{red}", "NOCONTENT"];

/// Creates the index `shop`, in which [`QUERY`] finds `item:1`.
fn fill(client: &mut Connection) {
    assert_eq!(client.ask("FT.CREATE shop PREFIX 1 item: SCHEMA color TAG SORTABLE"), Reply::Ok);
    client.ask("HSET item:1 color red");
    client.ask("HSET item:2 color blue");
}

fn found(keys: &[&str]) -> Reply {
    let total = Reply::Integer(keys.len() as i64);
    Reply::Array([total].into_iter().chain(keys.iter().map(|key| bulk(key))).collect())
}

#[track_caller]
fn field<'r>(map: &'r Reply, name: &'static str) -> &'r Reply {
    let Reply::Map(fields) = map else { panic!("{map:?} is no map") };
    &fields.iter().find(|(own, _)| [bulk(name), Reply::Status(name.into())].contains(own)).expect(name).1
}

#[track_caller]
fn first(list: &Reply) -> &Reply {
    let Reply::Array(elements) = list else { panic!("{list:?} is no array") };
    &elements[0]
}

#[test]
fn search_works_in_both_protocols_and_respects_permissions() {
    let cluster = Cluster::start(1, &[]);
    let (proxy, mut admin) = (Proxy::start(&cluster, &[]), cluster.connect(1));
    fill(&mut admin);
    assert_eq!(admin.ask("FT.CREATE secrets PREFIX 1 secret: SCHEMA text TEXT"), Reply::Ok);
    assert_eq!(admin.ask("FT.ALIASADD hidden secrets"), Reply::Ok);
    assert_eq!(admin.ask("ACL SETUSER ann on >x %R~item:* +@search +@transaction +eval"), Reply::Ok);
    assert!(text(&admin.ask("INFO modules")).contains("module:name=search,ver=21005,"));
    assert!(text(&admin.ask("INFO modules")).contains("module:name=bf,ver=20802,"));
    assert_eq!(admin.ask("ACL CAT search"), admin.ask("COMMAND LIST FILTERBY PATTERN ft.*"));

    for mut client in [cluster.connect(1), proxy.connect()] {
        assert_eq!(client.ask("AUTH ann x"), Reply::Ok);
        let documents = vec![Reply::Integer(1), bulk("item:1"), array(&["color", "red"])];
        assert_eq!(client.call(&QUERY[..3]), Reply::Array(documents));
        assert!(client.error_of("FT.HYBRID shop").contains("'FT.HYBRID': Pontoon doesn't support"));
        let script = r#"EVAL "return redis.call('FT.SEARCH', 'hidden', '*')" 0"#;
        for request in ["FT.SEARCH hidden *", "FT.DROPINDEX shop DD", script] {
            assert!(client.error_of(request).starts_with("NOPERM"), "{request}");
            client.ask("MULTI");
            client.ask(request);
            assert!(matches!(first(&client.ask("EXEC")), Reply::Error(error) if error.starts_with("NOPERM")));
        }

        assert_eq!(field(first(field(&client.ask("HELLO 3"), "modules")), "name"), &bulk("search"));
        let reply = client.call(&QUERY[..3]);
        assert_eq!(field(&reply, "total_results"), &Reply::Integer(1));
        assert_eq!(field(field(first(field(&reply, "results")), "extra_attributes"), "color"), &bulk("red"));
        assert_eq!(client.ask("FT._LIST"), Reply::Set(vec![bulk("shop")]));
        let info = client.ask("FT.INFO shop");
        assert!(format!("{:?}", field(first(field(&info, "attributes")), "flags")).contains("SORTABLE"));
    }

    let mut cache = proxy.connect();
    for request in ["HELLO 3", "CLIENT TRACKING ON"] {
        cache.ask(request);
    }
    assert_eq!(cache.ask("HGET item:1 color"), bulk("red"));
    assert_eq!(admin.ask("FT.DROPINDEX shop DD"), Reply::Ok);
    assert_eq!(cache.receive(), Some(Reply::Push(vec![bulk("invalidate"), array(&["item:1"])])));
}

#[test]
fn an_index_survives_a_failover_a_crash_and_a_restore() {
    let mut cluster = Cluster::start(3, &[]);
    let proxy = Proxy::start(&cluster, &[]);
    let mut client = proxy.connect();
    fill(&mut client);
    cluster.kill(cluster.await_leader());
    client.ask("HSET item:2 color red");
    assert_eq!(client.call(&QUERY), found(&["item:1", "item:2"]));
    cluster.kill_all();
    cluster.restart_all();
    assert_eq!(client.call(&QUERY), found(&["item:1", "item:2"]));
    cluster.assert_states_equal();

    let [backup, data] = ["backup", "restored"].map(|name| cluster.path(name));
    cluster.run(&["backup", name(&backup)]).expect(0, &[]);
    run(&["restore", name(&backup), "--data", name(&data)]).expect(0, &[]);
    let restored = serve(&data);
    restored.call(&["HSET", "item:1", "color", "green"]);
    assert_eq!(restored.call(&QUERY), found(&["item:2"]));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_index_follows_its_pinned_database_to_another_shard() {
    let mut cluster = start(&[]);
    let proxy = Proxy::start(&cluster, &["--servers", &cluster.address(1)]);
    let mut client = proxy.connect();
    fill(&mut client);
    cluster.run_at(1, &["config", "cluster-mode", "strict"]).expect(0, &[]);
    cluster
        .run_at(1, &["split", "--shard", "0", "--check", "--accept-reordering"])
        .expect(1, &["database 0 has a search index", "pontoon pin"]);
    cluster.run_at(1, &["pin", "0:9000"]).expect(0, &[]);
    cluster.split(1, 8192, &[2]);

    assert_eq!(client.call(&QUERY), found(&["item:1"]));
    assert!(cluster.connect(1).error_of("FT._LIST").starts_with("MOVED 9000"));
    let clerk = clerk(vec![cluster.address(1)]);
    assert_eq!(clerk.call(&["FT.ALIASADD", "current", "shop"]).await.unwrap(), Reply::Ok);
    assert_eq!(clerk.call(&QUERY).await.unwrap(), found(&["item:1"]));

    let mut client = proxy.connect();
    client.ask("MULTI");
    client.call(&QUERY);
    assert_eq!(client.ask("EXEC"), Reply::Array(vec![found(&["item:1"])]));
    client.ask("SELECT 1");
    assert_eq!(client.ask("FT._LIST"), array(&[]));
    assert!(client.error_of("FT.CREATE spread SCHEMA color TAG").contains("pinned database"));
}

#[test]
fn the_doctor_names_only_the_indexes_that_its_user_may_see() {
    let cluster = Cluster::start(1, &[]);
    let mut admin = cluster.connect(1);
    admin.ask("FT.CREATE payroll PREFIX 2 pay: bonus: SCHEMA amount NUMERIC");
    admin.ask("HSET pay:1 amount much");
    wait_until("the failure", || text(&admin.ask("PONTOON DOCTOR")).contains("payroll"));
    for (rules, sees) in [
        ("%R~pay:* ~bonus:*", true),
        ("~* db=0", true),
        ("~pay:*", false),
        ("%W~*", false),
        ("~* db=1", false),
    ] {
        assert_eq!(admin.ask(&format!("ACL SETUSER ann reset on >x +@all {rules}")), Reply::Ok);
        let mut client = cluster.connect(1);
        assert_eq!(client.ask("AUTH ann x"), Reply::Ok);
        assert_eq!(text(&client.ask("PONTOON DOCTOR")).contains("payroll"), sees, "{rules}");
    }
}
