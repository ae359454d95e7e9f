//! Key-value separation: the parts of long values are written once, and the compactions of the main
//! tree copy only pointers to them. `docs/decisions/blobs.md` gives the reasons, and
//! `docs/formats.md`, section "The state", the bytes.
//!
//! Blobs are in a second tree, which is never compacted. A flush writes them to new tables. Each
//! new table has a **blob group**: a number that is higher than all groups before. A blob's key is
//! its group and the key of its record, so no two tables overlap. A **pointer** is just the group.
//!
//! - Blobs are durable before their pointers. A power cut in between leaves only garbage.
//! - A blob is live while the newest record of its key in the main tree points to its group.
//! - A blob keeps its key when it's copied, so removing garbage never changes the main tree.
//! - Both trees take their sequence numbers from one counter. So a view finds all of its blobs.

mod read_ahead;

use std::{io, path::PathBuf};

use lsm_tree::{
    AbstractTree, AnyTree, InternalValue, SeqNo, Slice, Table, TableId, ValueType,
    config::BloomConstructionPolicy, file::TABLES_FOLDER, table::Writer,
};
use pontoon_kv::layout::is_blob;

pub(super) use self::read_ahead::ReadAhead;
use super::trees::COMPRESSION;

/// First bytes of the main tree's values: a record follows, or a group.
const INLINE: u8 = 0;
const POINTER: u8 = 1;
pub(super) const GROUP_BYTES: usize = size_of::<TableId>();

/// The blobs of a generation.
pub(super) struct Blobs {
    pub(super) tree: AnyTree,
    /// Size of a new table's blobs before compression.
    table_bytes: u64,
}

/// Converts ascending records to values for the main tree, and writes those that are blobs.
pub(super) struct Separator<'a> {
    blobs: &'a Blobs,
    open: Option<TableWriter>,
    written: Vec<Table>,
    value: Vec<u8>,
}

/// Writes a table of blobs. It has no filter, because each lookup finds its key.
pub(super) struct TableWriter {
    pub(super) id: TableId,
    path: PathBuf,
    writer: Writer,
    bytes: u64,
}

/// Whether a value of the main tree points to this group.
pub(super) fn points_to(value: &[u8], group: &[u8]) -> bool {
    value.split_first() == Some((&POINTER, group))
}

impl Blobs {
    pub(super) fn new(tree: AnyTree, table_bytes: u64) -> Blobs {
        Blobs { tree, table_bytes }
    }

    /// Returns the record for a value of the main tree, which was read at this sequence number.
    pub(super) fn resolve(&self, key: &[u8], value: &Slice, seqno: SeqNo) -> lsm_tree::Result<Stored> {
        let record = match value.split_first() {
            Some((&INLINE, _)) => Some(Stored { bytes: value.clone(), start: 1 }),
            Some((&POINTER, group)) => {
                self.tree.get([group, key].concat(), seqno)?.map(|bytes| Stored { bytes, start: 0 })
            }
            _ => None,
        };
        Ok(record.ok_or_else(|| io::Error::other("a part of a long value is missing"))?)
    }

    pub(super) fn separator(&self) -> Separator<'_> {
        Separator { blobs: self, open: None, written: Vec::new(), value: Vec::new() }
    }
}

/// A record in a block of either tree.
pub(super) struct Stored {
    bytes: Slice,
    start: usize,
}

impl AsRef<[u8]> for Stored {
    fn as_ref(&self) -> &[u8] {
        &self.bytes[self.start..]
    }
}

impl Separator<'_> {
    /// Returns the value that the main tree gets for a record.
    pub(super) fn push(&mut self, key: &[u8], record: &[u8]) -> lsm_tree::Result<Slice> {
        if !is_blob(key, record) {
            return Ok(self.value_of(INLINE, record));
        }
        let table = match &mut self.open {
            Some(table) => table,
            none => none.insert(TableWriter::new(self.blobs)?),
        };
        let group = table.id.to_be_bytes();
        table.push([&group, key].concat().into(), record.into())?;
        if table.bytes >= self.blobs.table_bytes {
            self.close_table()?;
        }
        Ok(self.value_of(POINTER, &group))
    }

    /// Adds the blobs to their tree, durably. Call this before the main tree gets their pointers.
    pub(super) fn finish(mut self, gc_watermark: SeqNo) -> lsm_tree::Result<()> {
        self.close_table()?;
        if self.written.is_empty() {
            return Ok(());
        }
        self.blobs.tree.register_tables(&self.written, None, None, &[], gc_watermark)
    }

    fn close_table(&mut self) -> lsm_tree::Result<()> {
        if let Some(table) = self.open.take() {
            self.written.push(table.finish(self.blobs)?);
        }
        Ok(())
    }

    fn value_of(&mut self, kind: u8, bytes: &[u8]) -> Slice {
        self.value.clear();
        self.value.push(kind);
        self.value.extend_from_slice(bytes);
        Slice::from(&self.value[..])
    }
}

impl TableWriter {
    pub(super) fn new(blobs: &Blobs) -> lsm_tree::Result<TableWriter> {
        let id = blobs.tree.get_next_table_id();
        let path = blobs.tree.tree_config().path.join(TABLES_FOLDER).join(id.to_string());
        let writer = Writer::new(path.clone(), id, 0)?
            .use_partitioned_index()
            .use_data_block_compression(COMPRESSION)
            .use_bloom_policy(BloomConstructionPolicy::BitsPerKey(0.0));
        Ok(TableWriter { id, path, writer, bytes: 0 })
    }

    pub(super) fn push(&mut self, key: Slice, blob: Slice) -> lsm_tree::Result<()> {
        self.bytes += blob.len() as u64;
        self.writer.write(InternalValue::from_components(key, blob, 0, ValueType::Value))
    }

    /// Makes the table durable. It isn't in the tree yet.
    pub(super) fn finish(self, blobs: &Blobs) -> lsm_tree::Result<Table> {
        let (_, checksum) = self.writer.finish()?.expect("a table begins with its first blob");
        let config = blobs.tree.tree_config();
        let (cache, files) = (config.cache.clone(), config.descriptor_table.clone());
        Table::recover(self.path, checksum, 0, blobs.tree.id(), cache, files, false, false)
    }
}
