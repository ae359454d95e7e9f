//! Tracks the multi-key commands that the proxy has split by slot, for `--split-commands`.

use std::collections::BTreeMap;

use bytes::Bytes;
use pontoon_kv::registry::ResponsePolicy;

use super::reorder::Reorder;
use crate::relay::{
    merge::{self, PartialReply},
    request::{Kind, PendingRequest, Scope},
};

/// The unfinished split commands, by their positions.
///
/// Invariant: the reorder buffer's size includes the replies collected here.
#[derive(Debug, Default)]
pub(super) struct Splits(BTreeMap<u64, Split>);

/// The replies so far to one command.
#[derive(Debug)]
struct Split {
    policy: ResponsePolicy,
    count: usize,
    /// The positions of [`merge::split`].
    positions: Vec<usize>,
    writes: bool,
    partials: BTreeMap<u16, PartialReply>,
}

impl Splits {
    /// Returns one request for each of the command's slots, in slot order.
    pub(super) fn split(&mut self, command: PendingRequest, policy: ResponsePolicy) -> Vec<PendingRequest> {
        let PendingRequest { position, words, kind, received_at, wants_reply, .. } = command;
        let (parts, positions) = merge::split(&words);
        let split =
            Split { policy, count: parts.len(), positions, writes: kind.writes(), partials: BTreeMap::new() };
        self.0.insert(position, split);
        let request = |(index, words)| PendingRequest {
            position,
            scope: Scope::Part(index as u16),
            wants_reply,
            ..PendingRequest::new(words, kind, received_at)
        };
        parts.into_iter().enumerate().map(request).collect()
    }

    /// Takes the reply to one part. After the last part, returns the reply to the whole command.
    pub(super) fn on_reply(
        &mut self,
        part: &PendingRequest,
        index: u16,
        reply: Bytes,
        reorder: &mut Reorder,
    ) -> Option<Bytes> {
        let split = self.0.get_mut(&part.position).expect("a part belongs to a command");
        reorder.add_partial(part.position, reply.len());
        split.partials.insert(
            index,
            PartialReply { shard: part.shard, reply, is_from_proxy: part.kind == Kind::Proxy },
        );
        if split.partials.len() < split.count {
            return None;
        }
        let split = self.0.remove(&part.position)?;
        let partials: Vec<PartialReply> = split.partials.into_values().collect();
        reorder.remove_partial(partials.iter().map(|partial| partial.reply.len()).sum());
        Some(merge::join(split.policy, &partials, &split.positions, split.writes))
    }
}
