//! The **journal**: the proxy's secret and sessions, in memory that outlives a crash.
//!
//! The next proxy uses it to [recover](crate::router): it requeues the pops that never reached a
//! client, and fences all other writes. The journal must never cause a job to be repeated, so a pop
//! is marked before it goes to a server, and unmarked before its reply goes to the client.
//!
//! Several proxies can listen on one address, so a proxy may also **inherit** the journals of others
//! that have ended. It adds nothing to those, and discards each once its sessions are settled.
//!
//! A crash can fall between any two stores, so the word that validates the header or an entry is
//! written last. `docs/internals/formats.md` has the layout.

use std::{
    collections::BTreeMap,
    fmt::Debug,
    io, iter,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use pontoon_kv::{Seq, SessionId};
use pontoon_resp::cluster::Slot;
use tracing::{info, warn};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

const MAGIC: u64 = u64::from_le_bytes(*b"PONTPXJ1");

/// The words of the header: [`MAGIC`], the boot, the cluster, two for the secret, and a checksum.
const HEADER_WORDS: usize = 6;

/// The words of an entry. Its location is 0 while it's free.
const SESSION: usize = 0;
const REQUEUE: usize = 1;
const LOCATION: usize = 2;
const ENTRY_WORDS: usize = 3;

/// The memory that holds a journal. The process that used it before must have ended.
///
/// After a crash, the next process must find each word either with its latest value or not at all,
/// because a stale mark would repeat a job.
pub trait JournalMemory: Debug + Send {
    /// Returns the contents, which may be anything at first.
    fn words(&self) -> &[AtomicU64];

    /// Changes one of the [`words`](Self::words).
    fn store(&mut self, at: usize, word: u64) {
        self.words()[at].store(word, Ordering::Release);
    }

    /// Appends enough zeros for the header and some entries.
    ///
    /// # Errors
    ///
    /// Fails if there is no room.
    fn grow(&mut self) -> io::Result<()>;

    /// Makes sure that all words would survive a crash.
    ///
    /// # Errors
    ///
    /// Fails if some wouldn't. A later call may succeed.
    fn repair(&mut self) -> io::Result<()> {
        Ok(())
    }

    /// Leaves nothing for the next process, until the next [`repair`](Self::repair).
    fn discard(&mut self) {}

    /// Returns whether, since the last call, words were left behind that can be neither changed nor
    /// discarded, as on a file system that has failed.
    fn take_outdated(&mut self) -> bool {
        false
    }

    /// Leaves the current words for another process. Later stores don't affect them.
    fn leave(&mut self) {}
}

/// Memory of a fixed size, which successive routers of one process can share.
impl JournalMemory for Arc<[AtomicU64]> {
    fn words(&self) -> &[AtomicU64] {
        self
    }

    fn grow(&mut self) -> io::Result<()> {
        Err(io::ErrorKind::StorageFull.into())
    }
}

/// A session in which a write may still execute.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Entry {
    pub(crate) session: SessionId,
    /// The first slot of the session's shard, or the slot to which a requeue was redirected.
    pub(crate) slot: Slot,
    /// The number of the requeue, if the session's last write is an undelivered pop.
    pub(crate) requeue: Option<Seq>,
}

/// Records sessions in a [`JournalMemory`]. Without one, it records nothing.
#[derive(Debug)]
pub(crate) struct Journal {
    memory: Option<Box<dyn JournalMemory>>,
    boot: u64,
    secret: u128,
    /// The offset of each session's entry.
    used: BTreeMap<SessionId, usize>,
    /// The offsets of the free entries before `end`.
    free: Vec<usize>,
    end: usize,
    /// A hash of the cluster id, once the journal is bound.
    cluster: Option<u64>,
    /// Why the journal is missing or incomplete, if the proxy is meant to have one.
    problem: Option<String>,
    /// Whether a session has found no room, which no repair makes up for.
    has_overflowed: bool,
    /// The inherited journals that are waiting for [`Journal::bind_inherited`].
    unbound: Vec<Journal>,
    /// The inherited journals whose sessions are being settled. None is empty.
    inherited: Vec<Journal>,
}

// Starting.
impl Journal {
    /// Creates a journal without memory. `secret` applies unless a predecessor's replaces it.
    pub(crate) fn new(secret: u128) -> Journal {
        Journal {
            memory: None,
            boot: 0,
            secret,
            used: BTreeMap::new(),
            free: Vec::new(),
            end: HEADER_WORDS,
            cluster: None,
            problem: None,
            has_overflowed: false,
            unbound: Vec::new(),
            inherited: Vec::new(),
        }
    }

