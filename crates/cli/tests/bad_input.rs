//! Invalid input: one message that names the setting to change, exit code 1, and no change on disk.

use std::{
    fs,
    net::TcpListener,
    path::Path,
    process::{Command, Output, Stdio},
};

use pontoon_watchdog::Watchdog;

use crate::support::{self, free_ports};

/// Asserts that `pontoon serve` refuses these arguments and creates no files. Returns the message.
fn serve_refusal(args: &[&str]) -> String {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    // If the server starts anyway, it stops immediately, because its stdin is empty.
    let serve = ["serve", "--stop-on-stdin-eof", "--data", data.to_str().unwrap()];
    let message = refusal(pontoon(&serve).args(args));
    assert_absent(&data);
    message
}

/// Asserts that `pontoon serve` refuses this configuration file. Returns the message.
fn file_refusal(text: &str) -> String {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("pontoon.toml");
    fs::write(&file, text).unwrap();
    serve_refusal(&["--config", file.to_str().unwrap()])
}

#[track_caller]
fn assert_contains(message: &str, parts: &[&str]) {
    for part in parts {
        assert!(message.contains(part), "{part:?} is missing in: {message}");
    }
}

const THREE: &str = "1=127.0.0.1:8001,2=127.0.0.1:8002,3=127.0.0.1:8003";

#[test]
fn unknown_commands_and_flags_are_reported() {
    assert_contains(&refusal(&mut pontoon(&["sreve"])), &["'sreve'", "serve"]);
    assert_contains(&serve_refusal(&["--lisen", "127.0.0.1:1"]), &["'--lisen'", "--listen"]);
    assert_contains(&refusal(&mut pontoon(&["up", "--siz", "3"])), &["'--siz'", "--size"]);
    assert_contains(&refusal(&mut pontoon(&[])), &["pontoon up"]);
}

#[test]
fn missing_arguments_are_reported() {
    assert_contains(&refusal(&mut pontoon(&["put", "key"])), &["<VALUE>"]);
    assert_contains(&refusal(&mut pontoon(&["del"])), &["<KEY>"]);
    assert_contains(&refusal(&mut pontoon(&["serve"])), &["--data"]);
}

#[test]
fn a_bad_database_setting_error_lists_the_choices() {
    for (name, value, choices) in crate::databases::BAD_SETTINGS {
        assert_contains(&serve_refusal(&[&format!("--{name}"), value]), &[name, choices]);
        assert_contains(&file_refusal(&format!("{name} = '{value}'")), &[name, choices]);
        assert_contains(&refusal(&mut pontoon(&["config", name, value])), &[name, choices]);
    }
}

#[test]
fn an_unknown_setting_in_a_file_is_reported() {
    assert_contains(&file_refusal("id = 1\nlisen = \"127.0.0.1:1\"\n"), &["pontoon.toml", "\"lisen\""]);
}

#[test]
fn an_invalid_value_in_a_file_is_reported_with_its_line() {
    assert_contains(&file_refusal("id = 1\nrequest-timeout = \"5\"\n"), &["pontoon.toml, line 2", "500ms"]);
    assert_contains(&file_refusal("id = \"one\"\n"), &["pontoon.toml, line 1"]);
    assert_contains(&file_refusal("id 1\n"), &["pontoon.toml, line 1"]);
    assert_contains(&file_refusal("[cluster]\n1 = \"here\"\n"), &["member 1's address \"here\""]);
}

#[test]
fn a_missing_configuration_file_is_reported() {
    assert_contains(&serve_refusal(&["--config", "/nowhere/pontoon.toml"]), &["/nowhere/pontoon.toml"]);
}

#[test]
fn an_invalid_value_in_the_environment_is_reported() {
    let message = refusal(pontoon(&["serve", "--data", "/nowhere/data"]).env("PONTOON_TICK_MS", "fast"));
    assert_contains(&message, &["'fast'", "--tick-ms"]);
}

