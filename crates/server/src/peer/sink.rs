//! Passes events from the connections to other members into the core.

use std::time::Duration;

use crossbeam_channel::TrySendError;
use pontoon_kv::GroupId;

use crate::core::{CoreHandle, Event};

/// Accepts events from the connections to other members. Implementations must never block, because
/// `deliver` is called on the threads that serve the sockets, and within
/// [`Peers::send`](super::Peers::send).
pub trait PeerSink: Send + Sync + 'static {
    /// Accepts an event for one group, or for all groups (`None`).
    ///
    /// # Errors
    ///
    /// Returns the event if the sink is full or closed. While it's full, the caller reads nothing
    /// more from the event's connection.
    fn deliver(&self, group: Option<GroupId>, event: Event) -> Result<(), TrySendError<Event>>;

    /// Whether clients need a password to read the data.
    fn clients_need_password(&self) -> bool;

    /// Whether this server knows of a leader. This turns false soon after quorum is lost.
    fn knows_leader(&self) -> bool;

    /// Whether a later recovery or restore has replaced this server's shard.
    fn is_superseded(&self) -> bool {
        self.core().is_some_and(CoreHandle::is_superseded)
    }

    /// The core that serves pub/sub feeds and forwarded changes for other shards. With `None`, such
    /// connections are closed.
    fn core(&self) -> Option<&CoreHandle> {
        None
    }
}

/// Pause before an event is offered to a full sink again. The pause is short enough to add little
/// latency, and long enough to cause little load.
const RETRY_PAUSE: Duration = Duration::from_millis(1);

/// The sink accepts no more events.
#[derive(Debug, Clone, Copy, thiserror::Error)]
#[error("this server is stopping")]
pub(super) struct Stopped;

/// Delivers an event, and waits while the sink is full.
pub(super) async fn deliver(
    sink: &dyn PeerSink,
    group: impl Into<Option<GroupId>>,
    event: impl Into<Event>,
) -> Result<(), Stopped> {
    let group = group.into();
    let mut event = event.into();
    loop {
        match sink.deliver(group, event) {
            Ok(()) => return Ok(()),
            Err(TrySendError::Disconnected(_)) => return Err(Stopped),
            Err(TrySendError::Full(returned)) => event = returned,
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

/// Delivers the events of one group to its core. Events of other groups are dropped, because no
/// member of this cluster has other groups.
pub(crate) struct GroupSink {
    group: GroupId,
    core: CoreHandle,
}

impl GroupSink {
    pub(crate) fn new(group: GroupId, core: CoreHandle) -> GroupSink {
        GroupSink { group, core }
    }
}

impl PeerSink for GroupSink {
    fn deliver(&self, group: Option<GroupId>, event: Event) -> Result<(), TrySendError<Event>> {
        match group {
            Some(group) if group != self.group => Ok(()),
            _ => self.core.try_submit(event),
        }
    }

    fn clients_need_password(&self) -> bool {
        !self.core.users().borrow().default_user().is_open()
    }

    fn knows_leader(&self) -> bool {
        self.core.status().replica.leader.is_some()
    }

    fn core(&self) -> Option<&CoreHandle> {
        Some(&self.core)
    }
}
