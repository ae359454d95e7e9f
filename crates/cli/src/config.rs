//! Combines flags, environment variables and the configuration file into a server's [`Settings`].
//!
//! ```text
//!   flags ─┐
//!   env ───┴─ clap ─► RawSettings ─┐
//!   --config FILE ──► RawSettings ─┴─ or ─► RawSettings ─► check ─► Settings
//! ```
//!
//! Flags override environment variables, which override the file, which overrides the defaults.
//! Each setting is declared once: server settings in the table behind [`RawSettings`], and cluster
//! settings in the table behind [`pontoon_kv::Setting`].

mod check;
mod file;
mod limits;
mod members;
mod raw;
mod secrets;

use std::{
    env,
    path::{Path, PathBuf},
};

use pontoon_cli_support::terminal::failure::Failure;
use pontoon_server::Settings;

use crate::process::logging::{self, LogFormat};
pub use check::{check, cluster_name};
pub use limits::parse_setting;
pub use members::Members;
pub use raw::RawSettings;

#[derive(Debug)]
pub struct Config {
    pub settings: Settings,
    pub log_level: String,
    pub log_format: LogFormat,
}

/// Merges `raw` (flags and environment variables) with `file` and the defaults, and validates the
/// result.
pub fn load(raw: RawSettings, file: Option<&Path>) -> Result<Config, Failure> {
    let raw = match file {
        Some(path) => raw.or(file::read(path).map_err(Failure::new)?),
        None => raw,
    };
    let raw = raw.or(RawSettings { secret_file: credential("secret"), ..RawSettings::default() });
    let log_level = raw.log_level.clone().unwrap_or_else(|| logging::DEFAULT.to_string());
    let log_format = raw.log_format.unwrap_or_default();
    // The server id and cluster name normally come from the data directory. If they are set
    // explicitly, the server checks at startup that they match the directory.
    let is_owner_given = raw.id.is_some() || raw.cluster.is_some() || raw.cluster_name.is_some();
    let mut settings = check(raw).map_err(Failure::new)?;
    let mut adopted = settings.clone();
    let is_new = !adopted.adopt_directory().map_err(Failure::new)?;
    let is_alone = settings.join.is_empty() && settings.cluster.initial_members.len() == 1;
    if is_new && is_alone && !members::is_loopback(&settings.peer_listen) {
        // Otherwise, a server that has lost its disk would silently bootstrap an empty cluster.
        return Err(Failure::new(format_args!(
            "{0} has no data yet: run `pontoon init --data {0}` to bootstrap a new cluster, or add `--join \
             HOST:8001` to join an existing one",
            settings.data.display()
        )));
    }
    if !is_owner_given {
        settings = adopted;
    }
    Ok(Config { settings, log_level, log_format })
}

/// Returns the name of a setting's environment variable. The name is leaked because clap needs a
/// static string.
fn variable(setting: &str) -> &'static str {
    format!("PONTOON_{}", setting.to_uppercase().replace('-', "_")).leak()
}

/// Returns the path of a systemd credential, if the service's unit provides it with
/// `LoadCredential=`.
fn credential(name: &str) -> Option<PathBuf> {
    let directory = env::var_os("CREDENTIALS_DIRECTORY")?;
    Some(Path::new(&directory).join(name)).filter(|file| file.exists())
}

#[cfg(test)]
mod tests {
    use std::{fs, time::Duration};

    use clap::Parser;
    use pontoon_kv::NodeId;

    use super::*;
    use crate::args::{Cli, Command};

    fn flags(line: &str) -> RawSettings {
        let line = format!("pontoon serve {line}");
        match Cli::try_parse_from(line.split_whitespace()).unwrap().command {
            Command::Serve(args) => args.settings,
            other => panic!("{other:?}"),
        }
    }

    fn file(text: &str) -> tempfile::NamedTempFile {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(file.path(), text).unwrap();
        file
    }

    #[test]
    fn only_the_data_directory_is_required() {
        let config = load(flags("--data d"), None).unwrap();
        assert_eq!(config.settings, Settings::new(NodeId(1), "d".into()));
        assert_eq!(config.log_level, "info");
    }