    /// Loads the entries in `memory`, unless it's damaged or from another boot. After a power
    /// failure, a file may still mark a pop that was delivered.
    pub(crate) fn attach(&mut self, mut memory: Box<dyn JournalMemory>, boot_id: &[u8]) {
        if memory.words().len() < HEADER_WORDS
            && let Err(error) = memory.grow()
        {
            return self.fail(&error);
        }
        self.memory = Some(memory);
        self.boot = xxh3_64(boot_id);
        let (cluster, secret) = self.stored_identity();
        let is_valid =
            self.header(cluster, secret).iter().enumerate().all(|(at, word)| self.load(at) == *word);
        if !is_valid {
            return;
        }
        while self.end + ENTRY_WORDS <= self.words().len() {
            match self.entry_at(self.end) {
                Some(Entry { session, .. }) if !self.used.contains_key(&session) => {
                    self.used.insert(session, self.end);
                }
                _ => self.release(self.end),
            }
            self.end += ENTRY_WORDS;
        }
    }

    /// Dedicates the journal to a cluster, and returns the predecessor's entries for that cluster.
    /// If there are any, the journal keeps their secret, so it stays valid during the recovery.
    pub(crate) fn bind(&mut self, cluster_id: &str) -> Vec<Entry> {
        let cluster = *self.cluster.insert(xxh3_64(cluster_id.as_bytes()));
        if self.memory.is_none() {
            return Vec::new();
        }
        let (stored_cluster, stored_secret) = self.stored_identity();
        if !self.is_empty() && stored_cluster == cluster {
            self.secret = stored_secret;
            return self.used.values().filter_map(|at| self.entry_at(*at)).collect();
        }
        // Another cluster's proxy may have the same address, for example in another container.
        if !self.is_empty()
            && let Some(memory) = &mut self.memory
        {
            memory.leave();
        }
        self.used.clear();
        self.free.clear();
        self.end = HEADER_WORDS;
        for at in 0..self.words().len() {
            self.store(at, 0);
        }
        for (at, word) in self.header(cluster, self.secret).into_iter().enumerate() {
            self.store(at, word);
        }
        self.repair();
        Vec::new()
    }

    /// Takes over a further journal. Returns whether it may have sessions of this cluster.
    pub(crate) fn inherit(&mut self, memory: Box<dyn JournalMemory>, boot_id: &[u8]) -> bool {
        let mut other = Journal::new(0);
        other.attach(memory, boot_id);
        if other.is_empty() {
            other.discard();
            return false;
        }
        let is_wanted = self.cluster.is_none_or(|cluster| cluster == other.stored_identity().0);
        self.unbound.extend(is_wanted.then_some(other));
        is_wanted
    }

    /// Returns the entries of the journals that were inherited since the last call, and leaves those
    /// of other clusters to their proxies. Call [`bind`](Self::bind) first.
    pub(crate) fn bind_inherited(&mut self, cluster_id: &str) -> Vec<Entry> {
        let mut entries = Vec::new();
        for mut other in self.unbound.drain(..) {
            match other.stored_identity() {
                (cluster, _) if Some(cluster) != self.cluster => {}
                // A copy of this journal would be outdated, and would name sessions that are in use.
                (_, secret) if secret == self.secret => other.discard(),
                _ => {
                    entries.extend(other.bind(cluster_id));
                    self.inherited.push(other);
                }
            }
        }
        entries
    }

    /// Restores the journal if something has deleted or damaged it, or if a write has failed.
    pub(crate) fn repair(&mut self) {
        match self.memory.as_mut().map(|memory| memory.repair()) {
            Some(Err(error)) => self.fail(&error),
            Some(Ok(())) if !self.has_overflowed && self.problem.take().is_some() => {
                info!("the proxy can write its journal again");
            }
            Some(Ok(())) | None => {}
        }
    }

    /// Leaves nothing for a successor.
    pub(crate) fn discard(&mut self) {
        if let Some(memory) = &mut self.memory {
            memory.discard();
        }
    }

    /// Returns whether a successor may now find marks that no longer hold.
    pub(crate) fn take_outdated(&mut self) -> bool {
        self.memory.as_mut().is_some_and(|memory| memory.take_outdated())
    }

    /// Records why the journal can't be written.
    pub(crate) fn fail(&mut self, error: &io::Error) {
        if self.problem.is_none() {
            let problem = format!(
                "the proxy can't write its journal, so a crash would lose popped jobs: {error}; make sure \
                 that its --runtime-dir is writable and has free space"
            );
            warn!("{problem}");
            self.problem = Some(problem);
        }
    }

