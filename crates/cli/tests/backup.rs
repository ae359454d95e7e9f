//! Backups of running clusters, and new clusters bootstrapped from old data.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Stdio,
    sync::{
        Arc, LazyLock, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use pontoon_resp::Reply;

use crate::support::{
    Cluster, Connection, Ended, SingleServer, bulk, eventually, noise, pontoon, run, text, wait_until,
};

/// Runs a command that must succeed, and returns its stdout.
fn succeed(args: &[&str]) -> String {
    run(args).expect(0, &[]).stdout.clone()
}

/// Runs a command that must fail, and returns its only line on stderr.
fn fail(args: &[&str]) -> String {
    let ended = run(args);
    assert_eq!((ended.code, ended.stderr.lines().count()), (1, 1), "{args:?}: {ended:?}");
    ended.stderr
}

/// A client that increments a counter ten times a second.
struct Load {
    acknowledged: Arc<AtomicU64>,
    /// The digest after each write.
    digests: Arc<Mutex<Vec<String>>>,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Load {
    fn start(port: u16) -> Load {
        let (acknowledged, stop) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicBool::new(false)));
        let digests = Arc::new(Mutex::new(Vec::new()));
        let (counter, stopped, taken) = (acknowledged.clone(), stop.clone(), digests.clone());
        let thread = thread::spawn(move || {
            let mut connection = Connection::open(port).unwrap();
            while !stopped.load(Ordering::Relaxed) {
                if let Reply::Integer(count) = connection.call(&["INCR", "counter"]) {
                    counter.store(count as u64, Ordering::Relaxed);
                }
                if let Reply::Status(digest) = connection.call(&["DEBUG", "DIGEST"]) {
                    taken.lock().unwrap().push(digest.into_owned());
                }
                thread::sleep(Duration::from_millis(100));
            }
        });
        Load { acknowledged, digests, stop, thread: Some(thread) }
    }

    fn digests(&self) -> Vec<String> {
        self.digests.lock().unwrap().clone()
    }

    fn acknowledged(&self) -> u64 {
        self.acknowledged.load(Ordering::Relaxed)
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

fn value(number: usize) -> String {
    static NOISE: LazyLock<String> = LazyLock::new(|| noise(1 << 20));
    // LZ4 finds no repetition at this distance.
    NOISE[number % 16 * 50_000 + number..][..50_000].to_owned()
}

fn fill(cluster: &Cluster, keys: usize) {
    let mut connection = cluster.connect(cluster.await_leader());
    for number in 0..keys {
        assert_eq!(connection.call(&["SET", &format!("key-{number}"), &value(number)]), Reply::Ok);
    }
}

#[test]
fn a_backup_under_load_is_consistent_with_its_log_entry() {
    let cluster = Cluster::start(3, &["--tick-ms", "10"]);
    fill(&cluster, 300);
    let servers = cluster.addresses().join(",");
    let (file, data) = (cluster.path("a.backup"), cluster.path("restored"));
    let [file, data] = [&file, &data].map(|path| path.to_str().unwrap());
    let load = Load::start(cluster.port(1));
    wait_until("the load begins", || load.acknowledged() > 0);

    // A backup can also land on an entry that the load didn't write, such as a keepalive.
    let mut acknowledged = 0;
    wait_until("a backup has the hash of its entry", || {
        acknowledged = load.acknowledged();
        succeed(&["backup", file, "--servers", &servers]);
        let (verified, taken) = (succeed(&["verify", file]), load.digests().len());
        wait_until("the next digest", || load.digests().len() > taken);
        load.digests().iter().any(|digest| verified.contains(digest))
    });

    // A backup that nobody reads stays open, because it's larger than the socket buffers.
    assert!(fs::metadata(file).unwrap().len() > 12 << 20);
    let mut unread = cluster.connect(1);
    let first = unread.call(&["PONTOON", "BACKUP"]);
    assert!(matches!(&first, Reply::Status(text) if text.starts_with("BACKUP ")), "{first:?}");
    // The next write may have been executed before the backup began.
    let before = load.acknowledged() + 1;
    wait_until("clients continue during a backup", || load.acknowledged() > before);
    drop(unread);
    drop(load);
    let mode = std::os::unix::fs::PermissionsExt::mode(&fs::metadata(file).unwrap().permissions());
    assert_eq!(mode & 0o777, 0o600);

    let bytes = fs::read(file).unwrap();
    let corrupt = cluster.path("corrupt");
    for bytes in
        [&bytes[..bytes.len() / 2], &[&bytes[..70_000], &[!bytes[70_000]], &bytes[70_001..]].concat()]
    {
        fs::write(&corrupt, bytes).unwrap();
        let corrupt = corrupt.to_str().unwrap();
        for error in [fail(&["verify", corrupt]), fail(&["restore", corrupt, "--data", data])] {
            assert!(error.contains("use another backup"), "{error}");
        }
    }
    let said = succeed(&["restore", file, "--data", data]);
    assert!(
        said.contains("leave the old one as it is") && said.contains("also delete its data directory"),
        "{said}"
    );
    assert!(fail(&["restore", file, "--data", data]).contains("choose an empty or new directory"));
    assert!(succeed(&["verify", data]).starts_with("intact: server 4 of cluster"));
    let restored = SingleServer::start(Path::new(data), &[]);
    let count: u64 = text(&restored.call(&["GET", "counter"])).parse().unwrap();
    assert!(count >= acknowledged, "{acknowledged} writes were acknowledged before, and it has {count}");
    assert_eq!(restored.call(&["GET", "key-299"]), bulk(&value(299)));
    assert_eq!(restored.call(&["SET", "new", "1"]), Reply::Ok);
}

#[test]
fn a_restored_cluster_is_distinguishable_from_the_old_one() {
    let cluster = Cluster::start(1, &[]);
    let old = &cluster.address(1);
    let (file, data) = (cluster.path("a.backup"), cluster.path("restored"));
    succeed(&["backup", file.to_str().unwrap(), "--servers", old]);
    let said = succeed(&["restore", file.to_str().unwrap(), "--data", data.to_str().unwrap()]);
    assert!(said.contains("An old server stops serving only if"), "{said}");
    let restored = SingleServer::start(&data, &[]);
    assert_eq!(restored.call(&["SET", "new", "1"]), Reply::Ok);
    let both = format!("{old},127.0.0.1:{}", restored.port);
    let notices = || {
        let status = run(&["status", "--servers", &both]);
        status.stdout.contains("belong to different clusters").then_some(status.code)
    };
    assert_eq!(eventually(notices), Some(1));
    let doctor = run(&["doctor", "--servers", &both]);
    doctor.expect(1, &[&format!(":{} has the newer cluster", restored.port)]);
    restored.stop();
    let seen = succeed(&["inspect", data.to_str().unwrap()]);
    let new_id = seen.lines().find_map(|line| line.strip_prefix("cluster id  ")).expect("an id");
    doctor.expect(1, &[new_id, &cluster.raft_info(1).unwrap()["raft_cluster_id"]]);
}

#[test]
fn regular_backups_replace_the_oldest_ones() {
    let mut cluster = Cluster::start(3, &["--tick-ms", "10"]);
    fill(&cluster, 1);
    let directory = cluster.path("backups");
    let directory_name = directory.to_str().unwrap();
    let servers = cluster.addresses().join(",");
    let backup = ["backup", directory_name, "--keep", "1", "--servers", &servers];
    // Earlier versions left the cluster id out of the name.
    let unnamed = directory.join("pontoon-2026-01-01-00-00-00.backup");
    fs::rename(succeed(&backup).trim_end(), unnamed).expect("the directory is created");
    assert!(fail(&backup[..2]).contains("is a directory: specify a file in it, or add --keep N"));
    let written = succeed(&backup);
    let left: Vec<PathBuf> = fs::read_dir(&directory).unwrap().map(|entry| entry.unwrap().path()).collect();
    assert_eq!(left, [Path::new(written.trim_end())]);
    assert!(succeed(&["verify", written.trim_end()]).starts_with("intact"));

    // All servers remember the backup, even after a restart.
    cluster.kill_all();
    cluster.restart_all();
    for id in cluster.ids() {
        let mut connection = cluster.connect(id);
        cluster.wait_until(&format!("server {id} knows of a backup"), || knows_of_a_backup(&mut connection));
    }
}

#[test]
fn the_backups_of_another_cluster_with_the_same_name_are_kept() {
    let clusters = [Cluster::start(1, &[]), Cluster::start(1, &[])];
    let directory = clusters[0].path("backups");
    let back_up = |cluster: &Cluster| {
        assert_eq!(cluster.connect(1).ask("SET key value"), Reply::Ok);
        cluster.run(&["backup", directory.to_str().unwrap(), "--keep", "1"])
    };
    let named = PathBuf::from(back_up(&clusters[0]).expect(0, &[]).stdout.trim_end());
    let unnamed = directory.join("pontoon-2026-01-01-00-00-00.backup");
    let unreadable = directory.join("pontoon-2026-01-02-00-00-00.backup");
    fs::copy(&named, &unnamed).unwrap();
    fs::write(&unreadable, "anyone's").unwrap();
    let other = PathBuf::from(back_up(&clusters[1]).expect(0, &["leaves alone 3 of"]).stdout.trim_end());
    assert!(named.exists() && unnamed.exists());
    back_up(&clusters[0]).expect(0, &["leaves alone 2 of"]);
    assert!(!unnamed.exists() && other.exists() && unreadable.exists());
}

fn knows_of_a_backup(connection: &mut Connection) -> bool {
    let info = format!("{:?}", connection.call(&["INFO", "persistence"]));
    !info.split_once("rdb_last_save_time:").expect("INFO has the field").1.starts_with('0')
}

#[test]
fn only_a_stored_backup_counts_as_the_last_one() {
    let cluster = Cluster::start(1, &[]);
    let mut connection = cluster.connect(1);
    assert!(matches!(connection.call(&["PONTOON", "BACKUP"]), Reply::Status(_)));
    while connection.receive().expect("the rest of the backup") != Reply::Ok {}
    drop(connection);
    let mut client = cluster.connect(1);
    assert_eq!(client.call(&["SET", "after", "1"]), Reply::Ok);
    assert!(!knows_of_a_backup(&mut client));
    let forged = client.call(&["CONFIG", "SET", "last-backup", "1900000000"]);
    assert!(matches!(forged, Reply::Error(_)), "{forged:?}");
    let file = cluster.path("b.backup");
    succeed(&["backup", file.to_str().unwrap(), "--servers", &cluster.address(1)]);
    wait_until("the cluster records the backup", || knows_of_a_backup(&mut client));
}

#[test]
fn a_backup_never_replaces_a_device_file() {
    let mut backup = pontoon(&["backup", "/dev/stdin", "--servers", "127.0.0.1:1"]);
    let said = Ended::of(backup.stdin(Stdio::piped())).stderr;
    assert!(said.contains("/dev/stdin isn't a regular file"), "{said}");
}

#[test]
fn a_broken_transfer_is_never_a_complete_backup() {
    let mut cluster = Cluster::start(1, &["--tick-ms", "10"]);
    fill(&cluster, 300);
    let mut connection = cluster.connect(1);
    let Reply::Status(first) = connection.call(&["PONTOON", "BACKUP"]) else { panic!("no backup") };
    assert!(first.starts_with("BACKUP "), "{first}");
    cluster.kill(1);
    while let Some(part) = connection.receive() {
        assert!(matches!(part, Reply::Bytes(_)), "{part:?}");
    }
    let file = cluster.path("b.backup");
    let error = fail(&["backup", file.to_str().unwrap(), "--servers", &cluster.address(1)]);
    assert!(error.contains("no server can provide a backup: start a") && !file.exists(), "{error}");
}

#[test]
fn the_last_server_is_recovered_only_if_the_others_are_gone() {
    let mut cluster = Cluster::start(3, &["--tick-ms", "10"]);
    fill(&cluster, 10);
    cluster.await_caught_up(2);
    let ports = cluster.ids().into_iter().map(|id| cluster.peer_port(id).to_string()).collect::<Vec<_>>();
    let knows_all = || {
        let members = format!("{:?}", cluster.connect(2).call(&["PONTOON", "MEMBERS"]));
        ports.iter().all(|port| members.contains(port))
    };
    wait_until("the members announce their addresses", knows_all);
    let (old, new) = (cluster.data(2), cluster.path("recovered"));
    let [old, new] = [&old, &new].map(|path| path.to_str().unwrap());
    let recover = ["recover", old, "--data", new, "--accept-loss"];
    assert!(fail(&recover).contains("in use by another process"));
    cluster.kill(2);
    assert!(fail(&recover[..4]).contains("add --accept-loss"));
    let error = fail(&recover);
    assert!(error.contains("restart this server"), "{error}");
    cluster.kill(1);
    cluster.kill(3);

    let seen = succeed(&["inspect", old]);
    assert!(seen.contains("server      2\n") && seen.contains("member      3  voter"), "{seen}");
    let said = succeed(&recover);
    assert!(said.contains("delete its data directory") && said.contains("server 3: "), "{said}");
    assert_eq!(succeed(&["inspect", old]), seen, "the old directory is as it was");
    let restored = SingleServer::start(Path::new(new), &[]);
    assert_eq!(restored.call(&["GET", "key-9"]), bulk(&value(9)));
}

#[test]
fn backing_up_a_survivor_requires_accepting_data_loss() {
    let mut cluster = Cluster::start(3, &["--request-timeout", "4s"]);
    fill(&cluster, 3);
    cluster.await_caught_up(1);
    (2..=3).for_each(|id| cluster.kill(id));
    cluster.await_log(1, "disconnecting clients");
    let (file, data) = (cluster.path("a.backup"), cluster.path("restored"));
    let [file, data] = [&file, &data].map(|path| path.to_str().unwrap());
    let backup = ["backup", file, "--servers", &cluster.address(1), "--accept-loss"];
    // On a busy machine, a command may miss the brief periods when the port is open.
    let refusal =
        eventually(|| Some(fail(&backup[..4])).filter(|error| !error.contains("connection refused")));
    let refusal = refusal.expect("the command reaches the server");
    assert!(refusal.contains("there is no quorum") && refusal.contains("--accept-loss"), "{refusal}");
    wait_until("the server sends its data", || run(&backup).code == 0);
    succeed(&["restore", file, "--data", data]);
    assert_eq!(SingleServer::start(Path::new(data), &[]).call(&["GET", "key-2"]), bulk(&value(2)));
}

#[test]
fn a_backup_is_verified_from_a_pipe() {
    let cluster = Cluster::start(1, &[]);
    let temporary = tempfile::tempdir().unwrap();
    let command = |args: &[&str]| {
        let mut command = pontoon(args);
        command.env("TMPDIR", temporary.path()).stdout(Stdio::piped());
        command
    };
    let mut backup = command(&["backup", "-", "--servers", &cluster.address(1)]).spawn().unwrap();
    let verified = command(&["verify", "-"]).stdin(backup.stdout.take().unwrap()).output().unwrap();
    assert!(backup.wait().unwrap().success() && verified.stdout.starts_with(b"intact"), "{verified:?}");
    assert_eq!(fs::read_dir(temporary.path()).unwrap().count(), 0, "no copy of the data stays");
}

#[test]
fn every_restore_and_recovery_assigns_a_new_cluster_id() {
    let id_of = |server: &SingleServer| {
        assert_eq!(server.call(&["SET", "k", "v"]), Reply::Ok);
        let Reply::Array(ids) = server.call(&["PONTOON", "ID"]) else { panic!("no ids") };
        text(&ids[0])
    };
    let directory = tempfile::tempdir().unwrap();
    let [old, file, first, second, third] = ["old", "backup", "first", "second", "third"]
        .map(|name| directory.path().join(name).to_str().unwrap().to_string());
    succeed(&["init", "--data", &old]);
    let server = SingleServer::start(Path::new(&old), &[]);
    let mut ids = vec![id_of(&server)];
    let address = format!("127.0.0.1:{}", server.port);
    assert!(succeed(&["status", "--servers", &address]).contains(&ids[0]));
    succeed(&["backup", &file, "--servers", &address]);
    server.stop();

    for (said, data) in [
        (succeed(&["restore", &file, "--data", &first]), &first),
        (succeed(&["restore", &file, "--data", &second]), &second),
        (succeed(&["recover", &old, "--data", &third, "--accept-loss"]), &third),
    ] {
        let id = id_of(&SingleServer::start(Path::new(data), &[]));
        assert!(said.contains(&id) && !ids.contains(&id), "{id} after {ids:?}: {said}");
        ids.push(id);
    }
}

#[test]
fn a_backup_from_mixed_clusters_requires_a_cluster_id() {
    let [own, other] = [(); 2].map(|()| Cluster::start(1, &[]));
    fill(&own, 1);
    fill(&other, 1);
    let id = own.raft_info(1).unwrap()["raft_cluster_id"].clone();
    let both = format!("{},{}", other.address(1), own.address(1));
    let file = own.path("a.backup");
    let backup = ["backup", file.to_str().unwrap(), "--servers", &both, "--cluster-id", &id];
    for error in [fail(&backup[..4]), fail(&["remove-server", "1", "--servers", &both])] {
        assert!(error.contains("different clusters") && error.contains(&id), "{error}");
    }
    succeed(&backup);
    wait_until("it has made the backup", || knows_of_a_backup(&mut own.connect(1)));
    assert!(!knows_of_a_backup(&mut other.connect(1)));
}

#[test]
fn a_spare_does_not_count_toward_a_surviving_quorum() {
    let mut cluster = Cluster::start_some(3, 4, &[]);
    cluster.join(4);
    cluster.await_caught_up(4);
    cluster.run(&["wait", "--timeout", "1m"]).expect(0, &[]);
    (2..=4).for_each(|id| cluster.kill(id));
    let error = fail(&["recover", cluster.data(4).to_str().unwrap(), "--accept-loss"]);
    assert!(error.contains("recover one of them instead"), "{error}");
}

#[test]
fn the_data_of_a_suspect_is_never_used_silently() {
    let mut cluster = crate::consistency::diverged(2);
    cluster.wait_until("a mismatch", || cluster.run_at(2, &["status"]).stdout.contains("MISMATCH"));
    let (backups, data) = (cluster.path("backups"), cluster.data(2));
    let id = &cluster.raft_info(2).unwrap()["raft_cluster_id"];
    let old = backups.join(format!("pontoon-2026-01-01-00-00-00-{id}.backup"));
    fs::create_dir(&backups).unwrap();
    fs::write(&old, "a good one").unwrap();
    cluster
        .run_at(2, &["backup", backups.to_str().unwrap(), "--keep", "1"])
        .expect(0, &["comes from server 2", "no old backups were removed"]);
    assert!(old.exists());
    (1..=2).for_each(|id| cluster.kill(id));
    for (command, code) in [("inspect", 0), ("verify", 0), ("recover", 1)] {
        run(&[command, data.to_str().unwrap()]).expect(code, &["this server's data has diverged"]);
    }
    succeed(&["recover", data.to_str().unwrap(), "--accept-loss"]);
    cluster.spawn(2, &[]);
    cluster.run_at(2, &["wait", "--timeout", "1m"]).expect(0, &["healthy: "]);
}
