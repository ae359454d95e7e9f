//! Lets a leader notify members of a commit immediately when their clients are waiting for it.

use std::collections::{BTreeMap, BTreeSet};

use pontoon_kv::{Index, NodeId};

use crate::{Message, MessageKind};

/// Members that must hear of a commit at once, because they forwarded a proposal or asked for a
/// read index.
///
/// Other members hear of it with the leader's next append or heartbeat. Notifying all members at
/// once would make a single client's `SET`s 8% slower, so raft-rs doesn't do that
/// (`skip_bcast_commit`, as in TiKV). If a notification is lost, a later heartbeat replaces it.
///
/// *Listeners* are members with clients that wait for other clients' writes, such as subscribers.
/// The leader notifies them of every commit.
#[derive(Default)]
pub(crate) struct CommitNotifier {
    /// The highest commit index that each member was sent, or can work out by itself.
    sent: BTreeMap<NodeId, Index>,
    /// Uncommitted indexes, each with a member that waits for it.
    waiting: BTreeSet<(Index, NodeId)>,
    /// Members to notify of every commit.
    listeners: BTreeSet<NodeId>,
    /// Whether this member is itself a listener, which it reports to its leader.
    is_own_listening: bool,
}

impl CommitNotifier {
    /// Records that an outgoing message tells a member the commit index. If an append's last entry
    /// is before the commit index, only that entry counts, because the member may lack later
    /// entries.
    pub(crate) fn on_sent(&mut self, message: &Message) {
        let last_known = match message.kind {
            MessageKind::Append => Index(message.index.0 + message.entries.len() as u64),
            MessageKind::Heartbeat => message.commit,
            _ => return,
        };
        self.on_known(message.to, message.commit.min(last_known));
    }

    /// Records that a member needs no notification up to `commit`.
    pub(crate) fn on_known(&mut self, member: NodeId, commit: Index) {
        let sent = self.sent.entry(member).or_default();
        *sent = commit.max(*sent);
    }

    /// Registers `member` for a notification once `index` is committed.
    pub(crate) fn notify_at(&mut self, index: Index, member: NodeId) {
        self.waiting.insert((index, member));
    }

    /// Sets whether to notify `member` of every commit.
    pub(crate) fn set_listening(&mut self, member: NodeId, listens: bool) {
        if listens {
            self.listeners.insert(member);
        } else {
            self.listeners.remove(&member);
        }
    }

    pub(crate) fn set_own_listening(&mut self, listens: bool) {
        self.is_own_listening = listens;
    }

    pub(crate) fn is_own_listening(&self) -> bool {
        self.is_own_listening
    }

    /// Returns the indexes up to `last` whose commit a member is waiting for.
    pub(crate) fn awaited(&self, last: Index) -> impl Iterator<Item = (Index, NodeId)> {
        let waiting = self.waiting.iter().copied().take_while(move |(index, _)| *index <= last);
        waiting.chain(self.listeners.iter().map(move |member| (last, *member)))
    }

    /// Returns the members to notify now that the log is committed up to `commit`.
    pub(crate) fn take_due(&mut self, commit: Index) -> BTreeSet<NodeId> {
        let is_due = |member: &&NodeId| self.sent.get(member).is_none_or(|sent| *sent < commit);
        let mut due: BTreeSet<NodeId> = self.listeners.iter().filter(is_due).copied().collect();
        while self.waiting.first().is_some_and(|(index, _)| *index <= commit) {
            let (index, member) = self.waiting.pop_first().expect("there is a first");
            if self.sent.get(&member).is_none_or(|sent| *sent < index) {
                due.insert(member);
            }
        }
        due
    }

    /// Forgets all members, because this server doesn't lead.
    pub(crate) fn clear(&mut self) {
        self.sent.clear();
        self.waiting.clear();
        self.listeners.clear();
    }
}

#[cfg(test)]
mod tests {
    use eraftpb::MessageType::{MsgAppend, MsgHeartbeat};
    use raft::eraftpb;

    use super::*;
    use crate::convert;

    const MEMBER: NodeId = NodeId(2);

    /// A message to [`MEMBER`] with entries after `index`.
    fn message(msg_type: eraftpb::MessageType, index: u64, entries: usize, commit: u64) -> Message {
        let entries = vec![eraftpb::Entry::default(); entries].into();
        let raft = eraftpb::Message { msg_type, to: MEMBER.0, index, entries, commit, ..Default::default() };
        convert::message_from_raft(raft)
    }

    fn due(notifier: &mut CommitNotifier, commit: u64) -> Vec<NodeId> {
        notifier.take_due(Index(commit)).into_iter().collect()
    }

    #[test]
    fn a_member_is_notified_once_per_commit() {
        let mut notifier = CommitNotifier::default();
        notifier.notify_at(Index(7), MEMBER);
        assert_eq!(due(&mut notifier, 6), []);
        assert_eq!(due(&mut notifier, 7), [MEMBER]);
        assert_eq!(due(&mut notifier, 8), []);
    }

    #[test]
    fn a_member_that_waits_for_several_commits_is_notified_of_each() {
        let mut notifier = CommitNotifier::default();
        notifier.notify_at(Index(7), MEMBER);
        notifier.notify_at(Index(8), MEMBER);
        notifier.notify_at(Index(9), MEMBER);
        assert_eq!(due(&mut notifier, 8), [MEMBER]);
        assert_eq!(due(&mut notifier, 9), [MEMBER]);
    }

    #[test]
    fn an_append_or_heartbeat_with_the_commit_is_enough() {
        let mut notifier = CommitNotifier::default();
        notifier.notify_at(Index(7), MEMBER);
        notifier.on_sent(&message(MsgAppend, 7, 3, 7));
        assert_eq!(due(&mut notifier, 7), []);
        notifier.notify_at(Index(6), MEMBER);
        assert_eq!(due(&mut notifier, 7), [], "the member knew before it asked");
        notifier.on_sent(&message(MsgHeartbeat, 0, 0, 9));
        notifier.notify_at(Index(9), MEMBER);
        assert_eq!(due(&mut notifier, 9), []);
    }

    #[test]
    fn a_listener_is_notified_of_each_commit() {
        let mut notifier = CommitNotifier::default();
        notifier.set_listening(MEMBER, true);
        for commit in [7, 8] {
            assert_eq!(due(&mut notifier, commit), [MEMBER]);
            notifier.on_sent(&message(MsgAppend, commit, 0, commit));
            assert_eq!(due(&mut notifier, commit), []);
        }
        notifier.set_listening(MEMBER, false);
        assert_eq!(due(&mut notifier, 9), []);
    }

    #[test]
    fn a_sent_commit_index_counts_only_up_to_the_members_last_entry() {
        let mut notifier = CommitNotifier::default();
        notifier.on_sent(&message(MsgAppend, 3, 2, 9));
        notifier.notify_at(Index(6), MEMBER);
        assert_eq!(due(&mut notifier, 9), [MEMBER]);
    }
}
