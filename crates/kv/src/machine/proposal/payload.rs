//! Encodes the payload of a log entry as described in `docs/internals/formats.md`, section "Log
//! entry payload".

use bytes::Bytes;

use crate::{
    DiskSpace, Principal, Proposal,
    codec::{DecodeError, Decoder, Encoding, put_varint},
    commands::codec::COMMAND_BYTES_MIN,
};

const VERSION: u8 = 2;
/// Version of a payload that has a [`Proposer`].
const VERSION_WITH_PROPOSER: u8 = 3;
const HEADER_BYTES: usize = 3;
/// Tag of a user marker, which names the user of the following writes that have no id.
const USER_MARKER: u8 = 11;

/// Length of the shortest proposal, a `Once`: tag, session, seq, ack and a command.
const PROPOSAL_BYTES_MIN: usize = 4 + COMMAND_BYTES_MIN;

/// The payload of one log entry: 1 to [`Proposals::PROPOSALS_MAX`] proposals, executed in order.
#[derive(Debug)]
pub enum Proposals {}

/// A proposal, and its user if a user marker covers it. A [write id](crate::WriteId) has its own.
type Attributed = (Proposal, Option<Principal>);

/// The proposing server's state at the time of the proposal. It is stored in the log so that all
/// replicas base their decisions on the same values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Proposer {
    /// The proposer's value of [`Machine::slow_steps`](crate::Machine::slow_steps). When the
    /// payload is applied, this is capped at the actual count.
    pub slow_steps: u64,
    /// The cluster's disk space, which decides whether scripts and transactions may store data.
    pub disk_space: DiskSpace,
}

impl Proposer {
    /// Marks the payload as a *priority entry*, which is never skipped because of slow writes in
    /// earlier entries. A server proposes one after its oldest request was skipped.
    #[must_use]
    pub fn with_priority(self) -> Proposer {
        Proposer { slow_steps: u64::MAX, ..self }
    }
}

impl Proposals {
    /// Maximum number of proposals. A proposal's position in the payload must fit 16 bits, because
    /// the id of a new session contains it.
    pub const PROPOSALS_MAX: usize = u16::MAX as usize;

    /// Encodes 1 to [`Proposals::PROPOSALS_MAX`] proposals.
    pub fn encode(proposals: &[Proposal]) -> Bytes {
        Proposals::encode_with_proposer(None, proposals)
    }

    /// Encodes 1 to [`Proposals::PROPOSALS_MAX`] proposals, and the state of their proposer.
    pub fn encode_with_proposer(proposer: Option<Proposer>, proposals: &[Proposal]) -> Bytes {
        let mut builder = proposer.map_or_else(ProposalsBuilder::new, ProposalsBuilder::with_proposer);
        for proposal in proposals {
            builder.push(proposal);
        }
        builder.finish()
    }

    /// The inverse of [`Proposals::decode_with_users`].
    pub(crate) fn encode_with_users(proposer: Option<Proposer>, proposals: &[Attributed]) -> Bytes {
        let mut builder = proposer.map_or_else(ProposalsBuilder::new, ProposalsBuilder::with_proposer);
        for (proposal, user) in proposals {
            builder.push_from(proposal, *user);
        }
        builder.finish()
    }

    /// Decodes a payload. The keys and values of its proposals are slices of `data`.
    ///
    /// # Errors
    ///
    /// Returns an error if the version is unknown, or the payload is malformed or has no proposal.
    pub fn decode(data: Bytes) -> Result<Vec<Proposal>, DecodeError> {
        Proposals::decode_with_proposer(data).map(|(_, proposals)| proposals)
    }

    /// Decodes a payload like [`Proposals::decode`], and also returns its proposer, if it has one.
    ///
    /// # Errors
    ///
    /// Like [`Proposals::decode`].
    pub fn decode_with_proposer(data: Bytes) -> Result<(Option<Proposer>, Vec<Proposal>), DecodeError> {
        decode(data, |proposal, _| proposal)
    }

    /// Decodes a payload like [`Proposals::decode_with_proposer`], and also returns the user of
    /// each write that has no id, if the payload names one.
    ///
    /// # Errors
    ///
    /// Like [`Proposals::decode`].
    pub fn decode_with_users(data: Bytes) -> Result<(Option<Proposer>, Vec<Attributed>), DecodeError> {
        decode(data, |proposal, user| {
            let user = user.filter(|_| needs_marker(&proposal));
            (proposal, user)
        })
    }
}

