//! Deduplicates administrative changes, so that a delayed duplicate can't undo a later change.
//!
//! A server re-proposes a call until it sees the outcome, so the log may contain it several times.
//! Each process numbers its calls in ascending order, so remembering its latest call is enough.

use crate::{
    CallId, Change, DecodeError, NodeId, Reader, SplitStep, StoreError,
    codec::{Decoder, Encoding, put_list, put_varint},
    consistency::Step,
    data::overlay::Overlay,
    store::layout::{LATEST_CALLS, SYSTEM, corrupt, system_key},
};

/// A process is forgotten after this many others have made changes, which takes hundreds of
/// restarts.
/// Tested by `kv/tests/proposer.rs: duplicates_are_refused_for_the_latest_256_processes`.
const PROCESSES_MAX: usize = 256;

/// Nonces closer than this belong to the same process. Each process starts at a random `u64`.
const NONCE_DISTANCE_MAX: u64 = 1 << 40;

/// The call of each process's latest change, the oldest first.
#[derive(Debug, Default)]
pub(crate) struct LatestCalls(Vec<CallId>);

/// Records the call of a change. Returns false if the change must not be applied, because this call
/// or a later one of its process has been.
#[cold]
pub(crate) fn admit(call: CallId, change: &Change, state: &mut Overlay<'_>) -> Result<bool, StoreError> {
    if !can_undo_others(change) {
        return Ok(true);
    }
    let LatestCalls(mut calls) = LatestCalls::load(state)?;
    if calls.iter().any(|latest| is_at_or_before(call, *latest)) {
        return Ok(false);
    }
    calls.retain(|latest| !is_at_or_before(*latest, call));
    if calls.len() >= PROCESSES_MAX {
        calls.remove(0);
    }
    calls.push(call);
    state.put(system_key(LATEST_CALLS, b""), Some(LatestCalls(calls).encode()));
    Ok(true)
}

/// Whether a late copy of the change could undo a later one.
fn can_undo_others(change: &Change) -> bool {
    match change {
        Change::Set { .. }
        | Change::Users { .. }
        | Change::Pin { .. }
        | Change::Split(SplitStep::Begin { .. })
        | Change::Check(Step::Compare | Step::Dismiss | Step::Trust(_))
        | Change::ForgetArchive
        | Change::ResetClock => true,
        // These name an id, a version or a phase that never comes back.
        Change::Join { .. }
        | Change::Remove { .. }
        | Change::Initialize { .. }
        | Change::RaiseLevel { .. }
        | Change::Split(_)
        | Change::Adopt { .. }
        | Change::Check(_)
        | Change::Rejoin => false,
        // The next report corrects these.
        Change::Announce { .. }
        | Change::RecordBackup { .. }
        | Change::RecordArchive(_)
        | Change::RecordShard(_) => false,
        // A leader never repeats these.
        Change::SetClock(_) | Change::Expire { .. } => false,
    }
}

/// Whether both calls are of one process, and `first` isn't the later one.
fn is_at_or_before(first: CallId, second: CallId) -> bool {
    first.node == second.node && second.nonce.wrapping_sub(first.nonce) < NONCE_DISTANCE_MAX
}

impl LatestCalls {
    pub(crate) fn load(reader: &dyn Reader) -> Result<LatestCalls, StoreError> {
        let Some(record) = reader.get(&[SYSTEM, LATEST_CALLS])? else { return Ok(LatestCalls::default()) };
        LatestCalls::decode(record).map_err(|error| corrupt("the record of the latest calls", error))
    }
}

impl Encoding for LatestCalls {
    const NAME: &'static str = "record of the latest calls";
    const VERSION: u8 = 1;

    fn write(&self, out: &mut Vec<u8>) {
        put_list(out, &self.0, |out, call| {
            put_varint(out, call.node.0);
            put_varint(out, call.nonce);
        });
    }

    fn read(from: &mut Decoder) -> Result<LatestCalls, DecodeError> {
        from.list(2, |from| Ok(CallId { node: NodeId(from.varint()?), nonce: from.varint()? }))
            .map(LatestCalls)
    }
}
