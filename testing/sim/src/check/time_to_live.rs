//! Time to live: `GET` and `PTTL` in one transaction agree on whether a key exists, and no lock
//! outlives the TTL that its client requested.

use pontoon_kv::Reply;

use super::{Violation, ensure};
use crate::world::LOCK_MS_MAX;

/// Checks the reply to a transaction of `GET` and `PTTL`, or of `HGET` and `HPTTL`. Ignores other
/// replies.
pub fn check_time_to_live(reply: &Reply) -> Result<(), Violation> {
    let Reply::Array(replies) = reply else { return Ok(()) };
    let [value @ (Reply::Nil | Reply::Bytes(_)), ttl] = &replies[..] else { return Ok(()) };
    let ttl = if let Reply::Array(of_fields) = ttl { &of_fields[..] } else { std::slice::from_ref(ttl) };
    let [Reply::Integer(ttl_ms)] = ttl else { return Ok(()) };
    let fits = match value {
        Reply::Nil => *ttl_ms == -2,
        _ => *ttl_ms == -1 || (1..=LOCK_MS_MAX.cast_signed()).contains(ttl_ms),
    };
    ensure!(fits, "time to live", "{value:?} lives for {ttl_ms} ms");
    Ok(())
}
