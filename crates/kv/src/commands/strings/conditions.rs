//! Conditions on the current value of a key, for `SET`, `MSETEX`, `DELEX` and `DELIFEQ`.

use xxhash_rust::xxh3::xxh3_64;

use crate::{
    Call, CommandError, Failure, Reply, data::record::Stored, exec::call::OpenKey, redis::argv::Word,
};

/// Number of hexadecimal digits of a digest.
const DIGEST_DIGITS: usize = 16;

#[derive(Clone, Copy)]
pub(super) enum Condition<'a> {
    /// `NX`
    Missing,
    /// `XX`
    Present,
    /// `IFEQ` or `IFNE`. A missing key equals no value.
    Value { value: &'a [u8], is_equal: bool },
    /// `IFDEQ` or `IFDNE`
    Digest { digest: &'a [u8], is_equal: bool },
}

impl<'a> Condition<'a> {
    /// Parses a lowercase option and its argument. Returns `None` if it is not a comparison.
    pub(super) fn on_value(option: &str, argument: &'a [u8]) -> Option<Condition<'a>> {
        match option {
            "ifeq" | "ifne" => Some(Condition::Value { value: argument, is_equal: option == "ifeq" }),
            "ifdeq" | "ifdne" => Some(Condition::Digest { digest: argument, is_equal: option == "ifdeq" }),
            _ => None,
        }
    }

    /// Whether the key meets the condition. Only a string can be compared.
    pub(super) fn holds(self, call: &mut Call, opened: &OpenKey) -> Result<bool, Failure> {
        if opened.exists() && matches!(self, Condition::Value { .. } | Condition::Digest { .. }) {
            call.count_lookup(true);
        }
        match self {
            Condition::Missing => Ok(!opened.exists()),
            Condition::Present => Ok(opened.exists()),
            Condition::Value { value, is_equal } => match opened.string()? {
                Some(old) if old.len() == value.len() as u64 => {
                    Ok((call.read(old, 0..old.len())? == value) == is_equal)
                }
                _ => Ok(!is_equal),
            },
            Condition::Digest { digest, is_equal } => match opened.string()? {
                None => Ok(!is_equal),
                Some(_) if digest.len() != DIGEST_DIGITS => {
                    Err(CommandError::new("ERR must be exactly 16 hexadecimal characters").into())
                }
                Some(old) => Ok(digest.eq_ignore_ascii_case(digest_of(call, old)?.as_bytes()) == is_equal),
            },
        }
    }
}

/// `DELEX key [IFEQ value | IFNE value | IFDEQ digest | IFDNE digest]`
pub(super) fn delex(call: &mut Call) -> Result<Reply, Failure> {
    const NOT_A_STRING: CommandError =
        CommandError::new("ERR Key should be of string type if conditions are specified");
    const UNKNOWN: CommandError = CommandError::new("ERR Invalid condition. Use IFEQ, IFNE, IFDEQ, or IFDNE");
    match call.args() {
        [key] => {
            let opened = call.open_to_remove(call.database(), key)?;
            remove_if(call, opened, Condition::Present)
        }
        [key, option, argument] => {
            let opened = call.open(key)?;
            if opened.string().map_err(|_| NOT_A_STRING)?.is_none() {
                call.count_lookup(false);
                return Ok(Reply::Integer(0));
            }
            remove_if(call, opened, Condition::on_value(&Word::new(option), argument).ok_or(UNKNOWN)?)
        }
        _ => Err(call.spec().arity_error().into()),
    }
}

/// `DELIFEQ key value`, a command of Valkey.
pub(super) fn delifeq(call: &mut Call) -> Result<Reply, Failure> {
    let args = call.args();
    let opened = call.open(&args[0])?;
    remove_if(call, opened, Condition::Value { value: &args[1], is_equal: true })
}

fn remove_if(call: &mut Call, opened: OpenKey, condition: Condition) -> Result<Reply, Failure> {
    let removes = condition.holds(call, &opened)?;
    if removes {
        call.remove(opened)?;
    }
    Ok(Reply::Integer(removes.into()))
}

pub(super) fn digest(call: &mut Call) -> Result<Reply, Failure> {
    let Some(value) = call.string(&call.args()[0])? else { return Ok(Reply::Nil) };
    let digest = digest_of(call, &value)?;
    call.text(digest.into())
}

fn digest_of(call: &mut Call, value: &Stored) -> Result<String, Failure> {
    let bytes = call.read(value, 0..value.len())?;
    call.spend_on_hash(&bytes)?;
    Ok(format!("{:0DIGEST_DIGITS$x}", xxh3_64(&bytes)))
}
