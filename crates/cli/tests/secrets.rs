//! No output repeats any part of a key, password or secret, however it was mangled.

use std::{
    collections::BTreeSet,
    fs,
    io::{BufRead, BufReader, Write},
    net::TcpListener,
    path::Path,
    process::Command,
    thread,
};

use tempfile::TempDir;

use crate::support::{Ended, free_port, pontoon, run, write_certificate};

/// Stands for the secret in every notation. It's valid base64, and no six characters of it occur in
/// an ordinary message.
const MARK: &str = "Zq7Xw9Jv3Kz5Qy8Wx2Vj6Yk4";
const NUMBER: &str = "918273645546";

/// A command line in which `{}` stands for a file with the secret, or for the secret itself. Words
/// with a `=` before the command are variables.
const FILE_OPTIONS: [&str; 17] = [
    "PONTOON_PASSWORD_FILE={} get k",
    "serve --secret-file {} --disk-timeout 0s",
    "PONTOON_SECRET_FILE={} serve --disk-timeout 0s",
    "serve --password-file {} --disk-timeout 0s",
    "serve --tls-cert-file CERT --tls-key-file {}",
    "PONTOON_TLS_KEY_FILE={} serve --tls-cert-file CERT",
    "serve --tls-cert-file {} --tls-key-file KEY",
    "serve --tls-cert-file CERT --tls-key-file KEY --tls-ca-cert-file {}",
    "PONTOON_KEY_FILE={} get k --tls-ca-cert-file CERT --tls-cert-file CERT",
    "proxy --listen-cert-file CERT --listen-key-file {}",
    "PONTOON_PROXY_LISTEN_KEY_FILE={} proxy --listen-cert-file CERT",
    "compare redis://DEAD --source-password-file {}",
    "compare redis+sentinel://DEAD/master --sentinel-password-file {}",
    "compare rediss://DEAD --source-ca-cert-file CERT --source-cert-file CERT --source-key-file {}",
    "history . --identity-file {}",
    "PONTOON_IDENTITY_FILE={} history .",
    "up --size 1 --password-file {} -- --no-such-flag",
];

/// Like [`FILE_OPTIONS`], for the places that take the secret itself.
const VALUE_OPTIONS: [&str; 11] = [
    "PONTOON_PASSWORD={} serve --disk-timeout 0s",
    "PONTOON_SECRET={} serve --disk-timeout 0s",
    "PONTOON_SOURCE_PASSWORD={} compare redis://DEAD",
    "archive archive --encrypt-to {}",
    "PONTOON_ARCHIVE_ENCRYPT_TO={} archive archive",
    "PONTOON_ARCHIVE_ENCRYPT_TO={} archive --help",
    "get k --password {}",
    "cli -a {}",
    "AWS_ACCESS_KEY_ID={} verify s3://bucket/name",
    "AWS_SECRET_ACCESS_KEY={} verify s3://bucket/name",
    "AWS_SESSION_TOKEN={} verify s3://bucket/name",
];

/// Like [`FILE_OPTIONS`], for the places that take a URL.
const URL_OPTIONS: [&str; 9] = [
    "proxy --admin-listen {}",
    "status --servers {}",
    "PONTOON_SERVERS={} get k",
    "PONTOON_SERVERS={} get --help",
    "import {}",
    "compare {}",
    "copy {} --match *",
    "get k {}",
    "status {}",
];

