//! Finds the end of each reply, and whether the reply is an error.
//!
//! The generator needs nothing else. The parser of `wire` also creates values, which would take
//! most of the generator's time.

#[derive(Debug, PartialEq, Eq)]
pub enum ReplyKind<'a> {
    Result,
    /// The reply to a get of a key that doesn't exist.
    Missing,
    /// The line of an error, without its `-`.
    Error(&'a [u8]),
}

/// The server sent bytes that aren't a reply to any of our requests.
#[derive(Debug, PartialEq, Eq)]
pub struct InvalidReply;

const LINE_BYTES_MAX: usize = 64 << 10;

/// Returns the first reply in `bytes`, and its length. `None`: the reply is incomplete.
pub fn first(bytes: &[u8]) -> Result<Option<(ReplyKind<'_>, usize)>, InvalidReply> {
    let Some(end) = bytes.iter().take(LINE_BYTES_MAX).position(|byte| *byte == b'\n') else {
        return if bytes.len() < LINE_BYTES_MAX { Ok(None) } else { Err(InvalidReply) };
    };
    let line = bytes[..end].strip_suffix(b"\r").ok_or(InvalidReply)?;
    let (kind, rest) = line.split_first().ok_or(InvalidReply)?;
    let after = end + 1;
    match kind {
        b'+' | b':' => Ok(Some((ReplyKind::Result, after))),
        b'-' => Ok(Some((ReplyKind::Error(rest), after))),
        b'$' if rest == b"-1" => Ok(Some((ReplyKind::Missing, after))),
        b'$' => {
            let length: usize =
                std::str::from_utf8(rest).ok().and_then(|text| text.parse().ok()).ok_or(InvalidReply)?;
            let whole = length.checked_add(after + 2).ok_or(InvalidReply)?;
            Ok((bytes.len() >= whole).then_some((ReplyKind::Result, whole)))
        }
        _ => Err(InvalidReply),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kind_and_length_of_a_reply_are_parsed() {
        for (bytes, reply) in [
            (&b"+OK\r\n"[..], ReplyKind::Result),
            (b":12\r\n", ReplyKind::Result),
            (b"$5\r\na\r\nbc\r\n", ReplyKind::Result),
            (b"$0\r\n\r\n", ReplyKind::Result),
            (b"$-1\r\n", ReplyKind::Missing),
            (b"-TRYAGAIN try again\r\n", ReplyKind::Error(b"TRYAGAIN try again")),
        ] {
            for end in 0..bytes.len() {
                assert_eq!(first(&bytes[..end]), Ok(None), "{}", bytes.escape_ascii());
            }
            let followed = [bytes, b"+more"].concat();
            assert_eq!(first(&followed), Ok(Some((reply, bytes.len()))));
        }
    }

    #[test]
    fn invalid_replies_are_refused() {
        for bytes in [
            &b"HTTP/1.1 400\r\n"[..],
            b"*1\r\n",
            b"\r\n",
            b"+OK\n",
            b"$x\r\n",
            b"$-2\r\n",
            &[b'+'; LINE_BYTES_MAX],
        ] {
            assert_eq!(first(bytes), Err(InvalidReply), "{}", bytes.escape_ascii());
        }
    }
}
