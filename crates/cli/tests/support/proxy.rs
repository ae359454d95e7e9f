//! A `pontoon proxy` process.

use std::{
    io::{BufRead, BufReader},
    process::{Command, ExitStatus, Stdio},
};

use super::{Cluster, Connection, Process, pontoon};

/// Dropping the proxy kills it.
pub struct Proxy {
    pub process: Process,
    /// The address that the proxy has printed.
    pub address: String,
}

impl Proxy {
    /// Starts a proxy seeded with all of the cluster's servers. `extra` may override the flags.
    pub fn start(cluster: &Cluster, extra: &[&str]) -> Proxy {
        Proxy::start_program(pontoon(&[]), cluster, extra)
    }

    /// Like [`Proxy::start`], with another `pontoon` binary.
    pub fn start_program(mut program: Command, cluster: &Cluster, extra: &[&str]) -> Proxy {
        let servers = cluster.addresses().join(",");
        let defaults = [
            ["--listen", "127.0.0.1:0"],
            ["--servers", &servers],
            ["--request-timeout", "60s"],
            ["--log-level", "off"],
        ];
        let is_given = |flag: &str| {
            extra.contains(&flag) || flag == "--request-timeout" && extra.contains(&"--wait-for-majority")
        };
        let mut process = Process::spawn(
            program
                .args(["proxy", "--stop-on-stdin-eof"])
                .args(defaults.iter().filter(|[flag, _]| !is_given(flag)).flatten())
                .args(extra)
                .env("PONTOON_PROXY_RUNTIME_DIR", cluster.path("run"))
                .stdin(Stdio::piped())
                .stdout(Stdio::piped()),
        );
        let line = BufReader::new(process.take_stdout()).lines().next().expect("it starts").unwrap();
        Proxy { process, address: line.rsplit(' ').next().unwrap().to_string() }
    }

    pub fn port(&self) -> u16 {
        self.address.rsplit(':').next().unwrap().parse().unwrap()
    }

    pub fn connect(&self) -> Connection {
        Connection::open(self.port()).unwrap()
    }

    /// Stops the proxy as SIGTERM does.
    pub fn stop(&mut self) -> ExitStatus {
        self.process.wait()
    }
}
