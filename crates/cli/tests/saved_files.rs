//! Files and values as people save and type them give the same result as clean ones.

use std::{
    fs::{self, File},
    os::unix::process::CommandExt,
    path::Path,
};

use age::{pq::Identity, secrecy::ExposeSecret};
use pontoon_resp::Reply;
use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};
use tempfile::TempDir;

use crate::{
    shell::with_input,
    support::{Cluster, Ended, array, bulk, free_port, pontoon, run, write_certificate},
};

type Save = fn(&str) -> Vec<u8>;

/// Ways to save a text whose lines all end in LF.
const WAYS: [(&str, Save); 5] = [
    ("CRLF", |text| text.replace('\n', "\r\n").into()),
    ("a byte order mark", |text| format!("\u{feff}{text}").into()),
    ("no final newline", |text| text.trim_end().into()),
    ("all three", |text| format!("\u{feff}{}", text.trim_end().replace('\n', "\r\n")).into()),
    ("UTF-16", |text| format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect()),
];

const SECRET: &str = "0123456789abcdef";

fn write(directory: &Path, name: &str, contents: impl AsRef<[u8]>) -> String {
    fs::write(directory.join(name), contents).unwrap();
    directory.join(name).display().to_string()
}

#[test]
fn every_kind_of_file_gives_the_same_result_however_it_was_saved() {
    for (way, save) in WAYS {
        let mut cluster = Cluster::stopped(2, 2, &[]);
        let directory = &cluster.path("");
        let file = |name: &str, text: &str| write(directory, name, save(text));
        let resave = |name: &str| file(name, &fs::read_to_string(directory.join(name)).unwrap());
        let cert = |name| Ended::of(pontoon(&["cert", name]).current_dir(directory));
        cert("127.0.0.1").expect(0, &[]);
        let [ca, _, certificate, key] = ["ca.pem", "ca.key", "127.0.0.1.pem", "127.0.0.1.key"].map(resave);
        cert("other").expect(0, &[]);
        let password = file("password", "correct horse\n");
        let settings = format!(
            "password-file = '{password}'\ntls-cert-file = '{certificate}'\ntls-key-file = '{key}'\nsessions-max = 77\n"
        );
        cluster.set_flags(&["--config", &file("pontoon.toml", &settings)]);

        // Each server reads the secret once, so only the second gets the saved one.
        write(directory, "secret", SECRET);
        cluster.restart(1);
        cluster.wait_until("the server has started", || cluster.data(1).join("identity").exists());
        file("secret", &format!("{SECRET}\n"));
        cluster.restart(2);
        let access = ["--tls-ca-cert-file", &ca, "--password-file", &password];
        cluster.run(&[&["wait"], &access[..]].concat()).expect(0, &["healthy"]);
        let mut client = cluster.connect(1);
        assert_eq!(client.call(&["AUTH", "correct horse"]), Reply::Ok, "{way}");
        assert_eq!(client.ask("CONFIG GET sessions-max"), array(&["sessions-max", "77"]), "{way}");

        let script = save("SELECT 3\n# It's a comment.\nRPUSH list \"a b\" c\n");
        with_input(&cluster, &access, &script).expect(0, &[]);
        with_input(&cluster, &[&["--pipe"], &access[..]].concat(), &script).expect(0, &[]);
        client.ask("SELECT 3");
        assert_eq!(client.ask("LRANGE list 0 -1"), array(&["a b", "c", "a b", "c"]), "{way}");

        let library =
            file("library", "#!lua name=saved\nredis.register_function('f', function() return 7 end)\n");
        let mut each = pontoon(&["each", "--servers", &cluster.address(1)]);
        Ended::of(each.args(access).args(["function", "load", "-"]).stdin(File::open(library).unwrap()))
            .expect(0, &["saved"]);

        let identity = Identity::generate();
        let identity_file = file("identity", &format!("# a key\n{}\n", identity.to_string().expose_secret()));
        let archive = cluster.path("archive").display().to_string();
        let recipient = identity.to_public().to_string();
        let mut archiver = pontoon(&["archive", &archive, "--new-base", "--encrypt-to", &recipient]);
        Ended::of(archiver.args(access).args(["--servers", &cluster.address(1)])).expect(0, &[]);
        run(&["verify", &archive, "--identity-file", &identity_file]).expect(0, &["intact"]);
        cluster.skip_final_comparison("the servers need a password");
    }
}