#[test]
fn no_output_repeats_any_part_of_a_mangled_secret() {
    let lab = Lab::new();
    assert_every_option_is_covered(lab.directory.path());
    let pem = format!("-----BEGIN PRIVATE KEY-----\n{MARK}\n{MARK}\n-----END PRIVATE KEY-----\n");
    let secrets = [
        MARK.to_string(),
        format!("\u{feff}{MARK} \r\n{}\n", &MARK[..9]),
        format!("AGE-SECRET-KEY-1{}", MARK.to_uppercase()),
        pem.replace('\n', " "),
        pem.replace('\n', "\\n"),
        pem.replacen("\n", "", 1),
        pem.replace(MARK, &format!("{MARK}!")),
    ];
    for secret in &secrets {
        let file = lab.write("mangled", secret);
        for line in FILE_OPTIONS {
            lab.check(line, &[&file]);
            lab.check(line, &[secret]);
        }
        VALUE_OPTIONS.iter().for_each(|line| lab.check(line, &[secret]));
        lab.write("ca.key", secret);
        lab.check("cert db1", &[]);
    }
    // Without quotes, the shell splits a value into several arguments.
    lab.check("archive archive --encrypt-to {}", &["age1", MARK]);
    lab.check("serve --tls-key-file {}", &["key:", MARK]);

    for url in [
        "redis://:MARK@DEAD",
        "redis://user:MARK@DEAD/3",
        "redis://user:MARK,MARK@DEAD",
        "redis://user:MARK@MARK/#? MARK@DEAD:x",
        "redis://DEAD?password=MARK",
        "redis://:MARK",
        "redsi://DEAD/?password=MARK",
        "redis:/:MARK@DEAD",
        "MARK@DEAD",
        "DEAD,password=MARK,ssl=False",
        "localhost,password=MARK:1",
        "redis://localhost,password=MARK",
        "redis+sentinel://DEAD,password=MARK/master",
        "host=localhost;password=MARK",
    ] {
        let url = url.replace("MARK", MARK).replace("DEAD", &lab.dead);
        URL_OPTIONS.iter().for_each(|line| lab.check(line, &[&url]));
    }
    lab.check("import {}", &[&format!("localhost -a {MARK}")]);
    lab.check("proxy --listen {}", &[&format!("redis://:{MARK}@{}", lab.dead)]);
    for line in
        ["backup {}", "verify {}", "restore {} --data new", "history {}", "PONTOON_ARCHIVE={} archive"]
    {
        lab.check(line, &[&format!("s3://id:{MARK}/{MARK}@bucket/name")]);
    }

    for value in [
        "NUMBER",
        "0.NUMBER",
        "NUMBERNUMBER",
        "MARK",
        "\"MARK",
        "\"\\MARK\"",
        "['MARK']",
        "{ MARK = 1 }",
        "'a' MARK",
    ] {
        let value = value.replace("MARK", MARK).replace("NUMBER", NUMBER);
        for key in ["password", "secret", "password-file", "[cluster]\nsecret"] {
            let file = lab.write("pontoon.toml", &format!("{key} = {value}\n"));
            lab.check("serve --config {} --disk-timeout 0s", &[&file]);
        }
    }
}

/// Fails if the help has a flag or variable that is named like a secret, but isn't in the lists.
fn assert_every_option_is_covered(directory: &Path) {
    const NO_SECRETS: [&str; 3] = ["--key", "--key-bytes-max", "PONTOON_KEY_BYTES_MAX"];
    let pages = directory.join("man");
    run(&["man", pages.to_str().unwrap()]).expect(0, &[]);
    let help_of = |page: fs::DirEntry| {
        let name = page.file_name().into_string().unwrap();
        Some(run(&["help", name.strip_prefix("pontoon-")?.strip_suffix(".1")?]).stdout)
    };
    let help: String = fs::read_dir(pages).unwrap().flatten().filter_map(help_of).collect();
    let words = |text: &str| -> BTreeSet<String> {
        text.split(|letter: char| !letter.is_alphanumeric() && !"-_".contains(letter))
            .map(String::from)
            .collect()
    };
    let covered = words(&[&FILE_OPTIONS[..], &VALUE_OPTIONS, &NO_SECRETS].concat().join(" "));
    let is_secret = |word: &String| {
        let is_option = ["--", "PONTOON_", "AWS_"].iter().any(|start| word.starts_with(start));
        let parts = ["key", "password", "passphrase", "secret", "token", "identity", "credential", "encrypt"];
        is_option && word.to_lowercase().split(['-', '_']).any(|part| parts.contains(&part))
    };
    let options: BTreeSet<_> = words(&help).into_iter().filter(is_secret).collect();
    assert!(options.contains("--secret-file") && options.contains("PONTOON_KEY_FILE"), "{options:?}");
    let missing: Vec<_> = options.difference(&covered).collect();
    assert!(missing.is_empty(), "add {missing:?} to the lists in this file");
}

