//! The record of one member, and its encoding.

use crate::{
    ClusterTime, DecodeError, DirectoryId, Levels, NodeId, Slot,
    codec::{Decoder, Encoding, put_bytes, put_varint},
};

/// A voter has relapsed if it's replaced again within this many milliseconds.
const RELAPSE_WITHIN_MS: u64 = 3_600_000;

/// The addresses of a server, each `host:port`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Addresses {
    /// The address that other members connect to.
    pub peer: String,
    /// The address that clients connect to.
    pub client: String,
}

/// The record of one server in the replicated state.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Member {
    /// The member's data directory, or 0 for an initial member that hasn't announced itself yet.
    pub directory: DirectoryId,
    /// Where the member can be reached. Empty until an initial member announces itself.
    pub addresses: Addresses,
    /// Whether the member is being removed.
    pub leaving: bool,
    /// The feature levels that the member's binary supports.
    pub levels: Levels,
    /// Whether the member joined to vote, for a split, or as a standby.
    pub purpose: MemberPurpose,
    /// The member's latest replacement by a spare. All zero if there was none.
    pub replacement: Replacement,
}

/// The reason why a server joined its shard. Only a split changes it, by turning its new servers
/// into voters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum MemberPurpose {
    /// Serves clients, and votes whenever the shard needs another voter.
    #[default]
    Voter,
    /// Is reserved for the new shard of a split, and never votes in the parent.
    Split {
        /// The first slot of the shard that the member is meant for, or `None` for any shard.
        at: Option<Slot>,
    },
    /// Keeps a remote copy for disaster recovery, and never votes.
    Standby,
}

/// The latest occasion on which a spare took over a member's vote.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Replacement {
    /// The voter that must give the vote back, or `None` if no vote is owed to the member.
    pub spare: Option<NodeId>,
    /// Number of replacements in a row, each within an hour of the previous one.
    pub count: u8,
    /// When the member lost its vote.
    pub at: ClusterTime,
}

impl Member {
    /// Whether the member is or may become a voter: it joined for that purpose, and isn't leaving.
    pub fn may_vote(&self) -> bool {
        !self.leaving && self.purpose == MemberPurpose::Voter
    }

    /// Whether clients may be sent to this member.
    pub fn takes_clients(&self) -> bool {
        self.may_vote() && !self.addresses.client.is_empty()
    }
}

impl MemberPurpose {
    /// Whether the member is reserved for a split at any slot.
    pub fn is_split(self) -> bool {
        matches!(self, MemberPurpose::Split { .. })
    }
}

impl Replacement {
    /// Returns the record after `spare` has taken over the vote at the time `now`.
    pub(super) fn followed_by(self, spare: NodeId, now: ClusterTime) -> Replacement {
        let is_relapse = now.0.saturating_sub(self.at.0) < RELAPSE_WITHIN_MS;
        let count = if is_relapse { self.count.saturating_add(1) } else { 1 };
        Replacement { spare: Some(spare), count, at: now }
    }
}

impl Encoding for Member {
    const NAME: &'static str = "member record";
    const VERSION: u8 = 3;

    fn write(&self, out: &mut Vec<u8>) {
        self.directory.write(out);
        self.addresses.write(out);
        out.push(u8::from(self.leaving));
        self.levels.write(out);
        self.purpose.write(out);
        put_varint(out, self.replacement.spare.map_or(0, |spare| spare.0));
        out.push(self.replacement.count);
        put_varint(out, self.replacement.at.0);
    }

    fn read(from: &mut Decoder) -> Result<Member, DecodeError> {
        Ok(Member {
            directory: DirectoryId::read(from)?,
            addresses: Addresses::read(from)?,
            leaving: from.bool("leaving")?,
            levels: Levels::read(from)?,
            purpose: MemberPurpose::read(from)?,
            replacement: Replacement {
                spare: Some(NodeId(from.varint()?)).filter(|spare| spare.0 > 0),
                count: from.byte()?,
                at: ClusterTime(from.varint()?),
            },
        })
    }
}

impl Encoding for Addresses {
    const NAME: &'static str = "addresses";
    const VERSION: u8 = 1;

    fn write(&self, out: &mut Vec<u8>) {
        put_bytes(out, self.peer.as_bytes());
        put_bytes(out, self.client.as_bytes());
    }

    fn read(from: &mut Decoder) -> Result<Addresses, DecodeError> {
        let mut text = || {
            let text = String::from_utf8(from.bytes()?.to_vec());
            text.map_err(|_| DecodeError::Invalid("an address isn't valid UTF-8"))
        };
        Ok(Addresses { peer: text()?, client: text()? })
    }
}

impl Encoding for DirectoryId {
    const NAME: &'static str = "directory id";
    const VERSION: u8 = 1;

    fn write(&self, out: &mut Vec<u8>) {
        out.extend(self.0.to_le_bytes());
    }

    fn read(from: &mut Decoder) -> Result<DirectoryId, DecodeError> {
        Ok(DirectoryId(u128::from_le_bytes(from.array()?)))
    }
}

impl Encoding for MemberPurpose {
    const NAME: &'static str = "purpose of a member";
    const VERSION: u8 = 1;

    fn write(&self, out: &mut Vec<u8>) {
        match self {
            MemberPurpose::Voter => out.push(0),
            MemberPurpose::Split { at: None } => out.push(1),
            MemberPurpose::Split { at: Some(slot) } => {
                out.push(2);
                slot.write(out);
            }
            MemberPurpose::Standby => out.push(3),
        }
    }

    fn read(from: &mut Decoder) -> Result<MemberPurpose, DecodeError> {
        Ok(match from.byte()? {
            0 => MemberPurpose::Voter,
            1 => MemberPurpose::Split { at: None },
            2 => MemberPurpose::Split { at: Some(Slot::read(from)?) },
            3 => MemberPurpose::Standby,
            tag => return Err(DecodeError::Tag { what: Self::NAME, tag }),
        })
    }
}
