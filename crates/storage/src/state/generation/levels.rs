//! Target sizes of the tree's levels. They follow the size of the tree, like RocksDB's dynamic
//! level sizes: the level above the last one has a tenth of it.
//!
//! lsm-tree 3.1.14 has fixed targets, so that level may be as large as the last one. And it limits
//! only the lower level's part of a merge. New values have ascending ids, so they all fall into the
//! range of one table below. One merge would copy most of the data, and the writer would stall.
//!
//! lsm-tree also considers only the level that is furthest above its target, and does nothing at
//! all if it finds no merge for that level within 50 times the target table size. [`strategy`]
//! makes sure that this never blocks the first level (`docs/internals/decisions/compaction.md`).

use std::sync::Arc;

use lsm_tree::{
    AbstractTree, AnyTree,
    compaction::{Choice, CompactionStrategy, Leveled, MoveDown},
};

/// Number of flushed memtables that are compacted into the next level together. The tree's default
/// is 4. With a higher number, records that are overwritten often are written to disk less often,
/// but reads check more filters. The next level has up to this many tables, too, and a compaction
/// may have to read all of them.
const LEVEL0_TABLES_MIN: u8 = 8;
/// The higher number for a first level that has less than twice the size of the next one. Its
/// compaction would mostly copy old records.
pub(super) const LEVEL0_TABLES_MAX: u8 = 16;

/// Maximum size of a level, as a multiple of the level above it.
const RATIO: f32 = 10.0;

/// Returns the strategy for the tree's next compaction, and its choice, which is costly to compute.
/// It's guaranteed to choose some work if the first level has [`LEVEL0_TABLES_MAX`] tables,
/// whatever the sizes and key ranges of all tables. No other compaction may be running.
pub(super) fn strategy(tree: &AnyTree, table_bytes: u64) -> (Arc<dyn CompactionStrategy>, Choice) {
    let version = tree.current_version();
    let with_choice = |strategy: Arc<dyn CompactionStrategy>| {
        let choice = strategy.choose(&version, tree.tree_config(), &Default::default());
        (strategy, choice)
    };
    let sizes: Vec<u64> = version.iter_levels().map(|level| level.size()).collect();
    let is_used: Vec<bool> = sizes.iter().map(|bytes| *bytes > 0).collect();
    // A debug build of `Leveled` asserts that no empty level is below a used one.
    if let Some(level) = (1..is_used.len() - 1).rfind(|level| is_used[*level] && !is_used[level + 1]) {
        return with_choice(Arc::new(MoveDown(level as u8, level as u8 + 1)));
    }
    let next_bytes = sizes[1..].iter().find(|bytes| **bytes > 0).unwrap_or(&0);
    let level0_tables = if sizes[0] < 2 * next_bytes { LEVEL0_TABLES_MAX } else { LEVEL0_TABLES_MIN };
    let is_due = version.l0().table_count() >= usize::from(level0_tables);
    // Doubling the table size admits larger merges, and raises the targets of the levels. At the
    // size of the whole tree, no lower level exceeds its target, so the first level is chosen.
    let mut table_bytes = table_bytes.max(1);
    loop {
        let (strategy, choice) = with_choice(Arc::new(leveled(&sizes, level0_tables, table_bytes)));
        if !is_due || choice != Choice::DoNothing {
            return (strategy, choice);
        }
        assert!(table_bytes < sizes.iter().sum(), "no compaction was chosen for levels of {sizes:?} bytes");
        table_bytes *= 2;
    }
}

/// Configures leveled compaction for a tree whose levels have these sizes, in bytes.
fn leveled(sizes: &[u64], level0_tables: u8, table_bytes: u64) -> Leveled {
    let levels = sizes[1..].iter().filter(|bytes| **bytes > 0).count();
    let level1_bytes = u64::from(level0_tables) * table_bytes;
    let level2_bytes = sizes.iter().sum::<u64>() as f32 / RATIO.powi(levels.max(2) as i32 - 2);
    // Once this ratio is at its maximum, the last level outgrows its target, and the tree adds one.
    let first_ratio = (level2_bytes / level1_bytes as f32).clamp(1.0, RATIO);
    let leveled = Leveled::default().with_l0_threshold(level0_tables).with_table_target_size(table_bytes);
    leveled.with_level_ratio_policy(vec![first_ratio, RATIO])
}

#[cfg(test)]
mod tests {
    use lsm_tree::{Config, SeqNo, SequenceNumberCounter};

    use super::*;

    /// Includes trees that are already stalled, and tables that no lower table's range contains.
    #[test]
    fn the_first_level_is_compacted_in_a_tree_of_any_shape() {
        pontoon_random::for_seeds(0..pontoon_random::scaled(100), |seed| {
            let mut rng = pontoon_random::Rng::new(seed);
            let directory = tempfile::tempdir_in(pontoon_watchdog::fast_temp_dir(2 << 30)).unwrap();
            let seqno = SequenceNumberCounter::default();
            let tree = Config::new(directory.path(), seqno.clone(), Default::default()).open().unwrap();
            let lower_levels = (rng.within((1, 6)) as u8..=6).rev();
            for level in lower_levels.chain([0; LEVEL0_TABLES_MAX as usize]) {
                let first = rng.below(1000);
                for _ in 0..1 << rng.below(if level == 0 { 4 } else { 11 }) {
                    tree.insert((first + rng.below(5000)).to_be_bytes(), rng.bytes(200), seqno.next());
                }
                tree.flush_active_memtable(SeqNo::MAX).unwrap();
                if level > 0 {
                    tree.compact(Arc::new(MoveDown(0, level)), SeqNo::MAX).unwrap();
                }
            }
            let table_bytes = 1 << rng.below(13);
            while tree.l0_run_count() > 0 {
                let before = tree.current_version().id();
                tree.compact(strategy(&tree, table_bytes).0, SeqNo::MAX).unwrap();
                assert_ne!(tree.current_version().id(), before, "no compaction was chosen");
            }
        });
    }

    #[test]
    fn no_merge_copies_much_of_a_large_tree() {
        const TABLE_BYTES: u64 = 16 << 10;
        let directory = tempfile::tempdir().unwrap();
        let seqno = SequenceNumberCounter::default();
        let tree = Config::new(directory.path(), seqno.clone(), Default::default()).open().unwrap();
        for flush in 0..240 {
            // The last key stands for the position record.
            for key in (flush * 101..).take(101).chain([u32::MAX]) {
                tree.insert(key.to_be_bytes(), [0; 150], seqno.next());
            }
            tree.flush_active_memtable(SeqNo::MAX).unwrap();
            loop {
                let (strategy, choice) = strategy(&tree, TABLE_BYTES);
                match choice {
                    Choice::DoNothing => break,
                    Choice::Merge(input) => {
                        assert!(input.table_ids.len() <= 40, "{} of {flush} tables", input.table_ids.len())
                    }
                    Choice::Move(_) | Choice::Drop(_) => {}
                }
                tree.compact(strategy, SeqNo::MAX).unwrap();
            }
        }
    }
}
