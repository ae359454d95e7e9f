//! Reversible escaping of arbitrary bytes for display.

use std::fmt::Write;

use pontoon_admin::is_invisible;

/// Returns the bytes as UTF-8. A backslash becomes `\\`, and a line feed `\n`. Invalid bytes, and
/// characters that are invisible or could control a terminal, become `\xff`.
pub(crate) fn escape(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    let in_hex = |text: &mut String, bytes: &[u8]| {
        for byte in bytes {
            write!(text, "\\x{byte:02x}").expect("a string has room");
        }
    };
    for chunk in bytes.utf8_chunks() {
        for letter in chunk.valid().chars() {
            match letter {
                '\\' => text.push_str("\\\\"),
                '\n' => text.push_str("\\n"),
                _ if is_invisible(letter) => in_hex(&mut text, letter.encode_utf8(&mut [0; 4]).as_bytes()),
                _ => text.push(letter),
            }
        }
        in_hex(&mut text, chunk.invalid());
    }
    text
}

/// Reverses [`escape`]. A backslash that begins no escape stands for itself.
pub(crate) fn unescape(text: &str) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut rest = text.as_bytes();
    let digit = |digit: &u8| char::from(*digit).to_digit(16).unwrap_or(0) as u8;
    loop {
        let (byte, length) = match rest {
            [] => return bytes,
            [b'\\', b'\\', ..] => (b'\\', 2),
            [b'\\', b'n', ..] => (b'\n', 2),
            [b'\\', b'x', high, low, ..] if high.is_ascii_hexdigit() && low.is_ascii_hexdigit() => {
                (digit(high) << 4 | digit(low), 4)
            }
            [byte, ..] => (*byte, 1),
        };
        bytes.push(byte);
        rest = &rest[length..];
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_stays_readable_and_other_bytes_are_escaped() {
        assert_eq!(escape("größe:\u{202e}\\\n\x1b".as_bytes()), r"größe:\xe2\x80\xae\\\n\x1b");
        assert_eq!(unescape(r"a\b\x4"), br"a\b\x4");
    }

    #[test]
    fn escaped_bytes_can_be_read_back() {
        for pair in (0..=u16::MAX).map(u16::to_be_bytes) {
            let bytes = [&pair[..], b"x41"].concat();
            assert_eq!(unescape(&escape(&bytes)), bytes);
        }
    }
}