#[test]
fn comments_and_blanks_are_no_part_of_a_secret_or_password() {
    const HEADER: &str = "# Ansible managed, so don't edit it\n";
    let mut cluster = Cluster::stopped(1, 2, &[]);
    let directory = &cluster.path("");
    let password = write(directory, "password", format!("{HEADER}\n pass word\u{a0}\n\n"));
    cluster.set_flags(&["--password-file", &password]);
    write(directory, "secret", format!("{HEADER}{SECRET}\n"));
    cluster.restart(1);
    cluster.run_at(1, &["wait", "--password-file", &password]).expect(0, &[]);
    assert_eq!(cluster.connect(1).call(&["AUTH", "pass word"]), Reply::Ok);
    let mut put = pontoon(&["put", "k", "v", "--servers", &cluster.address(1)]);
    Ended::of(put.env("PONTOON_PASSWORD", "\u{feff}pass word\r\n")).expect(0, &[]);

    write(directory, "secret", format!("{HEADER}another-{SECRET}\n"));
    cluster.join(2);
    assert!(!cluster.await_end(2).success());
    assert!(cluster.log(2).contains("secret"), "{}", cluster.log(2));

    let data = cluster.path("unused").display().to_string();
    for (flag, text, reason) in [
        ("--secret-file", HEADER, "only comments"),
        ("--secret-file", "#0123456789abcdef", "only comments"),
        ("--secret-file", "This file is managed by hand\n0123456789abcdef\n", "line 1 isn't a random word"),
        ("--secret-file", "0123456789abcdef\n\nDO_NOT_EDIT_THIS_FILE\n", "line 3 is one of several"),
        ("--password-file", "-----BEGIN PUBLIC KEY-----\nMCowBQ\n-----END PUBLIC KEY-----", "several lines"),
        ("--password-file", HEADER, "only comments"),
        ("--password-file", "Managed by hand\nsesame\n", "several lines"),
        ("--password-file", "s\0e\0s\0a\0m\0e\0", "control characters"),
    ] {
        let file = write(directory, "bad", text);
        run(&["serve", "--stop-on-stdin-eof", "--data", &data, flag, &file]).expect(1, &[flag, reason]);
    }
    cluster.skip_final_comparison("the server needs a password");
}

#[test]
fn no_command_takes_a_mistyped_location_for_a_local_path() {
    let cluster = Cluster::start(1, &[]);
    let directory = TempDir::new().unwrap();
    let run = |line: &str, location: &str| {
        let words = Vec::from_iter(line.split(' ').map(|word| if word == "{}" { location } else { word }));
        let mut command = pontoon(&words);
        Ended::of(command.env("PONTOON_SERVERS", cluster.address(1)).current_dir(directory.path()))
    };
    let lines = "archive {} --new-base|archive a --new-base --spool {}|backup {}|backup {} --keep 1|verify {}|history {}|\
        undo {} --since 1m|restore {} --data a|restore a --data {}|restore a --data b --users-from {}|\
        export {} --for redis-8.8|import a --spool {}|recover a --data {}|init --data {}|serve --data {}|up --dir {}|\
        cert db1 --dir {}|secret {}|man {}|proxy --runtime-dir {}";
    for line in lines.split('|') {
        for location in ["\"s3://backups/orders\"", "s3:/backups", "nas:backups", "~/a", "$DIR/a"] {
            run(line, location).expect(1, &["doesn't look like a local path"]);
        }
        run(line, "").expect(1, &["empty"]);
    }
    run("export {} --for redis-8.8", "s3://backups/dump.rdb").expect(1, &["local path"]);
    run("backup {}", "file://nas/backups").expect(1, &["s3://BUCKET/NAME or a path"]);
    assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0);
    let file = write(directory.path(), "pontoon.toml", "data = '$STATE/pontoon'");
    run("serve --config {}", &file).expect(1, &["doesn't look like a local path"]);

    for name in ["2026-12-24T03:06:09+02:00.backup", "my copy (1)", "./nas:backups"] {
        run("backup {}", name).expect(0, &[]);
        run("verify {}", name).expect(0, &[]);
    }
}

