//! Positions of the keys among a command's arguments.

use std::ops::Range;

use bytes::Bytes;

use super::{PUBSUB, Spec};
use crate::{FeatureLevel, redis::numbers::parse_integer};

/// Arguments that are keys. The first argument after the command's name has the position 1.
#[derive(Debug, Clone, Copy)]
pub enum Keys {
    /// Every `step`th argument from `first` to `last`.
    Range {
        /// Position of the first key, or 0 if there are no keys.
        first: i32,
        /// Position of the last key. -1 is the last argument.
        last: i32,
        /// Distance between consecutive keys.
        step: i32,
    },
    /// The argument at this position is the number of keys that follow it.
    Counted(usize),
    /// The first argument is a key. The second one is the number of keys that follow it, as in
    /// `ZUNIONSTORE`.
    FirstAndCounted,
    /// The first argument is the number of keys that follow it, each with a value, as in `MSETEX`.
    CountedPairs,
    /// The first half of the arguments after the word `STREAMS`, as in `XREAD`.
    Streams,
    /// The command may touch any key, as `FLUSHDB` does.
    Any,
    /// The command may touch any key, as a script does. The function returns its declared keys.
    AnyAndNamed(fn(&[Bytes]) -> Vec<&Bytes>),
}

/// The command takes no keys.
pub const NO_KEYS: Keys = Keys::Range { first: 0, last: 0, step: 0 };
/// The first argument is the only key.
pub const FIRST: Keys = Keys::Range { first: 1, last: 1, step: 1 };
/// The first two arguments are keys.
pub const FIRST_TWO: Keys = Keys::Range { first: 1, last: 2, step: 1 };
/// The second argument is the only key: it follows a subcommand.
pub const SECOND: Keys = Keys::Range { first: 2, last: 2, step: 1 };
/// Every argument is a key.
pub const ALL: Keys = Keys::Range { first: 1, last: -1, step: 1 };
/// Keys and values alternate.
pub const PAIRS: Keys = Keys::Range { first: 1, last: -1, step: 2 };

impl Keys {
    /// Indexes of the keys among these arguments, in ascending order. Empty if the arguments don't
    /// have the form that the command expects.
    pub fn positions(self, args: &[Bytes]) -> impl Iterator<Item = usize> {
        let (target, range, step) = match self {
            Keys::Range { first, last, step } if first > 0 => {
                let count = args.len() as i32;
                let last = if last < 0 { count + 1 + last } else { last.min(count) };
                (None, first as usize - 1..last.max(0) as usize, step as usize)
            }
            Keys::Counted(number) => (None, counted(args, number, 1), 1),
            Keys::CountedPairs => (None, counted(args, 1, 2), 2),
            Keys::FirstAndCounted => {
                let range = counted(args, 2, 1);
                ((!range.is_empty()).then_some(0), range, 1)
            }
            Keys::Streams => (None, streams(args).unwrap_or_default(), 1),
            Keys::Range { .. } | Keys::Any | Keys::AnyAndNamed(_) => (None, 0..0, 1),
        };
        target.into_iter().chain(range.step_by(step))
    }
}

impl Spec {
    /// Whether the keys follow an option that this level lacks. Such a request fails, but an older
    /// binary can't find its keys, so the state machine must not check them either.
    #[inline]
    pub(crate) fn hides_keys(&self, level: FeatureLevel, args: &[Bytes]) -> bool {
        !level.rules().redis_8_10
            && matches!(self.keys, Keys::Streams)
            && ["maxcount", "maxsize"].iter().any(|name| option_of_read(args, name).is_some())
    }

    /// Returns the keys that a request names. Scripts and the patterns of `SORT` may use other
    /// keys, too. `args` don't include the command's name.
    pub fn named_keys<'a>(&self, args: &'a [Bytes]) -> impl Iterator<Item = &'a Bytes> + use<'a> {
        let is_channel = self.has(PUBSUB);
        self.keys_and_channels(args).filter(move |_| !is_channel)
    }

    /// Returns the named keys and shard channels of a request, which decide its slot.
    pub fn keys_and_channels<'a>(&self, args: &'a [Bytes]) -> impl Iterator<Item = &'a Bytes> + use<'a> {
        let of_any = if let Keys::AnyAndNamed(named) = self.keys { named(args) } else { Vec::new() };
        self.keys_of(args).chain(of_any)
    }
}

/// Indexes of the keys after the argument that contains their number. `number` is the position of
/// this argument, from 1. Each key has `width` arguments.
fn counted(args: &[Bytes], number: usize, width: usize) -> Range<usize> {
    let count = args.get(number - 1).and_then(|count| parse_integer(count));
    let end = count.and_then(|count| number.checked_add(usize::try_from(count).ok()?.checked_mul(width)?));
    end.filter(|end| *end <= args.len()).map_or(0..0, |end| number..end)
}

/// Indexes of the keys of `XREAD` and `XREADGROUP`.
fn streams(args: &[Bytes]) -> Option<Range<usize>> {
    let first = option_of_read(args, "streams")? + 1;
    Some(first..first + (args.len() - first) / 2)
}

/// Index of an option of `XREAD` or `XREADGROUP`. Skips the values of other options, which may look
/// like the option's name.
pub(crate) fn option_of_read(args: &[Bytes], name: &str) -> Option<usize> {
    /// The options, each with the number of its values.
    const OPTIONS: [(&str, usize); 7] = [
        ("group", 2),
        ("count", 1),
        ("block", 1),
        ("noack", 0),
        ("claim", 1),
        ("maxcount", 1),
        ("maxsize", 1),
    ];
    let mut at = 0;
    loop {
        let word = args.get(at)?;
        if word.eq_ignore_ascii_case(name.as_bytes()) {
            return Some(at);
        }
        let (_, values) = OPTIONS.iter().find(|(option, _)| word.eq_ignore_ascii_case(option.as_bytes()))?;
        at += 1 + values;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_found_after_counts_and_keywords() {
        let cases = [
            (ALL, "a b c", "a b c"),
            (PAIRS, "a 1 b 2", "a b"),
            (NO_KEYS, "a b", ""),
            (Keys::Counted(1), "2 a b LEFT", "a b"),
            (Keys::Counted(1), "3 a b", ""),
            (Keys::Counted(1), "-1 a b", ""),
            (Keys::Counted(1), "9223372036854775807 a b", ""),
            (Keys::Counted(2), "0.5 1 a LEFT", "a"),
            (Keys::FirstAndCounted, "to 2 a b WEIGHTS 1 2", "to a b"),
            (Keys::FirstAndCounted, "to x a b", ""),
            (Keys::CountedPairs, "2 a 1 b 2 NX", "a b"),
            (Keys::CountedPairs, "2 a 1 b", ""),
            (Keys::Streams, "COUNT 1 streams a b 0 0", "a b"),
            (Keys::Streams, "GROUP streams streams NOACK CLAIM 5 STREAMS a >", "a"),
            (Keys::Streams, "COUNT 1", ""),
            (Keys::Streams, "a b", ""),
            (Keys::Any, "a b", ""),
        ];
        for (keys, args, expected) in cases {
            let args: Vec<Bytes> = args.split(' ').map(Bytes::from).collect();
            let found: Vec<_> = keys.positions(&args).map(|at| str::from_utf8(&args[at]).unwrap()).collect();
            assert_eq!(found.join(" "), expected, "{keys:?} in {args:?}");
        }
    }
}
