//! `INCREX`: a counter with bounds and an expiry, such as a rate limiter.

use bytes::Bytes;

use super::{DIGITS_PER_STEP, decimal_of, integer_of, parse_expiry};
use crate::{
    Call, CommandError, Failure, Reply,
    exec::call::OpenKey,
    redis::{
        argv::{Word, is_one},
        decimal::Decimal,
        numbers::parse_integer,
    },
};

/// Arguments of `INCREX` after the key.
#[derive(Default)]
struct Increment<'a> {
    by_integer: Option<i64>,
    by_decimal: Option<Decimal>,
    lower: Option<&'a Bytes>,
    upper: Option<&'a Bytes>,
    /// Whether a sum outside of the bounds becomes the nearest bound. If not, it's refused.
    saturates: bool,
    /// `EX`, `PX`, `EXAT` or `PXAT`, and its number.
    time: Option<(Word, &'a Bytes)>,
    persists: bool,
    /// `ENX`: whether only a key without an expiry gets one.
    keeps_expiry: bool,
}

/// The increment, and the lowest and the highest result.
enum Numbers {
    Integers(i64, [i64; 2]),
    Decimals(Decimal, [Decimal; 2]),
}

/// `INCREX key [BYINT integer | BYFLOAT number] [LBOUND min] [UBOUND max] [SATURATE]
/// [EX seconds | PX ms | EXAT seconds | PXAT ms | PERSIST] [ENX]`
///
/// Replies with the value, and the change that was made.
pub(super) fn increx(call: &mut Call) -> Result<Reply, Failure> {
    call.spend_on_float_args(&call.args()[1..])?;
    let increment = Increment::parse(call)?;
    let numbers = increment.numbers()?;
    if increment.keeps_expiry && increment.time.is_none() {
        return Err(CommandError::new("ERR ENX flag requires an expiration").into());
    }
    let expiry = increment.time.map(|(unit, text)| parse_expiry(call, &unit, text)).transpose()?;
    let opened = call.open(&call.args()[0])?;
    let (event, (new, reply)) = match numbers {
        Numbers::Integers(delta, bounds) => ("incrby", increment.add_integer(&opened, delta, bounds)?),
        Numbers::Decimals(delta, bounds) => {
            ("incrbyfloat", increment.add_decimal(decimal_of(call, &opened)?, delta, bounds)?)
        }
    };
    let reply = Reply::Array(reply.into());
    call.spend(reply.value_bytes() / DIGITS_PER_STEP)?;
    let Some(new) = new.map(Bytes::from) else { return Ok(reply) };
    let old = opened.expiry();
    if expiry.is_some() && !(increment.keeps_expiry && old.is_some()) {
        call.write_as(opened, &new, expiry, &[event, "expire"])?;
    } else if increment.persists && old.is_some() {
        call.write_as(opened, &new, None, &[event, "persist"])?;
    } else {
        call.write_as(opened, &new, old, &[event])?;
    }
    Ok(reply)
}

/// Whether the increment of an `INCREX` is one, which is the default.
pub(super) fn adds_one(args: &[Bytes]) -> bool {
    let delta =
        args[1..].array_windows().find(|[option, _]| matches!(&*Word::new(option), "byint" | "byfloat"));
    delta.is_none_or(|[_, number]| is_one(number))
}

/// The new value unless it was refused, and the parts of the reply.
type Sum = (Option<String>, [Reply; 2]);

