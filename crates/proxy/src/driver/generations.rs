//! Keeps the generations of recovered shards next to the journals, so that a restarted proxy doesn't
//! go back to the old servers while it can reach only those.
//!
//! Each line of the file has a shard and a generation. Proxies only append, so those on one address
//! can share it. It belongs to one list of servers, because a drill has the same cluster id.

use std::{
    collections::BTreeMap,
    io::{self, Read, Write},
    path::PathBuf,
};

use pontoon_resp::cluster::ShardId;
use tokio::time::Instant;

use super::{CHECK_INTERVAL, journal_directory::JournalDirectory};
use crate::Router;

pub(super) struct GenerationFile {
    directory: JournalDirectory,
    servers: String,
    known: BTreeMap<ShardId, u64>,
    /// When the file was last read. It may be deleted at any time.
    read_at: Option<Instant>,
}

impl GenerationFile {
    pub(super) fn new(directory: JournalDirectory, servers: &[String]) -> GenerationFile {
        GenerationFile { directory, servers: servers.join(","), known: BTreeMap::new(), read_at: None }
    }

    /// Gives the router and the file each other's generations. Call this after the router's steps,
    /// and before any relay advances.
    pub(super) fn merge(&mut self, router: &mut Router) {
        let Some(cluster) = router.cluster_id() else { return };
        let mut is_due =
            self.read_at.is_none_or(|at| !self.known.is_empty() && at.elapsed() >= CHECK_INTERVAL);
        // An unsharded cluster gets a new id instead.
        for shard in router.shards().filter(|_| !router.is_unsharded()) {
            is_due |= raise(&mut self.known, shard.id(), shard.generation());
        }
        if is_due {
            self.read_at = Some(Instant::now());
            // The journal reports the directory's errors.
            if let Ok(Some(path)) = self.merge_file(&format!("{cluster} {}", self.servers)) {
                router.generations_file = Some(path);
            }
        }
        for (shard, generation) in &self.known {
            router.raise_generation(*shard, *generation);
        }
    }

    /// Returns the file's path if it had news.
    fn merge_file(&mut self, owner: &str) -> io::Result<Option<PathBuf>> {
        let (mut file, path) = self.directory.open_generations(owner, !self.known.is_empty())?;
        let mut text = String::new();
        file.read_to_string(&mut text)?;
        let mut stored = BTreeMap::new();
        let mut has_news = false;
        for (shard, generation) in text.lines().filter_map(parse) {
            raise(&mut stored, shard, generation);
            has_news |= raise(&mut self.known, shard, generation);
        }
        for (shard, generation) in self.known.iter().filter(|(shard, known)| stored.get(shard) < Some(known))
        {
            // The line before may be incomplete.
            file.write_all(format!("\n{shard} {generation}").as_bytes())?;
        }
        Ok(has_news.then_some(path))
    }
}

fn parse(line: &str) -> Option<(ShardId, u64)> {
    let (shard, generation) = line.split_once(' ')?;
    shard.parse().ok().zip(generation.parse().ok())
}

/// Returns whether the generation is news.
fn raise(generations: &mut BTreeMap<ShardId, u64>, shard: ShardId, generation: u64) -> bool {
    let is_later = generation > generations.get(&shard).copied().unwrap_or(0);
    if is_later {
        generations.insert(shard, generation);
    }
    is_later
}
