//! A proxy's reports of the writes that it's holding back on a link.

use bytes::{Bytes, BytesMut};
use pontoon_kv::{Command, Database};
use pontoon_resp::encode_request;

use super::{PROXY, number};

/// A report has only a write's first arguments.
const ARGUMENTS_MAX: usize = 256;
/// A longer argument is left empty, unless it's a key.
const VALUE_BYTES_MAX: usize = 64;
/// Every server accepts a request of this size.
const REPORT_BYTES_MAX: usize = 100 << 10;

/// Tells a server about a client's [queued writes](crate::notify::QueuedWrites). A report gets no
/// reply, and is only sent to a server whose [greeting](super::Greeting::takes_reports) allows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum QueueReport {
    /// `PROXY QUEUED database request...`: this write will follow on the link. The server needs
    /// more than its keys, because only a client that may write them may delay their readers.
    Queued(Command),
    /// `PROXY QUEUED`: the reported writes that haven't been sent won't follow soon.
    Cleared,
}

impl QueueReport {
    /// Parses a report. Returns `None` for any other request.
    #[inline]
    pub fn parse(words: &[Bytes]) -> Option<QueueReport> {
        let [proxy, name, rest @ ..] = words else { return None };
        if name != "QUEUED" || proxy != PROXY {
            return None;
        }
        let write = || {
            let (database, request) = rest.split_first()?;
            Command::parse(Database::new(number(database)?)?, request).ok()
        };
        Some(write().map_or(QueueReport::Cleared, QueueReport::Queued))
    }

    /// Appends the report to `out`, unless its keys are too long.
    pub fn encode(&self, out: &mut BytesMut) {
        let QueueReport::Queued(write) = self else { return encode_request(&[PROXY, "QUEUED"], out) };
        let database = write.database().to_string();
        // A subcommand is among the arguments.
        let name = write.name().split('|').next().unwrap_or_default();
        let mut words = Vec::from([PROXY, "QUEUED", &database, name].map(str::as_bytes));
        let args = &write.args()[..write.args().len().min(ARGUMENTS_MAX)];
        let is_key = |arg: &Bytes| write.spec().named_keys(args).any(|key| std::ptr::eq(key, arg));
        words.extend(
            args.iter().map(|arg| if arg.len() <= VALUE_BYTES_MAX || is_key(arg) { &arg[..] } else { &[] }),
        );
        if words.iter().map(|word| word.len()).sum::<usize>() <= REPORT_BYTES_MAX {
            encode_request(&words, out);
        }
    }
}