impl<'a> Increment<'a> {
    fn parse(call: &Call<'a, '_>) -> Result<Increment<'a>, CommandError> {
        let mut parsed = Increment::default();
        let mut options = call.options(1);
        while let Some(option) = options.next() {
            let has_delta = parsed.by_integer.is_some() || parsed.by_decimal.is_some();
            let has_time = parsed.time.is_some() || parsed.persists;
            match &*option {
                "byint" if !has_delta => parsed.by_integer = Some(integer("Increment", options.value()?)?),
                "byfloat" if !has_delta => match decimal("Increment", options.value()?)? {
                    delta if delta.is_finite() => parsed.by_decimal = Some(delta),
                    _ => return Err(CommandError::new("ERR BYFLOAT increment cannot be Infinity")),
                },
                "lbound" if parsed.lower.is_none() => parsed.lower = Some(options.value()?),
                "ubound" if parsed.upper.is_none() => parsed.upper = Some(options.value()?),
                "saturate" if !parsed.saturates => parsed.saturates = true,
                "ex" | "px" | "exat" | "pxat" if !has_time => parsed.time = Some((option, options.value()?)),
                "persist" if !has_time && !parsed.keeps_expiry => parsed.persists = true,
                "enx" if !parsed.persists && !parsed.keeps_expiry => parsed.keeps_expiry = true,
                _ => return Err(CommandError::SYNTAX),
            }
        }
        Ok(parsed)
    }

    fn numbers(&self) -> Result<Numbers, CommandError> {
        let Some(delta) = self.by_decimal else {
            let bounds = self.bounds(integer, [i64::MIN, i64::MAX])?;
            return Ok(Numbers::Integers(self.by_integer.unwrap_or(1), bounds));
        };
        Ok(Numbers::Decimals(delta, self.bounds(decimal, [f64::MIN, f64::MAX].map(Decimal::Large))?))
    }

    fn bounds<N: PartialOrd + Copy>(
        &self,
        parse: fn(&str, &[u8]) -> Result<N, CommandError>,
        [min, max]: [N; 2],
    ) -> Result<[N; 2], CommandError> {
        let lower = self.lower.map_or(Ok(min), |text| parse("LBOUND", text))?;
        let upper = self.upper.map_or(Ok(max), |text| parse("UBOUND", text))?;
        if lower > upper {
            return Err(CommandError::new("ERR LBOUND can't be greater than UBOUND"));
        }
        Ok([lower, upper])
    }

    /// Applies the bounds to a sum. `None`: the sum is refused.
    fn limit<N: PartialOrd>(&self, sum: N, [lower, upper]: [N; 2]) -> Option<N> {
        match () {
            () if sum < lower => self.saturates.then_some(lower),
            () if sum > upper => self.saturates.then_some(upper),
            () => Some(sum),
        }
    }

    fn add_integer(&self, opened: &OpenKey, delta: i64, bounds: [i64; 2]) -> Result<Sum, CommandError> {
        let old = integer_of(opened)?;
        let new = self.limit(i128::from(old) + i128::from(delta), bounds.map(i128::from));
        let value = new.map_or(old, |new| new as i64);
        let change =
            value.checked_sub(old).ok_or(CommandError::new("ERR applied increment would overflow"))?;
        Ok((new.map(|new| new.to_string()), [value, change].map(Reply::Integer)))
    }

    fn add_decimal(&self, old: Decimal, delta: Decimal, bounds: [Decimal; 2]) -> Result<Sum, CommandError> {
        const INFINITE: CommandError = CommandError::new("ERR applied increment would be Infinity");
        if !old.is_finite() {
            return Err(CommandError::new("ERR value cannot be Infinity"));
        }
        let overflow = Decimal::Large(f64::INFINITY.copysign(delta.to_f64()));
        let new = self.limit(old.add(delta).unwrap_or(overflow), bounds);
        let value = new.unwrap_or(old);
        let parts = [value, value.add(-old).ok_or(INFINITE)?];
        Ok((new.map(|new| new.to_string()), parts.map(|part| Reply::Decimal(part.to_string().into()))))
    }
}

fn integer(name: &str, text: &[u8]) -> Result<i64, CommandError> {
    parse_integer(text).ok_or_else(|| format!("ERR {name} is not an integer or out of range").into())
}

fn decimal(name: &str, text: &[u8]) -> Result<Decimal, CommandError> {
    Decimal::parse(text).ok_or_else(|| format!("ERR {name} is not a valid float").into())
}
