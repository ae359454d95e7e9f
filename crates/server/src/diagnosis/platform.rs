//! Detects how a server is deployed, so that the doctor suggests commands that work there.

use std::{env, fs, net::IpAddr, path::Path};

use pontoon_resp::Address;
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Platform {
    Systemd,
    Kubernetes,
    /// Docker or Podman, with or without Compose.
    Container,
    /// The server writes its log to this file, as under `pontoon up`. The path is quoted for a
    /// shell.
    File(String),
    #[default]
    #[serde(other)]
    Other,
}

impl Platform {
    pub(crate) fn detect() -> Platform {
        // Then no service manager has the log, even if the server runs in a container.
        if let Some(path) = log_file() {
            return Platform::File(path);
        }
        let has = |name| env::var_os(name).is_some();
        let is_container = ["/.dockerenv", "/run/.containerenv"].iter().any(|file| Path::new(file).exists());
        match () {
            () if has("KUBERNETES_SERVICE_HOST") => Platform::Kubernetes,
            () if has("NOTIFY_SOCKET") => Platform::Systemd,
            () if is_container => Platform::Container,
            () => Platform::Other,
        }
    }

    /// A command that shows whether servers run.
    pub(crate) fn status_command(&self) -> &'static str {
        match self {
            Platform::Systemd => "systemctl status pontoon",
            Platform::Kubernetes => "kubectl get pods",
            Platform::Container => "docker ps --all",
            Platform::File(_) | Platform::Other => "pgrep -a pontoon",
        }
    }

    /// A command that shows the recent log of the server with this client address.
    pub(crate) fn log_command(&self, address: &str) -> String {
        match self {
            Platform::Systemd => "journalctl -u pontoon --since -15min".into(),
            Platform::Kubernetes => format!("kubectl logs {} --since 15m", pod(address)),
            Platform::Container => "docker logs --since 15m CONTAINER".into(),
            Platform::File(path) => format!("tail -n 200 {path}"),
            Platform::Other => "tail -n 200 LOGFILE".into(),
        }
    }

    /// Like [`Platform::log_command`], for the time before the server's last start.
    pub(crate) fn crash_command(&self, address: &str) -> String {
        match self {
            Platform::Kubernetes => format!("kubectl logs {} --previous", pod(address)),
            _ => self.log_command(address),
        }
    }

    /// A command that finds a word in the whole log of a server.
    pub(crate) fn search_command(&self, address: &str, word: &str) -> String {
        match self {
            Platform::Systemd => format!("journalctl -u pontoon --grep {word}"),
            Platform::Kubernetes => format!("kubectl logs {} | grep {word}", pod(address)),
            Platform::Container => format!("docker logs CONTAINER 2>&1 | grep {word}"),
            Platform::File(path) => format!("grep {word} {path}"),
            Platform::Other => format!("grep {word} LOGFILE"),
        }
    }
}

/// The file that stderr is redirected to, quoted for a shell.
fn log_file() -> Option<String> {
    // Some systems only name the descriptor.
    let path =
        fs::canonicalize("/dev/stderr").ok().filter(|path| path.is_file() && !path.starts_with("/dev/fd"))?;
    Some(format!("'{}'", path.to_str()?.replace('\'', r"'\''")))
}

/// The name of a pod is the first part of its host name.
fn pod(address: &str) -> &str {
    let host = Address::parse(address).map_or("", |address| address.host);
    let is_name = !host.is_empty() && host.parse::<IpAddr>().is_err();
    if is_name { host.split('.').next().unwrap_or(host) } else { "POD" }
}
