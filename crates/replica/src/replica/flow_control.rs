//! Stops a leader from resending entries that are still in flight.
//!
//! raft-rs 0.7.0 treats every heartbeat response as a sign that an append may have been lost, and
//! resends entries. But heartbeats overtake appends, and every read round sends a heartbeat, so a
//! slow link would fill up with duplicates. Like etcd's Raft, we probe with an *empty* append
//! instead. It queues behind the entries, so its response shows whether they arrived.

use pontoon_kv::{Index, NodeId, Term};
use raft::{Progress, ProgressState, Storage, eraftpb::MessageType};

use super::Replica;
use crate::{Message, MessageKind, convert};

impl Replica {
    /// Passes a heartbeat response to raft-rs without resuming a paused follower.
    pub(super) fn step_heartbeat_response(&mut self, response: Message) {
        let follower = response.from;
        let Some(append) = self.empty_append(&response) else { return self.step_raft(response) };
        // The question would overtake an append that raft-rs hasn't handed out yet.
        let mut unsent = self.raft.raft.msgs.iter().filter(|message| message.to == follower.0);
        let would_overtake = unsent.any(|message| message.get_msg_type() == MessageType::MsgAppend);
        // There can be thousands of read rounds per second, so ask at most once per tick.
        if !would_overtake && self.leadership.may_ask(follower, self.now) {
            // A follower whose log hangs can't respond to any append. It needs further entries
            // anyway, to answer its own clients.
            if self.group_view().vitals(follower).is_some_and(|vitals| vitals.log.is_stalled) {
                return self.step_raft(response);
            }
            self.messages.push(append);
        }
        // `Snapshot` is the only state in which raft-rs sends nothing.
        let progress = self.progress(follower).expect("the follower is paused");
        let state = progress.state;
        let paused = progress.paused;
        progress.state = ProgressState::Snapshot;
        self.step_raft(response);
        let progress = self.progress(follower).expect("a response changes no membership");
        progress.state = state;
        progress.paused = paused;
    }

    /// Returns the append that asks a paused follower for its position, or `None` if the follower
    /// isn't paused or needs a snapshot.
    fn empty_append(&mut self, response: &Message) -> Option<Message> {
        if !self.leads_in(response.term) {
            return None;
        }
        let progress = self.progress(response.from)?;
        if progress.state == ProgressState::Probe {
            // A follower has all entries up to its commit index, even if its disk hangs.
            progress.next_idx = progress.next_idx.max(response.commit.0 + 1);
        }
        if !progress.is_paused() || progress.state == ProgressState::Snapshot {
            return None;
        }
        let index = progress.next_idx - 1;
        Some(Message {
            term: response.term,
            index: Index(index),
            log_term: Term(self.raft.store().term(index).ok()?),
            commit: Index(self.raft.raft.raft_log.committed),
            ..Message::new(MessageKind::Append, self.config.node, response.from)
        })
    }

    pub(super) fn step_append_response(&mut self, response: Message) {
        let follower = response.from;
        let is_current = self.leads_in(response.term);
        let progress = self.progress(follower).filter(|progress| progress.state != ProgressState::Replicate);
        match progress {
            Some(progress) if is_stale_rejection(&response, progress) => {}
            // The follower accepts an empty append, so the entries before it were lost. raft-rs
            // would ignore a response without news.
            Some(progress) if is_current && confirms_position(&response, progress) => {
                progress.become_replicate();
                self.step_raft(response);
                self.raft.raft.send_append(follower.0);
            }
            _ => self.step_raft(response),
        }
    }

    pub(super) fn step_raft(&mut self, message: Message) {
        // An error means that the message is outdated, such as one from a removed member.
        let _ = self.raft.step(convert::message_to_raft(message));
    }

    pub(super) fn leads_in(&self, term: Term) -> bool {
        self.leads() && term.0 == self.raft.raft.term
    }

    fn progress(&mut self, follower: NodeId) -> Option<&mut Progress> {
        self.raft.raft.mut_prs().get_mut(follower.0)
    }
}

fn confirms_position(response: &Message, progress: &Progress) -> bool {
    progress.state == ProgressState::Probe
        && !response.reject
        && response.index.0 == progress.matched
        && progress.next_idx == progress.matched + 1
}

/// Whether the message rejects an append, but a later acknowledgement has overtaken it.
///
/// raft-rs 0.7.0 would act on the rejection, and end up with `next <= matched` (its pull request
/// 557). Dropping the rejection is safe, because a follower never loses entries that it has
/// acknowledged.
fn is_stale_rejection(response: &Message, progress: &Progress) -> bool {
    response.reject
        && response.request_snapshot == Index(0)
        && (response.index.0 <= progress.matched || response.reject_hint.0 < progress.matched)
}
