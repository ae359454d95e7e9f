//! The `PONTOON ID` reply, which tells a client which server it has reached.

use crate::{
    Reply,
    cluster::{Slot, SlotRange},
};

/// The reply to `PONTOON ID`: `[cluster, member, first slot, last slot]`.
///
/// A reserved server sends a null cluster id so that clients move on. It appends the real id
/// as a fifth element for tools that only observe it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    /// The cluster id, or `None` until the server has applied the cluster's first entries.
    pub cluster: Option<String>,
    /// The server's id in its shard.
    pub member: u64,
    /// The slots of the server's shard.
    pub slots: SlotRange,
    /// Whether the server is a standby, or is waiting for a split that will move it to a new shard.
    pub is_reserved: bool,
}

impl Identity {
    /// Encodes the identity as a reply.
    pub fn to_reply(&self) -> Reply {
        let cluster = self.cluster.clone().map_or(Reply::Nil, |id| Reply::Bytes(id.into()));
        let member = Reply::Integer(self.member.cast_signed());
        let [first, last] =
            [self.slots.first, self.slots.last].map(|slot| Reply::Integer(slot.number().into()));
        Reply::Array(match self.is_reserved {
            true => vec![Reply::Nil, member, first, last, cluster],
            false => vec![cluster, member, first, last],
        })
    }

    /// Decodes a reply, or returns `None` if it's malformed. Trailing fields added by newer
    /// versions are ignored.
    pub fn from_reply(reply: &Reply) -> Option<Identity> {
        let Reply::Array(fields) = reply else { return None };
        let [cluster, Reply::Integer(member), Reply::Integer(first), Reply::Integer(last), rest @ ..] =
            &fields[..]
        else {
            return None;
        };
        let (cluster, is_reserved) = match (cluster, rest) {
            (Reply::Bytes(id), _) => (Some(id), false),
            (Reply::Nil, [Reply::Bytes(id), ..]) => (Some(id), true),
            (Reply::Nil, _) => (None, false),
            _ => return None,
        };
        Some(Identity {
            cluster: cluster.map(|id| String::from_utf8_lossy(id).into_owned()),
            member: member.cast_unsigned(),
            slots: SlotRange { first: Slot::new(*first)?, last: Slot::new(*last)? },
            is_reserved,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_of_server_is_recognized_by_its_reply() {
        for (cluster, is_reserved) in [(None, false), (Some("ab"), false), (Some("ab"), true)] {
            let slots = "100-8191".parse().unwrap();
            let identity = Identity { cluster: cluster.map(String::from), member: 7, slots, is_reserved };
            assert_eq!(Identity::from_reply(&identity.to_reply()), Some(identity));
        }
        assert_eq!(Identity::from_reply(&Reply::Array(vec![Reply::Nil, Reply::Integer(1)])), None);
    }
}
