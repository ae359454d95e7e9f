//! The proxy of `pontoon up`.

use std::{future::pending, net::SocketAddr};

use pontoon_clerk::ClerkOptions;
use pontoon_cli_support::terminal::{failure::Failure, output};
use pontoon_proxy::{Proxy, Settings};

use super::plan::Plan;
use crate::{
    commands::proxy::{bind, connections_max},
    process::threads,
};

/// Starts a proxy that ends with this process, and returns its address.
pub fn start(plan: &Plan, port: Option<u16>) -> Result<SocketAddr, Failure> {
    let listen = |port: u16| bind(&format!("127.0.0.1:{port}"), "--proxy-port", false, 0);
    let listener = port.map_or_else(|| listen(plan.port(1) - 1).or_else(|_| listen(0)), listen)?;
    let address = listener.address().expect("a port has an address");
    let clerk = ClerkOptions {
        credentials: Some(plan.login.clone()),
        ..ClerkOptions::new(plan.ids().map(|node| plan.address(node)))
    };
    let request_timeout =
        plan.request_timeout.map_or(Settings::REQUEST_TIMEOUT, |timeout| timeout + timeout / 8);
    // Connect lazily, so that an unused proxy doesn't show up in the servers' statistics.
    let settings = Settings {
        is_lazy: true,
        request_timeout: Some(request_timeout),
        connections_max: connections_max(Settings::CONNECTIONS_MAX),
        ..Settings::new(clerk)
    };
    threads::spawn("pontoon-proxy", move || {
        if let Err(error) = Proxy::run(listener, None, settings, pending()) {
            output::print_line(format_args!("cannot start the proxy: {error}"));
        }
    })?;
    Ok(address)
}