    #[test]
    fn flags_override_the_file_and_the_defaults() {
        let file =
            file("data = \"from-file\"\ntick-ms = 50\nsnapshot-log-bytes = -1\nmemory-bytes = \"1GiB\"\n");
        let settings = load(flags("--tick-ms 100"), Some(file.path())).unwrap().settings;
        assert_eq!(settings.data, Path::new("from-file"));
        assert_eq!(settings.tick, Duration::from_millis(100));
        assert_eq!(settings.snapshot_log_bytes, None);
        assert_eq!((settings.store_bytes, settings.client_memory_bytes_max), (512 << 20, 256 << 20));
        assert_eq!(settings.election_ticks, 16);
    }

    #[test]
    fn a_file_can_contain_every_setting() {
        let password = file("p");
        let secret = file("0123456789abcdef");
        let password = password.path().display();
        let secret = secret.path().display();
        let line = format!(
            "--password-file {password} --secret-file {secret} --id 2 --data d --listen 127.0.0.1:1 --peer-listen 127.0.0.1:2 --admin-listen 127.0.0.1:4 \
             --admin-names a,b --admin-login-without-tls \
             --insecure --reset-default-user --log-level debug --log-format json \
            --cluster 1=127.0.0.1:3,2=127.0.0.1:2 --cluster-name c --key-bytes-max 1KiB --value-bytes-max 2KiB \
            --sessions-max 3 --session-window 4 --session-ttl 5s --connections-max 6 --network-threads 16 --request-timeout 7s \
            --snapshot-log-bytes 8KiB --memory-bytes 9GiB --store-bytes 10MiB --tick-ms 11 --heartbeat-ticks 12 --election-ticks 26 \
            --disk-timeout 14s --drain-time 15s --no-moving --no-file-check --fault-hang-file hang --fault-fsync-delay-ms 13"
        );
        let text = "id = 2\ndata = 'd'\nlisten = '127.0.0.1:1'\npeer-listen = '127.0.0.1:2'\nadmin-listen = '127.0.0.1:4'\n\
                    admin-names = ['a', 'b']\nadmin-login-without-tls = true\n\
             password = 'p'\ninsecure = true\nreset-default-user = true\nlog-level = 'debug'\nlog-format = 'json'\n\
            cluster-name = 'c'\nsecret = '0123456789abcdef'\nkey-bytes-max = 1024\nvalue-bytes-max = '2KiB'\nsessions-max = 3\nsession-window = 4\n\
            session-ttl = '5s'\nconnections-max = 6\nnetwork-threads = 16\nrequest-timeout = '7s'\nsnapshot-log-bytes = 8192\nmemory-bytes = '9GiB'\n\
            store-bytes = '10MiB'\ntick-ms = 11\nheartbeat-ticks = 12\nelection-ticks = 26\n\
            disk-timeout = '14s'\ndrain-time = '15s'\nno-moving = true\nno-file-check = true\nfault-hang-file = 'hang'\nfault-fsync-delay-ms = 13\n\
            [cluster]\n1 = '127.0.0.1:3'\n2 = '127.0.0.1:2'\n";
        let from_flags = load(flags(&line), None).unwrap();
        let from_file = load(RawSettings::default(), Some(file(text).path())).unwrap();
        assert_eq!(from_flags.settings, from_file.settings);
        assert_eq!(from_flags.log_level, from_file.log_level);
        assert_eq!(from_flags.log_format, from_file.log_format);
        assert_eq!(from_file.settings.cluster.initial_members[&NodeId(1)], "127.0.0.1:3");
    }

    #[test]
    fn remote_clients_require_a_password_or_the_insecure_flag() {
        let accepted = |line: &str| load(flags(&format!("--data d {line}")), None).is_ok();
        let password = file("p");
        assert!(!accepted("--listen 0.0.0.0:7001"));
        assert!(accepted("--listen 0.0.0.0:7001 --insecure"));
        assert!(accepted(&format!("--listen 0.0.0.0:7001 --password-file {}", password.path().display())));
        // A new member gets the cluster's users, so it needs no password of its own.
        assert!(accepted("--listen 0.0.0.0:7001 --join 127.0.0.1:8001"));
        assert!(accepted("--listen 0.0.0.0:7001 --peers a:1,b:1 --advertise a:1 --no-new-cluster"));
    }

