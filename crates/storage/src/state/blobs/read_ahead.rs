//! Reads the neighboring blobs of a long string with one system call.
//!
//! lsm-tree reads one block, and so one chunk, per call. Larger blocks would slow down the lookups
//! of single elements, so this module finds the blocks in a table's index and reads them itself.
//!
//! A blob never changes under its key, so the current tables are valid for any view. A blob that
//! they no longer have is looked up as usual, at the view's sequence number.

use std::{collections::BTreeMap, fs::File, sync::Arc};

use bytes::Bytes;
use lsm_tree::{
    AbstractTree, GlobalTableId, SeqNo, Slice, Table,
    file::read_exact,
    file_accessor::FileAccessor,
    table::{
        Block, BlockHandle, DataBlock, IndexBlock, KeyedBlockHandle,
        block::{BlockType, decoder::ParsedItem},
        util::load_block,
    },
};

use super::{Blobs, POINTER, Stored};
use crate::state::trees::COMPRESSION;

/// Maximum number of bulk reads for a string. Each may be as long as the string, and `SETRANGE`
/// can scatter its chunks over any number of groups.
const READS_MAX: usize = 4;

/// Resolves the pointers of one scan, which must have a short range.
pub(in crate::state) struct ReadAhead<'a> {
    blobs: &'a Blobs,
    /// The end of the scan's range.
    to: &'a [u8],
    /// Compressed blocks, by their last keys.
    blocks: BTreeMap<Slice, Bytes>,
    reads: usize,
}

impl<'a> ReadAhead<'a> {
    pub(in crate::state) fn new(blobs: &'a Blobs, to: &'a [u8]) -> ReadAhead<'a> {
        ReadAhead { blobs, to, blocks: BTreeMap::new(), reads: 0 }
    }

    /// Resolves a value like [`Blobs::resolve`], reading neighboring blobs ahead.
    pub(in crate::state) fn resolve(
        &mut self,
        key: &[u8],
        value: &Slice,
        seqno: SeqNo,
    ) -> lsm_tree::Result<Stored> {
        let Some((&POINTER, group)) = value.split_first() else {
            return self.blobs.resolve(key, value, seqno);
        };
        let blob_key = Slice::from([group, key].concat());
        let mut blob = self.find(&blob_key)?;
        if blob.is_none() && self.reads < READS_MAX {
            self.reads += 1;
            self.read_blocks(&blob_key, &[group, self.to].concat())?;
            blob = self.find(&blob_key)?;
        }
        match blob {
            Some(bytes) => Ok(Stored { bytes, start: 0 }),
            None => self.blobs.resolve(key, value, seqno),
        }
    }

    /// Looks for a blob in the blocks that have been read. Verifies the block's checksum.
    fn find(&self, blob_key: &Slice) -> lsm_tree::Result<Option<Slice>> {
        let Some((_, block)) = self.blocks.range::<Slice, _>(blob_key..).next() else { return Ok(None) };
        let block = DataBlock::new(Block::from_reader(&mut &block[..], COMPRESSION)?);
        Ok(block.point_read(blob_key, SeqNo::MAX).map(|blob| blob.value))
    }

    /// Reads the blocks of a range of blob keys, from the table that has the range's start.
    fn read_blocks(&mut self, from: &[u8], to: &[u8]) -> lsm_tree::Result<()> {
        let tree = &self.blobs.tree;
        let version = tree.current_version();
        let mut runs = version.iter_levels().flat_map(|level| level.iter());
        let Some(table) = runs.find_map(|run| run.get_for_key(from)) else { return Ok(()) };
        let id = GlobalTableId::from((tree.id(), table.id()));
        let files = tree.tree_config().descriptor_table.as_ref().expect("`trees::open` sets one");
        let file = match files.access_for_table(&id) {
            Some(file) => file,
            None => {
                let file = Arc::new(File::open(&*table.path)?);
                files.insert_for_table(id, file.clone());
                file
            }
        };
        let handles =
            TableIndex { table, id, file: FileAccessor::File(file.clone()) }.data_blocks(from, to)?;
        let Some(first) = handles.first() else { return Ok(()) };
        // A table's data blocks have no gaps between them.
        let size = handles.iter().map(|handle| handle.size() as usize).sum();
        let mut bytes = Bytes::from_owner(read_exact(&file, *first.offset(), size)?);
        for handle in handles {
            self.blocks.insert(handle.end_key().clone(), bytes.split_to(handle.size() as usize));
        }
        Ok(())
    }
}

/// Reads a table's block index, because lsm-tree doesn't expose its own index reader.
struct TableIndex<'a> {
    table: &'a Table,
    id: GlobalTableId,
    file: FileAccessor,
}

impl TableIndex<'_> {
    fn data_blocks(&self, from: &[u8], to: &[u8]) -> lsm_tree::Result<Vec<KeyedBlockHandle>> {
        let top = self.children(&self.table.regions.tli, from, to)?;
        if self.table.regions.index.is_none() {
            return Ok(top); // The index isn't partitioned.
        }
        let mut blocks = Vec::new();
        for partition in top {
            blocks.extend(self.children(partition.as_ref(), from, to)?);
        }
        Ok(blocks)
    }

    /// Returns the entries of an index block that may cover keys of a range.
    fn children(
        &self,
        parent: &BlockHandle,
        from: &[u8],
        to: &[u8],
    ) -> lsm_tree::Result<Vec<KeyedBlockHandle>> {
        let TableIndex { table, id, file } = self;
        let compression = table.metadata.index_block_compression;
        let block = load_block(*id, &table.path, file, &table.cache, parent, BlockType::Index, compression)?;
        let block = IndexBlock::new(block);
        let mut entries = block.iter();
        let mut children = Vec::new();
        if entries.seek(from, SeqNo::MAX) {
            for entry in entries {
                children.push(entry.materialize(block.as_slice()));
                if entry.compare_key(to, block.as_slice()).is_ge() {
                    break;
                }
            }
        }
        Ok(children)
    }
}
