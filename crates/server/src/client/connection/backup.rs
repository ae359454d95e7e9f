//! `PONTOON BACKUP`: sends the whole state as a file, and closes the connection.
//!
//! The file is sent in parts, each as a separate reply. So a program that expects a single reply
//! reads only a line of text, and an interrupted transfer never looks complete:
//!
//! ```text
//! +BACKUP 1234 ...       the last log entry in the backup; then the slots, unless it has all
//! $...                   bulk strings: the bytes of the file, in order
//! +OK                    the file is complete; an error means that it isn't
//! ```
//!
//! Once the client has stored the file, it sends the request `STORED`. Then the server records the
//! time of this backup in the cluster's settings, unless the client has asked for a `STALE` one.

use std::{
    io,
    time::{Duration, UNIX_EPOCH},
};

use pontoon_connection::reply::refusal;
use pontoon_kv::{Change, Index};
use pontoon_replica::{Answer, Input};
use pontoon_resp::{Protocol, Reply, encode};
use pontoon_storage::backup::{Header, ShardOrigin};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite},
    runtime::Handle,
    sync::mpsc::Receiver,
    task::spawn_blocking,
    time::timeout,
};

use super::output::Output;
use crate::{
    client::{reply, service::Service, state::Freshness},
    core::{CoreHandle, reactor::Reactor},
    peer::{Block, read_ahead},
};

/// A client that reads nothing for this long is disconnected, because its backup prevents the
/// server from freeing old memory and files.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// Request with which the client confirms that it has stored the backup.
const STORED: &[u8; 16] = b"*1\r\n$6\r\nSTORED\r\n";

pub(super) async fn send(
    socket: &mut (impl AsyncWrite + Unpin),
    reader: &mut (impl AsyncRead + Unpin),
    freshness: Freshness,
    service: &Service,
    reactor: &Reactor,
) -> io::Result<()> {
    if freshness == Freshness::Current
        && let Err(error) = catch_up(&service.core).await
    {
        return write(socket, &error).await;
    }
    let (index, shard, mut blocks) = match begin(service).await {
        Ok(pinned) => pinned,
        Err(reason) => return write(socket, &reply::error(reason)).await,
    };
    let slots = shard.map(|shard| format!(" {}", shard.slots)).unwrap_or_default();
    let first =
        format!("BACKUP {index}{slots} follows as bulk strings, and OK at its end: use pontoon backup");
    write(socket, &Reply::Status(first.into())).await?;
    let header = Header {
        cluster: service.settings.cluster.name.clone(),
        time_ms: UNIX_EPOCH.elapsed().map_or(0, |time| time.as_millis() as u64),
        binary_version: env!("CARGO_PKG_VERSION").to_string(),
        shard,
    };
    write(socket, &Reply::Bytes(header.to_bytes().into())).await?;
    let end = loop {
        match blocks.recv().await {
            Some(Ok(Some(block))) => write(socket, &Reply::Bytes(block)).await?,
            Some(Ok(None)) => {
                drop(blocks);
                write(socket, &Reply::Ok).await?;
                // Only `pontoon backup` sends this confirmation. Other clients just disconnect.
                let mut word = [0; STORED.len()];
                if reader.read_exact(&mut word).await.is_ok()
                    && word == *STORED
                    && freshness == Freshness::Current
                {
                    record_time(&service.core);
                }
                return Ok(());
            }
            Some(Err(reason)) => break reply::error(format_args!("ERR the state cannot be read: {reason}")),
            None => break reply::error("ERR the server is stopping"),
        }
        reactor.yield_to_others().await;
    };
    write(socket, &end).await
}

/// Stores the time of the backup in the cluster, so that all servers report it.
fn record_time(core: &CoreHandle) {
    let unix_seconds = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    // If this fails, the backup is still complete.
    let _ = core.try_submit(Input::Propose(Change::RecordBackup { unix_seconds }).into());
}

/// Waits until this server has applied all acknowledged writes. On failure, returns the reply.
pub(super) async fn catch_up(core: &CoreHandle) -> Result<(), Reply> {
    match core.probe().await {
        Answer::Reply(Reply::Error(error)) => Err(reply::error(format_args!("ERR backup failed: {error}"))),
        Answer::Reply(_) => Ok(()),
        Answer::NotExecuted(reason) => Err(refusal(&reason, true)),
        _ => Err(reply::error("NOTREADY backup failed: this server couldn't confirm that it's up to date")),
    }
}

/// Pins a view of the state, and starts to read it. On failure, returns the text of the reply.
async fn begin(service: &Service) -> Result<(Index, Option<ShardOrigin>, Receiver<Block>), String> {
    let pin = service.pin_view.clone();
    let runtime = Handle::current();
    // Dropping the view may delete files, so only threads that may wait for a disk own the view.
    let begun =
        spawn_blocking(move || pin().map(|(index, shard, view)| (index, shard, read_ahead(&runtime, view))))
            .await;
    let begun = begun.unwrap_or_else(|error| Err(error.to_string()));
    begun.map_err(|reason| format!("ERR backup failed: {reason}"))
}

pub(super) async fn write(socket: &mut (impl AsyncWrite + Unpin), value: &Reply) -> io::Result<()> {
    // TLS keeps the bytes that a full socket doesn't take, until it's flushed.
    let mut output = Output::for_buffered_writer();
    encode(value, Protocol::Resp2, &mut output);
    while output.needs_socket() {
        let written = timeout(STALL_TIMEOUT, output.write(socket)).await;
        let written =
            written.map_err(|_| io::Error::other("the client hasn't read any backup data for a minute"))?;
        output.on_written(written?)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use tokio::{io::BufWriter, net::TcpStream, time::Instant};

    use super::*;

    #[tokio::test]
    async fn no_part_of_a_backup_is_left_in_the_tls_buffer() {
        let mut writer = BufWriter::new(Vec::new());
        write(&mut writer, &Reply::Ok).await.expect("memory takes all bytes");
        assert_eq!(writer.get_ref(), b"+OK\r\n");
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_reads_nothing_is_disconnected() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
        let address = listener.local_addr().expect("it is bound");
        let mut stream = TcpStream::connect(address).await.expect("the listener is there");
        let (_, mut writer) = stream.split();
        let began = Instant::now();
        // More than the system's socket buffers hold.
        let block = Reply::Bytes(vec![0; 64 << 20].into());
        let error = write(&mut writer, &block).await.expect_err("nobody reads it");
        assert!(error.to_string().contains("for a minute"), "{error}");
        assert!(began.elapsed() >= STALL_TIMEOUT);
    }
}
