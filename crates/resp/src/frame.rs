//! Finds reply boundaries without decoding the replies, so that a proxy can forward them.

use bytes::{Bytes, BytesMut};

use crate::{ProtocolError, parse_integer};

/// Splits a byte stream into raw RESP2 or RESP3 replies. Attributes aren't supported.
///
/// An incomplete reply stays in the buffer, so the caller must limit the buffer's size. After an
/// error, close the connection.
#[derive(Debug, Default)]
pub struct FrameParser {
    /// Offset of the next line, which may be past the end of the buffer while a string is arriving.
    at: usize,
    /// Number of bytes from `at` on that contain no line end.
    scanned: usize,
    /// Number of values of the current reply from `at` on.
    left: usize,
}

impl FrameParser {
    /// Consumes the first reply in `buf`. Call this repeatedly until it returns `None`, which means
    /// that more bytes are needed.
    ///
    /// # Errors
    ///
    /// Fails if the input isn't valid RESP.
    pub fn parse(&mut self, buf: &mut BytesMut) -> Result<Option<Bytes>, ProtocolError> {
        self.left += usize::from(self.at == 0 && self.left == 0);
        while self.left > 0 {
            let Some(rest) = buf.get(self.at..) else { return Ok(None) };
            let Some(end) = rest[self.scanned..].iter().position(|&byte| byte == b'\n') else {
                self.scanned = rest.len();
                return Ok(None);
            };
            let line = &rest[..=self.scanned + end];
            let (bytes, values) = announced(line)?;
            self.at = self.at.saturating_add(line.len()).saturating_add(bytes);
            self.scanned = 0;
            self.left = (self.left - 1).saturating_add(values);
        }
        Ok((buf.len() >= self.at).then(|| buf.split_to(std::mem::take(&mut self.at)).freeze()))
    }
}

/// Returns the number of payload bytes and nested values that follow a line.
fn announced(line: &[u8]) -> Result<(usize, usize), ProtocolError> {
    let [kind, text @ .., b'\r', b'\n'] = line else { return Err(ProtocolError::Malformed("line")) };
    let length = || {
        let length = parse_integer(text).and_then(|length| usize::try_from(length).ok());
        length.ok_or(ProtocolError::Malformed("length"))
    };
    match kind {
        b'+' | b'-' | b':' | b'_' | b'#' | b',' | b'(' => Ok((0, 0)),
        b'$' | b'*' if text == b"-1" => Ok((0, 0)),
        b'$' | b'!' | b'=' => Ok((length()?.saturating_add(2), 0)),
        b'*' | b'~' | b'>' => Ok((0, length()?)),
        b'%' => Ok((0, length()?.saturating_mul(2))),
        other => Err(ProtocolError::UnknownReplyType(*other)),
    }
}
