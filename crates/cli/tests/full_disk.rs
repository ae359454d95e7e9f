//! Servers on file systems that run out of space.
//!
//! Each server has its own tmpfs, in a private mount namespace. The tests are skipped where the
//! system doesn't allow that, unless `CI` is `true`.

use std::{env, fs, process::Command, thread};

use nix::sys::statvfs::statvfs;
use pontoon_resp::Reply;
use pontoon_watchdog::tools;

use crate::support::{Cluster, Connection, FULL_SIZE_LOG, bulk, eventually, noise, tables, wait_until};

const MIB: u64 = 1 << 20;
/// Enough free space for a server to work normally.
const PLENTY: u64 = 4096 * MIB;
const DECLINED_REWRITE: &str = "deleted data stays on the disk";

#[test]
fn writes_are_refused_only_while_no_majority_has_space() {
    let Some(cluster) = cluster_on_small_disks(3) else { return };
    let first = cluster.await_leader();
    let (second, third) = (first % 3 + 1, (first + 1) % 3 + 1);
    set_free_space(&cluster, first, 400 * MIB);
    await_reply(&cluster, first, &["SET", "job", "1"], "READONLY");
    await_reply(&cluster, third, &["MSET", "job", "2", "other", "2"], "Ok");

    set_free_space(&cluster, second, 400 * MIB);
    await_reply(&cluster, third, &["SET", "job", "2"], "DISKFULL");
    await_reply(&cluster, third, &["EVAL", "return redis.call('SET', 'job', 9)", "0"], "DISKFULL");
    await_reply(&cluster, third, &["EVAL", "return redis.call('DEL', 'none')", "0"], "Integer");
    await_reply(&cluster, third, &["DEL", "other"], "Integer");
    await_reply(&cluster, third, &["MGET", "job", "other"], r#"[Bytes(b"2"), Nil]"#);

    set_free_space(&cluster, first, PLENTY);
    await_reply(&cluster, third, &["SET", "job", "3"], "Ok");
    set_free_space(&cluster, second, PLENTY);
    cluster.assert_states_equal();
}

#[test]
fn writes_resume_after_clients_delete_data() {
    let Some(cluster) = cluster_on_small_disks(1) else { return };
    store_large_values(&cluster, 150);
    set_free_space(&cluster, 1, 900 * MIB);
    await_reply(&cluster, 1, &["SET", "job", "1"], "DISKFULL");
    await_reply(&cluster, 1, &["PONTOON", "HEALTH"], "the disk on server 1 is nearly full");
    // Writes resume at 1,280 MiB, so 60 MiB must come from the deleted values.
    set_free_space(&cluster, 1, 1220 * MIB);
    await_reply(&cluster, 1, &["FLUSHALL"], "Ok");
    await_reply(&cluster, 1, &["SET", "job", "1"], "Ok");
}

#[test]
fn writes_resume_after_a_few_large_values_are_deleted() {
    let Some(cluster) = cluster_on_small_disks(1) else { return };
    store_keys(&cluster, 100_000, "");
    store_large_values(&cluster, 80);
    await_tables(&cluster, 80 * MIB);
    for deleted in [0..40, 40..80] {
        set_free_space(&cluster, 1, 900 * MIB);
        await_reply(&cluster, 1, &["SET", "job", "1"], "DISKFULL");
        // Writes resume at 1,280 MiB, so 25 MiB must come from the deleted values.
        set_free_space(&cluster, 1, 1255 * MIB);
        delete(&cluster, deleted.map(|number| format!("large{number}")));
        await_reply(&cluster, 1, &["SET", "job", "1"], "Ok");
    }
}

#[test]
fn deleting_short_keys_starts_no_rewrite_that_fills_the_disk() {
    let Some(cluster) = cluster_on_small_disks(1) else { return };
    store_keys(&cluster, 50_000, "");
    // A rewrite would copy long keys, but no large values.
    let padding = noise(8_000);
    store_keys(&cluster, 11_000, &padding);
    await_tables(&cluster, 80 * MIB);
    set_free_space(&cluster, 1, 60 * MIB);
    delete(&cluster, (1..=50_000).map(|number| number.to_string()));
    cluster.await_log(1, DECLINED_REWRITE);
    await_reply(&cluster, 1, &["EXISTS", &format!("1{padding}")], "Integer(1)");
}

#[test]
fn deleting_long_keys_starts_no_rewrite_that_fills_the_disk() {
    let Some(cluster) = cluster_on_small_disks(1) else { return };
    let padding = noise(8_000);
    store_keys(&cluster, 9_000, &padding);
    await_tables(&cluster, 68 * MIB);
    // The remaining keys take 46 MiB.
    set_free_space(&cluster, 1, 47 * MIB);
    delete(&cluster, (1..=3_000).map(|number| format!("{number}{padding}")));
    cluster.await_log(1, DECLINED_REWRITE);
    await_reply(&cluster, 1, &["EXISTS", &format!("9000{padding}")], "Integer(1)");
}

#[test]
fn a_server_without_any_space_stops_and_loses_nothing() {
    let Some(mut cluster) = cluster_on_small_disks(1) else { return };
    await_reply(&cluster, 1, &["SET", "job", "1"], "Ok");
    let mut client = cluster.connect(1);
    set_free_space(&cluster, 1, 0);
    // `DEL` is never refused, and each one makes the log longer.
    let long_key = noise(60_000);
    while client.try_call(&["DEL", &long_key]).is_some() {}
    assert_eq!(cluster.await_end(1).code(), Some(75), "{}", cluster.logs());
    assert!(cluster.log(1).contains("No space left on device"), "{}", cluster.logs());

    set_free_space(&cluster, 1, PLENTY);
    cluster.restart(1);
    await_reply(&cluster, 1, &["SET", "other", "2"], "Ok");
    assert_eq!(cluster.connect(1).call(&["GET", "job"]), bulk("1"));
}

/// Starts servers that each have their own file system. Mounting needs a private namespace, so
/// outside of one, this function runs the whole test in a child process and returns `None`.
fn cluster_on_small_disks(count: usize) -> Option<Cluster> {
    if env::var_os(IN_NAMESPACE).is_none() {
        run_test_in_namespace();
        return None;
    }
    let mut cluster = Cluster::stopped(count, count, &[FULL_SIZE_LOG]);
    for id in cluster.ids() {
        fs::create_dir(cluster.data(id)).unwrap();
        assert!(mount(&cluster, id, &format!("size={PLENTY}")));
        cluster.restart(id);
    }
    cluster.await_leader();
    Some(cluster)
}

const IN_NAMESPACE: &str = "PONTOON_TEST_IN_NAMESPACE";

fn run_test_in_namespace() {
    let directory = tempfile::tempdir().unwrap();
    let unshare = || {
        let mut unshare = Command::new("unshare");
        unshare.args(["--map-root-user", "--mount"]).env(IN_NAMESPACE, "1").env("TMPDIR", directory.path());
        unshare
    };
    let probe = unshare().args(["mount", "-t", "tmpfs", "tmpfs"]).arg(directory.path()).output();
    let may_mount = probe.is_ok_and(|probe| probe.status.success());
    if !tools::has("permission to mount a tmpfs with `unshare`", may_mount) {
        return;
    }
    let (program, test) = (env::current_exe().unwrap(), thread::current());
    let output = unshare().arg(program).args(["--exact", test.name().unwrap()]).output().unwrap();
    let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(printed.contains("test result: ok. 1 passed"), "{printed}");
}

fn mount(cluster: &Cluster, id: usize, options: &str) -> bool {
    let args = ["-t", "tmpfs", "-o", options, "tmpfs"];
    Command::new("mount").args(args).arg(cluster.data(id)).status().unwrap().success()
}

/// Resizes a server's file system. That fails if the server has just written more than `bytes`.
fn set_free_space(cluster: &Cluster, id: usize, bytes: u64) {
    let resize = || {
        let disk = statvfs(&cluster.data(id)).unwrap();
        let used = (disk.blocks() - disk.blocks_free()) * disk.fragment_size();
        mount(cluster, id, &format!("remount,size={}", used + bytes))
    };
    wait_until("a tmpfs can be resized", resize);
}

/// Stores empty values. Their keys are the numbers from 1 to `count`, followed by `padding`.
fn store_keys(cluster: &Cluster, count: usize, padding: &str) {
    let script = "for i = ARGV[1], ARGV[1] + 999 do redis.call('SET', i .. ARGV[2], '') end return 'OK'";
    for first in (1..=count).step_by(1_000) {
        await_reply(cluster, 1, &["EVAL", script, "0", &first.to_string(), padding], "OK");
    }
}

fn delete(cluster: &Cluster, keys: impl Iterator<Item = String>) {
    let keys: Vec<String> = keys.collect();
    let words: Vec<&str> = ["DEL"].into_iter().chain(keys.iter().map(String::as_str)).collect();
    await_reply(cluster, 1, &words, "Integer");
}

/// Flushes the memtable, and waits until the state's tables have at least this size.
fn await_tables(cluster: &Cluster, bytes_min: u64) {
    // A digest flushes the memtable.
    cluster.assert_states_equal();
    let table_bytes = || {
        let files = tables(&cluster.data(1));
        files.iter().filter_map(|file| file.metadata().ok()).map(|file| file.len()).sum::<u64>()
    };
    wait_until("the data reaches the disk", || table_bytes() >= bytes_min);
}

/// Stores values of 1 MiB.
fn store_large_values(cluster: &Cluster, count: usize) {
    // Tables compress each block separately, so only the log benefits from the repetition.
    let value = noise(4096).repeat(256);
    for number in 0..count {
        await_reply(cluster, 1, &["SET", &format!("large{number}"), &value], "Ok");
    }
}

/// Repeats a request until its reply contains the expected text.
fn await_reply(cluster: &Cluster, id: usize, words: &[&str], expected: &str) {
    cluster.watchdog.reset();
    let mut last: Option<Reply> = None;
    let matches = || {
        last = Connection::open(cluster.port(id)).ok()?.try_call(words);
        format!("{last:?}").contains(expected).then_some(())
    };
    eventually(matches)
        .unwrap_or_else(|| panic!("{}: {last:?}, not {expected}\n{}", words[0], cluster.logs()));
}
