//! Read-only access to a stopped server's data directory.
//!
//! Opening the log or the state normally modifies it by truncating torn tails and removing leftover
//! files. Both are therefore opened in a temporary directory, which has symlinks to the immutable
//! files and copies of the rest. It goes on the data's own volume if the system's has no room.

use std::{
    fs::{self, File, Permissions, TryLockError},
    io,
    os::unix::fs::{PermissionsExt, symlink},
    path::{Path, PathBuf},
    sync::Arc,
};

use pontoon_kv::{
    AdminState, Applied, Change, ClockState, ConfState, Entry, FeatureLevel, Findings, GroupId, Index,
    Levels, MemStore, Members, Proposal, ProposalId, Proposals, Reader, Revisions, StoreError, Term,
    acl::Users,
};
use tempfile::TempDir;

use crate::{
    DataDirectory, DirectoryError, Log, LogOptions, Owner, RestoredLog,
    directory::{self, InPlace, revision},
    disk,
    log::{self, ReadError},
    state::{self, table_file, view_stopped},
};

/// Room for the newest log files, which take about 32 MiB, and for the state's manifests.
const SCRATCH_BYTES: u64 = 128 << 20;
/// Name of the temporary directory if it's inside the data directory.
const SCRATCH: &str = "scratch";

/// The log and the state of a stopped server. The data directory is locked until this value is
/// dropped.
pub struct StoppedServer {
    /// The server and cluster that the directory belongs to.
    pub owner: Owner,
    /// An in-memory copy of the server's log.
    pub log: RestoredLog,
    /// The flushed state. Later entries are in the log.
    pub state: Box<dyn Reader>,
    /// Whether the state has any records. If not, all entries are in the log.
    pub has_state: bool,
    /// Position of the last log entry that is applied to the state.
    pub applied: Applied,
    path: PathBuf,
    /// The size of the state's files.
    state_bytes: u64,
    tables: Vec<PathBuf>,
    _scratch: TempDir,
    _lock: Option<File>,
}

