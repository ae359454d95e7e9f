//! Reads commands from stdin: one per line, and with `--pipe` also in the Redis protocol.

use std::{
    fmt,
    io::{self, ErrorKind, Read},
    mem,
};

use bytes::{Bytes, BytesMut};
use crossbeam_channel::{Receiver, SendError, Sender, bounded};
use pontoon_cli_support::terminal::failure::Failure;
use pontoon_kv::limits::COMMAND_PARTS_MAX;
use pontoon_net::input;
use pontoon_resp::{Parsed, RequestLimits, RequestParser, split_line};

use super::{context::is_command, syntax::Syntax};
use crate::{commands::client::request_bytes_max, process::threads};

const READ_BYTES: usize = 64 << 10;
/// A server closes the connection after a request with more words.
const WORDS_MAX: usize = 2 * COMMAND_PARTS_MAX;

/// A place in the input, counted from 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Position {
    pub number: u64,
    /// `line`, or `command` in the Redis protocol.
    pub unit: &'static str,
}

/// The words of a command, of which there is at least one, or the reason why the input can't be
/// understood from here on.
pub type Item = (Position, Result<Vec<Bytes>, String>);

struct Reader<R> {
    source: R,
    buffer: BytesMut,
    /// `None` if only lines are accepted.
    parser: Option<RequestParser>,
    position: Position,
    /// The items that have been parsed since the latest read.
    batch: Vec<Item>,
    batches: Sender<Vec<Item>>,
}

/// Reads stdin on another thread, so that waiting for it can be interrupted. The batches end with
/// the input, with `quit`, or after the first error.
pub fn read(accepts_protocol: bool) -> Result<Receiver<Vec<Item>>, Failure> {
    let (batches, received) = bounded(1);
    // The parser would skip an oversized request, even an endless one, so `fill` checks the size.
    let limits = RequestLimits {
        arguments_max: WORDS_MAX,
        bulk_bytes_max: usize::MAX,
        request_bytes_max: usize::MAX,
        ..RequestLimits::default()
    };
    threads::spawn("pontoon-stdin", move || {
        let reader = Reader {
            // The protocol never starts with a byte order mark, so its values pass unchanged.
            source: input::decode(io::stdin()),
            buffer: BytesMut::new(),
            parser: accepts_protocol.then(|| RequestParser::new(limits)),
            position: Position::START,
            batch: Vec::new(),
            batches,
        };
        reader.run();
    })?;
    Ok(received)
}

/// Splits a line into its words. A blank line or a comment has none.
pub fn parse_line(line: &Bytes) -> Result<Vec<Bytes>, &'static str> {
    let text = line.trim_ascii();
    let words = match text {
        [b'#', ..] => Ok(Vec::new()),
        [b'*', b'0'..=b'9', ..] => {
            return Err("this is the Redis protocol: load it with `pontoon cli --pipe`");
        }
        _ => split_line(line),
    };
    // Unless it's in quotes, it separates commands, which would pass for arguments.
    if text.contains(&b'\r') && !words.iter().flatten().any(|word| word.contains(&b'\r')) {
        return Err("the line contains a carriage return: save the file with LF or CRLF line endings");
    }
    // The next lines may be the rest of a quoted value, which must not run as commands.
    let words = words.map_err(|_| "a quote is unclosed, or isn't followed by a space")?;
    if words.len() > WORDS_MAX {
        return Err("the line exceeds the limit of 1,048,576 words: split the command");
    }
    // A word without quotes is a slice of the line.
    let is_bare = |word: &Bytes| line.as_ptr_range().contains(&word.as_ptr());
    if (1..words.len())
        .any(|at| words[at].starts_with(b"#") && is_bare(&words[at]) && may_start_comment(&words, at))
    {
        return Err(
            "a comment must be on its own line: move it, or put an argument that starts with # in quotes",
        );
    }
    Ok(words)
}

