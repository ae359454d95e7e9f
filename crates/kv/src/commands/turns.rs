//! Fairness between blocked clients on different servers.
//!
//! After a write, the servers race for the data and the leader usually wins. A client that has lost
//! several races therefore *claims* its queue in the log, and every attempt leaves one element for
//! each earlier claim. A claim ends when its client receives data or times out. If reserved
//! elements aren't taken within [`GRACE_MS`], all those claims end together, so departed clients
//! delay an element only once, however many there are.
//!
//! Storing every blocked client in the state would give strict FIFO order, but each call would then
//! cost a log entry, even for an idle worker.

use std::sync::Arc;

use bytes::Bytes;

use crate::{
    Call, ClusterTime, Command, CommandError, Database, DecodeError, Failure, Reply,
    codec::{Decoder, Encoding, put_bytes, put_list, put_varint},
    exec::{
        blocking::{GRACE_MS, Source},
        command::Args,
        spec::*,
        turn::{Claim, Miss, Turn, Waiter},
    },
    store::layout::{CLAIMS, corrupt},
};

const OWN: Class = class(&[WRITE, INTERNAL]);

pub(crate) const SPECS: &[Spec] = &[CLAIM, TURN];

pub(super) const CLAIM: Spec = spec(189, "claim", 1, OWN, NO_KEYS, Writes(BY_FUNCTION), claim)
    .summary("Reserves the next element of a queue for a waiting client");
pub(super) const TURN: Spec = spec(190, "turn", 1, OWN.and(BATCH), NO_KEYS, Writes(BY_FUNCTION), turn)
    .summary("Makes an attempt, unless all elements are for other clients");

/// Maximum number of claims in a record. Only the first client of each server claims a queue.
const CLAIMS_MAX: usize = 64;

/// The claims on all queues whose names share a two-byte prefix, oldest first. Bucketing bounds the
/// number of records that abandoned claims can occupy.
#[derive(Debug, Default)]
struct Claims(Vec<OpenClaim>);

#[derive(Debug)]
struct OpenClaim {
    queue: Bytes,
    waiter: Waiter,
    end: ClusterTime,
    /// End of the grace period, which runs while an element is reserved for this or an earlier
    /// claim.
    grace_end: ClusterTime,
}

impl Command {
    /// Creates a blocked client's claim on a [queue](Source::queue), valid for up to `ms`
    /// milliseconds. A client that already has a claim keeps its place.
    pub fn claim(queue: Bytes, waiter: Waiter, ms: u64) -> Command {
        Command::from_parts(&CLAIM, Database::FIRST, Args::Claim(Arc::new(Claim { queue, waiter, ms })))
    }
}

impl Source {
    /// Returns a blocked client's attempt, which leaves elements for earlier claims and for `ahead`
    /// other clients. Unless the reply is a [`Miss`], the client's claims on the `claimed` queues
    /// are released.
    pub fn attempt_in_turn(&self, waiter: Waiter, ahead: usize, claimed: Vec<Bytes>) -> Command {
        let (Some(queue), Some(available)) = (&self.queue, &self.available) else {
            return self.attempt.clone();
        };
        let commands = [available.clone(), self.attempt.clone()];
        let turn = Turn { queue: queue.clone(), waiter, ahead: ahead as u64, claimed, commands };
        Command::from_parts(&TURN, Database::FIRST, Args::Turn(Arc::new(turn)))
    }
}

fn claim(call: &mut Call) -> Result<Reply, Failure> {
    let Args::Claim(fields) = call.fields() else { return Err(CommandError::SYNTAX.into()) };
    let Claim { queue, waiter, ms } = &**fields;
    let end = ClusterTime(call.now().0.saturating_add(*ms));
    let mut claims = Claims::load(call, queue)?;
    if let Some(own) = claims.0.iter_mut().find(|claim| claim.queue == *queue && claim.waiter == *waiter) {
        own.end = end;
        own.grace_end = end;
    } else if claims.0.len() < CLAIMS_MAX {
        claims.0.push(OpenClaim { queue: queue.clone(), waiter: *waiter, end, grace_end: end });
    }
    claims.save(call, queue);
    Ok(Reply::Ok)
}