#[test]
fn an_invalid_cluster_configuration_is_refused() {
    assert_contains(&serve_refusal(&["--id", "1", "--cluster", "1"]), &["ID=HOST:PORT"]);
    assert_contains(
        &serve_refusal(&["--id", "1", "--cluster", "1=a:1,1=b:1"]),
        &["member 1 is listed twice"],
    );
    assert_contains(&serve_refusal(&["--cluster", THREE]), &["--id", "1, 2, 3"]);
    assert_contains(&serve_refusal(&["--id", "4", "--cluster", THREE]), &["id 4", "1, 2, 3", "--cluster"]);
    assert_contains(&serve_refusal(&["--id", "1", "--cluster", THREE]), &["--peer-listen"]);
}

#[test]
fn a_remotely_reachable_cluster_needs_a_secret() {
    let args =
        ["--id", "1", "--peer-listen", "127.0.0.1:8001", "--cluster", "1=127.0.0.1:8001,2=10.0.0.2:8001"];
    assert_contains(&serve_refusal(&args), &["member 2", "10.0.0.2:8001", "--secret-file"]);
    let args = ["--id", "1", "--peer-listen", "0.0.0.0:8001", "--cluster", THREE];
    assert_contains(&serve_refusal(&args), &["--peer-listen 0.0.0.0:8001", "--secret-file"]);
}

#[test]
fn remote_clients_need_a_password() {
    assert_contains(
        &serve_refusal(&["--listen", "0.0.0.0:0"]),
        &["--listen 0.0.0.0:0", "--password-file", "--insecure"],
    );
}

#[test]
fn an_out_of_range_setting_is_reported_with_its_range() {
    for (flag, value, range) in [
        ("--id", "0", "from 1"),
        ("--tick-ms", "0", "from 1 to 1000"),
        ("--network-threads", "0", "from 1 to"),
        ("--connections-max", "0", "from 1 to"),
        ("--request-timeout", "1ms", "from 10 to 600000 ms"),
        ("--value-bytes-max", "1GiB", "from 1 to 128MiB"),
        ("--session-ttl", "0s", "from 1s to 30d"),
    ] {
        assert_contains(&serve_refusal(&[flag, value]), &[flag.trim_start_matches("--"), range]);
    }
    assert_contains(
        &serve_refusal(&["--election-ticks", "3", "--heartbeat-ticks", "2"]),
        &["--election-ticks", "twice"],
    );
    assert_contains(&serve_refusal(&["--listen", "7001"]), &["--listen", "\"7001\"", "HOST:PORT"]);
    assert_contains(&serve_refusal(&["--password-file", "/dev/null"]), &["--password-file"]);
    assert_contains(&serve_refusal(&["--log-level", "loud=very"]), &["loud=very"]);
}

#[test]
fn a_secret_must_be_given_once_and_be_readable() {
    assert_contains(
        &file_refusal("secret = 'a'\nsecret-file = 'b'\n"),
        &["secret (or PONTOON_SECRET) and --secret-file"],
    );
    assert_contains(
        &serve_refusal(&["--secret-file", "/nowhere/secret"]),
        &["--secret-file", "No such file"],
    );
}

#[test]
fn a_secret_can_be_a_systemd_credential() {
    let credentials = tempfile::tempdir().unwrap();
    fs::write(credentials.path().join("secret"), "short").unwrap();
    let message = refusal(
        pontoon(&["serve", "--data", "/nowhere/data"]).env("CREDENTIALS_DIRECTORY", credentials.path()),
    );
    assert_contains(&message, &["--secret-file", "line 1 has 5 bytes"]);
}

#[test]
fn a_pipe_cannot_be_verified() {
    let message = refusal(pontoon(&["verify", "/dev/stdin"]).stdin(Stdio::piped()));
    assert_contains(&message, &["/dev/stdin", "specify a file, or use `-`"]);
}

