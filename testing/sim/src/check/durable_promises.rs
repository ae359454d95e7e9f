//! Votes, terms and acknowledged entries are durable before a server sends them (Raft paper, figure
//! 2: "updated on stable storage before responding to RPCs").

use pontoon_replica::{Message, MessageKind, Status};

use super::{Violation, ensure};
use crate::world::Disk;

/// Checks that the progress that a server reports is on its disk. Otherwise the other members may
/// refuse the server after a restart, because its log ends too early.
pub(super) fn on_status(status: &Status, disk: &Disk) -> Result<(), Violation> {
    let (reported, last) = (status.persisted.min(status.applied), disk.log.last().max(disk.state.index()));
    ensure!(reported <= last, "progress is durable", "entry {reported} is reported, the disk has {last}");
    Ok(())
}

pub(super) fn on_send(message: &Message, disk: &Disk) -> Result<(), Violation> {
    let Message { kind, from, to, term, index, reject, .. } = message;
    let known = disk.log.hard_state;
    let is_durable = match kind {
        MessageKind::RequestVoteResponse if !reject => {
            known.term > *term || (known.term == *term && known.vote == *to)
        }
        // In a later term, the new leader may have replaced entries that were acknowledged before.
        MessageKind::AppendResponse if !reject => {
            known.term > *term || (known.term == *term && disk.log.last().max(disk.state.index()) >= *index)
        }
        MessageKind::Synced => disk.log.last().max(disk.state.index()) >= *index,
        MessageKind::RequestVote => known.term >= *term,
        // A leader that forgot its term could send other entries with the same index and term.
        MessageKind::Append if !message.entries.is_empty() => known.term >= *term,
        _ => true,
    };
    ensure!(
        is_durable,
        "promises are durable",
        "n{from} sends {kind:?} to n{to} (term {term}, index {index}); on its disk are term {}, vote {}, last {}",
        known.term,
        known.vote,
        disk.log.last()
    );
    Ok(())
}
