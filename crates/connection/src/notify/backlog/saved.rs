//! Carries the backlog over a clean restart, after which no replay of the log refills it.
//!
//! The encoding is specified under "Sealed records" in `docs/internals/formats.md`.

use bytes::{Buf, BufMut, Bytes};
use pontoon_kv::{Audience, Index, Message};

use super::{Backlog, Delivery, Ledger, Position, Queue};

impl Backlog {
    /// Encodes the backlog. Returns `None` if it covers no position.
    pub(in crate::notify) fn save(&self) -> Option<Vec<u8>> {
        let mut out = Vec::new();
        for position in [self.start?, self.end, self.origin.unwrap_or_default(), self.slots_lost_at] {
            out.put_u128_le(position.0);
        }
        for queue in [&self.published, &self.key_events] {
            out.put_u128_le(queue.dropped.0);
            out.put_u64_le(queue.messages.len() as u64);
            for delivery in &queue.messages {
                out.put_u128_le(delivery.position.0);
                out.put_u8((delivery.message.audience == Audience::ShardChannel).into());
                for part in [&delivery.message.channel, &delivery.message.text] {
                    out.put_u64_le(part.len() as u64);
                    out.put_slice(part);
                }
            }
        }
        Some(out)
    }

    /// Decodes a saved backlog for a state that ends at entry `last`. Returns `None` if the backlog
    /// is malformed or doesn't cover that entry.
    pub(in crate::notify) fn load(mut saved: Bytes, last: Index, ledger: &Ledger) -> Option<Backlog> {
        let saved = &mut saved;
        let (start, saved_end) = (position(saved)?, position(saved)?);
        let origin = Some(position(saved)?).filter(|origin| *origin != Position::default());
        let slots_lost_at = position(saved)?;
        let end = Position::start_of(Index(last.0 + 1));
        if !(start..=saved_end).contains(&end) {
            return None;
        }
        let (published, key_events) = (queue(saved, end, ledger)?, queue(saved, end, ledger)?);
        let slots_lost_at = slots_lost_at.min(end);
        Some(Backlog { published, key_events, start: Some(start), origin, end, slots_lost_at })
    }
}

/// Decodes a queue without the messages after `end`, which the replay publishes again.
fn queue(saved: &mut Bytes, end: Position, ledger: &Ledger) -> Option<Queue> {
    let mut queue = Queue { dropped: position(saved)?.min(end), ..Queue::default() };
    for _ in 0..saved.try_get_u64_le().ok()? {
        let position = position(saved)?;
        let audience = if saved.try_get_u8().ok()? == 0 { Audience::Channel } else { Audience::ShardChannel };
        let index = Index((position.0 >> 64) as u64);
        let message = Message { index, audience, channel: part(saved)?, text: part(saved)? };
        if position <= end {
            queue.push(Delivery::new(&message, position, ledger));
        }
    }
    Some(queue)
}

fn position(saved: &mut Bytes) -> Option<Position> {
    saved.try_get_u128_le().ok().map(Position)
}

fn part(saved: &mut Bytes) -> Option<Bytes> {
    let length = usize::try_from(saved.try_get_u64_le().ok()?).ok()?;
    (length <= saved.len()).then(|| saved.split_to(length))
}