/// Whether the word at this index, which starts with `#`, could be meant as the start of a comment.
/// Running it as an argument might then delete other keys, and dropping it might change a value.
fn may_start_comment(words: &[Bytes], at: usize) -> bool {
    let is_last = at + 1 == words.len();
    let rest = &words[at][1..];
    if rest.iter().all(|byte| *byte == b'#') {
        let sorts = is_command(words, "sort") || is_command(words, "sort_ro");
        let is_pattern = sorts && words[at - 1].eq_ignore_ascii_case(b"get");
        return !is_pattern && (!is_last || Syntax::is_complete(&words[..at]));
    }
    let is_color = matches!(rest.len(), 6 | 8) && rest.iter().all(u8::is_ascii_hexdigit);
    // The server refuses an invalid password hash, and one word too many after pairs.
    let is_checked = is_command(words, "acl|setuser") || is_last && Syntax::ends_in_groups(words);
    !is_color && !is_checked && Syntax::is_complete(&words[..at])
}

pub fn is_exit(words: &[Bytes]) -> bool {
    is_command(words, "quit") || is_command(words, "exit")
}

impl Position {
    /// The position before the first line.
    pub const START: Position = Position { number: 0, unit: "line" };

    pub fn next(self) -> Position {
        Position { number: self.number + 1, ..self }
    }

    /// Describes the range from this position to `last`, such as `lines 3 to 7`.
    pub fn through(self, last: Position) -> String {
        if self.number == last.number {
            return last.to_string();
        }
        format!("{}s {} to {}", last.unit, self.number, last.number)
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.unit, self.number)
    }
}

impl<R: Read> Reader<R> {
    fn run(mut self) {
        loop {
            self.position = self.position.next();
            match self.next_command() {
                Ok(Some(words)) if words.is_empty() => {}
                Ok(Some(words)) if !is_exit(&words) => self.batch.push((self.position, Ok(words))),
                Ok(_) => break,
                Err(reason) => {
                    self.batch.push((self.position, Err(reason)));
                    break;
                }
            }
        }
        // This fails only if the load has stopped.
        let _ = self.hand_over();
    }

    /// Returns `None` at the end of the input.
    fn next_command(&mut self) -> Result<Option<Vec<Bytes>>, String> {
        if self.buffer.is_empty() && !self.fill()? {
            return Ok(None);
        }
        if self.parser.is_some() && self.buffer[0] == b'*' {
            self.position.unit = "command";
            return self.next_request().map(Some);
        }
        let mut scanned = 0;
        let length = loop {
            if let Some(at) = self.buffer[scanned..].iter().position(|byte| *byte == b'\n') {
                break scanned + at + 1;
            }
            scanned = self.buffer.len();
            if !self.fill()? {
                break scanned;
            }
        };
        let words = parse_line(&self.buffer.split_to(length).freeze())?;
        // Blank lines between the requests of the protocol don't count as commands.
        if words.is_empty() && self.position.unit == "command" {
            self.position.number -= 1;
        }
        Ok(Some(words))
    }

    fn next_request(&mut self) -> Result<Vec<Bytes>, String> {
        const RULES: &str = "the Redis protocol needs CRLF after each line, and lengths in bytes";
        loop {
            let parser = self.parser.as_mut().expect("the caller has checked it");
            match parser.parse(&mut self.buffer).map_err(|error| format!("{error} ({RULES})"))? {
                Some(Parsed::Request(words)) => return Ok(words),
                Some(Parsed::TooLarge { .. }) => unreachable!("the parser has no size limit"),
                // The parser has skipped an empty array.
                None if self.buffer.is_empty() => return Ok(Vec::new()),
                None if self.fill()? => {}
                None => return Err(format!("the input ends in the middle of a command ({RULES})")),
            }
        }
    }

    /// Reads more of the incomplete command in the buffer. Returns false at the end of the input.
    fn fill(&mut self) -> Result<bool, String> {
        if self.buffer.len() > request_bytes_max() {
            return Err(input::too_large(request_bytes_max()).to_string());
        }
        // The next bytes may not arrive until these commands have run.
        self.hand_over().map_err(|error| error.to_string())?;
        let mut chunk = [0; READ_BYTES];
        loop {
            match self.source.read(&mut chunk) {
                Ok(count) => {
                    self.buffer.extend_from_slice(&chunk[..count]);
                    return Ok(count > 0);
                }
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(format!("cannot read from stdin: {error}")),
            }
        }
    }

    fn hand_over(&mut self) -> Result<(), SendError<Vec<Item>>> {
        if self.batch.is_empty() { Ok(()) } else { self.batches.send(mem::take(&mut self.batch)) }
    }
}
