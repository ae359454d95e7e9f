//! Encodes the applied record and the membership as described in `docs/internals/formats.md`,
//! section "Keys of the state store".

use bytes::Bytes;

use crate::{
    Applied, ClusterTime, ConfState, FeatureLevel, Index, NodeId, Term,
    codec::{DecodeError, Decoder, Encoding, put_list, put_varint},
};

impl Encoding for Applied {
    const NAME: &'static str = "applied record";
    const VERSION: u8 = 1;

    fn write(&self, out: &mut Vec<u8>) {
        put_varint(out, self.index.0);
        put_varint(out, self.term.0);
        put_varint(out, self.clock.0);
        put_varint(out, self.session_time.0);
        put_varint(out, self.time_us);
        self.conf_state.write(out);
        self.level.write(out);
    }

    fn read(from: &mut Decoder) -> Result<Applied, DecodeError> {
        Ok(Applied {
            index: Index(from.varint()?),
            term: Term(from.varint()?),
            clock: ClusterTime(from.varint()?),
            session_time: ClusterTime(from.varint()?),
            time_us: from.varint()?,
            conf_state: ConfState::read(from)?,
            level: FeatureLevel::read(from)?,
        })
    }
}

/// First byte of a log entry's payload if it contains a membership. Other payloads are blocks,
/// which begin with their version.
const MEMBERSHIP: u8 = 0x80;

impl ConfState {
    /// Payload of the log entry that puts this membership into effect.
    pub fn to_payload(&self) -> Bytes {
        [&[MEMBERSHIP], &self.encode()[..]].concat().into()
    }

    pub(crate) fn is_payload(data: &[u8]) -> bool {
        data.first() == Some(&MEMBERSHIP)
    }

    /// The membership in a log entry's payload. `None`: the payload isn't a membership.
    pub(crate) fn from_payload(data: &Bytes) -> Option<Result<ConfState, DecodeError>> {
        ConfState::is_payload(data).then(|| ConfState::decode(data.slice(1..)))
    }
}

impl Encoding for ConfState {
    const NAME: &'static str = "membership";
    const VERSION: u8 = 1;

    fn write(&self, out: &mut Vec<u8>) {
        for nodes in [&self.voters, &self.learners, &self.voters_outgoing, &self.learners_next] {
            put_list(out, nodes, |out, node| put_varint(out, node.0));
        }
        out.push(u8::from(self.auto_leave));
    }

    fn read(from: &mut Decoder) -> Result<ConfState, DecodeError> {
        fn nodes(from: &mut Decoder) -> Result<Vec<NodeId>, DecodeError> {
            from.list(1, |from| Ok(NodeId(from.varint()?)))
        }
        Ok(ConfState {
            voters: nodes(from)?,
            learners: nodes(from)?,
            voters_outgoing: nodes(from)?,
            learners_next: nodes(from)?,
            auto_leave: from.bool("auto leave")?,
        })
    }
}
