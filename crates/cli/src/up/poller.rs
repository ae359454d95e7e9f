//! Polls the status of every server.

use std::{
    thread,
    time::{Duration, Instant},
};

use crossbeam_channel::{Receiver, bounded};
use pontoon_admin::ServerStatus;
use pontoon_clerk::CredentialSource;
use pontoon_cli_support::{
    login::Login,
    remote::{
        access::Access,
        connection::ConnectionError,
        info::{Probe, STATUS},
    },
    terminal::failure::Failure,
};
use pontoon_resp::ErrorCode;

use super::{login::OwnLogin, plan::Plan};
use crate::process::threads;

/// Interval at which each server is asked.
const INTERVAL: Duration = Duration::from_millis(200);
/// Time limit for a server's answer. A slower server counts as unreachable.
const TIMEOUT: Duration = Duration::from_secs(1);

/// A server's number and its status, or `None` if it didn't respond.
pub type Observation = (u64, Option<ServerStatus>);

/// Observes each server on a separate thread. The threads end when the receiver is dropped.
pub fn start(plan: &Plan) -> Result<Receiver<Observation>, Failure> {
    let (sender, observations) = bounded(64);
    for node in plan.ids() {
        let address = plan.address(node);
        let own = plan.login.clone();
        let mut probe = new_probe(&address, &own);
        let sender = sender.clone();
        let observe = move || {
            loop {
                let asked = Instant::now();
                let status = probe.ask(STATUS, TIMEOUT);
                if matches!(&status, Err(ConnectionError::Refused(error)) if ErrorCode::NoAuth.begins(error))
                {
                    own.require();
                    probe = new_probe(&address, &own);
                }
                if sender.send((node, status.ok())).is_err() {
                    return;
                }
                thread::sleep(INTERVAL.saturating_sub(asked.elapsed()));
            }
        };
        threads::spawn(&format!("pontoon-poller-{node}"), observe)?;
    }
    Ok(observations)
}

fn new_probe(address: &str, own: &OwnLogin) -> Probe {
    let login = own.password().map(|password| Login { user: None, password: password.into() });
    Probe::new(address.to_owned(), Access { login, ..Access::default() })
}
