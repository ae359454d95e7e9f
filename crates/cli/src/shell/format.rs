//! Formats replies as `redis-cli` 8.8 does, except that errors repeat no possible password.

use bytes::Bytes;
use pontoon_admin::is_invisible;
use pontoon_cli_support::login::without_secrets;
use pontoon_resp::{Reply, format_double};

use super::context::is_command;

/// Commands that reply with lines of text, which are never quoted.
const REPORTS: [&str; 7] = [
    "info",
    "client|info",
    "client|list",
    "cluster|info",
    "cluster|nodes",
    "latency|doctor",
    "latency|graph",
];

/// A style of output.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Format {
    /// Shows types, quotes strings, and numbers the elements of arrays.
    Terminal,
    /// Prints each value unchanged, on its own line.
    Raw,
    /// Prints nothing.
    Hidden,
}

impl Format {
    /// Returns the output for a reply to the request `words`, including the final newline.
    pub fn render(self, words: &[Bytes], reply: &Reply) -> Vec<u8> {
        let mut out = Vec::new();
        match reply {
            _ if self == Format::Hidden => {}
            Reply::Bytes(text) | Reply::Verbatim(text)
                if REPORTS.iter().any(|name| is_command(words, name)) =>
            {
                out.extend_from_slice(text);
            }
            _ => {
                if self == Format::Terminal {
                    write_formatted(reply, 0, &mut out);
                } else {
                    write_raw(reply, &mut out);
                }
                out.push(b'\n');
            }
        }
        if self == Format::Terminal { printable(&out).into_bytes() } else { out }
    }
}

/// Escapes invalid UTF-8, invisible characters and those that could control a terminal, except for
/// line breaks and tabs. Even errors and reports can contain text that another client has chosen.
pub fn printable(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for (at, character) in chunk.valid().char_indices() {
            let is_spacing = matches!(character, '\n' | '\t') || chunk.valid()[at..].starts_with("\r\n");
            // A pasted no-break space looks like the space between two arguments.
            if character == '\u{a0}' || is_invisible(character) && !is_spacing {
                text.extend(character.to_string().as_bytes().escape_ascii().map(char::from));
            } else {
                text.push(character);
            }
        }
        text.extend(chunk.invalid().escape_ascii().map(char::from));
    }
    text
}

fn write_raw(reply: &Reply, out: &mut Vec<u8>) {
    match reply {
        Reply::Ok => out.extend(b"OK"),
        Reply::Status(text) | Reply::BigNumber(text) => out.extend(text.bytes()),
        Reply::Error(text) => out.extend(format!("{}\n", without_secrets(text)).bytes()),
        Reply::Integer(number) => out.extend(number.to_string().bytes()),
        Reply::Double(number) => out.extend(format_double((*number).into()).bytes()),
        Reply::Boolean(value) => out.extend(format!("({value})").bytes()),
        Reply::Bytes(bytes) | Reply::Verbatim(bytes) => out.extend_from_slice(bytes),
        Reply::Array(elements) | Reply::Set(elements) | Reply::Push(elements) => {
            for (at, element) in elements.iter().enumerate() {
                if at > 0 {
                    out.push(b'\n');
                }
                write_raw(element, out);
            }
        }
        Reply::Map(pairs) => {
            for (at, (key, value)) in pairs.iter().enumerate() {
                if at > 0 {
                    out.push(b'\n');
                }
                write_raw(key, out);
                out.push(b' ');
                write_raw(value, out);
            }
        }
        // A null prints nothing, and the parser returns none of the other variants.
        _ => {}
    }
}

/// Writes a reply whose lines, except for the first, are indented by `indent` columns.
fn write_formatted(reply: &Reply, indent: usize, out: &mut Vec<u8>) {
    match reply {
        Reply::Nil => out.extend(b"(nil)"),
        Reply::Error(text) => out.extend(format!("(error) {}", without_secrets(text)).bytes()),
        Reply::Integer(number) => out.extend(format!("(integer) {number}").bytes()),
        Reply::Double(number) => out.extend(format!("(double) {}", format_double((*number).into())).bytes()),
        Reply::Bytes(bytes) => write_quoted(bytes, out),
        Reply::Array(elements) if elements.is_empty() => out.extend(b"(empty array)"),
        Reply::Set(elements) if elements.is_empty() => out.extend(b"(empty set)"),
        Reply::Map(pairs) if pairs.is_empty() => out.extend(b"(empty hash)"),
        Reply::Array(elements) | Reply::Push(elements) => {
            write_numbered(elements, ')', indent, out, write_formatted);
        }
        Reply::Set(elements) => write_numbered(elements, '~', indent, out, write_formatted),
        Reply::Map(pairs) => write_numbered(pairs, '#', indent, out, |(key, value), indent, out| {
            write_formatted(key, indent, out);
            out.extend(b" => ");
            if has_several_lines(value) {
                start_line(indent, out);
            }
            write_formatted(value, indent, out);
        }),
        _ => write_raw(reply, out),
    }
}

fn write_numbered<T>(
    items: &[T],
    mark: char,
    indent: usize,
    out: &mut Vec<u8>,
    write: impl Fn(&T, usize, &mut Vec<u8>),
) {
    let width = items.len().to_string().len();
    for (at, item) in items.iter().enumerate() {
        if at > 0 {
            start_line(indent, out);
        }
        let label = format!("{:width$}{mark} ", at + 1);
        out.extend(label.bytes());
        write(item, indent + label.len(), out);
    }
}

fn start_line(indent: usize, out: &mut Vec<u8>) {
    out.push(b'\n');
    out.resize(out.len() + indent, b' ');
}

fn has_several_lines(reply: &Reply) -> bool {
    match reply {
        Reply::Array(elements) | Reply::Set(elements) => {
            elements.len() > 1 || elements.iter().any(has_several_lines)
        }
        Reply::Map(pairs) => pairs.len() > 1 || pairs.iter().any(|(_, value)| has_several_lines(value)),
        _ => false,
    }
}

/// Writes a string in a form that can be pasted into a command, and can't control the terminal.
fn write_quoted(bytes: &[u8], out: &mut Vec<u8>) {
    out.push(b'"');
    for byte in bytes {
        match byte {
            0x07 => out.extend(b"\\a"),
            0x08 => out.extend(b"\\b"),
            b'\'' => out.push(b'\''),
            _ => out.extend(byte.escape_ascii()),
        }
    }
    out.push(b'"');
}

#[cfg(test)]
mod tests {
    use super::printable;

    #[test]
    fn direction_marks_and_no_break_spaces_are_escaped() {
        assert_eq!(printable("é\u{202e}\u{a0}\t".as_bytes()), "é\\xe2\\x80\\xae\\xc2\\xa0\t");
    }

    #[test]
    fn a_carriage_return_is_kept_only_before_a_line_feed() {
        assert_eq!(printable(b"a\r\nb\rc\r\r\nd\r"), "a\r\nb\\rc\\r\r\nd\\r");
    }
}