#[test]
fn an_error_points_to_its_cause() {
    let cluster = Cluster::start(1, &[]);
    for address in ["redis://127.0.0.1:0", "unix:///tmp/redis.sock", "unix:/tmp/redis.sock", "127.0.0.1:0/0"]
    {
        run(&["proxy", "--listen", address]).expect(1, &["HOST:PORT or a socket's path"]);
    }
    for line in ["cli --scan -i 1", "cli --tls", "import -a b", "backup --force a"] {
        let mut renamed = pontoon(&Vec::from_iter(line.split(' ')));
        let ended = Ended::of(renamed.arg0("pontoon-0.4"));
        assert!(!ended.expect(1, &[]).stderr.contains("'-- -"), "{}", ended.stderr);
    }
    run(&["put", "k", "-x"]).expect(1, &["'-- -x'"]);
    let directory = &cluster.path("");
    let empty = write(directory, "empty", "\n");
    run(&["history", directory.to_str().unwrap(), "--identity-file", &empty]).expect(1, &["it's empty"]);

    let file = write(directory, "commands.aof", "*3\r\n$3\r\nSET\r\n$3\r\na,b\r\n$1\r\nv\r\n");
    cluster.run(&["import", &file, "--skip", "a*,b*"]).expect(1, &["takes no list"]);
    let ended = cluster.run(&["import", &file, "--skip", "a*", "--skip", r"*\,b", "--skip", "'b*'"]);
    assert_eq!(ended.expect(0, &["\"'b*'\" matches no key"]).stderr.matches("matches no key").count(), 1);
}

#[test]
fn endless_input_is_refused_with_the_limit() {
    let cluster = Cluster::start(1, &[]);
    let (data, archive) =
        (cluster.path("unused").display().to_string(), cluster.path("").display().to_string());
    for line in [
        "put k -",
        "append k -",
        "each script load -",
        "cli -x set k",
        "cli",
        "cli --pipe",
        "get k --password-file /dev/zero",
        "get k --tls-ca-cert-file /dev/zero",
        "serve --config /dev/zero",
        &format!("serve --data {data} --secret-file /dev/zero"),
        &format!("history {archive} --identity-file /dev/zero"),
    ] {
        let mut command = pontoon(&Vec::from_iter(line.split(' ')));
        command.env("PONTOON_SERVERS", cluster.address(1)).stdin(File::open("/dev/zero").unwrap());
        Ended::of(&mut command).expect(1, &["exceeds the limit of", "MiB"]);
    }
    Ended::of(pontoon(&["verify", "-"]).stdin(File::open("/dev/zero").unwrap()))
        .expect(1, &["not a Pontoon backup"]);
    with_input(&cluster, &[], format!("DEL{}\nPING", " k".repeat(1 << 20)))
        .expect(1, &["line 1: not executed", "1,048,576 words"]);
}

