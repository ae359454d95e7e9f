//! Stages an incoming snapshot by writing it durably to a new generation before it is installed.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::{
        Arc,
        mpsc::{Receiver, SyncSender, sync_channel},
    },
    thread::{self, JoinHandle},
};

use bytes::Bytes;
use lsm_tree::{AbstractTree, AnyTree, SeqNo, SequenceNumberCounter, compaction::MoveDown};
use pontoon_kv::{GroupId, Index};

use super::{Resources, blobs::Blobs, directory, generation, keys, trees};
use crate::disk;

/// The snapshot can't be stored. Its files are removed, and the state hasn't changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("storing the snapshot failed: {0}")]
pub struct StageError(String);

/// A snapshot that is being received. Dropping it removes its files.
#[derive(Debug)]
pub struct Stage {
    index: Index,
    generation: u64,
    path: PathBuf,
    blocks: Option<SyncSender<Message>>,
    writer: Option<JoinHandle<Result<(), StageError>>>,
}

/// A complete, durable snapshot for [`StateStore::install`](super::StateStore::install). Dropping
/// it removes its files.
#[derive(Debug)]
pub struct Staged {
    pub(super) index: Index,
    pub(super) generation: u64,
    path: PathBuf,
    pub(super) installed: bool,
}

#[derive(Debug)]
enum Message {
    Block(Vec<(Bytes, Bytes)>),
    Finish,
}

/// Maximum number of blocks in the queue to the writing thread.
const BLOCKS_WAITING_MAX: usize = 4;

impl Stage {
    pub(super) fn start(
        directory: &Path,
        generation: u64,
        group: GroupId,
        index: Index,
        resources: &Resources,
    ) -> Result<Stage, StageError> {
        let path = directory::generation_path(directory, generation);
        let (sender, receiver) = sync_channel(BLOCKS_WAITING_MAX);
        let writer = Writer {
            directory: directory.to_owned(),
            path: path.clone(),
            group,
            index,
            resources: resources.clone(),
        };
        let thread =
            thread::Builder::new().name("state-stage".to_owned()).spawn(move || writer.run(&receiver));
        let thread = thread.map_err(|error| StageError(error.to_string()))?;
        Ok(Stage { index, generation, path, blocks: Some(sender), writer: Some(thread) })
    }

    /// Last log index in the snapshot.
    pub fn index(&self) -> Index {
        self.index
    }

    /// Adds the next key-value pairs. Keys must ascend within and across calls. Waits if the disk
    /// can't keep up.
    ///
    /// # Errors
    ///
    /// Returns an error if writing these or earlier pairs has failed, or keys didn't ascend. Drop
    /// the stage.
    pub fn push(&mut self, pairs: Vec<(Bytes, Bytes)>) -> Result<(), StageError> {
        self.send(Message::Block(pairs))
    }

    /// Completes the snapshot and waits until it is durable.
    ///
    /// # Errors
    ///
    /// Fails under the same conditions as [`Stage::push`].
    pub fn finish(mut self) -> Result<Staged, StageError> {
        self.send(Message::Finish)?;
        self.join()?;
        let path = std::mem::take(&mut self.path);
        Ok(Staged { index: self.index, generation: self.generation, path, installed: false })
    }

    /// Sends a message. If the writing thread has ended, returns its error.
    fn send(&mut self, message: Message) -> Result<(), StageError> {
        let sent = self.blocks.as_ref().is_some_and(|blocks| blocks.send(message).is_ok());
        if sent {
            Ok(())
        } else {
            Err(self.join().err().unwrap_or_else(|| StageError("it was already aborted".to_owned())))
        }
    }

    fn join(&mut self) -> Result<(), StageError> {
        self.blocks = None;
        match self.writer.take().map(JoinHandle::join) {
            Some(Ok(result)) => result,
            Some(Err(_panic)) => Err(StageError("the tree panicked".to_owned())),
            None => Ok(()),
        }
    }
}

impl Drop for Stage {
    fn drop(&mut self) {
        let _aborted = self.join();
        remove(&self.path);
    }
}

impl Drop for Staged {
    fn drop(&mut self) {
        if !self.installed {
            remove(&self.path);
        }
    }
}

/// Removes the files of an aborted snapshot. If that fails, the next start removes them.
fn remove(path: &Path) {
    if !path.as_os_str().is_empty()
        && let Err(error) = fs::remove_dir_all(path)
        && error.kind() != std::io::ErrorKind::NotFound
    {
        tracing::warn!(directory = %path.display(), %error, "an aborted snapshot could not be removed");
    }
}

/// Writes the snapshot to a new tree, on a thread of its own. (An ingestion borrows the tree, so
/// [`Stage`] couldn't have fields for both.)
struct Writer {
    directory: PathBuf,
    path: PathBuf,
    group: GroupId,
    index: Index,
    resources: Resources,
}

impl Writer {
    fn run(self, blocks: &Receiver<Message>) -> Result<(), StageError> {
        let seqno = SequenceNumberCounter::default();
        let (tree, blobs) = trees::open(&self.path, &seqno, &self.resources)
            .map_err(|error| StageError(error.to_string()))?;
        self.ingest(&tree, &blobs, &seqno, blocks).map_err(|error| match error {
            Failure::Order => StageError("its keys are not in order".to_owned()),
            Failure::Tree(error) => StageError(error.to_string()),
            Failure::Aborted => StageError("it was aborted".to_owned()),
        })?;
        drop((tree, blobs));
        // The tree has synced its files and directories. This makes the name of the generation's
        // directory durable.
        disk::sync_directory(&self.directory).map_err(|error| StageError(error.to_string()))
    }

    fn ingest(
        &self,
        tree: &AnyTree,
        blobs: &Blobs,
        seqno: &SequenceNumberCounter,
        blocks: &Receiver<Message>,
    ) -> Result<(), Failure> {
        let mut ingestion = tree.ingestion()?;
        let mut separator = blobs.separator();
        let mut last = Bytes::new();
        loop {
            match blocks.recv() {
                Ok(Message::Block(pairs)) => {
                    for (key, value) in pairs {
                        if key <= last || !keys::is_key(&key) {
                            return Err(Failure::Order);
                        }
                        ingestion.write(&*key, separator.push(&key, &value)?)?;
                        last = key;
                    }
                }
                Ok(Message::Finish) => break,
                Err(_sender_is_gone) => return Err(Failure::Aborted),
            }
        }
        separator.finish(SeqNo::MAX)?;
        ingestion.write(keys::POSITION_KEY, keys::encode_position(self.group, self.index))?;
        generation::set_ingestion_seqno(seqno, self.index);
        ingestion.finish()?;
        // The tables start in the first level. If a flush arrived there before the compaction
        // thread had moved them, the first compaction would copy the whole snapshot.
        tree.compact(Arc::new(MoveDown(0, tree.tree_config().level_count - 1)), SeqNo::MAX)?;
        Ok(())
    }
}

enum Failure {
    Order,
    Tree(lsm_tree::Error),
    Aborted,
}

impl From<lsm_tree::Error> for Failure {
    fn from(error: lsm_tree::Error) -> Failure {
        Failure::Tree(error)
    }
}
