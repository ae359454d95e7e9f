//! `SUNIONCARD` and `SDIFFCARD`, which count a result without returning it.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::{Combine, READS, combine};
use crate::{
    Call, CommandError, Failure, FeatureLevel, Reply,
    commands::{hyperloglog::REGISTERS_STEPS, lists::counted_keys},
    exec::spec::*,
    redis::{
        argv::Options,
        hyperloglog::{Sketch, estimate, place},
        numbers::{parse_integer, parse_unsigned},
    },
};

pub(crate) const SPECS: &[Spec] = &[
    spec(209, "sunioncard", -3, READS, Keys::Counted(1), Reads, |call| count(call, Combine::Union))
        .since(FeatureLevel::SECOND)
        .takes("<numkeys> <key>... [APPROX] [LIMIT <limit>]")
        .summary("Counts the members in the union of sets"),
    spec(210, "sdiffcard", -3, READS, Keys::Counted(1), Reads, |call| count(call, Combine::Difference))
        .since(FeatureLevel::SECOND)
        .takes("<numkeys> <key>... [LIMIT <limit>]")
        .summary("Counts the members of the first set that the others lack"),
];

/// Number of members after which an estimate is compared with its `LIMIT`.
const ESTIMATE_INTERVAL: u64 = 1024;

/// Splits `numkeys key [key ...] [option ...]`.
pub(super) fn keys_and_options(args: &[Bytes]) -> Result<(&[Bytes], &[Bytes]), CommandError> {
    if parse_integer(&args[0]).is_some_and(|keys| keys > args.len() as i64 - 1) {
        return Err(CommandError::new("ERR Number of keys can't be greater than number of args"));
    }
    counted_keys(args)
}

/// `numkeys key [key ...] [APPROX] [LIMIT limit]`. Only a union has `APPROX`.
fn count(call: &mut Call, how: Combine) -> Result<Reply, Failure> {
    let (keys, options) = keys_and_options(call.args())?;
    let mut options = Options::new(options);
    let mut is_approximate = false;
    let mut limit = None;
    while let Some(option) = options.next() {
        match &*option {
            "approx" if how == Combine::Union => is_approximate = true,
            "limit" => {
                let number = parse_unsigned(options.value()?)
                    .ok_or(CommandError::new("ERR LIMIT can't be negative"))?;
                limit = (number > 0).then_some(number);
            }
            _ => return Err(CommandError::SYNTAX.into()),
        }
    }
    let count = match is_approximate {
        true => estimate_union(call, keys, limit),
        false => call.in_working_memory(|call| count_exactly(call, how, keys, limit)),
    };
    count.map(Reply::length)
}

fn count_exactly(call: &mut Call, how: Combine, keys: &[Bytes], limit: Option<u64>) -> Result<u64, Failure> {
    let mut count = 0;
    let mut seen = BTreeSet::new();
    combine(call, how, keys, &mut |call, member| {
        if how != Combine::Union {
            count += 1;
        } else if seen.insert(member.to_vec()) {
            // Unlike the copy, the member itself would keep its whole page in memory.
            call.reserve(member.len(), 1)?;
            count += 1;
        }
        Ok(Some(count) != limit)
    })?;
    Ok(count)
}

/// Counts with a HyperLogLog, which takes constant memory and gives the same result as in Redis.
fn estimate_union(call: &mut Call, keys: &[Bytes], limit: Option<u64>) -> Result<u64, Failure> {
    let mut registers = Sketch::new().values();
    let mut visited = 0_u64;
    call.spend(REGISTERS_STEPS)?;
    combine(call, Combine::Union, keys, &mut |call, member| {
        call.spend_on_hash(&member)?;
        let (register, value) = place(&member);
        registers[register] = registers[register].max(value);
        visited += 1;
        match limit {
            Some(limit) if visited.is_multiple_of(ESTIMATE_INTERVAL) => {
                call.spend(REGISTERS_STEPS)?;
                Ok(estimate(&registers) < limit)
            }
            _ => Ok(true),
        }
    })?;
    Ok(estimate(&registers).min(limit.unwrap_or(u64::MAX)))
}
