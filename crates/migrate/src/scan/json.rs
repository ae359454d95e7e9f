//! Builds a JSON document with commands of a bounded size.

use std::mem;

use bytes::Bytes;
use pontoon_cli_support::terminal::failure::Failure;
use pontoon_kv::{
    json::{self, Node},
    rdb,
};

use super::{Commands, PAYLOAD_BYTES_MAX};
use crate::{
    pages::json::{PATH_BYTES_MAX, selector},
    reader::on_key,
};

/// A command ends at this many bytes, or children. A longer array or object gets its own commands.
const PIECE_BYTES: usize = 128 << 10;
const PIECE_CHILDREN: usize = 4096;

/// The children of one array or object that have yet to be written.
struct Piece<'a> {
    key: &'a Bytes,
    path: &'a [u8],
    is_object: bool,
    entries: Vec<Vec<u8>>,
    bytes: usize,
}

/// Writes a [part of a document](crate::pages::Part::Json).
pub(super) fn put(
    commands: &mut dyn Commands,
    key: &Bytes,
    start: usize,
    text: &[u8],
) -> Result<(), Failure> {
    let root = Node::new(text);
    if start == 0 {
        if text.len() <= PAYLOAD_BYTES_MAX || !can_append(b"$", root) || commands.splits_payloads() {
            return commands.put(on_key("RESTORE", key, &[b"0", &rdb::json_payload(text)]));
        }
        commands.put(on_key("JSON.SET", key, &[b"$", emptied(root)]))?;
    }
    append(commands, key, b"$", root)
}

/// Appends the children of `parent` to the array or object at `path`.
fn append(commands: &mut dyn Commands, key: &Bytes, path: &[u8], parent: Node) -> Result<(), Failure> {
    let is_object = parent.text().starts_with(b"{");
    let mut piece = Piece { key, path, is_object, entries: Vec::new(), bytes: 0 };
    let path_of = |child: Node| match is_object {
        true => [path, b"[", &selector(&json::unquote(child.name())), b"]"].concat(),
        false => [path, b"[-1]"].concat(),
    };
    for child in parent.children() {
        let text = child.text();
        if text.len() > PIECE_BYTES && can_append(&path_of(child), child) {
            let label = &child.entry[..child.entry.len() - text.len()];
            piece.push(commands, [label, emptied(child)].concat())?;
            piece.write(commands)?;
            append(commands, key, &path_of(child), child)?;
        } else if is_object && !survives_merge(child) {
            piece.write(commands)?;
            commands.put(on_key("JSON.SET", key, &[&path_of(child), text]))?;
        } else {
            piece.push(commands, child.entry.to_vec())?;
        }
    }
    piece.write(commands)
}

/// Whether a value is an array or object whose children [`append`] can write with valid paths.
fn can_append(path: &[u8], parent: Node) -> bool {
    let is_reachable =
        |child: Node| path.len() + child.name().len() <= PATH_BYTES_MAX || survives_merge(child);
    parent.is_container() && path.len() <= PATH_BYTES_MAX && parent.children().all(is_reachable)
}

fn emptied(container: Node) -> &'static [u8] {
    if container.text().starts_with(b"{") { b"{}" } else { b"[]" }
}

/// Whether `JSON.MERGE` stores a member as it is. It drops null members, except inside arrays.
fn survives_merge(member: Node) -> bool {
    match member.text() {
        b"null" => false,
        [b'{', ..] => member.children().all(survives_merge),
        _ => true,
    }
}

impl Piece<'_> {
    fn push(&mut self, commands: &mut dyn Commands, entry: Vec<u8>) -> Result<(), Failure> {
        self.bytes += entry.len();
        self.entries.push(entry);
        let is_full = self.bytes >= PIECE_BYTES || self.entries.len() == PIECE_CHILDREN;
        if is_full { self.write(commands) } else { Ok(()) }
    }

    fn write(&mut self, commands: &mut dyn Commands) -> Result<(), Failure> {
        let entries = mem::take(&mut self.entries);
        self.bytes = 0;
        if entries.is_empty() {
            return Ok(());
        }
        if self.is_object {
            return commands.put(on_key("JSON.MERGE", self.key, &[self.path, &json::enclose(b'{', entries)]));
        }
        let mut request = on_key("JSON.ARRAPPEND", self.key, &[self.path]);
        request.extend(entries.into_iter().map(Bytes::from));
        commands.put(request)
    }
}