    #[test]
    fn members_with_a_password_need_a_secret() {
        let password = file("p");
        let load = |line: &str| {
            load(flags(&format!("--data d --password-file {} {line}", password.path().display())), None)
        };
        let secret = || load("").unwrap().settings.cluster.secret;
        assert!(secret().len() == 64 && secret() != secret(), "nobody can guess it and join");
        for line in
            ["--join 127.0.0.1:1", "--id 1 --peer-listen 127.0.0.1:1 --cluster 1=127.0.0.1:1,2=127.0.0.1:2"]
        {
            assert!(format!("{:?}", load(line).unwrap_err()).contains("--secret-file"), "{line}");
        }
    }

    #[test]
    fn the_secret_flag_overrides_the_configuration_file() {
        let secret = file("0123456789abcdef");
        let file = file("data = 'd'\nsecret = 'another one'\n");
        let line = format!("--secret-file {}", secret.path().display());
        let settings = load(flags(&line), Some(file.path())).unwrap().settings;
        assert_eq!(settings.cluster.secret, "0123456789abcdef");
    }

    #[test]
    fn a_trailing_newline_in_a_secret_file_is_ignored() {
        let secret = file("0123456789abcdef\n");
        let settings = load(flags(&format!("--data d --secret-file {}", secret.path().display())), None)
            .unwrap()
            .settings;
        assert_eq!(settings.cluster.secret, "0123456789abcdef");
        let short = file("0123456789abcde\n");
        let error =
            load(flags(&format!("--data d --secret-file {}", short.path().display())), None).unwrap_err();
        assert!(error.to_string().ends_with("line 1 has 15 bytes: a secret has from 16 to 1024"), "{error}");
    }

    #[test]
    fn each_line_of_a_secret_file_is_a_secret() {
        let load = |secrets| {
            let file = file(secrets);
            load(flags(&format!("--data d --secret-file {}", file.path().display())), None)
        };
        let cluster = load("0123456789abcdef\nfedcba9876543210\n").unwrap().settings.cluster;
        assert_eq!(cluster.secret, "0123456789abcdef");
        assert_eq!(cluster.other_secrets, ["fedcba9876543210"]);
        assert!(
            format!("{:?}", load("0123456789abcdef\nshort\n").unwrap_err()).contains("line 2 has 5 bytes")
        );
    }

    #[test]
    fn peers_list_this_server_and_others_once_each() {
        let alone = load(flags("--data d --no-new-cluster"), None);
        assert!(alone.unwrap_err().to_string().contains("only with --peers"));
        assert!(load(flags("--data d --no-new-cluster --join 127.0.0.1:8002"), None).is_ok());
        let load = |line: &str| load(flags(&format!("--data d --peers {line}")), None);
        assert!(load("127.0.0.1:8001,127.0.0.1:8002").unwrap().settings.join_lists_all);
        let password = file("p");
        for (line, advice) in [
            ("127.0.0.1:8002,127.0.0.1:8003", "is missing this server's address 127.0.0.1:8001"),
            ("127.0.0.1:8001", "two or more"),
            ("a:1,b:1,b:1 --advertise a:1", "each server once"),
            ("a:1,b:1 --advertise a:1 --id 1", "remove --join, --id"),
            ("a:1,b:1 --advertise a:1 --listen 0.0.0.0:7001", "set --password-file"),
            (
                &format!("a:1,b:1 --advertise a:1 --password-file {}", password.path().display()),
                "--secret-file",
            ),
        ] {
            assert!(load(line).unwrap_err().to_string().contains(advice), "{line}");
        }
    }

    #[test]
    fn a_single_server_cluster_can_use_any_id() {
        let settings = load(flags("--data d --id 7 --peer-listen 127.0.0.1:9"), None).unwrap().settings;
        assert_eq!(settings.node, NodeId(7));
        assert_eq!(settings.cluster.initial_members, [(NodeId(7), String::new())].into());
    }
}