/// The surroundings in which every command fails quickly.
struct Lab {
    directory: TempDir,
    certificate: [String; 2],
    /// An address where nothing listens.
    dead: String,
    bucket: String,
}

impl Lab {
    fn new() -> Lab {
        let directory = TempDir::new().unwrap();
        let certificate = write_certificate(directory.path(), "127.0.0.1");
        Lab { directory, certificate, dead: format!("127.0.0.1:{}", free_port()), bucket: refusing_bucket() }
    }

    fn write(&self, name: &str, text: &str) -> String {
        let path = self.directory.path().join(name);
        fs::write(&path, text).unwrap();
        path.display().to_string()
    }

    /// Runs a command line with these values in place of `{}`, and searches its output.
    fn check(&self, line: &str, values: &[&str]) {
        let ended = Ended::of(&mut self.command(line, values));
        assert!(ended.code > 0 || line.ends_with("--help"), "{line} has accepted {values:?}");
        let output = ended.text().to_lowercase();
        for part in
            [MARK, &MARK.to_uppercase(), NUMBER].iter().flat_map(|secret| secret.as_bytes().windows(6))
        {
            let plain = String::from_utf8_lossy(part).to_lowercase();
            let decimal = format!("{part:?}").replace(['[', ']'], "");
            let hex: Vec<_> = part.iter().map(|byte| format!("{byte:02x}")).collect();
            for notation in [plain, decimal, hex.concat(), hex.join(" ")] {
                assert!(!output.contains(&notation), "{line} with {values:?} printed:\n{}", ended.text());
            }
        }
    }

    fn command(&self, line: &str, values: &[&str]) -> Command {
        let mut command = pontoon(&[]);
        command.current_dir(self.directory.path()).envs([
            ("PONTOON_SERVERS", self.dead.as_str()),
            ("PONTOON_DATA", "data"),
            ("PONTOON_LISTEN", "127.0.0.1:0"),
            ("PONTOON_PEER_LISTEN", self.dead.as_str()),
            ("PONTOON_PROXY_LISTEN", "127.0.0.1:0"),
            ("AWS_ENDPOINT", self.bucket.as_str()),
            ("AWS_ACCESS_KEY_ID", "id"),
            ("AWS_SECRET_ACCESS_KEY", "key"),
        ]);
        for word in line.split(' ') {
            match word.split_once('=') {
                Some((variable, _)) => command.env(variable, values[0]),
                None if word == "{}" => command.args(values),
                None if word == "CERT" => command.arg(&self.certificate[0]),
                None if word == "KEY" => command.arg(&self.certificate[1]),
                None if word == "get" => command.args(["get", "--timeout", "50ms"]),
                None => command.arg(word.replace("DEAD", &self.dead)),
            };
        }
        command
    }
}

/// Returns the URL of a service that refuses every request as S3 does, by repeating its headers.
fn refusing_bucket() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    thread::spawn(move || {
        for mut client in listener.incoming().flatten() {
            let lines = BufReader::new(&client).lines().map_while(Result::ok);
            let head: String = lines.take_while(|line| !line.is_empty()).collect();
            let hex: String = head.bytes().map(|byte| format!("{byte:02x} ")).collect();
            let body = format!("<Error><Message>Refused {head}</Message><Bytes>{hex}</Bytes></Error>");
            let length = body.len();
            let _ = write!(
                client,
                "HTTP/1.1 403 No\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{body}"
            );
        }
    });
    url
}
