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
            put_finding(out, pass.as_ref().map(|pass| (pass.began.0, pass.ended, &pass.absent[..])));
        }
        put_finding(out, mismatch.as_ref().map(|found| (found.index.0, found.at, &found.suspects[..])));
    }

    fn read(from: &mut Decoder) -> Result<Consistency, DecodeError> {
        let node = |id| (id > 0).then_some(NodeId(id));
        let pass = |began, ended, absent| Pass { began: ClusterTime(began), ended, absent };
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
            pass: read_finding(from, pass)?,
            last_pass: read_finding(from, pass)?,
            mismatch: read_finding(from, |index, at, suspects| Mismatch {
                index: Index(index),
                at,
                suspects,
            })?,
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

/// Writes an optional pass or mismatch. Both consist of a number, a time and a list of members.
fn put_finding(out: &mut Vec<u8>, finding: Option<(u64, ClusterTime, &[NodeId])>) {
    out.push(finding.is_some().into());
    if let Some((number, time, nodes)) = finding {
        put_varint(out, number);
        put_varint(out, time.0);
        put_list(out, nodes, |out, node| put_varint(out, node.0));
    }
}

fn read_finding<T>(
    from: &mut Decoder,
    make: fn(u64, ClusterTime, Vec<NodeId>) -> T,
) -> Result<Option<T>, DecodeError> {
    if !from.bool("is present")? {
        return Ok(None);
    }
    Ok(Some(make(
        from.varint()?,
        ClusterTime(from.varint()?),
        from.list(1, |from| from.varint().map(NodeId))?,
    )))
}
