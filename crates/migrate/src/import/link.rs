//! The replica side of the Redis replication protocol (`PSYNC`), used to follow the source.

use std::{
    io::{self, BufRead, BufReader, Read, Write},
    net::TcpStream,
    sync::{
        Mutex, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
    },
    thread,
    time::{Duration, Instant},
};

use bytes::BytesMut;
use crossbeam_channel::Sender;
use pontoon_cli_support::{
    remote::{connection::ConnectionError, import::text},
    terminal::{
        failure::Failure,
        output::print_line,
        progress::{Progress, Unit},
    },
};
use pontoon_resp::{ErrorCode, Reply};

use super::{
    position::ReplicationId,
    spool::{CHUNK_BYTES_MAX, Cursor, Spool, SpoolWriter},
};
use crate::source::{Source, join_address};

/// Replication timeout. Redis has the same default and pings its replicas every ten seconds.
const SILENCE_MAX: Duration = Duration::from_secs(60);
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Time between two acknowledgments. Redis ignores one that comes right after its snapshot.
const ACK_INTERVAL: Duration = Duration::from_millis(100);
const SENTINEL_INTERVAL: Duration = Duration::from_millis(500);
/// Length of the EOF marker that ends a diskless snapshot, whose size isn't known in advance.
const MARK_BYTES: usize = 40;

const OTHER_WAYS: &str = "Grant the source user +psync +replconf +ping +info. If the source doesn't allow replicas, import an \
     RDB file, or use --scan";

/// The state that the link's thread shares with the importer.
#[derive(Debug, Default)]
pub(crate) struct Shared {
    /// The replication offset written to the spool.
    pub(crate) received: AtomicU64,
    /// The id of the stream. `None`: the link is down.
    id: Mutex<Option<ReplicationId>>,
    pub(crate) must_stop: AtomicBool,
    /// The permanent error that ended replication, if any.
    pub(crate) failure: OnceLock<String>,
    /// Set before `failure` if the source's stream has branched off before the end of the spool: the
    /// source's id, and the last offset that both have in common.
    pub(crate) fork: OnceLock<Cursor>,
    /// Whether Sentinel has named another master since the link was opened.
    has_moved: AtomicBool,
}

impl Shared {
    /// The id of the stream that the link is receiving. `None`: the link is down.
    pub(crate) fn id(&self) -> Option<ReplicationId> {
        *self.id.lock().expect("no thread panics with the lock")
    }

    fn set_id(&self, id: Option<ReplicationId>) {
        *self.id.lock().expect("no thread panics with the lock") = id;
    }
}

trait Stream: Read + Write + Send {}
impl<T: Read + Write + Send> Stream for T {}

/// A connection after `PSYNC`.
pub(crate) struct Link {
    stream: BufReader<Box<dyn Stream>>,
    socket: TcpStream,
}

/// The source's answer to `PSYNC`.
enum Sync {
    /// A snapshot follows, and then the stream from this cursor on.
    Full(Cursor),
    /// The stream goes on, perhaps with another id.
    Partial(Option<ReplicationId>),
    Refused(String),
}

/// The source's replication state, from `INFO`.
pub(crate) struct SourceState {
    /// The current end of the replication stream.
    pub(crate) end: Cursor,
    /// The number of keys and fields that the source has expired or evicted.
    pub(crate) expired: u64,
    /// The end of the stream that the source followed before its last failover.
    pub(crate) previous: Option<Cursor>,
    /// The address of the source's master, if it's a replica.
    master: Option<String>,
}

