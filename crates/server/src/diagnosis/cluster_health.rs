//! Health of the cluster, for `PONTOON HEALTH`, `/clusterz` and the metrics.
//!
//! The health says whether a server may fail or stop now. So of the [`doctor`]'s findings, only a
//! server that is behind counts. An old backup or an expiring certificate must not block a restart.

mod electorate;

use std::fmt;

use pontoon_kv::NodeId;
use pontoon_replica::{Fault, MemberHealth};
use pontoon_resp::Reply;

pub(crate) use self::electorate::Electorate;
use super::{doctor, history::History};
use crate::core::CoreHandle;

/// Health of the cluster, as its leader sees it. `Display` describes it in one sentence.
#[derive(Debug)]
pub(crate) struct ClusterHealth {
    /// Number of servers that can fail now without stopping writes.
    pub(crate) failures_survived: usize,
    /// Servers that don't answer.
    silent: Vec<NodeId>,
    /// Servers that answer, but are behind.
    behind: Vec<NodeId>,
    /// Servers whose disks are nearly full.
    full: Vec<NodeId>,
    /// A server that is being removed.
    leaving: Option<NodeId>,
    /// Servers that delay the next membership change, because they don't answer or lag behind.
    awaited: Vec<NodeId>,
}

impl ClusterHealth {
    /// Returns the cluster's current health if this server is the leader. Only the leader knows it.
    pub(crate) fn now(core: &CoreHandle, history: &History) -> Option<ClusterHealth> {
        let health = core.health()?;
        let lagging = doctor::servers_behind(health.leader.0, &history.frames());
        let nodes = |is_wanted: &dyn Fn(&MemberHealth) -> bool| {
            health.members.iter().filter(|member| is_wanted(member)).map(|member| member.node).collect()
        };
        Some(ClusterHealth {
            failures_survived: health.failures_survived,
            silent: nodes(&|member| matches!(member.fault, Some(Fault::Silent | Fault::CutOff))),
            behind: nodes(&|member| {
                lagging.contains(&member.node.0)
                    || matches!(member.fault, Some(Fault::Behind | Fault::LogStalled | Fault::StateStalled))
            }),
            full: nodes(&|member| member.fault == Some(Fault::DiskFull)),
            leaving: core.members().iter().find(|(_, member)| member.leaving).map(|(node, _)| node),
            awaited: nodes(&|member| member.is_awaited && member.fault.is_some()),
        })
    }

    /// Encodes the health for another server: whether it's good, and its sentence. It's good if all
    /// servers keep up, and writes would continue if one of them failed.
    pub(crate) fn to_answer(&self) -> Reply {
        let is_good = self.silent.is_empty() && self.behind.is_empty() && self.failures_survived > 0;
        Reply::Array(vec![Reply::Integer(is_good.into()), Reply::Bytes(self.to_string().into())])
    }

    /// Finds the leader's answer among the answers of several servers, and decodes it.
    pub(crate) fn find(answers: &[Reply]) -> Option<(bool, String)> {
        answers.iter().find_map(|answer| {
            let Reply::Array(fields) = answer else { return None };
            let [Reply::Integer(is_good), Reply::Bytes(sentence)] = &fields[..] else { return None };
            Some((*is_good == 1, String::from_utf8_lossy(sentence).into_owned()))
        })
    }
}

impl fmt::Display for ClusterHealth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.silent[..], &self.behind[..], self.failures_survived) {
            ([], [], 1..) => f.write_str("healthy: all servers answer")?,
            ([], [], 0) => f.write_str("at risk: all servers answer")?,
            ([], ..) => f.write_str("degraded: all servers answer")?,
            (silent, ..) => write!(f, "degraded: no answer from server {}", ids(silent))?,
        }
        match self.failures_survived {
            0 => f.write_str(", and the cluster can't survive another failure")?,
            1 => f.write_str(", and the cluster survives one more failure")?,
            survived => write!(f, ", and the cluster survives {survived} more failures")?,
        }
        if !self.behind.is_empty() {
            write!(f, "; server {} is behind", ids(&self.behind))?;
        }
        if !self.full.is_empty() {
            write!(f, "; the disk of server {} is nearly full", ids(&self.full))?;
        }
        let Some(leaving) = self.leaving.filter(|_| !self.awaited.is_empty()) else { return Ok(()) };
        let silent: Vec<NodeId> =
            self.awaited.iter().filter(|node| self.silent.contains(node)).copied().collect();
        write!(f, "; the removal of server {leaving} waits ")?;
        match &silent[..] {
            [] => write!(f, "until server {} has caught up", ids(&self.awaited)),
            silent => write!(f, "for server {}: start it, or remove it, too", ids(silent)),
        }
    }
}

fn ids(nodes: &[NodeId]) -> String {
    nodes.iter().map(NodeId::to_string).collect::<Vec<_>>().join(", ")
}