#[test]
fn values_may_be_written_as_other_programs_take_them() {
    let cluster = Cluster::start(1, &[]);
    let mut client = cluster.connect(1);
    for (size, bytes) in [("4gb", 4_u64 << 30), ("4GB", 4 << 30), ("4g", 4_000_000_000), ("1.5 GiB", 3 << 29)]
    {
        let expected = array(&["db1-bytes-max", &bytes.to_string(), "db2-bytes-max", &bytes.to_string()]);
        cluster.run(&["config", "db1-bytes-max", size]).expect(0, &[]);
        assert_eq!(client.call(&["CONFIG", "SET", "db2-bytes-max", size]), Reply::Ok);
        assert_eq!(client.ask("CONFIG GET db[12]-bytes-max"), expected, "{size}");
    }

    assert_eq!(client.ask("CONFIG SET notify-keyspace-events KEAn"), Reply::Ok);
    assert_eq!(client.ask("CONFIG GET notify-keyspace-events"), array(&["notify-keyspace-events", "AnKE"]));

    assert_eq!(client.ask("ACL SETUSER shop on >p@ss ~* +@all"), Reply::Ok);
    let address = cluster.address(1);
    let whoami = |servers: &str| run(&["cli", "--servers", servers, "acl", "whoami"]);
    assert_eq!(whoami(&format!("127.0.0.1:{}, redis://{address}/0", free_port())).text(), "default\n");
    assert_eq!(whoami(&format!("redis://shop:p%40ss@{address}")).text(), "shop\n");
    whoami(&format!("redis://{address}/3")).expect(1, &["database number"]);
    whoami(&format!("redis://{address}/0?timeout=1")).expect(1, &["options after a ?"]);
    whoami(&format!("rediss://{address}")).expect(1, &["--tls-ca-cert-file"]);

    assert_eq!(client.ask("SET k v"), Reply::Ok);
    let source = format!("redis://{address}");
    cluster.run(&["compare", &source, "--databases", "0, 1"]).expect(0, &[]);
    assert_eq!(client.ask("GET k"), bulk("v"));

    // The invalid address stops a proxy that has accepted the other settings.
    let mut proxy = pontoon(&["proxy", "--listen", "127.0.0.1:none"]);
    Ended::of(proxy.env("PONTOON_PROXY_SPLIT_COMMANDS", "1")).expect(1, &["cannot listen on"]);
}

#[test]
fn a_tls_error_names_its_cause() {
    let directory = TempDir::new().unwrap();
    let directory = directory.path();
    let [other, other_key] = write_certificate(directory, "127.0.0.1");
    let pair = KeyPair::generate().unwrap();
    let mut parameters = CertificateParams::new(["127.0.0.1".to_string()]).unwrap();
    parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let (pem, key_pem) = (parameters.self_signed(&pair).unwrap().pem(), pair.serialize_pem());
    let (certificate, key) = (write(directory, "ca.pem", &pem), write(directory, "ca.key", &key_pem));
    let cluster = Cluster::start(1, &["--tls-cert-file", &certificate, "--tls-key-file", &key]);
    for command in [&["status"][..], &["get", "k", "--timeout", "3s"]] {
        let mut command = pontoon(command);
        command.args(["--servers", &cluster.address(1), "--tls-ca-cert-file", &certificate]);
        Ended::of(&mut command).expect(1, &["marked as a CA"]);
    }

    let other_pem = fs::read_to_string(&other).unwrap();
    let not_a_key = "-----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY-----\n".to_string();
    for (chain, key, cause) in [
        (pem.clone(), fs::read_to_string(other_key).unwrap(), "doesn't belong to the first certificate"),
        (pem.clone(), key_pem.replace("PRIVATE", "ENCRYPTED PRIVATE"), "the key is encrypted"),
        (pem.clone(), key_pem.replace('\n', " "), "has lost its line breaks"),
        (pem.clone(), not_a_key.clone(), "its type isn't supported"),
        (
            not_a_key.replace("PRIVATE KEY", "CERTIFICATE"),
            key_pem.clone(),
            "chain: the certificate is corrupt",
        ),
        (format!("{pem}\u{feff}{other_pem}"), key_pem.clone(), "isn't at the start of the line"),
        (format!("{}{other_pem}", pem.trim_end()), key_pem.clone(), "isn't at the start of the line"),
    ] {
        let (chain, key) = (write(directory, "chain", chain), write(directory, "key", key));
        let flags = ["--tls-ca-cert-file", &other, "--tls-cert-file", &chain, "--tls-key-file", &key];
        cluster.run(&[&["get", "k"], &flags[..]].concat()).expect(1, &[cause]);
    }
}
