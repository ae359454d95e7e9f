//! HTTP health checks: liveness, readiness and cluster health.

use std::time::Duration;

use hyper::StatusCode;
use pontoon_connection::reply;
use pontoon_kv::Reply;
use pontoon_replica::{Answer, NotExecuted, Outage};
use tokio::time::timeout;

use super::Page;
use crate::{client::Service, core::CoreHandle};

/// If the core loop is overdue by more than this, the server counts as stuck.
const CORE_DELAY_MAX: Duration = Duration::from_secs(10);
/// Timeout for the read that tests whether a server is ready.
const READ_TIMEOUT: Duration = Duration::from_secs(1);

/// Checks that the core loop is running. Liveness fails only if a restart could help, so a full
/// disk or a lost quorum doesn't count.
pub(super) fn livez(core: &CoreHandle) -> Page {
    match core.status().core_delay() {
        Some(delay) if delay > CORE_DELAY_MAX => {
            unavailable(format!("the core loop hasn't run for {} s", delay.as_secs()))
        }
        Some(_) => ok("alive"),
        None => ok("starting"),
    }
}

/// Reports whether clients should use this server. The check is a linearizable read, which succeeds
/// only if the leader has a quorum and this server has applied all committed entries.
///
/// With the query `exclude=mismatch`, an outvoted server passes. Kubernetes needs that, because an
/// unready pod would block the rollout of a fix.
pub(super) async fn readyz(service: &Service, query: Option<&str>) -> Page {
    if service.core.notices().borrow().outage == Some(Outage::Outvoted) && query != Some("exclude=mismatch") {
        return unavailable(reply::outage(Outage::Outvoted));
    }
    if service.core.is_superseded() {
        return unavailable(reply::outage(Outage::Superseded));
    }
    if service.core.status().is_draining {
        return unavailable("this server is stopping");
    }
    if !service.core.status().accepts_clients {
        return unavailable("not accepting clients yet; if this persists, check the server log");
    }
    let reason = match timeout(READ_TIMEOUT, service.core.probe()).await {
        Ok(Answer::Reply(Reply::Integer(_))) => return ok("ready"),
        Ok(Answer::NotExecuted(NotExecuted::Stopping)) => "this server is stopping",
        Ok(Answer::NotExecuted(NotExecuted::OutOfService(cause))) => reply::outage(cause),
        _ if service.core.status().replica.leader.is_none() => "this server has no leader",
        _ => "this server is lagging or can't reach a quorum",
    };
    unavailable(reason)
}

/// Reports the leader's verdict.
pub(super) async fn clusterz(service: &Service) -> Page {
    let health = service.diagnostics.health().await;
    if health.is_healthy() { ok(health.to_string()) } else { unavailable(health.to_string()) }
}

fn ok(text: impl Into<String>) -> Page {
    (StatusCode::OK, text.into() + "\n")
}

fn unavailable(reason: impl Into<String>) -> Page {
    (StatusCode::SERVICE_UNAVAILABLE, reason.into() + "\n")
}
