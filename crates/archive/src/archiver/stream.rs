//! The client's side of `PONTOON LOG`.

use std::time::{Duration, Instant};

use pontoon_cli_support::remote::connection::{Connection, ConnectionError};
use pontoon_kv::{ClusterTime, Encoding, Entries, Entry, Index};
use pontoon_resp::{ErrorCode, Reply};

use crate::rules::Moment;

/// The committed entries of one server.
pub(super) struct Stream<'a> {
    /// The server's version.
    pub(super) program: String,
    /// The entry that the server had applied when the stream began.
    pub(super) applied: Moment,
    connection: &'a mut Connection,
    last: Index,
    timeout: Duration,
}

pub(super) enum Event {
    /// The next entries, without holes.
    Entries(Vec<Entry>),
    /// The server has sent all writes that were acknowledged by this time.
    CaughtUp { clock: ClusterTime, level: u64 },
}

impl<'a> Stream<'a> {
    /// Asks for the entries after `last`, or after the server's last applied one. Each reply must
    /// come within `timeout`.
    pub(super) fn open(
        connection: &'a mut Connection,
        last: Option<Index>,
        timeout: Duration,
    ) -> Result<Stream<'a>, ConnectionError> {
        let deadline = Instant::now() + timeout;
        let mut words = vec!["PONTOON".to_string(), "LOG".to_string()];
        words.extend(last.map(|index| index.to_string()));
        let fields = match connection.call(&words, deadline)? {
            Reply::Array(fields) => fields,
            other => return Err(unexpected(other)),
        };
        let [
            Reply::Bytes(program),
            Reply::Integer(index @ 1..),
            Reply::Integer(clock),
            Reply::Integer(offset_ms),
        ] = &fields[..]
        else {
            return Err(unexpected(Reply::Nil));
        };
        let applied =
            Moment::new(Index(index.cast_unsigned()), ClusterTime(clock.cast_unsigned()), *offset_ms);
        let program = String::from_utf8_lossy(program).into_owned();
        Ok(Stream { program, applied, connection, last: last.unwrap_or(applied.index), timeout })
    }

    pub(super) fn next(&mut self) -> Result<Event, ConnectionError> {
        match self.connection.receive(Instant::now() + self.timeout)? {
            Reply::Bytes(bytes) => {
                let Entries(entries) = Entries::decode(bytes).map_err(|_| unexpected(Reply::Nil))?;
                if !entries.iter().zip(self.last.0 + 1..).all(|(entry, next)| entry.index.0 == next) {
                    return Err(unexpected(Reply::Nil));
                }
                self.last.0 += entries.len() as u64;
                Ok(Event::Entries(entries))
            }
            Reply::Array(fields) => match fields[..] {
                [Reply::Integer(clock), Reply::Integer(level)] => Ok(Event::CaughtUp {
                    clock: ClusterTime(clock.cast_unsigned()),
                    level: level.cast_unsigned(),
                }),
                _ => Err(unexpected(Reply::Nil)),
            },
            other => Err(unexpected(other)),
        }
    }
}

pub(super) fn is_trimmed(error: &ConnectionError) -> bool {
    error.code() == Some(ErrorCode::Trimmed)
}

pub(super) fn is_dead(error: &ConnectionError) -> bool {
    matches!(error, ConnectionError::NotListening | ConnectionError::Unreachable(_))
}

/// Whether only the operator can remove the cause of an error.
pub(super) fn is_permanent(error: &ConnectionError) -> bool {
    use ErrorCode::{NoAuth, NoPerm, WrongPass};
    matches!(error.code(), Some(NoAuth | NoPerm | WrongPass))
        || matches!(error, ConnectionError::OtherCluster { .. })
}

fn unexpected(reply: Reply) -> ConnectionError {
    match reply {
        Reply::Error(error) => ConnectionError::Refused(error.into_owned()),
        _ => ConnectionError::NotPontoon("its reply to PONTOON LOG is malformed".to_string()),
    }
}
