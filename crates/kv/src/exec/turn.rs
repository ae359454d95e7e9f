//! Arguments and results of the internal commands through which blocked clients take turns.
//! `commands/turns.rs` implements them.

use bytes::Bytes;

use crate::{
    Command, CommandError, DecodeError, NodeId, Reply,
    codec::{Decoder, Encoding, put_varint},
};

/// Identifies a waiting client in the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Waiter {
    /// The server that the client is connected to.
    pub node: NodeId,
    /// The client's number on that server.
    pub client: u64,
}

/// A waiting client's reservation of the next element of a queue.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Claim {
    pub(crate) queue: Bytes,
    pub(crate) waiter: Waiter,
    /// Maximum duration of the claim.
    pub(crate) ms: u64,
}

/// An attempt of a waiting client, which leaves elements for the clients ahead of it.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Turn {
    pub(crate) queue: Bytes,
    pub(crate) waiter: Waiter,
    /// Number of clients of the same server that come first.
    pub(crate) ahead: u64,
    /// The queues whose claims by this client end if it gets data.
    pub(crate) claimed: Vec<Bytes>,
    /// The command that counts the elements, and the one that takes them.
    pub(crate) commands: [Command; 2],
}

/// The reason why a blocking attempt returned no data. It is encoded as a [`Reply`], in a form
/// private to this module.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Miss {
    /// There was no data.
    Empty,
    /// All available elements are reserved for other clients.
    LeftForOthers,
    /// The source can't be read, usually because its key now has a different type.
    SourceFailed(CommandError),
}

const LEFT_FOR_OTHERS: &str = "left for others";

impl Miss {
    /// Classifies the reply to an attempt. Returns `None` if the reply is final and goes to the
    /// client, whether it is data or an error such as a bad move destination.
    ///
    /// The waiting server and the session must agree on this. The attempt after a miss reuses the
    /// sequence number, so a recorded miss would be replayed forever.
    pub fn of(reply: &Reply) -> Option<Miss> {
        match reply {
            Reply::Nil | Reply::NullArray => Some(Miss::Empty),
            Reply::Status(text) if text == LEFT_FOR_OTHERS => Some(Miss::LeftForOthers),
            Reply::Array(parts) => match &parts[..] {
                [Reply::Error(error)] => Some(Miss::SourceFailed(error.clone().into())),
                _ => None,
            },
            _ => None,
        }
    }
}

impl From<Miss> for Reply {
    /// Encodes a miss in a form that no blocking command uses for data.
    fn from(miss: Miss) -> Reply {
        match miss {
            Miss::Empty => Reply::NullArray,
            Miss::LeftForOthers => Reply::Status(LEFT_FOR_OTHERS.into()),
            Miss::SourceFailed(error) => Reply::Array(vec![error.into()]),
        }
    }
}

impl Encoding for Waiter {
    const NAME: &'static str = "waiter";
    const VERSION: u8 = 1;

    fn write(&self, out: &mut Vec<u8>) {
        put_varint(out, self.node.0);
        put_varint(out, self.client);
    }

    fn read(from: &mut Decoder) -> Result<Waiter, DecodeError> {
        Ok(Waiter { node: NodeId(from.varint()?), client: from.varint()? })
    }
}
