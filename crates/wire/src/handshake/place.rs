//! The cluster id, shard and lineage that a server announces in its Hello.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use pontoon_kv::{ClusterId, Generation, Lineage, MemberPurpose, Members};
use pontoon_resp::cluster::{ShardId, Slot};

use super::{HandshakeError, Purpose};

const HAS_CLUSTER_ID: u8 = 1;
const HAS_SHARD: u8 = 2;
const FOR_SPLIT: u8 = 4;
const STANDBY: u8 = 8;

// The flags after the lineage.
const IS_SERVING: u8 = 1;
const IS_WHOLE: u8 = 2;

/// The cluster and the shard that a server claims in a handshake.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Place {
    /// The cluster id, or `None` until the server has applied the cluster's first entries.
    pub cluster_id: Option<ClusterId>,
    /// The server's shard, or `None` if it has no state yet. A joining server names the shard that
    /// it wants to join.
    pub shard: Option<ShardId>,
    /// The purpose for which a new server is joining. The slot of a split is sent as `shard`.
    pub joins_as: MemberPurpose,
    /// The shard's lineage, or `None` if the server doesn't know it or hasn't started to serve.
    pub lineage: Option<Lineage>,
    /// Whether the server knows a leader, and no successor. Sent only with a lineage.
    pub is_serving: bool,
    /// Whether the server knows servers for all slots. A shard that was restored by itself doesn't.
    /// Sent only with a lineage.
    pub is_whole: bool,
}

impl Place {
    /// Derives a server's place from its member records.
    pub fn of(members: &Members) -> Place {
        let shard = (!members.is_empty()).then(|| members.slots.shard());
        let lineage = members.lineage();
        let is_whole = lineage.is_some() && members.shards().all(|shard| !shard.servers.is_empty());
        Place { cluster_id: members.cluster.id, shard, lineage, is_whole, ..Place::default() }
    }

    /// Whether both servers have copies of the same shard, or of the same whole cluster.
    pub fn is_related(self, other: Place) -> bool {
        let Some((ours, theirs)) = self.lineage.zip(other.lineage) else { return false };
        match self.cluster_id == other.cluster_id {
            true => self.shard == other.shard,
            false => ours.first_id == theirs.first_id,
        }
    }

    /// Whether this server comes from a later recovery or restore of the other server's shard, or of
    /// its whole cluster.
    ///
    /// Returns `None` if a wrong clock hides the order: both come from one, no other shard can rank
    /// them, and exactly one has a generation after `latest`, which is in the future.
    pub fn supersedes(self, other: Place, latest: Generation) -> Option<bool> {
        let Some((ours, theirs)) = self.lineage.zip(other.lineage).filter(|_| self.is_related(other)) else {
            return Some(false);
        };
        let [ours, theirs] = [ours.generation, theirs.generation];
        let is_hidden = self.cluster_id != other.cluster_id
            && ours.min(theirs) > Generation(0)
            && (ours > latest) != (theirs > latest);
        (!is_hidden).then_some(ours > theirs)
    }

    /// Checks that the two servers may have a connection with this purpose.
    pub(super) fn check(self, theirs: Place, purpose: Purpose) -> Result<(), HandshakeError> {
        if purpose.crosses_shards() {
            return match self.cluster_id.zip(theirs.cluster_id) {
                None => Err(HandshakeError::NoClusterId),
                Some((ours, theirs)) if ours == theirs => Ok(()),
                Some((ours, theirs)) => {
                    Err(HandshakeError::Cluster { ours: ours.to_string(), theirs: theirs.to_string() })
                }
            };
        }
        match (self.shard, theirs.shard) {
            (Some(ours), Some(theirs)) if ours != theirs && purpose != Purpose::Join => {
                Err(HandshakeError::Shard { ours, theirs })
            }
            // Two recoveries may have the same cluster name and member ids.
            _ if let Some((ours, theirs)) = self.lineage.zip(theirs.lineage)
                && ours.generation != theirs.generation =>
            {
                Err(HandshakeError::Generation { ours: ours.generation, theirs: theirs.generation })
            }
            _ => Ok(()),
        }
    }

    pub(super) fn encode(self, out: &mut BytesMut) {
        out.put_u8(
            flag(self.cluster_id.is_some(), HAS_CLUSTER_ID)
                | flag(self.shard.is_some(), HAS_SHARD)
                | flag(self.joins_as.is_split(), FOR_SPLIT)
                | flag(self.joins_as == MemberPurpose::Standby, STANDBY),
        );
        if let Some(id) = self.cluster_id {
            out.put_u64_le(id.0);
        }
        if let Some(shard) = self.shard {
            out.put_u16_le(shard.0.number());
        }
    }

    /// Appends the lineage, which comes last in a Hello, because 0.3.0 ignores what follows there.
    pub(super) fn encode_lineage(self, out: &mut BytesMut) {
        if let Some(Lineage { first_id, generation }) = self.lineage {
            out.put_u64_le(first_id.0);
            out.put_u64_le(generation.0);
            out.put_u8(flag(self.is_serving, IS_SERVING) | flag(self.is_whole, IS_WHOLE));
        }
    }

    pub(super) fn decode_lineage(&mut self, from: &mut Bytes) {
        let Some(flags) = from.get(16).copied().filter(|flags| flags & !(IS_SERVING | IS_WHOLE) == 0) else {
            return;
        };
        let first_id = ClusterId(from.get_u64_le());
        self.lineage = Some(Lineage { first_id, generation: Generation(from.get_u64_le()) });
        from.advance(1);
        self.is_serving = flags & IS_SERVING != 0;
        self.is_whole = flags & IS_WHOLE != 0;
    }

    pub(super) fn decode(from: &mut Bytes) -> Option<Place> {
        let flags = from.try_get_u8().ok()?;
        let joins_as = match flags & !(HAS_CLUSTER_ID | HAS_SHARD) {
            0 => MemberPurpose::Voter,
            FOR_SPLIT => MemberPurpose::Split { at: None },
            STANDBY => MemberPurpose::Standby,
            _ => return None,
        };
        let mut place = Place { joins_as, ..Place::default() };
        if flags & HAS_CLUSTER_ID != 0 {
            place.cluster_id = Some(ClusterId(from.try_get_u64_le().ok()?));
        }
        if flags & HAS_SHARD != 0 {
            place.shard = Some(ShardId(Slot::new(from.try_get_u16_le().ok()?)?));
        }
        Some(place)
    }
}

fn flag(is_set: bool, flag: u8) -> u8 {
    if is_set { flag } else { 0 }
}
