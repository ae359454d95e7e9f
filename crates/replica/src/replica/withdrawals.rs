//! Withdraws the subscriber counts of members that have stopped.
//!
//! Each server reports its own counts, which last until their lease ends. But a stopped server's
//! proxied subscribers move on at once, and would be counted twice. So the leader submits an empty
//! first report in the name of a member whose [port is closed](crate::Input::PortClosed).
//!
//! A withdrawal is only a shortcut. If it fails, the lease ends anyway. If it hits a running
//! server, that server notices at its next renewal, and reports everything again.

use pontoon_kv::{Command, Guard, NodeId, Term};

use super::Replica;
use crate::io::{Request, Sender, Ticket};

impl Replica {
    pub(super) fn on_port_closed(&mut self, member: NodeId) {
        // Followers remember this too, because the next report may come long after an election.
        self.stopped.entry(member).or_default();
        self.stopped.retain(|node, _| self.membership.nodes().any(|member| member == *node));
    }

    /// On a leader, withdraws the counts of each stopped member once per term.
    pub(super) fn withdraw_counts(&mut self) {
        if self.stopped.is_empty() || !self.leads() || self.requests.is_stopping() {
            return;
        }
        let term = Some(Term(self.raft.raft.term));
        // With a long deadline, a withdrawal could be proposed again after the member restarts.
        let deadline = self.now + u64::from(self.config.election_ticks);
        for (member, withdrawn_in) in &mut self.stopped {
            if std::mem::replace(withdrawn_in, term) != term {
                let report = empty_report(*member);
                let queued = self.requests.push_command(
                    Ticket::RESERVED,
                    Sender::default(),
                    None,
                    Guard::None,
                    report,
                    deadline,
                );
                queued.expect("every feature level has subscriber reports");
            }
        }
    }
}

/// Whether a request reports subscriber counts, which a stopping server does until its last client
/// has left.
#[cold]
pub(super) fn is_report(request: &Request) -> bool {
    request.command().is_some_and(Command::is_subscription_report)
}

fn empty_report(member: NodeId) -> Command {
    Command::report_subscriptions(member, 0, true, &[])
}
