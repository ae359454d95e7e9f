//! Encodes replies and requests.

use bytes::{BufMut, Bytes, BytesMut};

use crate::{Protocol, Reply, Table, format_double};

/// The destination of [`encode`]. An implementation may hold on to long strings by reference and
/// write them to a socket without copying. A [`BytesMut`] copies them.
pub trait Sink {
    /// Returns the buffer for the encoded text that follows the last string.
    fn text(&mut self) -> &mut BytesMut;

    /// Appends the content of a bulk string, after the text so far.
    fn string(&mut self, string: &Bytes);
}

impl Sink for BytesMut {
    fn text(&mut self) -> &mut BytesMut {
        self
    }

    fn string(&mut self, string: &Bytes) {
        // Reserves for the string and its line end at once.
        self.reserve(string.len() + 2);
        self.put_slice(string);
    }
}

/// Appends a reply to `sink`. Line breaks in simple strings and errors are replaced with spaces, so
/// their text can't inject a second reply.
pub fn encode(reply: &Reply, protocol: Protocol, sink: &mut impl Sink) {
    let resp3 = protocol == Protocol::Resp3;
    let out = sink.text();
    match reply {
        Reply::Ok => out.put_slice(b"+OK\r\n"),
        Reply::Status(text) => line(b'+', text, out),
        Reply::Error(text) => line(b'-', text, out),
        Reply::Integer(number) => header(b':', *number, out),
        Reply::Bytes(string) => {
            header(b'$', length(string.len()), out);
            sink.string(string);
            sink.text().put_slice(b"\r\n");
        }
        Reply::Nil => out.put_slice(if resp3 { b"_\r\n" } else { b"$-1\r\n" }),
        Reply::NullArray => out.put_slice(if resp3 { b"_\r\n" } else { b"*-1\r\n" }),
        Reply::Array(values) => all(b'*', values, protocol, sink),
        Reply::Set(values) => all(if resp3 { b'~' } else { b'*' }, values, protocol, sink),
        Reply::Push(values) => all(if resp3 { b'>' } else { b'*' }, values, protocol, sink),
        Reply::Map(pairs) => {
            let (kind, count) = if resp3 { (b'%', pairs.len()) } else { (b'*', pairs.len() * 2) };
            header(kind, length(count), out);
            for (key, value) in pairs {
                encode(key, protocol, sink);
                encode(value, protocol, sink);
            }
        }
        Reply::Pairs(pairs) => {
            header(b'*', length(if resp3 { pairs.len() } else { pairs.len() * 2 }), out);
            for (first, second) in pairs {
                if resp3 {
                    header(b'*', 2, sink.text());
                }
                encode(first, protocol, sink);
                encode(second, protocol, sink);
            }
        }
        Reply::Streams(streams) => {
            header(if resp3 { b'%' } else { b'*' }, length(streams.len()), out);
            for (key, entries) in streams {
                if !resp3 {
                    header(b'*', 2, sink.text());
                }
                encode(key, protocol, sink);
                encode(entries, protocol, sink);
            }
        }
        Reply::Boolean(truth) if resp3 => out.put_slice(if *truth { b"#t\r\n" } else { b"#f\r\n" }),
        Reply::Boolean(truth) => header(b':', i64::from(*truth), out),
        Reply::Double(number) if resp3 => line(b',', &format_double((*number).into()), out),
        Reply::Double(number) => bulk(format_double((*number).into()).as_bytes(), out),
        Reply::BigNumber(digits) if resp3 => line(b'(', digits, out),
        Reply::BigNumber(digits) => bulk(digits.as_bytes(), out),
        Reply::Decimal(text) if resp3 => line(b',', text, out),
        Reply::Decimal(text) => bulk(text.as_bytes(), out),
        Reply::Verbatim(text) if resp3 => {
            header(b'=', length(text.len() + 4), out);
            out.put_slice(b"txt:");
            out.put_slice(text);
            out.put_slice(b"\r\n");
        }
        Reply::Verbatim(text) => bulk(text, out),
        Reply::ByProtocol(forms) => encode(&forms[usize::from(resp3)], protocol, sink),
        Reply::Table(results) => table(results, protocol, sink),
    }
}

