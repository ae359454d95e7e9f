//! The command that records evictions in the log. The leader's [`Evictor`](crate::Evictor) picks
//! the victims, so the way of picking them can change without a feature level.

use bytes::Bytes;

use crate::{Call, Command, CommandError, Database, Failure, Reply, data::record::Revision, exec::spec::*};

pub(crate) const SPECS: &[Spec] = &[EVICT];

const EVICT: Spec =
    spec(72, "evict", -3, class(&[WRITE, INTERNAL, ANY_SLOT]), PAIRS, Writes("evicted"), evict)
        .changes(DROPS)
        .summary("Evicts keys from a database that exceeds its size limit");

impl Command {
    /// Creates the eviction of at least one key. Its reply is the number of evicted keys.
    pub(crate) fn evict(database: Database, victims: &[(Bytes, Revision)]) -> Command {
        let pair = |(key, revision): &(Bytes, Revision)| {
            [key.clone(), Bytes::copy_from_slice(&revision.0.to_be_bytes())]
        };
        let args: Vec<Bytes> = victims.iter().flat_map(pair).collect();
        Command::new(&EVICT, database, &args).expect("there is a victim")
    }

    /// Whether a leader sent this command to evict its [keys](Command::keys).
    pub fn is_eviction(&self) -> bool {
        self.spec().number == EVICT.number
    }
}

/// `EVICT key revision [key revision]...`, with revisions as 8 big-endian bytes. Anything may have
/// changed since the victims were picked, so the settings and the size are checked again.
fn evict(call: &mut Call) -> Result<Reply, Failure> {
    let quota = call.limits().quotas.of(call.database());
    let mut evicted = 0;
    if !quota.evicts() || call.is_quota_suspended()? {
        return Ok(Reply::Integer(0));
    }
    for [key, revision] in call.args().as_chunks().0 {
        if call.counts(call.database())?.bytes <= quota.target_bytes() || !call.can_afford_eviction() {
            break;
        }
        let revision = revision[..].try_into().map_err(|_| CommandError::SYNTAX)?;
        evicted += i64::from(call.evict(key, Revision(u64::from_be_bytes(revision)))?);
    }
    Ok(Reply::Integer(evicted))
}
