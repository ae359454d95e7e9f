//! Server-side slot checks and redirects.
//!
//! Cross-slot requests are normally refused by the state machine, which also sees undeclared keys.
//! The server only counts them, and refuses early those that would otherwise block or be queued. It
//! also [redirects](crate::client::redirect_clients) requests before a planned shutdown.

use bytes::Bytes;
use pontoon_kv::{ClusterMode, Command, CommandError, Database, Limits, registry::Spec};
use pontoon_replica::Request;
use pontoon_resp::cluster::{Moved, Slot};

use super::{Action, Reject};
use crate::client::{service::Service, state::ConnectionState};

/// Counts `request` as cross-slot if the keys of `command` are in several slots.
#[inline]
pub(crate) fn count_slots(request: &'static Spec, command: &Command, limits: &Limits, service: &Service) {
    if limits.cluster_mode != ClusterMode::No && names_several_slots(command, service) {
        let blamed = command.parts().iter().find(|part| part.slot().is_some()).unwrap_or(command);
        service.core.metrics().cross_slot.add(request.name, blamed.database());
    }
}

#[inline]
fn names_several_slots(command: &Command, service: &Service) -> bool {
    command.only_key().is_none() && command.names_several_slots(&service.core.pins())
}

/// Counts a server command that can't work in a sharded cluster, and refuses it under
/// `cluster-mode strict`.
pub(super) fn needs_one_shard(
    spec: &'static Spec,
    database: Database,
    service: &Service,
    error: &str,
) -> Result<(), Reject> {
    let mode = service.core.limits().cluster_mode;
    if mode != ClusterMode::No {
        service.core.metrics().cross_slot.add(spec.name, database);
    }
    if mode == ClusterMode::Strict { Err(Reject::Other(error.to_string())) } else { Ok(()) }
}

/// With `cluster-mode strict`, refuses and counts a command that names several slots.
pub(super) fn check_slots(command: &Command, limits: &Limits, service: &Service) -> Result<(), Reject> {
    if limits.cluster_mode == ClusterMode::Strict && names_several_slots(command, service) {
        service.core.metrics().cross_slot.add(command.spec().name, command.database());
        return Err(CommandError::CROSS_SLOT.into());
    }
    Ok(())
}

/// Counts, refuses or redirects a direct client's request for shard channels as if they were keys.
pub(super) fn check_channels(
    names: &[Bytes],
    state: &ConnectionState,
    service: &Service,
) -> Result<(), Reject> {
    let command = Command::check_channels(names);
    let limits = service.limits();
    count_slots(state.command, &command, &limits, service);
    if limits.cluster_mode == ClusterMode::Strict && names_several_slots(&command, service) {
        return Err(CommandError::CROSS_SLOT.into());
    }
    moved(Some(Slot::of(&names[0])), state).map_or(Ok(()), |moved| Err(Reject::Moved(moved)))
}

/// Redirects a direct client's request if the server is about to stop. `ONCE` is executed as usual,
/// because `-MOVED` would tell its client that no earlier attempt was executed.
#[inline]
pub(super) fn redirect(action: Action, state: &ConnectionState) -> Result<Action, Reject> {
    if state.service.redirect.get().is_some()
        && let Some(Request::Plain(command)) = action.request()
        && let Some(moved) = moved(command.slot_with(&state.service.core.pins()), state)
    {
        return Err(Reject::Moved(moved));
    }
    Ok(action)
}

/// The error for a request with this slot, if the server is about to stop and redirects this client.
pub(super) fn moved(slot: Option<Slot>, state: &ConnectionState) -> Option<Moved> {
    let address = state.service.redirect.get()?;
    let is_strict = state.service.core.limits().cluster_mode == ClusterMode::Strict;
    (is_strict || state.is_cluster_client()).then_some(Moved { slot: slot?, address: address.clone() })
}
