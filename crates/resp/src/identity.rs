//! The `PONTOON ID` reply, which tells a client which server it has reached.

use crate::{
    Reply,
    cluster::{Slot, SlotRange},
};

/// The reply to `PONTOON ID`:
/// `[cluster, member, first slot, last slot, cluster, generation, standing]`.
///
/// Unless the server is [serving](Standing::Serving), the first element is null, so that clients
/// move on. The fifth has the id in any case, for tools that only observe the server. A server that
/// is serving at generation 0 omits the last three.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Identity {
    /// The cluster id, or `None` until the server has applied the cluster's first entries.
    pub cluster: Option<String>,
    /// The server's id in its shard.
    pub member: u64,
    /// The slots of the server's shard.
    pub slots: SlotRange,
    /// The rank of the shard's latest recovery or restore, or 0 if it has had none. A client that
    /// has seen a generation must never use a lower one of that shard.
    pub generation: u64,
    /// Whether the server is meant for clients.
    pub standing: Standing,
}

/// Whether a server is meant for clients, and if not, why.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Standing {
    /// Clients may use the server.
    #[default]
    Serving,
    /// The server is a standby, or is waiting for a split that will move it to a new shard.
    Reserved,
    /// The server's shard was recovered or restored, and no other shard has accepted it yet.
    Rejoining,
    /// A later recovery or restore has replaced the server's shard.
    Superseded,
}

impl Standing {
    fn name(self) -> &'static str {
        match self {
            Standing::Serving => "serving",
            Standing::Reserved => "reserved",
            Standing::Rejoining => "rejoining",
            Standing::Superseded => "superseded",
        }
    }
}

impl Identity {
    /// Encodes the identity as a reply.
    pub fn to_reply(&self) -> Reply {
        let cluster = self.cluster.clone().map_or(Reply::Nil, |id| Reply::Bytes(id.into()));
        let is_serving = self.standing == Standing::Serving;
        let mut fields = vec![
            if is_serving { cluster.clone() } else { Reply::Nil },
            Reply::Integer(self.member.cast_signed()),
            Reply::Integer(self.slots.first.number().into()),
            Reply::Integer(self.slots.last.number().into()),
        ];
        if !is_serving || self.generation > 0 {
            let generation = Reply::Integer(self.generation.cast_signed());
            fields.extend([cluster, generation, Reply::Bytes(self.standing.name().into())]);
        }
        Reply::Array(fields)
    }

    /// Decodes a reply, or returns `None` if it's malformed. Trailing fields added by newer
    /// versions are ignored, and a standing that they add counts as reserved.
    pub fn from_reply(reply: &Reply) -> Option<Identity> {
        let Reply::Array(fields) = reply else { return None };
        let [cluster, Reply::Integer(member), Reply::Integer(first), Reply::Integer(last), rest @ ..] =
            &fields[..]
        else {
            return None;
        };
        let (generation, name) = match rest {
            [_, Reply::Integer(generation), Reply::Bytes(name), ..] => {
                (generation.cast_unsigned(), &name[..])
            }
            _ => (0, &[][..]),
        };
        let (cluster, standing) = match (cluster, rest) {
            (Reply::Bytes(id), _) => (Some(id), Standing::Serving),
            (Reply::Nil, [Reply::Bytes(id), ..]) => {
                let mut named = [Standing::Rejoining, Standing::Superseded].into_iter();
                (Some(id), named.find(|it| it.name().as_bytes() == name).unwrap_or(Standing::Reserved))
            }
            (Reply::Nil, _) => (None, Standing::Serving),
            _ => return None,
        };
        Some(Identity {
            cluster: cluster.map(|id| String::from_utf8_lossy(id).into_owned()),
            member: member.cast_unsigned(),
            slots: SlotRange { first: Slot::new(*first)?, last: Slot::new(*last)? },
            generation,
            standing,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::{Standing::*, *};

    #[test]
    fn each_kind_of_server_is_recognized_by_its_reply() {
        let started =
            [Serving, Reserved, Rejoining, Superseded].map(|standing| (Some("ab".into()), standing));
        for (cluster, standing) in started.into_iter().chain([(None, Serving)]) {
            let slots = "100-8191".parse().unwrap();
            let identity = Identity { cluster, member: 7, slots, generation: 9, standing };
            assert_eq!(Identity::from_reply(&identity.to_reply()), Some(identity));
        }
        assert_eq!(Identity::from_reply(&Reply::Array(vec![Reply::Nil, Reply::Integer(1)])), None);
    }
}
