//! Helpers for parsing arguments and building replies.

use bytes::Bytes;
use pontoon_resp::Reply;

use super::Reject;

/// Converts an option or a name to lower case. Only the first 64 bytes of the word are used,
/// because no option or name is longer.
pub(super) fn text(word: &[u8]) -> String {
    String::from_utf8_lossy(&word[..word.len().min(64)]).to_lowercase()
}

pub(super) fn integer<T: std::str::FromStr>(word: &[u8]) -> Result<T, Reject> {
    std::str::from_utf8(word)
        .ok()
        .filter(|digits| canonical(digits))
        .and_then(|digits| digits.parse().ok())
        .ok_or(Reject::NotAnInteger)
}

/// Whether an integer has the only form that Redis accepts: no plus sign, no leading zeros, no
/// `-0`.
fn canonical(digits: &str) -> bool {
    let magnitude = digits.strip_prefix('-').unwrap_or(digits);
    digits == "0" || magnitude.starts_with(|first: char| ('1'..='9').contains(&first))
}

pub(super) fn verbatim(text: impl Into<Bytes>) -> Reply {
    Reply::Verbatim(text.into())
}

pub(super) fn bulk(text: impl Into<Bytes>) -> Reply {
    Reply::Bytes(text.into())
}
