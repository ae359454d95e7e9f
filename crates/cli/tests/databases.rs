//! Database sizes, limits and evictions, as clients and operators see them.

use pontoon_resp::Reply;
use serde_json::{Value as Json, json};

use crate::support::{Cluster, Connection, array, http_get, proxy::Proxy, run, text, wait_until};

/// Names and values that are refused, each with the choices that its error must name.
pub(crate) const BAD_SETTINGS: [(&str, &str, &str); 6] = [
    ("db1-eviction", "allkeys-lru", "noeviction, allkeys or volatile"),
    ("db1-record-expired", "always", "no or yes"),
    ("db15-bytes-max", "1048575", "from 1MiB to 1024TiB, or 0 for no limit"),
    ("db16-bytes-max", "1GiB", "from 0 to 15"),
    ("maxmemory", "1GiB", "dbN-bytes-max"),
    ("maxmemory-policy", "allkeys-lru", "dbN-eviction"),
];

const FLAGS: [&str; 4] = ["--db1-bytes-max", "1MiB", "--db1-eviction", "allkeys"];

/// Writes 15 keys of 100,000 bytes to database 1, which has room for 10. Returns the evicted keys.
pub(crate) fn overfill_cache(client: &mut Connection) -> Vec<String> {
    let mut keys: Vec<String> = (10..25).map(|number| format!("page:{number}")).collect();
    let value = "x".repeat(100_000 - 64 - keys[0].len());
    let pairs = keys.iter().flat_map(|key| [key.as_str(), value.as_str()]);
    client.ask("SELECT 1");
    assert_eq!(client.call(&Vec::from_iter(["MSET"].into_iter().chain(pairs))), Reply::Ok);
    wait_until("the cache fits", || client.ask("DBSIZE") == Reply::Integer(10));
    keys.retain(|key| client.call(&["EXISTS", key]) == Reply::Integer(0));
    keys
}

fn get_json(cluster: &Cluster, path: &str) -> Json {
    let (_, body) = http_get(cluster.admin_port(1), path);
    serde_json::from_str(&body).unwrap_or_else(|_| panic!("{body}"))
}

#[test]
fn config_set_accepts_sizes_and_lists_the_choices() {
    let cluster = Cluster::start(1, &FLAGS);
    let mut client = cluster.connect(1);
    for (name, value, choices) in BAD_SETTINGS {
        let error = client.error_of(&format!("CONFIG SET {name} {value}"));
        assert!(error.contains(choices), "{error}");
    }
    for size in ["-1", "mb", "1,5gb", "1kb", "9999999xb", "17179869185gb"] {
        assert!(client.error_of(&format!("CONFIG SET db2-bytes-max {size}")).contains("must be a size"));
    }
    for (size, bytes) in [("100mb", "104857600"), ("2M", "2000000"), ("1GiB", "1073741824"), ("0", "0")] {
        assert_eq!(client.call(&["CONFIG", "SET", "db2-bytes-max", size]), Reply::Ok);
        assert_eq!(client.ask("CONFIG GET db2-bytes-max"), array(&["db2-bytes-max", bytes]));
    }
}

#[test]
fn setting_lists_omit_unchanged_databases() {
    let cluster = Cluster::start(1, &FLAGS);
    cluster.run(&["config", "db15-bytes-max", "2GiB"]).expect(0, &["db15-bytes-max = 2GiB\n"]);
    cluster.run(&["config", "db0-eviction"]).expect(0, &["db0-eviction = noeviction\n"]);
    let list = cluster.run(&["config"]).stdout;
    let shown = Vec::from_iter(list.lines().filter(|line| line.starts_with("db")));
    assert_eq!(shown, ["db1-bytes-max = 1MiB", "db1-eviction = allkeys", "db15-bytes-max = 2GiB"]);
    assert_eq!(
        get_json(&cluster, "/api/cluster")["settings"].as_array().unwrap().len(),
        list.lines().count()
    );
    assert_eq!(run(&["serve", "--help"]).stdout.matches(" --db").count(), 4);
}

#[test]
fn maxmemory_describes_the_selected_database() {
    let cluster = Cluster::start(1, &FLAGS);
    let proxy = Proxy::start(&cluster, &[]);
    let script = "redis.call('SELECT', ARGV[1]) return redis.call('INFO', 'memory')";
    for mut client in [cluster.connect(1), proxy.connect()] {
        for (database, bytes, policy) in [("1", "1048576", "allkeys-lrm"), ("0", "0", "noeviction")] {
            let in_script = client.call(&["EVAL", script, "0", database]);
            for request in ["MULTI", &format!("SELECT {database}"), "INFO", "CONFIG GET maxmemory"] {
                client.ask(request);
            }
            let Reply::Array(queued) = client.ask("EXEC") else { panic!("the transaction failed") };
            for info in [&in_script, &queued[1], &client.ask("INFO memory")].map(text) {
                assert!(info.contains(&format!("\nmaxmemory:{bytes}\r")), "{info}");
                assert!(info.contains(&format!("\nmaxmemory_policy:{policy}\r")), "{info}");
            }
            assert_eq!(queued[2], array(&["maxmemory", bytes]));
            assert_eq!(client.ask("CONFIG GET maxmemory-policy"), array(&["maxmemory-policy", policy]));
        }
    }
}

#[test]
fn all_tools_report_the_same_sizes_and_evictions() {
    let cluster = Cluster::start(1, &[&FLAGS[..], &["--db0-bytes-max", "1MiB"]].concat());
    let mut client = cluster.connect(1);
    assert_eq!(client.call(&["SET", "k", &"x".repeat((1 << 20) - 65)]), Reply::Ok);
    assert!(client.error_of("SET more 1").starts_with("OOM"));
    overfill_cache(&mut client);
    let expected = json!([
        { "number": 0, "keys": 1, "bytes": 1_048_576, "bytes_max": 1_048_576,
          "eviction": "noeviction", "evicted_keys": 0, "is_full": true, "persistent_bytes": 1_048_576 },
        { "number": 1, "keys": 10, "bytes": 1_000_000, "bytes_max": 1_048_576,
          "eviction": "allkeys", "evicted_keys": 5, "is_full": false, "persistent_bytes": 1_000_000 },
    ]);
    wait_until("the console has the sizes", || get_json(&cluster, "/api/overview")["databases"] == expected);
    let status: Json = serde_json::from_str(&cluster.run(&["status", "--json"]).stdout).unwrap();
    assert_eq!(status["servers"][0]["status"]["databases"], expected);
    assert!(cluster.run(&["status"]).stdout.contains("1.0 MiB  allkeys"));
    cluster.run(&["doctor"]).expect(1, &["Database 0 is full", "pontoon config db0-bytes-max 2MiB"]);
    let reports = http_get(cluster.admin_port(1), "/metrics").1 + &text(&client.ask("INFO"));
    for line in [
        r#"pontoon_database_keys{database="1"} 10"#,
        r#"pontoon_database_bytes{database="1"} 1000000"#,
        r#"pontoon_database_limit_bytes{database="1",eviction="allkeys"} 1048576"#,
        r#"pontoon_database_full{database="0"} 1"#,
        r#"pontoon_evicted_keys_total{database="1"} 5"#,
        "evicted_keys:5",
        "db1:keys=10,expires=0,avg_ttl=0,subexpiry=0",
        "bytes_db1:1000000",
    ] {
        assert!(reports.lines().any(|found| found == line), "{line} is missing in {reports}");
    }
    client.ask("CONFIG RESETSTAT");
    assert!(text(&client.ask("INFO stats")).contains("evicted_keys:0\r"));
}