#[test]
fn a_server_whose_port_is_taken_creates_no_files() {
    let (_held, port) = used_port();
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let address = format!("127.0.0.1:{port}");
    let output =
        pontoon(&["serve", "--data", data.to_str().unwrap(), "--listen", &address]).output().unwrap();
    assert_eq!(output.status.code(), Some(75), "the port may be free later");
    let said = String::from_utf8_lossy(&output.stderr);
    let messages: Vec<_> = said.lines().filter(|line| line.starts_with("pontoon: ")).collect();
    assert_eq!(messages.len(), 1, "{said}");
    assert_contains(messages[0], &[&address]);
    assert_absent(&data);
}

#[test]
fn a_cluster_whose_ports_are_taken_creates_no_files() {
    let (_held, port) = used_port();
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("cluster");
    for (flag, port) in [("--port", port), ("--peer-port", port)] {
        let port_text = port.to_string();
        let mut args = vec!["up", "--size", "1", "--dir", data.to_str().unwrap(), flag, &port_text];
        let other = free_port().to_string();
        if flag == "--peer-port" {
            args.extend(["--port", &other]);
        }
        let message = refusal(&mut pontoon(&args));
        assert_contains(&message, &[&format!("port {port} is in use"), flag]);
    }
    assert_absent(&data);
}

#[test]
fn an_inaccessible_directory_is_reported() {
    let port = free_port().to_string();
    let message = refusal(&mut pontoon(&["up", "--dir", "/proc/pontoon", "--size", "1", "--port", &port]));
    assert_contains(&message, &["/proc/pontoon", "--dir"]);
}

#[test]
fn clients_reject_malformed_addresses_and_durations() {
    assert_contains(&refusal(&mut pontoon(&["get", "k", "--servers", "nowhere"])), &["HOST:PORT"]);
    assert_contains(&refusal(&mut pontoon(&["get", "k", "--timeout", "5"])), &["500ms"]);
}

#[test]
fn without_a_cluster_client_commands_change_nothing() {
    let servers = format!("127.0.0.1:{}", free_port());
    for args in [vec!["put", "k", "v"], vec!["get", "k"], vec!["append", "k", "v"], vec!["del", "k"]] {
        let message = refusal(pontoon(&args).args(["--servers", &servers, "--timeout", "300ms"]));
        assert!(!message.is_empty());
        let is_explained = message.contains("--servers") || !message.contains("refused");
        assert!(is_explained, "{message}");
    }
}

#[test]
fn the_status_of_a_stopped_cluster_is_a_table() {
    let server = format!("127.0.0.1:{}", free_port());
    let output = pontoon(&["status", "--servers", &server]).output().unwrap();
    assert_eq!(output.status.code(), Some(1));
    let table = String::from_utf8(output.stdout).unwrap();
    assert_contains(&table, &["SERVER", &server, "unreachable: connection refused"]);
}

#[test]
fn set_suggests_put_and_config() {
    let output = pontoon(&["set", "greeting", "hello"]).output().unwrap();
    assert_eq!(output.status.code(), Some(1));
    assert_contains(&String::from_utf8(output.stderr).unwrap(), &["pontoon put KEY VALUE", "pontoon config"]);
}

#[test]
fn keep_and_retention_suggest_each_other() {
    for (args, flag) in [
        (["archive", "unused", "--keep", "7d"], "--retention TIME"),
        (["backup", "unused", "--retention", "7d"], "--keep N"),
        (["restore", "unused", "--keep", "7d"], "--keep-ttls"),
    ] {
        let output = pontoon(&args).output().unwrap();
        assert_eq!(output.status.code(), Some(1));
        assert_contains(&String::from_utf8(output.stderr).unwrap(), &[flag]);
    }
}

#[test]
fn help_and_version_exit_with_success() {
    for args in [&["--help"][..], &["--version"], &["serve", "--help"], &["up", "--help"], &["help", "get"]] {
        let output = pontoon(args).output().unwrap();
        assert_eq!(output.status.code(), Some(0), "{args:?}");
        assert!(!output.stdout.is_empty() && output.stderr.is_empty(), "{args:?}");
    }
}

