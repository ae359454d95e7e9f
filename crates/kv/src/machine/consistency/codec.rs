//! Encodes the steps and the record of the consistency check, as described in `docs/formats.md`.

use super::{Consistency, Digest, Mismatch, Pass, Round, Step};
use crate::{
    ClusterTime, DecodeError, Index, NodeId,
    codec::{Decoder, Encoding, put_bytes, put_list, put_varint},
};

impl Encoding for Step {
    const NAME: &'static str = "step of the consistency check";
    const VERSION: u8 = 1;

    fn write(&self, out: &mut Vec<u8>) {
        let (tag, round) = match *self {
            Step::Begin { after, .. } => (1, after),
            Step::Report(round, _) => (2, round),
            Step::End(round) => (3, round),
            Step::Quarantine(round) => (4, round),
        };
        out.push(tag);
        put_varint(out, round.0);
        match self {
            Step::Begin { bytes, .. } => put_varint(out, *bytes),
            Step::Report(_, digest) => put_digest(out, digest),
            Step::End(_) | Step::Quarantine(_) => {}
        }
    }

    fn read(from: &mut Decoder) -> Result<Step, DecodeError> {
        Ok(match (from.byte()?, Index(from.varint()?)) {
            (1, after) => Step::Begin { after, bytes: from.varint()? },
            (2, round) => Step::Report(round, read_digest(from)?.into()),
            (3, round) => Step::End(round),
            (4, round) => Step::Quarantine(round),
            (tag, _) => return Err(DecodeError::Tag { what: Step::NAME, tag }),
        })
    }
}

impl Encoding for Consistency {
    const NAME: &'static str = "consistency record";
    const VERSION: u8 = 1;

    fn write(&self, out: &mut Vec<u8>) {
        let Consistency { round, pass, last_pass, quarantined, mismatch } = self;
        let [quarantined, outlier] = [*quarantined, round.outlier].map(|node| node.map_or(0, |node| node.0));
        for number in [quarantined, outlier, round.index.0, round.began.0, round.bytes] {
            put_varint(out, number);
        }
        out.push(round.is_open.into());
        put_bytes(out, &round.from);
        put_list(out, &round.digests, put_digest);
        for pass in [pass, last_pass] {
            out.push(pass.is_some().into());
            if let Some(Pass { began, ended, absent, differing }) = pass {
                put_varint(out, began.0);
                put_varint(out, ended.0);
                put_nodes(out, absent);
                put_nodes(out, differing);
            }
        }
        put_varint(out, mismatch.index.0);
        put_nodes(out, &mismatch.suspects);
    }

    fn read(from: &mut Decoder) -> Result<Consistency, DecodeError> {
        let node = |id| (id > 0).then_some(NodeId(id));
        Ok(Consistency {
            quarantined: node(from.varint()?),
            round: Round {
                outlier: node(from.varint()?),
                index: Index(from.varint()?),
                began: ClusterTime(from.varint()?),
                bytes: from.varint()?,
                is_open: from.bool("is open")?,
                from: from.bytes()?,
                digests: from.list(19, read_digest)?,
            },
            pass: read_pass(from)?,
            last_pass: read_pass(from)?,
            mismatch: Mismatch { index: Index(from.varint()?), suspects: read_nodes(from)? },
        })
    }
}

fn put_digest(out: &mut Vec<u8>, digest: &Digest) {
    put_varint(out, digest.node.0);
    put_bytes(out, &digest.version);
    out.extend(digest.hash.to_le_bytes());
    put_bytes(out, &digest.next);
}

fn read_digest(from: &mut Decoder) -> Result<Digest, DecodeError> {
    // The state keeps a digest, and slices would keep its whole log entry in memory.
    Ok(Digest {
        node: NodeId(from.varint()?),
        version: from.bytes()?.to_vec().into(),
        hash: u128::from_le_bytes(from.array()?),
        next: from.bytes()?.to_vec().into(),
    })
}

fn read_pass(from: &mut Decoder) -> Result<Option<Pass>, DecodeError> {
    if !from.bool("has a pass")? {
        return Ok(None);
    }
    let (began, ended) = (ClusterTime(from.varint()?), ClusterTime(from.varint()?));
    Ok(Some(Pass { began, ended, absent: read_nodes(from)?, differing: read_nodes(from)? }))
}

fn put_nodes(out: &mut Vec<u8>, nodes: &[NodeId]) {
    put_list(out, nodes, |out, node| put_varint(out, node.0));
}

fn read_nodes(from: &mut Decoder) -> Result<Vec<NodeId>, DecodeError> {
    from.list(1, |from| from.varint().map(NodeId))
}