/// Appends a request to `out`: an array of bulk strings, which is the same in RESP2 and RESP3.
pub fn encode_request(args: &[impl AsRef<[u8]>], out: &mut BytesMut) {
    header(b'*', length(args.len()), out);
    for arg in args {
        bulk(arg.as_ref(), out);
    }
}

/// Appends a request's array header. Call [`encode_word`] exactly `words` times afterward.
#[inline]
pub fn encode_request_start(words: usize, out: &mut BytesMut) {
    header(b'*', length(words), out);
}

/// Appends one word of a request.
#[inline]
pub fn encode_word(word: &[u8], out: &mut BytesMut) {
    bulk(word, out);
}

fn all(kind: u8, values: &[Reply], protocol: Protocol, sink: &mut impl Sink) {
    header(kind, length(values.len()), sink.text());
    for value in values {
        encode(value, protocol, sink);
    }
}

/// Encodes the result of [`Table::into_reply`] without building it.
fn table(table: &Table, protocol: Protocol, sink: &mut impl Sink) {
    let out = sink.text();
    if protocol == Protocol::Resp2 {
        header(b'*', length(table.cells.len() + 1), out);
        header(b':', table.total, out);
        for cell in &table.cells {
            encode(cell, protocol, sink);
        }
        return;
    }
    let rows = table.cells.chunks(table.columns.len());
    out.put_slice(b"%5\r\n+attributes\r\n*0\r\n+total_results\r\n");
    header(b':', table.total, out);
    out.put_slice(b"+format\r\n+STRING\r\n+results\r\n");
    header(b'*', length(rows.len()), out);
    for row in rows {
        header(b'%', length(row.len() + 1), sink.text());
        for (column, cell) in table.columns.iter().zip(row) {
            encode(column, protocol, sink);
            encode(cell, protocol, sink);
        }
        sink.text().put_slice(b"+values\r\n*0\r\n");
    }
    sink.text().put_slice(b"+warning\r\n*0\r\n");
}

fn bulk(bytes: &[u8], out: &mut BytesMut) {
    // Reserves once: the header and the line end fit into 32 bytes.
    out.reserve(bytes.len() + 32);
    header(b'$', length(bytes.len()), out);
    out.put_slice(bytes);
    out.put_slice(b"\r\n");
}

fn line(kind: u8, text: &str, out: &mut BytesMut) {
    out.reserve(text.len() + 3);
    out.put_u8(kind);
    let start = out.len();
    out.put_slice(text.as_bytes());
    for byte in &mut out[start..] {
        if *byte == b'\r' || *byte == b'\n' {
            *byte = b' ';
        }
    }
    out.put_slice(b"\r\n");
}

/// Appends `<kind><number>\r\n`. Every reply has such lines, so this function avoids `fmt`, which
/// is slower.
#[inline]
fn header(kind: u8, number: i64, out: &mut BytesMut) {
    // A fixed-length copy is inlined instead of calling `memcpy`.
    match u8::try_from(number) {
        Ok(ones @ 0..10) => out.extend_from_slice(&[kind, b'0' + ones, b'\r', b'\n']),
        Ok(short @ 10..100) => {
            out.extend_from_slice(&[kind, b'0' + short / 10, b'0' + short % 10, b'\r', b'\n'])
        }
        _ => any_header(kind, number, out),
    }
}

fn any_header(kind: u8, number: i64, out: &mut BytesMut) {
    let mut text = [0; 24];
    let mut at = text.len() - 2;
    text[at..].copy_from_slice(b"\r\n");
    let mut rest = number.unsigned_abs();
    loop {
        at -= 1;
        text[at] = b'0' + (rest % 10) as u8;
        rest /= 10;
        if rest == 0 {
            break;
        }
    }
    if number < 0 {
        at -= 1;
        text[at] = b'-';
    }
    at -= 1;
    text[at] = kind;
    out.put_slice(&text[at..]);
}

fn length(count: usize) -> i64 {
    i64::try_from(count).expect("no collection in memory has 2^63 elements")
}
