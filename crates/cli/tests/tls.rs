//! Client commands over TLS.

use tempfile::TempDir;

use crate::support::{Cluster, Ended, pontoon, wait_until, write_certificate};

#[test]
fn client_commands_use_tls() {
    let (directory, other_directory) = (TempDir::new().unwrap(), TempDir::new().unwrap());
    let [certificate, key] = write_certificate(directory.path(), "127.0.0.1");
    let [other, _] = write_certificate(other_directory.path(), "127.0.0.1");
    let cluster = Cluster::start(1, &["--tls-cert-file", &certificate, "--tls-key-file", &key]);
    cluster.await_leader();

    let run =
        |words: &[&str], authority: &str| cluster.run(&[words, &["--tls-ca-cert-file", authority]].concat());
    assert_eq!(run(&["put", "k", "v"], &certificate).expect(0, &[]).text(), "OK\n");
    assert_eq!(run(&["get", "k"], &certificate).expect(0, &[]).text(), "v\n");
    let backup = directory.path().join("backup");
    let bench = ["bench", "--seconds", "1", "--value-bytes", "64KiB", "--inflight", "64"];
    for command in [&["status"][..], &["wait"], &["config"], &["backup", backup.to_str().unwrap()], &bench] {
        run(command, &certificate).expect(0, &[]);
    }
    run(&["status"], &other).expect(1, &["certificate"]);
}

#[test]
fn the_environment_can_name_a_clients_certificate() {
    let directory = TempDir::new().unwrap();
    let [certificate, key] = write_certificate(directory.path(), "127.0.0.1");
    let flags = ["--tls-cert-file", &certificate, "--tls-key-file", &key, "--tls-ca-cert-file", &certificate];
    let mut cluster = Cluster::stopped(1, 1, &flags);
    cluster.restart(1);

    let status = |own: &[(&str, &String)]| {
        let mut status = pontoon(&["status", "--servers", &cluster.address(1)]);
        Ended::of(status.env("PONTOON_CA_CERT_FILE", &certificate).envs(own.iter().copied())).stdout
    };
    let own = [("PONTOON_CERT_FILE", &certificate), ("PONTOON_KEY_FILE", &key)];
    wait_until("the server accepts the certificate", || status(&own).contains("leader"));
    wait_until("the error names the flag", || status(&[]).contains("set --tls-cert-file"));
}