#[test]
fn the_defaults_in_the_help_match_the_server() {
    let output = pontoon(&["serve", "--help"]).output().unwrap();
    let help = String::from_utf8(output.stdout).unwrap().split_whitespace().collect::<Vec<_>>().join(" ");
    let defaults = pontoon_server::Settings::new(pontoon_kv::NodeId(1), Path::new("data").to_path_buf());
    let limits = defaults.cluster.limits;
    let size = |bytes: u64| match bytes >> 20 {
        0 => format!("{}KiB", bytes >> 10),
        mib => format!("{mib}MiB"),
    };
    for (setting, default) in [
        ("--listen", defaults.listen.clone()),
        ("--peer-listen", defaults.peer_listen.clone()),
        ("--cluster-name", defaults.cluster.name.clone()),
        ("--connections-max", defaults.connections_max.to_string()),
        ("--request-timeout", format!("{}s", defaults.request_timeout.as_secs())),
        ("--snapshot-log-bytes", size(defaults.snapshot_log_bytes.unwrap())),
        ("--election-ticks", defaults.election_ticks.to_string()),
        ("--key-bytes-max", size(limits.key_bytes_max.into())),
        ("--value-bytes-max", size(limits.value_bytes_max.into())),
        ("--sessions-max", limits.sessions_max.to_string()),
        ("--session-ttl", format!("{}m", limits.session_ttl_ms / 60_000)),
    ] {
        let text =
            help.split(&format!("{setting} <")).nth(1).unwrap_or_else(|| panic!("{setting} has no help"));
        let documented = text.split("[default: ").nth(1).and_then(|text| text.split(']').next());
        assert_eq!(documented, Some(default.as_str()), "{setting}");
    }
    assert_contains(&help, &[&format!("ticks of {} ms", defaults.tick.as_millis())]);
}

/// Returns a free port. The preceding port is also free, for the proxy that `pontoon up` starts.
fn free_port() -> u16 {
    free_ports(2) + 1
}

/// Creates a `pontoon` command without settings from the environment.
fn pontoon(args: &[&str]) -> Command {
    let mut command = support::pontoon(args);
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("PONTOON_") {
            command.env_remove(name);
        }
    }
    command
}

/// Asserts that the command fails with exit code 1 and one line on stderr. Returns that line.
fn refusal(command: &mut Command) -> String {
    let _watchdog = Watchdog::start();
    let Output { status, stdout, stderr } = command.output().expect("the binary runs");
    let said = String::from_utf8(stderr).expect("text");
    assert_eq!(status.code(), Some(1), "{command:?} said {said:?}");
    assert_eq!(stdout, b"", "a failed command prints no result");
    assert_eq!(said.lines().count(), 1, "one line: {said:?}");
    said.strip_prefix("pontoon: ").expect("the line begins with the program's name").trim_end().to_string()
}

fn assert_absent(path: &Path) {
    assert!(!path.exists(), "{} was created", path.display());
}

/// Listens on a free port.
fn used_port() -> (TcpListener, u16) {
    let port = free_port();
    (TcpListener::bind(("127.0.0.1", port)).expect("the port is free"), port)
}

#[test]
fn an_error_hides_the_credentials_in_a_url() {
    let message = serve_refusal(&["--join", "redis://shop:se@same@127.0.0.1:6379"]);
    assert!(message.contains("://***@127.0.0.1") && !message.contains("same@"), "{message}");
}

#[test]
fn only_an_enabled_wait_conflicts_with_a_request_timeout() {
    // The invalid address stops a proxy that has accepted the other settings.
    for (wait, error) in [("true", "conflicts with --request-timeout"), ("false", "cannot listen on")] {
        let mut proxy = support::pontoon(&["proxy", "--request-timeout", "2s", "--listen", "127.0.0.1:none"]);
        support::Ended::of(proxy.env("PONTOON_PROXY_WAIT_FOR_MAJORITY", wait)).expect(1, &[error]);
    }
}
