//! The first start of a server that joins an existing cluster.

use pontoon_kv::{Addresses, FolderId, NodeId};
use pontoon_wire::handshake::Identity;
use tokio::runtime::Handle;

use super::StartError;
use crate::{Settings, peer};

/// Asks the servers in `settings.join`, one after another, to add this server to their cluster.
pub(super) fn join(
    settings: &mut Settings,
    folder: FolderId,
    addresses: &Addresses,
    runtime: &Handle,
) -> Result<(), StartError> {
    // A new server has no node id yet, and gets the cluster's name from the members.
    let (node, cluster) = (NodeId(0), String::new());
    let new = Identity { node, cluster, ..settings.identity(folder, addresses.clone()) };
    let mut failure = "--join names no other server: add the address of a member".to_string();
    // The list may contain this server.
    for contact in settings.join.iter().filter(|contact| **contact != new.addresses.peer) {
        match runtime.block_on(peer::join(contact, new.clone())) {
            Ok(assignment) if settings.clone().adopt(&assignment) => {
                tracing::info!(
                    node = assignment.node.0,
                    cluster = assignment.cluster,
                    contact,
                    "joined the cluster"
                );
                settings.adopt(&assignment);
                return Ok(());
            }
            Ok(assignment) => {
                failure = format!("{contact} has a malformed cluster name {:?}", assignment.cluster)
            }
            Err(error) => failure = error.to_string(),
        }
    }
    Err(StartError { text: failure, is_temporary: true })
}