fn turn(call: &mut Call) -> Result<Reply, Failure> {
    let Args::Turn(fields) = call.fields() else { return Err(CommandError::SYNTAX.into()) };
    let Turn { queue, waiter, ahead, claimed, commands: [available, attempt] } = &**fields;
    let mut claims = Claims::load(call, queue)?;
    let of_queue = claims.0.iter_mut().filter(|claim| claim.queue == *queue);
    let earlier: Vec<&mut OpenClaim> = of_queue.take_while(|claim| claim.waiter != *waiter).collect();
    // The claim of an earlier client of the same server may be in both numbers.
    let ahead = (*ahead).max(earlier.len() as u64);
    if ahead > 0
        && let Reply::Integer(elements @ 1..) = call.execute(available)?
        && elements as u64 <= ahead
    {
        let end = ClusterTime(call.now().0.saturating_add(GRACE_MS));
        earlier.into_iter().for_each(|claim| claim.grace_end = claim.grace_end.min(end));
        claims.save(call, queue);
        return Ok(Miss::LeftForOthers.into());
    }
    let reply = match call.execute(attempt) {
        // The pop is all that the client has asked for. Its claims must end, or others would wait.
        Err(Failure::Command(error)) if call.is_aborted_by(&error) => {
            call.spend(0)?;
            error.into()
        }
        result => result?,
    };
    if let Some(miss) = Miss::of(&reply) {
        return Ok(miss.into());
    }
    // An error of a move's destination leaves the source countable.
    if let Reply::Error(error) = &reply
        && matches!(call.execute(available)?, Reply::Error(_))
    {
        return Ok(Miss::SourceFailed(error.clone().into()).into());
    }
    for queue in claimed {
        let mut claims = Claims::load(call, queue)?;
        claims.0.retain(|claim| claim.queue != *queue || claim.waiter != *waiter);
        for claim in claims.0.iter_mut().filter(|claim| claim.queue == *queue) {
            claim.grace_end = claim.end;
        }
        claims.save(call, queue);
    }
    Ok(reply)
}

impl Claims {
    /// Loads the record for a queue, without the claims that have ended.
    fn load(call: &mut Call, queue: &[u8]) -> Result<Claims, Failure> {
        let record = call.system_record(CLAIMS, Claims::name(queue))?;
        let claims =
            record.map(Claims::decode).transpose().map_err(|error| corrupt("a list of claims", error))?;
        let mut claims = claims.unwrap_or_default();
        claims.0.retain(|claim| claim.grace_end > call.now());
        Ok(claims)
    }

    fn save(&self, call: &mut Call, queue: &[u8]) {
        call.put_system_record(CLAIMS, Claims::name(queue), (!self.0.is_empty()).then(|| self.encode()));
    }

    fn name(queue: &[u8]) -> &[u8] {
        &queue[..queue.len().min(2)]
    }
}

impl Encoding for Claims {
    const NAME: &'static str = "list of claims";
    const VERSION: u8 = 1;

    fn write(&self, out: &mut Vec<u8>) {
        put_list(out, &self.0, |out, claim| {
            put_bytes(out, &claim.queue);
            claim.waiter.write(out);
            put_varint(out, claim.end.0);
            put_varint(out, claim.grace_end.0);
        });
    }

    fn read(from: &mut Decoder) -> Result<Claims, DecodeError> {
        let claims = from.list(5, |from| {
            Ok(OpenClaim {
                queue: from.bytes()?,
                waiter: Waiter::read(from)?,
                end: ClusterTime(from.varint()?),
                grace_end: ClusterTime(from.varint()?),
            })
        });
        claims.map(Claims)
    }
}
