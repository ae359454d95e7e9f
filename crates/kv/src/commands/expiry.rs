//! Commands that read or change a key's expiry time.

use super::strings::invalid_expire_time;
use crate::{Call, ClusterTime, CommandError, Failure, Reply, exec::spec::*, redis::argv::integer};

const READS: Class = class(&[READONLY, FAST]).of(Categories::KEYSPACE);
const WRITES: Class = class(&[WRITE, FAST]).of(Categories::KEYSPACE);

pub(crate) const SPECS: &[Spec] = &[
    spec(80, "expire", -3, WRITES, FIRST, Writes(BY_FUNCTION), expire)
        .takes("<key> <seconds> [NX|XX|GT|LT]")
        .summary("Sets a key's TTL in seconds"),
    spec(81, "pexpire", -3, WRITES, FIRST, Writes(BY_FUNCTION), pexpire)
        .takes("<key> <ms> [NX|XX|GT|LT]")
        .summary("Sets a key's TTL in milliseconds"),
    spec(82, "expireat", -3, WRITES, FIRST, Writes(BY_FUNCTION), |call| change(call, 1000, None))
        .takes("<key> <unix-seconds> [NX|XX|GT|LT]")
        .summary("Sets a key to expire at a Unix time"),
    spec(83, "pexpireat", -3, WRITES, FIRST, Writes(BY_FUNCTION), |call| change(call, 1, None))
        .takes("<key> <unix-ms> [NX|XX|GT|LT]")
        .summary("Sets a key to expire at a Unix time in milliseconds"),
    spec(84, "persist", 2, WRITES, FIRST, Writes(BY_FUNCTION), persist)
        .takes("<key>")
        .summary("Removes the TTL of a key"),
    spec(85, "ttl", 2, READS, FIRST, Reads, |call| time(call, |_, left| left.saturating_add(500) / 1000))
        .takes("<key>")
        .summary("Returns the seconds until a key expires"),
    spec(86, "pttl", 2, READS, FIRST, Reads, |call| time(call, |_, left| left))
        .takes("<key>")
        .summary("Returns the milliseconds until a key expires"),
    spec(87, "expiretime", 2, READS, FIRST, Reads, expiretime)
        .takes("<key>")
        .summary("Returns the Unix time at which a key expires"),
    spec(88, "pexpiretime", 2, READS, FIRST, Reads, |call| time(call, |expiry, _| expiry))
        .takes("<key>")
        .summary("Returns the Unix time in milliseconds at which a key expires"),
];

fn expire(call: &mut Call) -> Result<Reply, Failure> {
    let now = call.now();
    change(call, 1000, Some(now))
}

fn pexpire(call: &mut Call) -> Result<Reply, Failure> {
    let now = call.now();
    change(call, 1, Some(now))
}

/// Conditions for a change of the expiry: the options `NX`, `XX`, `GT` and `LT` of `EXPIRE`.
#[derive(Default)]
struct Conditions {
    if_missing: bool,
    if_present: bool,
    if_later: bool,
    if_earlier: bool,
}

impl Conditions {
    fn parse(call: &Call) -> Result<Conditions, CommandError> {
        let mut conditions = Conditions::default();
        let mut options = call.options(2);
        let mut at = 2;
        while let Some(option) = options.next() {
            match &*option {
                "nx" => conditions.if_missing = true,
                "xx" => conditions.if_present = true,
                "gt" => conditions.if_later = true,
                "lt" => conditions.if_earlier = true,
                _ => {
                    let text = String::from_utf8_lossy(&call.args()[at]).into_owned();
                    return Err(CommandError::from(format!("ERR Unsupported option {text}")));
                }
            }
            at += 1;
        }
        let Conditions { if_missing, if_present, if_later, if_earlier } = conditions;
        if if_missing && (if_present || if_later || if_earlier) {
            let text = "ERR NX and XX, GT or LT options at the same time are not compatible";
            return Err(CommandError::new(text));
        }
        if if_later && if_earlier {
            let text = "ERR GT and LT options at the same time are not compatible";
            return Err(CommandError::new(text));
        }
        Ok(conditions)
    }

    fn hold(&self, old: Option<i64>, new: i64) -> bool {
        match old {
            None => !self.if_present && !self.if_later,
            Some(old) => !self.if_missing && (!self.if_later || new > old) && (!self.if_earlier || new < old),
        }
    }
}

/// Sets an expiry that counts from `base`. Without a base, the argument is a Unix time.
fn change(call: &mut Call, scale: i64, base: Option<ClusterTime>) -> Result<Reply, Failure> {
    let args = call.args();
    let conditions = Conditions::parse(call)?;
    let number = integer(&args[1])?;
    let expiry = number.checked_mul(scale).and_then(|time| match base {
        Some(base) => time.checked_add(base.0.cast_signed()),
        None => Some(time.saturating_add(call.clock().offset_ms)),
    });
    let expiry = expiry.ok_or_else(|| invalid_expire_time(call))?;
    let opened = call.open(&args[0])?;
    let old = opened.expiry().map(|old| old.0.cast_signed());
    if !opened.exists() || !conditions.hold(old, expiry) {
        return Ok(Reply::Integer(0));
    }
    // A negative expiry becomes 0, which has also passed.
    let expiry = ClusterTime(expiry.max(0).cast_unsigned());
    if base.is_some() && expiry <= call.expired_until() {
        // A TTL such as -1 cancels a timer, whereas a Unix time in the past fires it.
        call.remove(opened)?;
    } else {
        call.set_expiry(opened, Some(expiry))?;
    }
    Ok(Reply::Integer(1))
}

fn persist(call: &mut Call) -> Result<Reply, Failure> {
    let opened = call.open(&call.args()[0])?;
    let has_expiry = opened.expiry().is_some();
    if has_expiry {
        call.set_expiry(opened, None)?;
    }
    Ok(Reply::Integer(has_expiry.into()))
}

fn expiretime(call: &mut Call) -> Result<Reply, Failure> {
    time(call, |expiry, _| expiry.saturating_add(500) / 1000)
}

/// Replies with a time that `compute` derives from the key's expiry in Unix time and its time to
/// live. Replies -2 if the key is missing, and -1 if it never expires.
fn time(call: &mut Call, compute: fn(i64, i64) -> i64) -> Result<Reply, Failure> {
    let Some(head) = call.load(&call.args()[0])? else { return Ok(Reply::Integer(-2)) };
    let Some(expiry) = head.expiry else { return Ok(Reply::Integer(-1)) };
    let left_ms = expiry.0.saturating_sub(call.now().0);
    Ok(Reply::Integer(compute(call.clock().unix_ms(expiry).cast_signed(), left_ms.cast_signed())))
}
