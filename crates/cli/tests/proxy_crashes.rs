//! Jobs whose replies never reach their workers, because the proxy is killed or a worker times out.

use std::{
    fs::{self, Permissions},
    os::unix::fs::{PermissionsExt, symlink},
    path::{Path, PathBuf},
    process::Command,
};

use nix::sys::signal::Signal;
use pontoon_resp::Reply;

use crate::support::{Cluster, Connection, array, bulk, free_port, pontoon, proxy::Proxy, wait_until};

fn private_directory(cluster: &Cluster) -> PathBuf {
    cluster.path("run").join(format!("pontoon-proxy-{}", pontoon_os::effective_user_id()))
}

fn journals(cluster: &Cluster) -> Vec<PathBuf> {
    fs::read_dir(private_directory(cluster)).unwrap().map(|entry| entry.unwrap().path()).collect()
}

fn kill(mut proxy: Proxy) {
    proxy.process.signal(Signal::SIGKILL);
    proxy.process.wait();
}

/// Has the cluster pop a job from `jobs` for a worker whose reply stays in the proxy.
fn strand_job(proxy: &Proxy, root: &mut Connection) -> Connection {
    root.ask("SETRANGE page 15000000 x");
    assert_eq!(root.ask("RPUSH jobs a b"), Reply::Integer(2));
    // The first reply doesn't fit into the socket.
    let mut worker = proxy.connect();
    worker.send(b"GET page\r\nBRPOP jobs 0\r\n").unwrap();
    wait_until("a job is taken", || root.ask("LLEN jobs") == Reply::Integer(1));
    worker
}

#[test]
fn a_restarted_proxy_requeues_only_the_undelivered_jobs() {
    let cluster = Cluster::start(1, &[]);
    let (mut root, listen) = (cluster.connect(1), format!("127.0.0.1:{}", free_port()));
    let proxy = Proxy::start(&cluster, &["--listen", &listen]);
    let _stranded = strand_job(&proxy, &mut root);
    root.ask("RPUSH done c");
    let mut served = proxy.connect();
    assert_eq!(served.ask("BRPOP done 0"), array(&["done", "c"]));
    kill(proxy);

    // The sessions belong to the previous user.
    assert_eq!(root.ask("ACL SETUSER proxy on >sesame +session +pontoon|members"), Reply::Ok);
    let password = cluster.path("password").display().to_string();
    fs::write(&password, "sesame").unwrap();
    let mut proxy =
        Proxy::start(&cluster, &["--listen", &listen, "--user", "proxy", "--password-file", &password]);
    let mut client = proxy.connect();
    assert_eq!(client.ask("LRANGE jobs 0 -1"), array(&["a", "b"]));
    assert_eq!(client.ask("LPOP done"), Reply::Nil);

    let mode = |path: &PathBuf| fs::metadata(path).unwrap().permissions().mode() & 0o777;
    assert_eq!(mode(&private_directory(&cluster)), 0o700);
    assert_eq!(journals(&cluster).iter().map(mode).collect::<Vec<_>>(), [0o600]);
    assert!(proxy.stop().success());
    assert!(journals(&cluster).is_empty());
}

#[test]
fn a_running_proxy_recovers_the_journal_of_another_once_that_has_ended() {
    let cluster = Cluster::start(1, &[]);
    let (mut root, listen) = (cluster.connect(1), format!("127.0.0.1:{}", free_port()));
    let start = || Proxy::start(&cluster, &["--reuse-port", "--listen", &listen]);
    let old = start();
    let _stranded = strand_job(&old, &mut root);
    let mut new = start();
    wait_until("each proxy has a journal", || journals(&cluster).len() == 2);
    assert_eq!(root.ask("LLEN jobs"), Reply::Integer(1));
    kill(old);
    wait_until("the old journal is gone", || journals(&cluster).len() == 1);
    assert_eq!(new.connect().ask("LRANGE jobs 0 -1"), array(&["a", "b"]));
    assert!(new.stop().success());
    assert!(journals(&cluster).is_empty());
}

