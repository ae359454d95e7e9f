//! The format of `cluster.toml`.

use std::{
    cmp::Ordering,
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};

use pontoon_net::input;
use serde::{Deserialize, Serialize};

use super::{DirectoryError, io, write};

/// Format version of `cluster.toml`. Files of version 1 have no field `format`.
const FORMAT: u32 = 5;

/// The part of `cluster.toml` that all versions have.
#[derive(Deserialize)]
struct AnyFormat {
    #[serde(default)]
    format: u32,
}

/// The contents of `cluster.toml`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub(super) struct Cluster {
    format: u32,
    pub(super) size: u16,
    /// Number of initial members. They are numbered from 1.
    #[serde(alias = "founders")]
    pub(super) initial_members: u16,
    pub(super) cluster_name: String,
    /// Servers that have replied at least once, so they had data.
    pub(super) started: BTreeSet<u64>,
    /// Servers that joined the cluster later, or again after they had lost their data.
    pub(super) joined: BTreeSet<u64>,
    /// The shard of each server, from server 1 on. Empty until there are several shards.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) shards: Vec<u16>,
    /// Shards that aren't split off yet.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) planned: BTreeSet<u16>,
}

impl Cluster {
    /// Describes a cluster of one shard whose servers have yet to start.
    pub(super) fn new(cluster_name: String, size: u16) -> Cluster {
        let (started, joined, shards, planned) = Default::default();
        Cluster {
            format: FORMAT,
            size,
            initial_members: size,
            cluster_name,
            started,
            joined,
            shards,
            planned,
        }
    }

    pub(super) fn shard_names(&self) -> BTreeSet<u16> {
        self.shards.iter().copied().chain([0]).collect()
    }
}

/// Replaces `cluster.toml` atomically.
pub(super) fn save(dir: &Path, cluster: &Cluster) -> Result<(), DirectoryError> {
    let text = toml::to_string(cluster).expect("numbers and strings are TOML");
    let new = dir.join("cluster.toml.new");
    let path = cluster_path(dir);
    write(&new, &text)?;
    fs::rename(&new, &path).map_err(io("create", &path))
}

pub(super) fn read(path: &Path) -> Result<Cluster, DirectoryError> {
    let text = input::read_text(path).map_err(io("read", path))?;
    let corrupt = |error: toml::de::Error| DirectoryError::Corrupt {
        path: path.to_path_buf(),
        reason: error.message().to_string(),
    };
    match toml::from_str::<AnyFormat>(&text).map_err(corrupt)?.format.cmp(&FORMAT) {
        Ordering::Equal => toml::from_str(&text).map_err(corrupt),
        Ordering::Greater => Err(DirectoryError::NewerFormat { path: path.to_path_buf() }),
        Ordering::Less => Err(DirectoryError::OlderFormat { path: path.to_path_buf() }),
    }
}

pub(super) fn cluster_path(dir: &Path) -> PathBuf {
    dir.join("cluster.toml")
}
