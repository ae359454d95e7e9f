//! The admin port: metrics, health checks, and the dashboard and alerts that use them.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    io::Write,
    path::Path,
    process::{Command, Stdio},
    thread,
};

use pontoon_resp::Reply;
use rcgen::{CertificateParams, KeyPair, date_time_ymd};

use crate::support::{Cluster, bulk, eventually, free_port, http_get, proxy::Proxy, text, wait_until};

/// The values of all metrics, by name and labels.
pub(crate) fn scrape(port: u16) -> BTreeMap<String, f64> {
    let (status, text) = http_get(port, "/metrics");
    assert_eq!(status, 200, "{text}");
    let samples = text.lines().filter(|line| !line.starts_with('#'));
    samples
        .map(|line| {
            let (name, value) = line.rsplit_once(' ').unwrap_or_else(|| panic!("{line}"));
            (name.to_string(), value.parse().unwrap_or_else(|_| panic!("{line}")))
        })
        .collect()
}

fn requests(metrics: &BTreeMap<String, f64>, command: &str) -> f64 {
    metrics.get(&format!("pontoon_requests_total{{command=\"{command}\"}}")).copied().unwrap_or_default()
}

#[test]
fn metrics_agree_with_client_side_counts() {
    const CLIENTS: usize = 8;
    const REQUESTS: usize = 200;
    let cluster = Cluster::start(3, &[]);
    let port = cluster.admin_port(1);
    let load = |client: usize| {
        let mut connection = cluster.connect(1);
        for request in 0..REQUESTS {
            let key = format!("{client}-{request}");
            assert_eq!(connection.call(&["SET", &key, "value"]), Reply::Ok);
            assert_eq!(connection.call(&["GET", &key]), bulk("value"));
        }
        assert!(matches!(connection.call(&["INCR", &format!("{client}-0")]), Reply::Error(_)));
    };
    thread::scope(|scope| {
        let clients: Vec<_> = (0..CLIENTS).map(|client| scope.spawn(move || load(client))).collect();
        let mut before = 0.0;
        while !clients.iter().all(|client| client.is_finished()) {
            let now = requests(&scrape(port), "set");
            assert!((before..=(CLIENTS * REQUESTS) as f64).contains(&now), "{now} after {before}");
            before = now;
        }
    });
    let (metrics, each) = (scrape(port), (CLIENTS * REQUESTS) as f64);
    assert_eq!([requests(&metrics, "set"), requests(&metrics, "get")], [each; 2]);
    assert_eq!(metrics["pontoon_request_seconds_count{kind=\"read\"}"], each);
    assert_eq!(metrics["pontoon_request_seconds_count{kind=\"write\"}"], each + CLIENTS as f64);
    assert_eq!(metrics["pontoon_errors_total{kind=\"ERR\"}"], CLIENTS as f64);
    assert!(metrics["process_cpu_seconds_total"] > 0.0 && metrics["process_resident_memory_bytes"] > 1e6);
}

/// The metric reports whichever certificate expires first.
#[test]
fn a_metric_reports_the_certificate_expiry() {
    let directory = tempfile::tempdir().unwrap();
    let [certificate, key] = ["certificate.pem", "key.pem"].map(|name| directory.path().join(name));
    let pair = KeyPair::generate().unwrap();
    let until = |year| {
        let mut parameters = CertificateParams::new(["localhost".to_string()]).unwrap();
        parameters.not_after = date_time_ymd(year, 1, 2);
        parameters.self_signed(&pair).unwrap().pem()
    };
    fs::write(&certificate, until(2055) + &until(2040)).unwrap();
    fs::write(&key, pair.serialize_pem()).unwrap();
    let [certificate, key] = [certificate, key].map(|file| file.display().to_string());
    let cluster = Cluster::start(1, &["--tls-cert-file", &certificate, "--tls-key-file", &key]);
    let metrics = scrape(cluster.admin_port(1));
    assert_eq!(metrics["pontoon_certificate_expiry_timestamp_seconds"], 2_209_075_200.0);
}

#[test]
fn health_checks_report_what_is_wrong() {
    let mut cluster = Cluster::start(3, &[]);
    let page = |cluster: &Cluster, path| http_get(cluster.admin_port(1), path);
    let await_page = |cluster: &Cluster, path, status, text: &str| {
        let found = eventually(|| {
            Some(page(cluster, path)).filter(|found| found.0 == status && found.1.contains(text))
        });
        found.unwrap_or_else(|| panic!("{path} is {:?}\n{}", page(cluster, path), cluster.logs()));
    };
    let healthy = "healthy: all servers are up, and the cluster can survive one more failure";
    await_page(&cluster, "/clusterz", 200, healthy);
    await_page(&cluster, "/readyz", 200, "ready");
    cluster.kill(3);
    let degraded = "no answer from server 3, and the cluster can't survive another failure";
    await_page(&cluster, "/clusterz", 503, degraded);
    await_page(&cluster, "/readyz", 200, "ready");
    cluster.kill(2);
    await_page(&cluster, "/readyz", 503, "this server");
    assert_eq!(page(&cluster, "/livez"), (200, "alive\n".to_string()), "a restart wouldn't help");
}