impl SourceState {
    /// Queries the source. Fails for a Redis Cluster node, or for a replica disconnected from its
    /// master.
    pub(crate) fn read(source: &Source) -> Result<SourceState, Failure> {
        let failure = |reason: &dyn std::fmt::Display| Failure::new(format_args!("{source}: {reason}"));
        let reply = source
            .connect()
            .and_then(|mut connection| connection.call(&["INFO"], Instant::now() + CALL_TIMEOUT));
        let info = match reply.map_err(|error| failure(&error))? {
            Reply::Error(error) => return Err(failure(&format_args!("{error}. {OTHER_WAYS}"))),
            reply => text(reply),
        };
        let field = |name| info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
        if field("sentinel_masters").is_some() {
            let name = field("master0").and_then(|master| master.strip_prefix("name=")?.split(',').next());
            let address = source.address().map_err(|error| failure(&error))?;
            let url = format!("redis+sentinel://{address}/{}", name.unwrap_or("MASTER"));
            return Err(failure(&format_args!("it's a Sentinel, so name the master too, as in {url}")));
        }
        if field("cluster_enabled") == Some("1") {
            let advice = "stop all writes, save each shard with BGSAVE, and run `pontoon import` with all of these RDB files";
            return Err(failure(&format_args!("Redis Cluster can't be imported live: {advice}")));
        }
        let cursor = field("master_replid")
            .zip(field("master_repl_offset"))
            .and_then(|(id, offset)| parse_cursor(id, offset));
        if field("master_link_status") == Some("down") {
            return Err(failure(
                &"it's a replica that has lost its master: fix the replication link, or run REPLICAOF \
                     NO ONE",
            ));
        }
        let counters = ["expired_keys", "expired_subkeys", "expired_fields", "evicted_keys"];
        let expired = counters.into_iter().filter_map(|name| field(name)?.parse::<u64>().ok()).sum();
        // The field has the first offset of the new stream.
        let previous = field("master_replid2")
            .zip(field("second_repl_offset"))
            .and_then(|(id, offset)| parse_cursor(id, offset))
            .map(|next| Cursor { offset: next.offset.saturating_sub(1), ..next });
        let master =
            field("master_host").zip(field("master_port")).map(|(host, port)| join_address(host, port));
        cursor.map(|end| SourceState { end, expired, previous, master }).ok_or_else(|| {
            failure(&"it doesn't support Redis replication: import an RDB file, or use --scan")
        })
    }

    /// Like [`SourceState::read`], but fails for a replica, whose offset doesn't show whether its
    /// master has accepted more writes.
    pub(crate) fn of_master(source: &Source) -> Result<SourceState, Failure> {
        let state = SourceState::read(source)?;
        match &state.master {
            Some(master) => Err(Failure::new(format_args!(
                "{source} is a replica of {master}: rerun the import command with its master, which resumes it"
            ))),
            None => Ok(state),
        }
    }
}

pub(crate) fn parse_cursor(id: &str, offset: &str) -> Option<Cursor> {
    Some(Cursor { id: parse_id(id)?, offset: offset.parse().ok()? })
}

fn parse_id(text: &str) -> Option<ReplicationId> {
    text.as_bytes().try_into().ok().filter(|id: &ReplicationId| id.iter().all(u8::is_ascii_alphanumeric))
}

impl Link {
    /// Copies a new snapshot into the spool. Returns the link, and the start of its stream.
    pub(crate) fn full_sync(source: &Source, spool: &Spool) -> Result<(Link, Cursor), Failure> {
        SourceState::read(source)?;
        let broken = |error| {
            Failure::new(format_args!("nothing was written. {source}: {error}: run the same command again"))
        };
        let waiting = Progress::new("waiting", None, Unit::Share);
        waiting.note(format!("{source} is preparing a snapshot"));
        let (mut link, cursor) = match Link::open(source, None).map_err(broken)? {
            (link, Sync::Full(cursor)) => (link, cursor),
            (_, Sync::Refused(error)) => {
                return Err(Failure::new(format_args!("{source}: {error}. {OTHER_WAYS}")));
            }
            (_, Sync::Partial(_)) => return Err(broken(io::Error::other("it didn't send a snapshot"))),
        };
        let header = link.line().map_err(broken)?;
        drop(waiting);
        spool.clear()?;
        let mut file = spool.create(Spool::SNAPSHOT)?;
        let len = copy_snapshot(&header, &mut link.stream, &mut |bytes| {
            file.write_all(bytes).map_err(|error| spool.failure(error))
        });
        let len = len.map_err(broken)??;
        file.set_len(len).and_then(|()| file.sync_all()).map_err(|error| spool.failure(error))?;
        Ok((link, cursor))
    }

    fn open(source: &Source, from: Option<Cursor>) -> io::Result<(Link, Sync)> {
        let mut connection = source.connect().map_err(io::Error::other)?;
        // Without a version, Valkey 9 refuses to send the expiries of fields. Redis answers that
        // with an error.
        let mut call =
            |words: &[&str]| connection.call(words, Instant::now() + CALL_TIMEOUT).map_err(io::Error::other);
        let abilities = call(&["REPLCONF", "capa", "eof", "capa", "psync2"])?;
        call(&["REPLCONF", "version", "9.0.0"])?;
        let (socket, tls) = connection.into_parts();
        socket.set_read_timeout(Some(SILENCE_MAX))?;
        let stream: Box<dyn Stream> = match tls {
            Some(tls) => Box::new(rustls::StreamOwned::new(tls, socket.try_clone()?)),
            None => Box::new(socket.try_clone()?),
        };
        let mut link = Link { stream: BufReader::with_capacity(CHUNK_BYTES_MAX, stream), socket };
        if let Reply::Error(error) = abilities {
            return Ok((link, Sync::Refused(error.into_owned())));
        }
        match from {
            Some(Cursor { id, offset }) => {
                link.send(&["PSYNC", &String::from_utf8_lossy(&id), &(offset + 1).to_string()])?
            }
            None => link.send(&["PSYNC", "?", "-1"])?,
        }
        let line = link.line()?;
        let sync = match line.split(' ').collect::<Vec<_>>()[..] {
            ["+FULLRESYNC", id, offset] => parse_cursor(id, offset).map(Sync::Full),
            ["+CONTINUE"] => Some(Sync::Partial(None)),
            ["+CONTINUE", id] => parse_id(id).map(|id| Sync::Partial(Some(id))),
            _ => None,
        };
        Ok((link, sync.unwrap_or_else(|| Sync::Refused(line.trim_start_matches('-').into()))))
    }

