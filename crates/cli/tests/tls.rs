//! Client commands over TLS.

use std::{fs, process::Command};

use rcgen::{CertifiedKey, generate_simple_self_signed};
use tempfile::TempDir;

use crate::support::{Cluster, eventually};

#[test]
fn client_commands_use_tls() {
    let folder = TempDir::new().unwrap();
    let [certificate, key, other] = ["certificate.pem", "key.pem", "other.pem"]
        .map(|name| folder.path().join(name).display().to_string());
    let issue = || generate_simple_self_signed(["127.0.0.1".to_string()]).unwrap();
    let CertifiedKey { cert, signing_key } = issue();
    fs::write(&certificate, cert.pem()).unwrap();
    fs::write(&key, signing_key.serialize_pem()).unwrap();
    fs::write(&other, issue().cert.pem()).unwrap();
    let cluster = Cluster::start(1, &["--tls-cert-file", &certificate, "--tls-key-file", &key]);
    cluster.await_leader();

    let run = |words: &[&str], authority: &str| {
        let output = Command::new(env!("CARGO_BIN_EXE_pontoon"))
            .args(words)
            .args(["--servers", &format!("127.0.0.1:{}", cluster.port(1)), "--tls-ca-cert-file", authority])
            .output()
            .unwrap();
        (output.status.code(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
    };
    assert_eq!(run(&["put", "k", "v"], &certificate), (Some(0), "OK\n".to_string()));
    assert_eq!(run(&["get", "k"], &certificate), (Some(0), "v\n".to_string()));
    let backup = folder.path().join("backup");
    let bench = ["bench", "--seconds", "1", "--value-bytes", "64KiB", "--inflight", "64"];
    for command in [&["status"][..], &["wait"], &["config"], &["backup", backup.to_str().unwrap()], &bench] {
        let (code, text) = run(command, &certificate);
        assert_eq!(code, Some(0), "{command:?}: {text}");
    }
    let (code, text) = run(&["status"], &other);
    assert!(code == Some(1) && text.contains("certificate"), "{text}");
}

#[test]
fn the_environment_can_name_a_clients_certificate() {
    let folder = TempDir::new().unwrap();
    let [certificate, key] =
        ["certificate.pem", "key.pem"].map(|name| folder.path().join(name).display().to_string());
    let CertifiedKey { cert, signing_key } = generate_simple_self_signed(["127.0.0.1".to_string()]).unwrap();
    fs::write(&certificate, cert.pem()).unwrap();
    fs::write(&key, signing_key.serialize_pem()).unwrap();
    let mut cluster = Cluster::stopped(
        1,
        1,
        &["--tls-cert-file", &certificate, "--tls-key-file", &key, "--tls-ca-cert-file", &certificate],
    );
    cluster.restart(1);

    let status = |own: &[(&str, &String)]| {
        let mut status = Command::new(env!("CARGO_BIN_EXE_pontoon"));
        status
            .args(["status", "--servers", &cluster.addresses()[0]])
            .env("PONTOON_CA_CERT_FILE", &certificate);
        String::from_utf8(status.envs(own.iter().copied()).output().unwrap().stdout).unwrap()
    };
    let own = [("PONTOON_CERT_FILE", &certificate), ("PONTOON_KEY_FILE", &key)];
    eventually(|| status(&own).contains("leader").then_some(())).expect("the server accepts the certificate");
    eventually(|| status(&[]).contains("set --tls-cert-file").then_some(()))
        .expect("the error names the flag");
}