#[test]
fn a_proxy_leaves_the_journal_of_another_cluster_alone() {
    let (cluster, other) = (Cluster::start(1, &[]), Cluster::start(1, &[]));
    let (mut root, listen) = (cluster.connect(1), format!("127.0.0.1:{}", free_port()));
    let start = |servers: &Cluster| {
        Proxy::start(&cluster, &["--reuse-port", "--listen", &listen, "--servers", &servers.address(1)])
    };
    let crashed = start(&cluster);
    let _stranded = strand_job(&crashed, &mut root);
    kill(crashed);
    let mut neighbor = start(&other);
    assert_eq!(neighbor.connect().ask("SET a b"), Reply::Ok);
    // The neighbor looks for orphans whenever it checks its own journal.
    let own = journals(&cluster).into_iter().find(|path| path.extension().unwrap() == "1").unwrap();
    fs::remove_file(&own).unwrap();
    wait_until("the neighbor has looked again", || own.exists());
    assert!(neighbor.stop().success());
    assert_eq!(start(&cluster).connect().ask("LRANGE jobs 0 -1"), array(&["a", "b"]));
}

#[test]
fn a_new_proxy_recovers_all_journals_before_it_serves() {
    let cluster = Cluster::start(1, &[]);
    let (mut root, listen) = (cluster.connect(1), format!("127.0.0.1:{}", free_port()));
    let mut orphans = Vec::new();
    for number in 0..3 {
        let proxy = Proxy::start(&cluster, &["--listen", &listen]);
        let _stranded = strand_job(&proxy, &mut root);
        kill(proxy);
        root.ask("DEL jobs");
        let journal = journals(&cluster).remove(0);
        orphans.push((journal.with_extension(number.to_string()), cluster.path(&format!("orphan-{number}"))));
        fs::rename(journal, &orphans[number].1).unwrap();
    }
    for (journal, hidden) in orphans {
        fs::rename(hidden, journal).unwrap();
    }
    let proxy = Proxy::start(&cluster, &["--listen", &listen]);
    assert_eq!(proxy.connect().ask("LRANGE jobs 0 -1"), array(&["b"; 3]));
    assert_eq!(journals(&cluster).len(), 1);
}

#[test]
fn a_deleted_or_damaged_journal_comes_back() {
    let cluster = Cluster::start(1, &[]);
    let (mut root, listen) = (cluster.connect(1), format!("127.0.0.1:{}", free_port()));
    let damages: [&dyn Fn(&Path); 5] = [
        &|journal| fs::remove_file(journal).unwrap(),
        &|_| fs::remove_dir_all(cluster.path("run")).unwrap(),
        &|_| fs::rename(private_directory(&cluster), cluster.path("moved")).unwrap(),
        &|journal| fs::write(journal, "").unwrap(),
        &|journal| fs::write(journal, [0xff; 4_096]).unwrap(),
    ];
    let mut proxy = Proxy::start(&cluster, &["--listen", &listen]);
    for damage in damages {
        let _stranded = strand_job(&proxy, &mut root);
        let journal = journals(&cluster).remove(0);
        let contents = fs::read(&journal).unwrap();
        damage(&journal);
        wait_until("the journal is back", || fs::read(&journal).is_ok_and(|found| found == contents));
        kill(proxy);
        proxy = Proxy::start(&cluster, &["--listen", &listen]);
        assert_eq!(proxy.connect().ask("LPOP jobs 3"), array(&["a", "b"]));
    }
}