/// An error from inspecting a stopped server's data.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The directory is locked, inaccessible or not a valid data directory.
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    /// The log couldn't be opened.
    #[error(transparent)]
    Log(#[from] log::OpenError),
    /// The log entries are unreadable or inconsistent with the state.
    #[error(transparent)]
    Entries(#[from] ReadError),
    /// The state store couldn't be opened.
    #[error(transparent)]
    State(#[from] state::OpenError),
    /// A record in the state is unreadable or corrupt.
    #[error("the data is corrupt: {0}")]
    Store(StoreError),
    /// The state or the log has a feature level or a format that this binary doesn't support.
    #[error("{0}")]
    Unsupported(String),
    /// The request to skip has already been applied.
    #[error("this server has already executed request {0}, so it can't be skipped: remove that --skip")]
    Executed(ProposalId),
    /// The request to skip isn't in the log.
    #[error(
        "this server's log has no request {0}: correct --skip, or recover the server with the newest log"
    )]
    NoRequest(ProposalId),
    /// The temporary copy couldn't be created.
    #[error("cannot use the temporary directory {}: {source}; set TMPDIR to another one", path.display())]
    Scratch {
        /// The directory that was to hold the copy.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
}

impl From<StoreError> for Error {
    fn from(error: StoreError) -> Error {
        match error {
            StoreError::Unsupported(reason) => Error::Unsupported(reason),
            error => Error::Store(error),
        }
    }
}

impl StoppedServer {
    /// Reads a data directory, and changes none of its data. Copies the log to a temporary
    /// directory.
    ///
    /// # Errors
    ///
    /// Returns an error if the directory has no data, is in use or corrupt, or the temporary
    /// directory can't be written.
    pub fn open(path: &Path, group: GroupId) -> Result<StoppedServer, Error> {
        StoppedServer::open_with(path, group, || lock(path))
    }

    /// Like [`StoppedServer::open`], for the old files of a recovery in place.
    ///
    /// # Errors
    ///
    /// See [`StoppedServer::open`].
    pub fn open_in_place(directory: &InPlace, group: GroupId) -> Result<StoppedServer, Error> {
        StoppedServer::open_with(&directory.old_files(), group, || Ok(None))
    }

    fn open_with(
        path: &Path,
        group: GroupId,
        lock: impl FnOnce() -> Result<Option<File>, DirectoryError>,
    ) -> Result<StoppedServer, Error> {
        let owner = match DataDirectory::owner_of(path) {
            Ok(Some(owner)) => owner,
            Ok(None) | Err(DirectoryError::Foreign(_) | DirectoryError::NotADirectory(_)) => {
                return Err(DirectoryError::NoData(path.to_owned()).into());
            }
            Err(error) => return Err(error.into()),
        };
        let lock = lock()?;
        directory::check(path, &owner)?;
        let scratch =
            scratch(path).map_err(|source| Error::Scratch { path: std::env::temp_dir(), source })?;
        let scratch_failed = |source| Error::Scratch { path: scratch.path().to_owned(), source };
        let log_copy = scratch.path().join("log");
        copy_log(&path.join(directory::LOG), &log_copy).map_err(scratch_failed)?;
        // Uses small files, because the log preallocates one that is never used here.
        let log = Log::open(&log_copy, LogOptions::for_trim_bytes(Some(0)))?.restore(group)?;
        let view = view_stopped(&directory::state_path(path, group), group, &scratch.path().join("state"))?;
        let (state, tables): (Box<dyn Reader>, _) = match view {
            Some((view, tables)) => (Box::new(view), tables),
            None => (Box::new(MemStore::new()), Vec::new()),
        };
        let found = Applied::load(&*state)?;
        let has_state = found.is_some();
        let initial = match owner.initial_members.contains(&owner.node) {
            true => Applied::initial(owner.initial_members.iter().copied()),
            false => Applied::default(),
        };
        let applied = found.unwrap_or(initial);
        if has_state || !log.is_blank() {
            log.check_continues(group, applied.index)?;
        }
        let state_path = directory::state_path(path, group);
        let state_bytes = if has_state { disk::used_bytes(&state_path) } else { Ok(0) };
        let state_bytes = state_bytes.map_err(|source| DirectoryError::Io { path: state_path, source })?;
        Ok(StoppedServer {
            owner,
            log,
            state,
            has_state,
            applied,
            path: path.to_owned(),
            state_bytes,
            tables,
            _lock: lock,
            _scratch: scratch,
        })
    }

    /// Position of the server's last entry. Either the log or the state can be ahead of the other.
    pub fn last(&self) -> (Term, Index) {
        let applied = (self.applied.index, self.applied.term);
        let (index, term) = self.log.entries_after(applied).map_or(applied, |_| self.log.last());
        (term, index)
    }

    /// Returns the Unix time of the last entry in milliseconds, or `None` if there is no entry.
    ///
    /// # Errors
    ///
    /// Returns an error if the state can't be read.
    pub fn last_unix_ms(&self) -> Result<Option<u64>, Error> {
        let mut clock = ClockState::load(&*self.state)?;
        let mut time = self.applied.clock;
        for entry in self.unapplied() {
            time = time.max(entry.clock);
            // Empty entries and membership changes contain no proposals.
            for proposal in Proposals::decode(entry.data.clone()).unwrap_or_default() {
                if let Proposal::Admin { change: Change::SetClock(corrected), .. } = proposal {
                    clock = corrected;
                }
            }
        }
        Ok((time.0 > 0).then(|| clock.unix_ms(time)))
    }

    /// Estimates the disk space for a copy of the state with all entries applied.
    pub(crate) fn data_bytes(&self) -> u64 {
        self.state_bytes + self.unapplied().iter().map(|entry| entry.data.len() as u64).sum::<u64>()
    }

    /// The log entries that follow the flushed state.
    pub(crate) fn unapplied(&self) -> &[Entry] {
        self.log.entries_after((self.applied.index, self.applied.term)).unwrap_or_default()
    }

    /// Returns Raft's membership and the member records after the last entry.
    ///
    /// # Errors
    ///
    /// Returns an error if the member records or the entries after them can't be read.
    pub fn members(&self) -> Result<(ConfState, Arc<Members>), Error> {
        Ok(pontoon_kv::members_after(Levels::KNOWN, &*self.state, &self.applied, self.unapplied())?)
    }

    /// Returns the users after the last entry.
    ///
    /// # Errors
    ///
    /// Returns an error if the user records or the entries after them can't be read.
    pub fn users(&self) -> Result<Arc<Users>, Error> {
        let mut state = AdminState::open(Levels::KNOWN, &*self.state, &self.applied)?;
        state.apply(self.unapplied())?;
        Ok(state.machine().users().clone())
    }

    /// Returns the revisions that have executed the log, which ends at feature level `level`.
    ///
    /// # Errors
    ///
    /// Fails if this binary can neither replay nor migrate the log.
    pub fn check_revision(&self, level: FeatureLevel) -> Result<Revisions, DirectoryError> {
        revision::check(&self.path, &Revisions::known(), level)
    }

    /// Verifies the state's files and records. Returns its hash, as reported by `DEBUG DIGEST`, and
    /// any corruption found.
    ///
    /// # Errors
    ///
    /// Fails if the state is unreadable or cluster-wide records are corrupt.
    pub fn verify(&self) -> Result<(u128, Findings), Error> {
        self.tables.iter().try_for_each(|table| table_file::verify(table))?;
        let hash = pontoon_kv::state_hash(&*self.state)?;
        Ok((hash, pontoon_kv::find_corruption(&*self.state)?))
    }

    /// Removes a request from the in-memory copy of the log and returns its description.
    ///
    /// # Errors
    ///
    /// Fails if the request has already been applied or isn't in the log.
    pub fn skip(&mut self, id: ProposalId) -> Result<String, Error> {
        if id.index <= self.applied.index {
            return Err(Error::Executed(id));
        }
        let entry = self.log.entries.iter_mut().find(|entry| entry.index == id.index);
        entry.and_then(|entry| entry.skip(id.position)).ok_or(Error::NoRequest(id))
    }
}

/// Creates a temporary directory, inside the locked data directory if the system's is nearly full
/// or read-only.
fn scratch(data: &Path) -> io::Result<TempDir> {
    // A crash may have left it behind. If it can't be removed, it can't be created either.
    let _ = fs::remove_dir_all(data.join(SCRATCH));
    let in_system =
        || tempfile::Builder::new().prefix("pontoon-").permissions(Permissions::from_mode(0o700)).tempdir();
    let in_data = || tempfile::Builder::new().prefix(SCRATCH).rand_bytes(0).tempdir_in(data);
    let room = |directory: &Path| disk::free_bytes(directory).unwrap_or(0).min(SCRATCH_BYTES);
    match room(&std::env::temp_dir()) >= room(data) {
        true => in_system().or_else(|error| in_data().map_err(|_| error)),
        false => in_data().or_else(|_| in_system()),
    }
}

/// Locks the directory without writing to it. Returns `None` if it has no lock file.
fn lock(path: &Path) -> Result<Option<File>, DirectoryError> {
    let failed = |source| DirectoryError::Io { path: path.join(disk::LOCK), source };
    let file = match File::open(path.join(disk::LOCK)) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(failed(error)),
    };
    match file.try_lock() {
        Ok(()) => Ok(Some(file)),
        Err(TryLockError::WouldBlock) => Err(DirectoryError::Locked(path.to_owned())),
        Err(TryLockError::Error(error)) => Err(failed(error)),
    }
}

/// Copies the newest file of each queue and the secret, and links the other files. A log writes
/// only to its newest files.
fn copy_log(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir(to)?;
    let files = fs::read_dir(from)?.map(|file| Ok(file?.path())).collect::<io::Result<Vec<PathBuf>>>()?;
    let of_kind = |kind: &str| {
        let mut files: Vec<&PathBuf> =
            files.iter().filter(|path| path.extension().is_some_and(|extension| extension == kind)).collect();
        files.sort();
        files
    };
    for mut files in [of_kind("raftlog"), of_kind("rewrite")] {
        if let Some(newest) = files.pop() {
            copy_into(newest, to)?;
        }
        for file in files {
            symlink(fs::canonicalize(file)?, to.join(file.file_name().unwrap_or_default()))?;
        }
    }
    copy_into(&from.join(log::secret::LogSecret::FILE), to)
}

fn copy_into(file: &Path, directory: &Path) -> io::Result<()> {
    fs::copy(file, directory.join(file.file_name().unwrap_or_default())).map(drop)
}
