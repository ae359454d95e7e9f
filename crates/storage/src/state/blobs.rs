//! Key-value separation, as in WiscKey (Lu et al., FAST 2016): chunks of large values are written
//! once, and compactions of the main tree copy only pointers to them. See
//! `docs/internals/decisions/blobs.md` for the rationale and `docs/internals/formats.md` for the
//! encoding.
//!
//! Blobs live in a second tree that is never compacted. A flush writes them to new tables, each
//! identified by an increasing **blob group** number. A blob's key is its group followed by the
//! record key, so tables never overlap and a **pointer** only needs to store the group.
//!
//! Invariants:
//!
//! - Blobs become durable before their pointers, so a crash in between only leaves garbage.
//! - A blob is live as long as the newest record for its key points to its group.
//! - Copying a blob preserves its key, so garbage collection never modifies the main tree.
//! - Both trees share one sequence number counter, so a view can always find its blobs.

mod read_ahead;

use std::{io, path::PathBuf};

use lsm_tree::{
    AbstractTree, AnyTree, InternalValue, SeqNo, Slice, Table, TableId, ValueType,
    config::BloomConstructionPolicy, file::TABLES_FOLDER, table::Writer,
};
use pontoon_kv::layout::is_blob;

pub(super) use self::read_ahead::ReadAhead;
use super::trees::COMPRESSION;

/// Tag bytes for values in the main tree, followed by the record or its blob group respectively.
const INLINE: u8 = 0;
const POINTER: u8 = 1;
pub(super) const GROUP_BYTES: usize = size_of::<TableId>();

/// The blobs of a generation.
pub(super) struct Blobs {
    pub(super) tree: AnyTree,
    /// Target size of a blob table, before compression.
    table_bytes: u64,
}

/// Splits a sorted stream of records into blobs, which it writes, and values for the main tree.
pub(super) struct Separator<'a> {
    blobs: &'a Blobs,
    open: Option<TableWriter>,
    written: Vec<Table>,
    value: Vec<u8>,
}

/// Writes a blob table. Lookups never miss, so the table needs no Bloom filter.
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
    /// Adds a record and returns the value to store in the main tree: the record itself or a
    /// pointer.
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
        let cache = config.cache.clone();
        let files = config.descriptor_table.clone();
        Table::recover(self.path, checksum, 0, blobs.tree.id(), cache, files, false, false)
    }
}
