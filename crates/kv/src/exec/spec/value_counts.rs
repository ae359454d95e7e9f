//! Functions for [`Spec::returns`](super::Spec::returns): the number of stored values that a write
//! asks for. The result for invalid arguments doesn't matter, because the reply is an error.

use bytes::Bytes;

use super::{Keys, option_of_read};
use crate::redis::numbers::parse_unsigned;

/// `key [count]`, as in `LPOP`.
pub(crate) fn count_after_key(args: &[Bytes]) -> usize {
    number_at(args, 1).unwrap_or(1)
}

/// `... [COUNT count]`, as in `LMPOP`.
pub(crate) fn count_option(args: &[Bytes]) -> usize {
    option(args, "count", 1).unwrap_or(1)
}

/// `key ... FIELDS count field...`, as in `HGETDEL`.
pub(crate) fn count_of_fields(args: &[Bytes]) -> usize {
    let at = args.iter().skip(1).position(|arg| arg.eq_ignore_ascii_case(b"fields"));
    at.and_then(|at| number_at(args, at + 2)).unwrap_or(1)
}

/// `key value [option ...]`. Only `GET` returns the old value.
pub(crate) fn count_of_set(args: &[Bytes]) -> usize {
    usize::from(args.iter().skip(2).any(|arg| arg.eq_ignore_ascii_case(b"get")))
}

/// `key ... [LIMIT offset count] ...`. Without a limit, the number is unknown.
pub(crate) fn count_of_sort(args: &[Bytes]) -> usize {
    option(args, "limit", 2).unwrap_or(1)
}

/// `COUNT` applies to each stream. Without it, or with 0, the reply has all entries up to
/// `MAXCOUNT`.
pub(crate) fn count_of_xreadgroup(args: &[Bytes]) -> usize {
    let count = option_of_read(args, "count").and_then(|at| number_at(args, at + 1));
    let each = count.filter(|count| *count > 0).unwrap_or(usize::MAX);
    let total = option_of_read(args, "maxcount").and_then(|at| number_at(args, at + 1));
    each.saturating_mul(Keys::Streams.positions(args).count()).min(total.unwrap_or(usize::MAX))
}

/// `key group consumer min-idle-ms id... [option ...]`
pub(crate) fn count_of_xclaim(args: &[Bytes]) -> usize {
    args.iter().skip(4).take_while(|arg| arg.first().is_some_and(u8::is_ascii_digit)).count().max(1)
}

/// `key group consumer min-idle-ms start [COUNT count] [JUSTID]`
pub(crate) fn count_of_xautoclaim(args: &[Bytes]) -> usize {
    option(args.get(5..).unwrap_or_default(), "count", 1).unwrap_or(100)
}

/// Parses the number `distance` arguments after the last occurrence of `name`.
fn option(args: &[Bytes], name: &str, distance: usize) -> Option<usize> {
    let at = args.iter().rposition(|arg| arg.eq_ignore_ascii_case(name.as_bytes()))?;
    number_at(args, at + distance)
}

fn number_at(args: &[Bytes], at: usize) -> Option<usize> {
    parse_unsigned(args.get(at)?).map(|number| usize::try_from(number).unwrap_or(usize::MAX))
}