    /// Copies the replication stream to the spool, reconnecting as needed. Signals `news` when data
    /// arrives.
    pub(crate) fn follow(
        mut link: Option<Link>,
        source: &Source,
        mut spool: SpoolWriter,
        shared: &Shared,
        news: Sender<()>,
    ) {
        while !shared.must_stop.load(SeqCst) {
            let connected =
                link.take().map_or_else(|| Link::resume(source, &mut spool, shared), |link| Ok(Some(link)));
            let result = connected.and_then(|link| {
                shared.set_id(link.as_ref().map(|_| spool.end.id));
                link.map_or(Ok(()), |link| link.copy_stream(&mut spool, shared, &news))
            });
            shared.set_id(None);
            if let Err(failure) = result {
                let _ = shared.failure.set(failure.to_string());
                return;
            }
            thread::sleep(ACK_INTERVAL);
        }
    }

    /// Makes the link reconnect whenever Sentinel names another master. The old one may be silent, or
    /// may not know yet that it has been replaced.
    pub(crate) fn watch_sentinel(source: &Source, shared: &Shared) {
        let mut known = None;
        while !shared.must_stop.load(SeqCst) {
            if let Ok(master) = source.address()
                && known.replace(master.clone()).is_some_and(|old| old != master)
            {
                print_line(format_args!("Sentinel has promoted {master}"));
                shared.has_moved.store(true, SeqCst);
            }
            thread::sleep(SENTINEL_INTERVAL);
        }
    }

    /// Reconnects with a partial resync. Returns `None` after a transient failure.
    fn resume(source: &Source, spool: &mut SpoolWriter, shared: &Shared) -> Result<Option<Link>, Failure> {
        shared.has_moved.store(false, SeqCst);
        if let Ok(SourceState { end, previous: Some(fork), .. }) = SourceState::read(source)
            && fork.id == spool.end.id
            && fork.offset < spool.end.offset
        {
            let _ = shared.fork.set(Cursor { id: end.id, offset: fork.offset });
            return Err(Failure::new(format_args!(
                "cannot follow the failover of {source}, because the new master may lack writes that the \
                 cluster has imported: start over with --restart"
            )));
        }
        match Link::open(source, Some(spool.end)) {
            Ok((link, Sync::Partial(id))) => {
                if id.is_some_and(|id| id != spool.end.id) {
                    print_line(format_args!(
                        "{source} has failed over or restarted, and the import continues"
                    ));
                }
                spool.end.id = id.unwrap_or(spool.end.id);
                spool.append(&[]).map(|()| Some(link))
            }
            // A new snapshot on top of the old data would keep the keys that were deleted
            // meanwhile.
            Ok((_, Sync::Full(new))) if new.id != spool.end.id => Err(Failure::new(format_args!(
                "{source} has restarted or was replaced, and can't resume replication: start over with \
                 --restart"
            ))),
            Ok((_, Sync::Full(_))) => Err(Failure::new(format_args!(
                "{source} no longer has the writes after offset {}: raise its repl-backlog-size, and \
                 start over with --restart",
                spool.end.offset
            ))),
            Ok((_, Sync::Refused(error)))
                if !matches!(
                    ErrorCode::of(&error),
                    Some(ErrorCode::Loading | ErrorCode::NoMasterLink | ErrorCode::Busy)
                ) =>
            {
                Err(Failure::new(format_args!("{source}: {error}. {OTHER_WAYS}")))
            }
            Err(error)
                if matches!(
                    error.get_ref().and_then(|error| error.downcast_ref()),
                    Some(ConnectionError::RefusedBySource(_))
                ) =>
            {
                Err(Failure::new(format_args!("{source}: {error}")))
            }
            Ok((_, Sync::Refused(_))) | Err(_) => Ok(None),
        }
    }

