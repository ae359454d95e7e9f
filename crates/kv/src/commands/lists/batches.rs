//! `LMOVEM` and `BLMOVEM`, which move several elements at once.

use bytes::Bytes;

use super::{End, POPS, READS, insert, load, open, take_each};
use crate::{
    Call, Command, CommandError, Failure, FeatureLevel, Reply,
    commands::blocking,
    exec::{
        blocking::{BlockingCall, Source},
        spec::*,
    },
    redis::numbers::parse_unsigned,
};

const MOVES: Class = POPS.and(DENYOOM);

pub(crate) const SPECS: &[Spec] = &[
    spec(182, "lmovem", -5, MOVES, FIRST_TWO, Moves(BY_FUNCTION), lmovem)
        .since(FeatureLevel::SECOND)
        .changes(INSERTS)
        .returns(|args| Move::parse(args, &args[4..]).map_or(1, Move::len_max))
        .takes("<source> <destination> LEFT|RIGHT LEFT|RIGHT [COUNT|EXACTLY <count> OBO|BULK]")
        .summary("Moves several elements from an end of a list to an end of another"),
    spec(183, "blmovem", -6, MOVES, FIRST_TWO, Moves(BY_FUNCTION), blmovem)
        .since(FeatureLevel::SECOND)
        .blocks(block)
        .changes(INSERTS)
        .returns(|args| Move::parse(args, &args[5..]).map_or(1, Move::len_max))
        .takes("<source> <destination> LEFT|RIGHT LEFT|RIGHT <timeout> [COUNT|EXACTLY <count> OBO|BULK]")
        .summary("Like LMOVEM, but waits until the first list has enough elements"),
    LBATCHES,
];

const LBATCHES: Spec = spec(184, "lbatches", 3, READS.and(INTERNAL).and(FAST), FIRST, Inspects, lbatches)
    .since(FeatureLevel::SECOND)
    .summary("Returns how many full batches of a given size a list has");

/// The arguments `LEFT|RIGHT LEFT|RIGHT [COUNT|EXACTLY count OBO|BULK]`.
#[derive(Clone, Copy)]
struct Move {
    from: End,
    to: End,
    /// Nothing is moved from a shorter list.
    count_min: u64,
    count_max: u64,
    /// `BULK` keeps the elements' order, whereas `OBO` pushes them in the order of their pops.
    keeps_order: bool,
}

impl Move {
    fn parse(args: &[Bytes], options: &[Bytes]) -> Result<Move, CommandError> {
        let (from, to) = (End::parse(&args[2])?, End::parse(&args[3])?);
        let (is_exact, count_max, keeps_order) = match options {
            [] => (false, 1, false),
            [amount, count, order] => (
                is_first_of(amount, ["exactly", "count"])?,
                parse_count(count)?,
                is_first_of(order, ["bulk", "obo"])?,
            ),
            _ => return Err(CommandError::SYNTAX),
        };
        Ok(Move { from, to, count_min: if is_exact { count_max } else { 1 }, count_max, keeps_order })
    }

    /// Parses the arguments of `BLMOVEM`, and also returns its timeout.
    fn parse_blocking(args: &[Bytes]) -> Result<(Move, Option<u64>), CommandError> {
        // As in Redis, the first invalid argument determines the error.
        Move::parse(args, &[])?;
        let timeout_ms = BlockingCall::timeout_ms(&args[4])?;
        Ok((Move::parse(args, &args[5..])?, timeout_ms))
    }

    fn len_max(self) -> usize {
        usize::try_from(self.count_max).unwrap_or(usize::MAX)
    }

    /// Moves the elements, and returns them in the order that they have in the destination.
    fn execute(self, call: &mut Call) -> Result<Reply, Failure> {
        let args = call.args();
        let (opened, mut source) = open(call, &args[0])?;
        if source.len() < self.count_min {
            return Ok(Reply::NullArray);
        }
        let mut other = if args[0] == args[1] { None } else { Some(open(call, &args[1])?) };
        let mut values = Vec::new();
        let count = self.count_max.min(source.len());
        take_each(call, &mut source, self.from, count, |call, value| {
            call.reserve(value.len(), 1)?;
            values.push(value);
            Ok(())
        })?;
        if self.keeps_order && self.from == self.to {
            values.reverse();
        }
        let target = other.as_mut().map_or(&mut source, |(_, list)| list);
        for value in &values {
            insert(call, target, self.to, value)?;
        }
        // The events come in the same order as in Redis.
        if let Some((target_key, target)) = other {
            call.save_as(target_key, target.close(), self.to.push_event())?;
            call.save_as(opened, source.close(), self.from.pop_event())?;
        } else {
            call.save_as(opened, source.close(), self.from.pop_event())?;
            call.notify_of(&args[0], self.to.push_event());
        }
        if self.to == End::Left {
            values.reverse();
        }
        Ok(Reply::Array(values.into_iter().map(Reply::Bytes).collect()))
    }
}

/// Whether a word is the first of two keywords. Any other word is a syntax error.
fn is_first_of(word: &[u8], keywords: [&str; 2]) -> Result<bool, CommandError> {
    let at = keywords.iter().position(|keyword| word.eq_ignore_ascii_case(keyword.as_bytes()));
    at.map(|at| at == 0).ok_or(CommandError::SYNTAX)
}

fn parse_count(text: &[u8]) -> Result<u64, CommandError> {
    let count = parse_unsigned(text).filter(|count| *count > 0);
    count.ok_or(CommandError::new("ERR count should be greater than 0"))
}

fn lmovem(call: &mut Call) -> Result<Reply, Failure> {
    Move::parse(call.args(), &call.args()[4..])?.execute(call)
}

fn blmovem(call: &mut Call) -> Result<Reply, Failure> {
    call.spend_on_floats(&call.args()[4])?;
    Move::parse_blocking(call.args())?.0.execute(call)
}

fn lbatches(call: &mut Call) -> Result<Reply, Failure> {
    Ok(Reply::length(load(call)?.len() / parse_count(&call.args()[1])?))
}

/// With `EXACTLY`, a client waits for a whole batch, in a separate queue for that size. A short
/// list therefore causes no attempts, and clients that need fewer elements can take them.
fn block(command: &Command) -> Result<Option<BlockingCall>, CommandError> {
    let args = command.args();
    let (request, timeout_ms) = Move::parse_blocking(args)?;
    let source = if request.count_min == 1 {
        Source { takes: request.len_max(), ..blocking::source(command, &args[0], args) }
    } else {
        let size = request.count_min.to_string();
        let count = Command::new(&LBATCHES, command.database(), &[args[0].clone(), size.clone().into()])?;
        let source = Source::elements(count, command.clone());
        Source {
            queue: Some(Source::queue_name(format!("batch {size}").as_bytes(), &source.store_keys)),
            ..source
        }
    };
    Ok(Some(BlockingCall { timeout_ms, sources: vec![source], last_ids: None }))
}
