//! Encodes the steps and the record of the consistency check, as described in
//! `docs/internals/formats.md`.

use super::{Consistency, Digest, Mismatch, Pass, Reference, Round, Step};
use crate::{
    ClusterTime, DecodeError, Index, NodeId,
    codec::{Decoder, Encoding, put_bytes, put_list, put_varint},
};

impl Encoding for Step {
    const NAME: &'static str = "step of the consistency check";
    const VERSION: u8 = 1;

    fn write(&self, out: &mut Vec<u8>) {
        let (tag, number) = match *self {
            Step::End(round) => (3, round.0),
            Step::Begin { after, .. } => (5, after.0),
            Step::Report(round, _) => (6, round.0),
            Step::Copy { from, .. } => (7, from.0),
            Step::Compare => (8, 0),
            Step::Dismiss => (9, 0),
            Step::Trust(node) => (10, node.0),
        };
        out.push(tag);
        put_varint(out, number);
        match self {
            Step::Begin { bytes, .. } => put_varint(out, *bytes),
            Step::Report(_, digest) => put_digest(out, digest),
            Step::Copy { to, .. } => put_varint(out, to.0),
            Step::End(_) | Step::Compare | Step::Dismiss | Step::Trust(_) => {}
        }
    }

    fn read(from: &mut Decoder) -> Result<Step, DecodeError> {
        Ok(match (from.byte()?, from.varint()?) {
            (1 | 2 | 4, _) => return Err(DecodeError::EarlierBuild("a step of the consistency check")),
            (3, round) => Step::End(Index(round)),
            (5, after) => Step::Begin { after: Index(after), bytes: from.varint()? },
            (6, round) => Step::Report(Index(round), read_digest(from)?.into()),
            (7, sender) => Step::Copy { from: NodeId(sender), to: NodeId(from.varint()?) },
            (8, 0) => Step::Compare,
            (9, 0) => Step::Dismiss,
            (10, node) => Step::Trust(NodeId(node)),
            (tag, _) => return Err(DecodeError::Tag { what: Step::NAME, tag }),
        })
    }
}

impl Encoding for Consistency {
    const NAME: &'static str = "consistency record";
    const VERSION: u8 = 2;

    fn write(&self, out: &mut Vec<u8>) {
        let Consistency { round, pass, last_pass, compared, mismatch } = self;
        for number in [compared.0, round.index.0, round.began.0, round.bytes] {
            put_varint(out, number);
        }
        out.push(round.is_open.into());
        put_bytes(out, &round.from);
        put_list(out, &round.digests, put_digest);
        for pass in [pass, last_pass] {
            out.push(pass.is_some().into());
            if let Some(Pass { began, ended, state_bytes, hashed_bytes, absent, differing }) = pass {
                for number in [began.0, ended.0, *state_bytes, *hashed_bytes] {
                    put_varint(out, number);
                }
                put_nodes(out, absent);
                put_nodes(out, differing);
            }
        }
        put_varint(out, mismatch.index.0);
        put_nodes(out, &mismatch.suspects);
        out.push(mismatch.was_copied.into());
        match mismatch.reference {
            Reference::Quorum => out.push(0),
            Reference::Undecided => out.push(1),
            Reference::Trusted(node) => {
                out.push(2);
                put_varint(out, node.0);
            }
        }
    }

    fn read(from: &mut Decoder) -> Result<Consistency, DecodeError> {
        Ok(Consistency {
            compared: Index(from.varint()?),
            round: Round {
                index: Index(from.varint()?),
                began: ClusterTime(from.varint()?),
                bytes: from.varint()?,
                is_open: from.bool("is open")?,
                from: from.bytes()?,
                digests: from.list(19, read_digest)?,
            },
            pass: read_pass(from)?,
            last_pass: read_pass(from)?,
            mismatch: Mismatch {
                index: Index(from.varint()?),
                suspects: read_nodes(from)?,
                was_copied: from.bool("was copied")?,
                reference: match from.byte()? {
                    0 => Reference::Quorum,
                    1 => Reference::Undecided,
                    2 => Reference::Trusted(NodeId(from.varint()?)),
                    tag => return Err(DecodeError::Tag { what: "reference of a mismatch", tag }),
                },
            },
        })
    }
}

fn put_digest(out: &mut Vec<u8>, digest: &Digest) {
    put_varint(out, digest.node.0);
    put_varint(out, digest.state_bytes);
    out.extend(digest.hash.to_le_bytes());
    put_bytes(out, &digest.next);
}

fn read_digest(from: &mut Decoder) -> Result<Digest, DecodeError> {
    // The state keeps a digest, and slices would keep its whole log entry in memory.
    Ok(Digest {
        node: NodeId(from.varint()?),
        state_bytes: from.varint()?,
        hash: u128::from_le_bytes(from.array()?),
        next: from.bytes()?.to_vec().into(),
    })
}

fn read_pass(from: &mut Decoder) -> Result<Option<Pass>, DecodeError> {
    if !from.bool("has a pass")? {
        return Ok(None);
    }
    let began = ClusterTime(from.varint()?);
    let ended = ClusterTime(from.varint()?);
    Ok(Some(Pass {
        began,
        ended,
        state_bytes: from.varint()?,
        hashed_bytes: from.varint()?,
        absent: read_nodes(from)?,
        differing: read_nodes(from)?,
    }))
}

fn put_nodes(out: &mut Vec<u8>, nodes: &[NodeId]) {
    put_list(out, nodes, |out, node| put_varint(out, node.0));
}

fn read_nodes(from: &mut Decoder) -> Result<Vec<NodeId>, DecodeError> {
    from.list(1, |from| from.varint().map(NodeId))
}