    /// Spools the stream until the link breaks or a stop is requested. Only spool errors are
    /// returned.
    fn copy_stream(
        mut self,
        spool: &mut SpoolWriter,
        shared: &Shared,
        news: &Sender<()>,
    ) -> Result<(), Failure> {
        let mut heard = Instant::now();
        let mut acknowledged = Instant::now();
        let mut is_up = self.socket.set_read_timeout(Some(ACK_INTERVAL)).is_ok();
        while is_up && !shared.must_stop.load(SeqCst) && !shared.has_moved.load(SeqCst) {
            match self.stream.fill_buf() {
                Ok([]) => break,
                Ok(bytes) => {
                    let len = bytes.len();
                    spool.append(bytes)?;
                    self.stream.consume(len);
                    shared.received.store(spool.end.offset, SeqCst);
                    let _ = news.try_send(());
                    heard = Instant::now();
                }
                Err(error) => is_up = is_pause(&error) && heard.elapsed() < SILENCE_MAX,
            }
            if is_up && acknowledged.elapsed() >= ACK_INTERVAL {
                // The importer can't be promoted, so it never claims to have a write. Otherwise, `WAIT`
                // would count it, and `FAILOVER` would choose it.
                is_up = self.send(&["REPLCONF", "ACK", "0"]).is_ok();
                acknowledged = Instant::now();
            }
        }
        Ok(())
    }

    fn send(&mut self, words: &[&str]) -> io::Result<()> {
        let mut request = BytesMut::new();
        pontoon_resp::encode_request(words, &mut request);
        self.stream.get_mut().write_all(&request).and_then(|()| self.stream.get_mut().flush())
    }

    /// Reads the next non-empty line. The source sends empty lines as keepalives.
    fn line(&mut self) -> io::Result<String> {
        loop {
            let mut line = Vec::new();
            (&mut self.stream).take(4096).read_until(b'\n', &mut line)?;
            match line.trim_ascii() {
                _ if !line.ends_with(b"\n") => return Err(closed()),
                [] => {}
                text => return Ok(String::from_utf8_lossy(text).into_owned()),
            }
        }
    }
}

/// Streams the snapshot that follows `header` to `write` and returns its length. An EOF marker is
/// also passed to `write`, but isn't counted.
fn copy_snapshot(
    header: &str,
    input: &mut impl BufRead,
    write: &mut dyn FnMut(&[u8]) -> Result<(), Failure>,
) -> io::Result<Result<u64, Failure>> {
    let mark = header.strip_prefix("$EOF:").filter(|mark| mark.len() == MARK_BYTES);
    let total = header.strip_prefix('$').and_then(|len| len.parse::<u64>().ok());
    if mark.is_none() && total.is_none() {
        return Err(io::Error::other(format!("expected a snapshot, but received {header:?}")));
    }
    let progress = Progress::new("receiving", total, Unit::Bytes);
    let mut len = 0;
    let mut tail = Vec::new();
    // After a mark, the source sends nothing until it gets an acknowledgment.
    while total != Some(len) && mark.is_none_or(|mark| tail != mark.as_bytes()) {
        let bytes = match input.fill_buf() {
            Ok([]) => return Err(closed()),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            bytes => bytes?,
        };
        let bytes =
            &bytes[..total.map_or(bytes.len(), |total| (total - len).min(bytes.len() as u64) as usize)];
        if let Err(failure) = write(bytes) {
            return Ok(Err(failure));
        }
        tail.extend_from_slice(&bytes[bytes.len().saturating_sub(MARK_BYTES)..]);
        tail.drain(..tail.len().saturating_sub(MARK_BYTES));
        let count = bytes.len();
        input.consume(count);
        len += count as u64;
        progress.set(len);
    }
    Ok(Ok(total.unwrap_or_else(|| len - MARK_BYTES as u64)))
}

fn closed() -> io::Error {
    io::Error::other("it closed the connection (see its log for the reason)")
}

fn is_pause(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut | io::ErrorKind::Interrupted)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_end_of_a_snapshot_is_found_however_reads_are_split() {
        let mark = "m".repeat(MARK_BYTES - 1) + "!";
        for (header, sent, rest) in
            [(format!("$EOF:{mark}"), format!("data{mark}"), ""), ("$4".into(), "data*1".into(), "*1")]
        {
            for capacity in 1..50 {
                let mut input = BufReader::with_capacity(capacity, sent.as_bytes());
                let mut written = Vec::new();
                let len = copy_snapshot(&header, &mut input, &mut |bytes| {
                    written.write_all(bytes).map_err(Failure::new)
                });
                assert_eq!(&written[..len.unwrap().unwrap() as usize], b"data");
                assert_eq!(io::read_to_string(input).unwrap(), rest);
            }
            assert!(copy_snapshot(&header, &mut &b"dat"[..], &mut |_| Ok(())).is_err());
        }
    }
}
