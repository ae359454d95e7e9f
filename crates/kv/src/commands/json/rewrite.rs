//! Rewrites a document's text, replacing or removing the matches of a path.

use std::{cmp::Reverse, collections::BTreeMap};

use crate::{
    CommandError, Failure,
    exec::json::meter::Meter,
    redis::json::{DEPTH_MAX, Node, TOO_DEEP, Type, value_len},
};

/// Work and memory of sorting a match, or of looking up a member.
const LOOKUP_BYTES: usize = 128;

/// Replaces each match by the result of `change`, which also gets the match's number. Returns
/// `None` if all results are `None`.
///
/// The text is built from its end. So the earlier matches keep their offsets, and `change` sees the
/// effects on all matches inside its value.
pub(super) fn rewrite(
    meter: &mut Meter,
    text: &[u8],
    matches: &[Node],
    mut change: impl FnMut(&mut Meter, usize, Node) -> Result<Option<Vec<u8>>, Failure>,
) -> Result<Option<Vec<u8>>, Failure> {
    meter.hold(matches.len() * LOOKUP_BYTES)?;
    let mut order: Vec<_> = matches.iter().enumerate().collect();
    order.sort_by_key(|(_, node)| Reverse(node.start()));
    let mut head = text;
    let mut tail = Tail::default();
    let mut is_changed = false;
    for (number, node) in order {
        let is_intact = node.end() <= head.len();
        tail.prepend(meter, &head[node.start()..])?;
        head = &head[..node.start()];
        let rest = &tail.buffer[tail.start..];
        let old = if is_intact { node.text() } else { &rest[..value_len(rest)] };
        meter.work(old.len())?;
        if let Some(new) = change(meter, number, node.with_text(old))? {
            meter.work(new.len())?;
            tail.start += old.len();
            tail.prepend(meter, &new)?;
            is_changed = true;
        }
    }
    meter.hold(head.len() + tail.buffer.len() - tail.start)?;
    Ok(is_changed.then(|| [head, &tail.buffer[tail.start..]].concat()))
}

/// A buffer that is built by prepending.
#[derive(Default)]
struct Tail {
    buffer: Vec<u8>,
    start: usize,
}

impl Tail {
    fn prepend(&mut self, meter: &mut Meter, bytes: &[u8]) -> Result<(), Failure> {
        if bytes.len() > self.start {
            let room = bytes.len() - self.start + self.buffer.len() / 2;
            meter.hold(room + self.buffer.len())?;
            let mut buffer = vec![0; room + self.buffer.len()];
            buffer[room..].copy_from_slice(&self.buffer);
            *self = Tail { buffer, start: room + self.start };
        }
        self.start -= bytes.len();
        self.buffer[self.start..][..bytes.len()].copy_from_slice(bytes);
        Ok(())
    }
}

/// Returns each match once, in the order of the text, without those inside other matches.
pub(super) fn outermost(mut matches: Vec<Node>) -> Vec<Node> {
    matches.sort_unstable_by_key(|node| node.offset);
    matches.dedup_by(|later, kept| later.offset < kept.end());
    matches
}

/// Returns the text without some [`outermost`] matches.
pub(super) fn remove(text: &[u8], matches: &[Node]) -> Vec<u8> {
    let mut out = Vec::new();
    let mut done = 0;
    for node in matches {
        out.extend_from_slice(text.get(done..node.offset).unwrap_or_default());
        let is_first = out.pop_if(|last| *last == b',').is_none();
        done = node.end() + usize::from(is_first && text.get(node.end()) == Some(&b','));
    }
    out.extend_from_slice(&text[done..]);
    out
}

/// Appends the result of a merge patch (RFC 7396).
pub(super) fn put_merged(
    meter: &mut Meter,
    out: &mut Vec<u8>,
    old: Node,
    patch: Node,
) -> Result<(), Failure> {
    if patch.kind() != Type::Object {
        return meter.extend(out, patch.text());
    }
    let old = if old.kind() == Type::Object { old } else { Node::new(b"{}") };
    meter.work(old.text().len() + 2 * patch.text().len())?;
    let mut changes = BTreeMap::new();
    for change in patch.children() {
        meter.hold(LOOKUP_BYTES)?;
        changes.insert(change.name(), change);
    }
    meter.extend(out, b"{")?;
    for member in old.children() {
        meter.work(LOOKUP_BYTES)?;
        match changes.remove(member.name()) {
            Some(change) => put_member(meter, out, member, change)?,
            None => meter.extend(out, member.entry).and_then(|()| meter.extend(out, b","))?,
        }
    }
    for change in patch.children().filter(|change| changes.contains_key(change.name())) {
        put_member(meter, out, Node::new(b"null"), change)?;
    }
    out.pop_if(|last| *last == b',');
    meter.extend(out, b"}")
}

fn put_member(meter: &mut Meter, out: &mut Vec<u8>, old: Node, patch: Node) -> Result<(), Failure> {
    if patch.kind() == Type::Null {
        return Ok(());
    }
    meter.extend(out, patch.name())?;
    meter.extend(out, b":")?;
    put_merged(meter, out, old, patch)?;
    meter.extend(out, b",")
}

/// Fails if the document would be too deep with a value of this many levels in place of `node`.
pub(super) fn check_depth(node: Node, levels: usize) -> Result<(), CommandError> {
    if node.depth + levels > DEPTH_MAX { Err(TOO_DEEP) } else { Ok(()) }
}