#[test]
fn promtool_accepts_the_metrics() {
    if !pontoon_watchdog::tools::has_program("promtool") {
        return;
    }
    let cluster = Cluster::start(1, &[]);
    let proxy_port = free_port();
    let proxy = Proxy::start(&cluster, &["--admin-listen", &format!("127.0.0.1:{proxy_port}")]);
    proxy.connect().call(&["SET", "k", "v"]);
    let text = [cluster.admin_port(1), proxy_port].map(|port| http_get(port, "/metrics").1).concat();
    assert!(
        text.contains("pontoon_request_seconds_bucket{") && text.contains("pontoon_proxy_failovers_total{")
    );
    let promtool = Command::new("promtool").args(["check", "metrics"]).stdin(Stdio::piped()).spawn();
    let mut promtool = promtool.unwrap();
    promtool.stdin.take().unwrap().write_all(text.as_bytes()).unwrap();
    assert!(promtool.wait().unwrap().success(), "see its output above");
}

/// The metric names that appear in a file under `packaging`.
fn names_in(text: &str) -> BTreeSet<&str> {
    let words = text.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_');
    let names = words.filter(|word| word.starts_with("pontoon_") || word.starts_with("process_"));
    names.map(|name| name.trim_end_matches("_bucket")).collect()
}

#[test]
fn the_dashboard_and_the_alerts_use_existing_metrics() {
    let cluster = Cluster::start(1, &[]);
    let (_, text) = http_get(cluster.admin_port(1), "/metrics");
    let known: BTreeSet<&str> =
        text.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next()).collect();
    for file in ["grafana.json", "alerts.yaml"] {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../packaging").join(file);
        let text = fs::read_to_string(path).unwrap();
        let names = names_in(&text);
        assert!(names.len() > 8, "{names:?}");
        let unknown: Vec<_> = names.difference(&known).collect();
        assert!(unknown.is_empty(), "{file} uses {unknown:?}, which /metrics lacks");
    }
}

#[test]
fn info_has_the_fields_that_redis_monitoring_agents_read() {
    const COLLECTD: &str = "uptime_in_seconds connected_clients blocked_clients used_memory used_memory_lua \
        rdb_changes_since_last_save total_connections_received total_commands_processed \
        instantaneous_ops_per_sec expired_keys evicted_keys pubsub_channels pubsub_patterns connected_slaves \
        mem_fragmentation_ratio keyspace_hits keyspace_misses total_net_input_bytes total_net_output_bytes";
    const TELEGRAF: &str = "total_system_memory instantaneous_input_kbps instantaneous_output_kbps sync_full \
        aof_rewrite_scheduled rdb_current_bgsave_time_sec repl_backlog_active migrate_cached_sockets";
    const DATADOG: &str = "active_defrag_running active_defrag_hits aof_current_size aof_last_rewrite_time_sec \
        latest_fork_usec rdb_last_bgsave_time_sec repl_backlog_histlen used_cpu_sys_children";
    const EXPORTER: &str = "client_recent_max_input_buffer mem_clients_normal used_memory_vm_total \
        pubsubshard_channels evicted_clients second_repl_offset aof_delayed_fsync";
    let cluster = Cluster::start(1, &[]);
    let (mut client, mut subscriber) = (cluster.connect(1), cluster.connect(1));
    subscriber.call(&["PSUBSCRIBE", "a*"]);
    subscriber.call(&["SUBSCRIBE", "b", "c"]);
    client.call(&["EVAL", "return 1", "0"]);
    let info = text(&client.call(&["INFO"]));
    let figure = |name: &str| -> f64 {
        let value = info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')?.parse().ok());
        value.unwrap_or_else(|| panic!("no number for {name} in {info}"))
    };
    for name in [COLLECTD, TELEGRAF, DATADOG, EXPORTER].iter().flat_map(|names| names.split(' ')) {
        figure(name);
    }
    assert_eq!(["pubsub_channels", "pubsub_patterns", "pubsubshard_channels"].map(figure), [2.0, 1.0, 0.0]);
    let ratio = figure("used_memory_rss") / figure("used_memory");
    assert!((figure("mem_fragmentation_ratio") - ratio).abs() < 0.01);
    assert!(figure("used_memory_lua") > 0.0 && figure("total_system_memory") > figure("used_memory"));
}

#[test]
fn script_flush_frees_the_compiled_scripts() {
    let cluster = Cluster::start(1, &[]);
    let mut client = cluster.connect(1);
    let kib = || {
        let info = text(&cluster.connect(1).call(&["INFO", "memory"]));
        let bytes = info.lines().find_map(|line| line.strip_prefix("used_memory_lua:")?.parse::<u64>().ok());
        bytes.expect("a number") >> 10
    };
    for number in 0..10 {
        client.call(&["SCRIPT", "LOAD", &format!("return {number}")]);
    }
    wait_until("the scripts count", || kib() > 300);
    client.call(&["SCRIPT", "FLUSH"]);
    wait_until("the scripts are freed", || kib() < 50);
}
