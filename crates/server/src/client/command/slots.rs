//! Finds the requests that name keys of several slots.
//!
//! The state machine refuses them, and finds the keys that a request doesn't name. A server only
//! counts them, and refuses the commands that would otherwise wait first.

use pontoon_kv::{ClusterMode, Command, CommandError, Limits, registry::Spec};

use super::Reject;
use crate::client::service::Service;

/// Counts a request that submits `command`, if that names several slots.
#[inline]
pub(crate) fn count_slots(request: &'static Spec, command: &Command, limits: &Limits, service: &Service) {
    if limits.cluster_mode != ClusterMode::No && command.names_several_slots() {
        service.core.metrics().cross_slot.add(request.name);
    }
}

/// With `cluster-mode strict`, refuses and counts a command that names several slots.
pub(super) fn check_slots(command: &Command, limits: &Limits, service: &Service) -> Result<(), Reject> {
    if limits.cluster_mode == ClusterMode::Strict && command.names_several_slots() {
        service.core.metrics().cross_slot.add(command.spec().name);
        return Err(CommandError::CROSS_SLOT.into());
    }
    Ok(())
}
