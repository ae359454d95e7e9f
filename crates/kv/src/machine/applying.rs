//! Identifies a request that crashes the state machine, and removes it from its log entry.
//!
//! A bug in a command crashes every replica at the same entry, on every restart. The way out is to
//! recover a new cluster from one log with that request skipped. Skipping it in place would require
//! consensus among servers that can't apply any entry.

use std::{
    fmt,
    str::FromStr,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

use crate::{Command, Entry, Index, Proposal, Proposals, SessionId, SessionKind, store::corruption::Quoted};

/// Maximum number of commands of a transaction, and of keys of a command, in a description.
const NAMED_MAX: usize = 8;

thread_local! {
    static CURSOR: Arc<ApplyCursor> = Arc::default();
}

/// The entry and the request that one thread is applying.
///
/// A thread that panics or is stuck can't return an error, so the panic hook or a watchdog reads
/// its cursor instead. No result of the state machine depends on the cursor.
#[derive(Debug, Default)]
pub struct ApplyCursor {
    entry: Mutex<Option<Entry>>,
    /// The position of the running proposal. It's out of range during the entry's other work.
    position: AtomicUsize,
}

/// The location of a proposal in the log, formatted as `INDEX:POSITION`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProposalId {
    /// The log entry that contains the proposal.
    pub index: Index,
    /// Position within the entry, from 0.
    pub position: usize,
}

impl fmt::Display for ProposalId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.index, self.position)
    }
}

impl FromStr for ProposalId {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<ProposalId, &'static str> {
        let parse = |(index, position): (&str, &str)| {
            Some(ProposalId { index: Index(index.parse().ok()?), position: position.parse().ok()? })
        };
        text.split_once(':')
            .and_then(parse)
            .ok_or("expected INDEX:POSITION from the server log, such as 1234:0")
    }
}

/// Marks an entry as the one that this thread applies, until the value is dropped.
pub(crate) struct Applying(());

impl Applying {
    pub(crate) fn begin(entry: &Entry) -> Applying {
        Applying::move_to(entry, None);
        Applying(())
    }

    /// Like [`Applying::at`], for a proposal of any entry.
    pub(crate) fn move_to(entry: &Entry, position: Option<usize>) {
        Applying::at(position);
        CURSOR.with(|cursor| *cursor.entry() = Some(entry.clone()));
    }

    /// Sets the position of the running proposal. `None`: the entry's other work, such as expiry.
    pub(crate) fn at(position: Option<usize>) {
        CURSOR.with(|cursor| cursor.position.store(position.unwrap_or(usize::MAX), Relaxed));
    }
}

impl Drop for Applying {
    fn drop(&mut self) {
        CURSOR.with(|cursor| *cursor.entry() = None);
    }
}

/// Describes the request that this thread is applying and how to skip it, for a panic hook's
/// report. Returns `None` if the thread is not applying an entry.
pub fn applying() -> Option<String> {
    Some(format!("stopped in {}", CURSOR.try_with(|cursor| cursor.describe()).ok()??))
}

impl ApplyCursor {
    /// Returns the calling thread's cursor.
    pub fn current() -> Arc<ApplyCursor> {
        CURSOR.with(Arc::clone)
    }

    /// Names the entry, the command and its keys, and says how to skip the request. The text starts
    /// with `log entry`. Returns `None` between entries.
    pub fn describe(&self) -> Option<String> {
        let (entry, position) = {
            let entry = self.entry();
            (entry.clone()?, self.position.load(Relaxed))
        };
        let index = entry.index;
        let proposals = Proposals::decode(entry.data).unwrap_or_default();
        let Some(proposal) = proposals.get(position) else {
            return Some(format!("log entry {index}, outside of any request"));
        };
        Some(format!(
            "log entry {index}, at {}. If all servers crash or hang there, follow \
             docs/operations/request-stops-servers.md, with --skip {}",
            describe(proposal),
            ProposalId { index, position }
        ))
    }

    fn entry(&self) -> MutexGuard<'_, Option<Entry>> {
        self.entry.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Entry {
    /// Turns the proposal at `position` into a no-op. Returns a description of the original
    /// proposal, or `None` if there is none at that position.
    ///
    /// The request keeps its sequence number, so its session accepts later requests and rejects
    /// duplicates of this one. Other proposals keep their positions, from which ids are derived.
    pub fn skip(&mut self, position: usize) -> Option<String> {
        let (proposer, mut proposals) = Proposals::decode_with_users(self.data.clone()).ok()?;
        let (proposal, _) = proposals.get_mut(position)?;
        let description = describe(proposal);
        match proposal {
            Proposal::Server { command, .. } => {
                *command = Command::barrier();
            }
            Proposal::Open { call, .. }
            | Proposal::KeepAlive { call, .. }
            | Proposal::Close { call, .. }
            | Proposal::Admin { call, .. } => {
                *proposal = Proposal::KeepAlive {
                    call: *call,
                    kind: SessionKind::Client(Default::default()),
                    session: SessionId(0),
                };
            }
        }
        self.data = Proposals::encode_with_users(proposer, &proposals);
        Some(description)
    }
}

/// Names the commands and keys of a proposal. Values and passwords stay out of logs.
pub(super) fn describe(proposal: &Proposal) -> String {
    let command = match proposal {
        Proposal::Server { command, .. } => command,
        Proposal::Admin { .. } => return "a change of members, users or settings".to_owned(),
        _ => return "a change of a session".to_owned(),
    };
    let describe_part = |part: &Command| {
        let keys = part.spec().named_keys(part.args()).map(|key| format!(" {}", Quoted(key)));
        format!("{}{} in database {}", part.name().to_ascii_uppercase(), join(keys, ""), part.database())
    };
    join(command.parts().iter().map(describe_part), ", ")
}

fn join(mut texts: impl Iterator<Item = String>, separator: &str) -> String {
    let named = texts.by_ref().take(NAMED_MAX).collect::<Vec<_>>().join(separator);
    if texts.next().is_some() { named + " and more" } else { named }
}