/// A limit on the file size makes every write fail, as a full copy-on-write disk does.
#[cfg(target_os = "linux")]
#[test]
fn a_journal_that_cannot_be_changed_repeats_no_job_and_comes_back() {
    let cluster = Cluster::start(1, &[]);
    let (mut root, listen) = (cluster.connect(1), format!("127.0.0.1:{}", free_port()));
    let start = || {
        let mut program = Command::new("sh");
        program.args(["-c", r#"trap "" XFSZ; exec "$0" "$@""#]).arg(pontoon(&[]).get_program());
        Proxy::start_program(program, &cluster, &["--listen", &listen])
    };
    let limit = |proxy: &Proxy, bytes: &str| {
        let args = [format!("--pid={}", proxy.process.pid()), format!("--fsize={bytes}:")];
        assert!(Command::new("prlimit").args(args).status().unwrap().success());
    };
    let is_reported = || cluster.run(&["doctor"]).stdout.contains("can't write its journal");

    let proxy = start();
    let mut worker = proxy.connect();
    worker.send(b"BRPOP jobs 0\r\n").unwrap();
    wait_until("the worker waits", || cluster.has_blocked_client(1));
    limit(&proxy, "0");
    root.ask("RPUSH jobs delivered");
    assert_eq!(worker.receive(), Some(array(&["jobs", "delivered"])));
    kill(proxy);

    let proxy = start();
    assert_eq!(proxy.connect().ask("LLEN jobs"), Reply::Integer(0));
    limit(&proxy, "0");
    let _stranded = strand_job(&proxy, &mut root);
    wait_until("the doctor reports the proxy", is_reported);
    limit(&proxy, "unlimited");
    wait_until("the report ends", || !is_reported());
    kill(proxy);
    assert_eq!(start().connect().ask("LRANGE jobs 0 -1"), array(&["a", "b"]));
}

#[test]
fn a_proxy_starts_with_a_damaged_journal() {
    let cluster = Cluster::start(1, &[]);
    let listen = format!("127.0.0.1:{}", free_port());
    for (count, contents) in (1..).zip([&b""[..], b"short", &[0xff; 5_003], b""]) {
        let proxy = Proxy::start(&cluster, &["--listen", &listen]);
        assert_eq!(proxy.connect().ask("INCR n"), Reply::Integer(count));
        assert_eq!(proxy.connect().ask("PROXY WARNINGS"), array(&[]));
        kill(proxy);
        fs::write(&journals(&cluster)[0], contents).unwrap();
    }
}

#[test]
fn a_proxy_without_a_private_directory_serves_and_is_reported() {
    let cluster = Cluster::start(1, &[]);
    let (directory, elsewhere) = (private_directory(&cluster), cluster.path("elsewhere"));
    fs::create_dir_all(cluster.path("run")).unwrap();
    fs::create_dir(&elsewhere).unwrap();
    let is_reported = || cluster.run(&["doctor"]).stdout.contains("can't write its journal");
    let check = || {
        let mut program = pontoon(&[]);
        program.stderr(fs::File::create(cluster.path("proxy.log")).unwrap());
        let mut proxy = Proxy::start_program(program, &cluster, &["--log-level", "warn"]);
        assert_eq!(proxy.connect().ask("SET k v"), Reply::Ok);
        wait_until("the doctor reports the proxy", is_reported);
        assert!(journals(&cluster).is_empty());
        assert!(proxy.stop().success());
        assert!(fs::read_to_string(cluster.path("proxy.log")).unwrap().contains(directory.to_str().unwrap()));
        wait_until("the report ends", || !is_reported());
    };
    fs::set_permissions(&elsewhere, Permissions::from_mode(0o700)).unwrap();
    symlink(&elsewhere, &directory).unwrap();
    check();
    fs::remove_file(&directory).unwrap();
    fs::rename(&elsewhere, &directory).unwrap();
    fs::set_permissions(&directory, Permissions::from_mode(0o755)).unwrap();
    check();
}

#[test]
fn a_pop_that_times_out_keeps_its_job() {
    let cluster = Cluster::start(1, &[]);
    let proxy = Proxy::start(&cluster, &[]);
    let mut worker = proxy.connect();
    assert_eq!(worker.ask("RPUSH jobs a b c"), Reply::Integer(3));
    cluster.pause(1);
    worker.set_timeout(std::time::Duration::from_millis(500));
    assert_eq!(worker.try_call(&["LPOP", "jobs"]), None);
    drop(worker);
    let mut retry = proxy.connect();
    // The proxy answers this itself, and has seen the earlier close by then.
    retry.ask("PROXY WARNINGS");
    cluster.resume(1);
    assert_eq!(retry.ask("LPOP jobs"), bulk("a"));
}
