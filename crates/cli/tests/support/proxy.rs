//! A `pontoon proxy` process.

use std::{
    io::{BufRead, BufReader},
    process::{Child, Command, ExitStatus, Stdio},
};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

use super::{Cluster, Connection};

/// Dropping the proxy kills it.
pub struct Proxy {
    process: Child,
    /// The address that the proxy has printed.
    pub address: String,
}

impl Proxy {
    /// Starts a proxy that is given all servers of the cluster. `extra` may override the flags.
    pub fn start(cluster: &Cluster, extra: &[&str]) -> Proxy {
        let servers = cluster.addresses().join(",");
        let defaults = [["--listen", "127.0.0.1:0"], ["--servers", &servers], ["--request-timeout", "60s"]];
        let is_given = |flag: &str| {
            extra.contains(&flag) || flag == "--request-timeout" && extra.contains(&"--wait-for-majority")
        };
        let mut process = Command::new(env!("CARGO_BIN_EXE_pontoon"))
            .args(["proxy", "--stop-on-stdin-eof", "--log-level", "off"])
            .args(defaults.iter().filter(|[flag, _]| !is_given(flag)).flatten())
            .args(extra)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let line = BufReader::new(process.stdout.take().unwrap()).lines().next().expect("it starts").unwrap();
        Proxy { process, address: line.rsplit(' ').next().unwrap().to_string() }
    }

    pub fn port(&self) -> u16 {
        self.address.rsplit(':').next().unwrap().parse().unwrap()
    }

    pub fn connect(&self) -> Connection {
        Connection::open(self.port()).unwrap()
    }

    pub fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(self.process.id() as i32), signal).unwrap();
    }

    /// Stops the proxy as SIGTERM does.
    pub fn stop(&mut self) -> ExitStatus {
        self.process.wait().unwrap()
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