    pub(crate) fn problem(&self) -> Option<&str> {
        self.problem.as_deref()
    }

    pub(crate) fn secret(&self) -> u128 {
        self.secret
    }

    /// Returns the secret of a session in an inherited journal.
    pub(crate) fn inherited_secret(&self, session: SessionId) -> Option<u128> {
        self.inherited.iter().find(|other| other.contains(session)).map(Journal::secret)
    }

    pub(crate) fn contains(&self, session: SessionId) -> bool {
        iter::once(self).chain(&self.inherited).any(|journal| journal.used.contains_key(&session))
    }

    /// Whether a successor would have nothing to do with this proxy's own journal.
    pub(crate) fn is_empty(&self) -> bool {
        self.used.is_empty()
    }
}

// Entries.
impl Journal {
    /// Adds a session, before any write uses it.
    pub(crate) fn insert(&mut self, session: SessionId, slot: Slot) {
        let Some(at) = self.allocate() else { return };
        self.used.insert(session, at);
        self.store(at + SESSION, session.0);
        self.store(at + REQUEUE, 0);
        self.store(at + LOCATION, location(session, slot));
    }

    /// Sets the number with which a successor must requeue the session's last write, if any.
    pub(crate) fn set_requeue(&mut self, session: SessionId, requeue: Option<Seq>) {
        if let Some(&at) = self.used.get(&session) {
            self.store(at + REQUEUE, requeue.map_or(0, |seq| seq.0));
        }
    }

    /// Records that the session's requeue belongs to the shard of this slot.
    pub(crate) fn relocate(&mut self, session: SessionId, slot: Slot) {
        if let Some(&at) = self.used.get(&session) {
            self.store(at + LOCATION, location(session, slot));
        }
        for other in &mut self.inherited {
            other.relocate(session, slot);
        }
    }

    /// Removes a session in which no write can execute anymore.
    pub(crate) fn remove(&mut self, session: SessionId) {
        if let Some(at) = self.used.remove(&session) {
            self.release(at);
        }
        for other in &mut self.inherited {
            other.remove(session);
        }
        for mut settled in self.inherited.extract_if(.., |other| other.is_empty()) {
            settled.discard();
        }
    }

    fn allocate(&mut self) -> Option<usize> {
        if let Some(at) = self.free.pop() {
            return Some(at);
        }
        let memory = self.memory.as_mut()?;
        if memory.words().len() < self.end + ENTRY_WORDS
            && let Err(error) = memory.grow()
        {
            self.has_overflowed = true;
            self.fail(&error);
            return None;
        }
        self.end += ENTRY_WORDS;
        Some(self.end - ENTRY_WORDS)
    }

    fn release(&mut self, at: usize) {
        self.store(at + LOCATION, 0);
        self.free.push(at);
    }
}

// The encoding.
impl Journal {
    fn header(&self, cluster: u64, secret: u128) -> [u64; HEADER_WORDS] {
        let checksum = xxh3_64_with_seed(&secret.to_le_bytes(), cluster);
        [MAGIC, self.boot, cluster, secret as u64, (secret >> 64) as u64, checksum]
    }

    /// Returns the cluster and the secret in the header, without verifying them.
    fn stored_identity(&self) -> (u64, u128) {
        (self.load(2), u128::from(self.load(3)) | u128::from(self.load(4)) << 64)
    }

    /// Returns `None` if the entry is free or damaged.
    fn entry_at(&self, at: usize) -> Option<Entry> {
        let session = SessionId(self.load(at + SESSION));
        let slot = Slot::new(self.load(at + LOCATION) as u16)?;
        let requeue = Some(Seq(self.load(at + REQUEUE))).filter(|seq| seq.0 != 0);
        (self.load(at + LOCATION) == location(session, slot)).then_some(Entry { session, slot, requeue })
    }

    fn words(&self) -> &[AtomicU64] {
        self.memory.as_ref().map_or(&[], |memory| memory.words())
    }

    fn load(&self, at: usize) -> u64 {
        self.words()[at].load(Ordering::Acquire)
    }

    fn store(&mut self, at: usize, word: u64) {
        if self.load(at) != word
            && let Some(memory) = &mut self.memory
        {
            memory.store(at, word);
        }
    }
}

/// Combines a slot with a checksum. The result is never 0.
fn location(session: SessionId, slot: Slot) -> u64 {
    let slot = u64::from(slot.number());
    (xxh3_64_with_seed(&session.0.to_le_bytes(), slot) | 1) << 16 | slot
}