/// Decodes a payload. `item` gets each proposal with the user of the latest marker.
fn decode<T>(
    data: Bytes,
    item: impl Fn(Proposal, Option<Principal>) -> T,
) -> Result<(Option<Proposer>, Vec<T>), DecodeError> {
    let has_proposer = data.first() == Some(&VERSION_WITH_PROPOSER);
    let mut from = Decoder::new(data);
    from.version("log entry", if has_proposer { VERSION_WITH_PROPOSER } else { VERSION })?;
    let count = usize::from(u16::from_le_bytes(from.array()?));
    let proposer = match has_proposer {
        true => Some(Proposer { slow_steps: from.varint()?, disk_space: read_disk_space(&mut from)? }),
        false => None,
    };
    if count == 0 {
        return Err(DecodeError::Invalid("a log entry has no proposals"));
    }
    if count > from.remaining() / PROPOSAL_BYTES_MIN {
        return Err(DecodeError::Truncated);
    }
    let mut items = Vec::with_capacity(count);
    let mut user = None;
    for _ in 0..count {
        let is_marked = from.skip(USER_MARKER);
        if is_marked {
            let next = Principal(from.varint()?);
            if user.replace(next) == Some(next) {
                return Err(DecodeError::Invalid("a user marker repeats the previous one"));
            }
        }
        let proposal = Proposal::read(&mut from)?;
        if is_marked && !needs_marker(&proposal) {
            return Err(DecodeError::Invalid("a user marker must precede a write without an id"));
        }
        items.push(item(proposal, user));
    }
    from.finish()?;
    Ok((proposer, items))
}

/// Whether only a marker can name the user of a proposal.
fn needs_marker(proposal: &Proposal) -> bool {
    matches!(proposal, Proposal::Server { write_id: None, .. })
}

fn read_disk_space(from: &mut Decoder) -> Result<DiskSpace, DecodeError> {
    match from.byte()? {
        0 => Ok(DiskSpace::Enough),
        1 => Ok(DiskSpace::Low),
        2 => Ok(DiskSpace::Exhausted),
        tag => Err(DecodeError::Tag { what: "disk space", tag }),
    }
}

/// Encodes the payload of a log entry, one proposal at a time.
#[derive(Debug, Clone)]
pub struct ProposalsBuilder {
    out: Vec<u8>,
    len: u16,
    /// The user of the latest marker.
    user: Option<Principal>,
}

impl ProposalsBuilder {
    /// Starts an empty payload without a [`Proposer`].
    pub fn new() -> ProposalsBuilder {
        let mut out = Vec::with_capacity(256);
        out.extend([VERSION, 0, 0]);
        ProposalsBuilder { out, len: 0, user: None }
    }

    /// Starts an empty payload that carries the proposer's state.
    pub fn with_proposer(proposer: Proposer) -> ProposalsBuilder {
        let mut builder = ProposalsBuilder::new();
        builder.out[0] = VERSION_WITH_PROPOSER;
        put_varint(&mut builder.out, proposer.slow_steps);
        builder.out.push(proposer.disk_space as u8);
        builder
    }

    /// Appends a proposal. Panics if there are already [`Proposals::PROPOSALS_MAX`].
    pub fn push(&mut self, proposal: &Proposal) {
        assert!(
            self.len() < Proposals::PROPOSALS_MAX,
            "a payload holds at most {} proposals",
            Proposals::PROPOSALS_MAX
        );
        proposal.write(&mut self.out);
        self.len += 1;
    }

    /// Appends a proposal like [`push`](Self::push), and records its user once per run of writes.
    /// Pass a user only if the cluster [records users](crate::Rules::records_users), and then for
    /// all writes in the payload.
    #[inline]
    pub fn push_from(&mut self, proposal: &Proposal, user: Option<Principal>) {
        if let Some(next) = user
            && self.user != user
            && needs_marker(proposal)
        {
            self.user = user;
            self.out.push(USER_MARKER);
            put_varint(&mut self.out, next.0);
        }
        self.push(proposal);
    }

    /// Number of proposals added so far.
    pub fn len(&self) -> usize {
        usize::from(self.len)
    }

    /// Whether no proposal has been added yet.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The size of the payload so far, in bytes.
    pub fn bytes(&self) -> usize {
        self.out.len()
    }

    /// Returns the encoded payload. Panics if there are no proposals.
    pub fn finish(mut self) -> Bytes {
        assert!(self.len > 0, "a payload holds at least one proposal");
        self.out[1..HEADER_BYTES].copy_from_slice(&self.len.to_le_bytes());
        self.out.into()
    }
}

impl Default for ProposalsBuilder {
    fn default() -> ProposalsBuilder {
        ProposalsBuilder::new()
    }
}
