//! Watches the proxy's certificate and password for `pontoon doctor`.
//!
//! Open connections outlive their credentials, so a bad file would otherwise show only during the
//! next restart or failover.

use std::{
    rc::Rc,
    time::{Duration, UNIX_EPOCH},
};

use pontoon_clerk::{
    ClerkOptions,
    machine::{Event, Input, Pool},
    transport::Transport,
};
use pontoon_connection::protocol::CredentialStatus;
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

use super::{CHECK_INTERVAL, Proxy};

/// Pause before each attempt to log in with a new password. The servers may be about to load the
/// same file, and they log every failed attempt.
const LOGIN_PAUSE: Duration = Duration::from_secs(3);
const LOGIN_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) async fn watch(proxy: Rc<Proxy>) {
    // The router's own connections test the first password.
    let mut accepted = proxy.settings.clerk.current_password();
    let mut is_rejected = false;
    loop {
        sleep(CHECK_INTERVAL).await;
        if is_rejected || proxy.settings.clerk.current_password() != accepted {
            sleep(LOGIN_PAUSE).await;
            let password = proxy.settings.clerk.current_password();
            match timeout(LOGIN_TIMEOUT, log_in(&proxy)).await {
                Ok(Some(Ok(()))) => {
                    info!("the servers accept the reloaded password");
                    accepted = password;
                    is_rejected = false;
                }
                Ok(Some(Err(error))) if !is_rejected => {
                    warn!(error, "the servers reject the reloaded password, so the proxy can't reconnect");
                    is_rejected = true;
                }
                _ => {}
            }
        }
        let expiry =
            proxy.settings.tls.as_ref().and_then(|tls| tls.expiry()?.duration_since(UNIX_EPOCH).ok());
        proxy.router.borrow_mut().report_credentials(CredentialStatus {
            expiry_s: expiry.unwrap_or_default().as_secs(),
            is_unusable: is_rejected || pontoon_net::has_failed_reload(),
        });
    }
}

/// Opens a new connection to the server in use, if there is one. The pool checks the cluster id
/// before it sends the password.
async fn log_in(proxy: &Proxy) -> Option<Result<(), String>> {
    let options = ClerkOptions {
        servers: vec![proxy.router.borrow().server()?.name.clone()],
        cluster_id: Some(proxy.router.borrow().cluster_id()?.to_string()),
        members_max: 0,
        ..proxy.settings.clerk.clone()
    };
    let mut transport = Transport::new(options.clone());
    let mut pool = Pool::<()>::new(options, 0);
    let started = Instant::now();
    pool.step(Duration::ZERO, Input::Tick);
    pool.maintain();
    while pool.usable().next().is_none() {
        for output in pool.outputs() {
            transport.perform(output);
        }
        transport.flush();
        for input in transport.receive().await {
            pool.step(started.elapsed(), input);
        }
        while let Some(event) = pool.next_event() {
            if let Event::Refused(error) = event {
                return Some(Err(error));
            }
        }
    }
    Some(Ok(()))
}
