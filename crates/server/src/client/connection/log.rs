//! `PONTOON LOG`: sends committed log entries to an archiver, until the connection ends.
//!
//! ```text
//! *4 version, index, clock, offset   this program's version, and the last applied entry
//! $...                               entries, in order and without holes
//! *2 clock, feature level            all writes that were acknowledged by then have been sent
//! -TRIMMED ...                       the next entry is gone. Any error ends the stream
//! ```
//!
//! The server looks for new entries at an interval, so no write does any work for an archiver.

use std::{io, time::Duration};

use pontoon_kv::{Encoding, Entries, Index};
use pontoon_resp::Reply;
use tokio::{io::AsyncWrite, time::sleep};

use super::backup::{catch_up, write};
use crate::{
    client::{reply, service::Service, state::LogStart},
    core::{CommittedEntries, reactor::Reactor},
};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Approximate size of the entries in one reply.
const REPLY_BYTES: u64 = 1 << 20;

pub(super) async fn send(
    socket: &mut (impl AsyncWrite + Unpin),
    start: LogStart,
    service: &Service,
    reactor: &Reactor,
) -> io::Result<()> {
    let number = |number: u64| Reply::Integer(number.cast_signed());
    let applied = service.core.read_context();
    let version = Reply::Bytes(env!("CARGO_PKG_VERSION").into());
    let offset = Reply::Integer(applied.clock.offset_ms);
    write(socket, &Reply::Array(vec![version, number(applied.index.0), number(applied.applied.0), offset]))
        .await?;
    let mut sent = match start {
        LogStart::After(index) => index,
        LogStart::Now => applied.index,
    };
    // The last entry that was committed at some time, and that time.
    let mut committed = None;
    let error = loop {
        match service.core.committed_entries(Index(sent.0.saturating_add(1)), REPLY_BYTES).await {
            Some(CommittedEntries::Trimmed) => {
                break reply::error(format_args!("TRIMMED this server no longer has the entry after {sent}"));
            }
            Some(CommittedEntries::Found(entries)) if !entries.is_empty() => {
                sent = Index(sent.0 + entries.len() as u64);
                write(socket, &Reply::Bytes(Entries(entries).encode())).await?;
                reactor.yield_to_others().await;
                continue;
            }
            Some(CommittedEntries::Found(_)) | None => {}
        }
        if let Some((_, clock)) = committed.take_if(|(index, _)| *index <= sent) {
            let level = service.core.limits().level;
            write(socket, &Reply::Array(vec![clock, number(level.0.into())])).await?;
        }
        sleep(POLL_INTERVAL).await;
        let clock = number(service.core.read_context().now.0);
        if let Err(error) = catch_up(&service.core).await {
            break error;
        }
        let applied = service.core.read_context().index;
        if applied < sent {
            break reply::error(format_args!("ERR the cluster's log ends at entry {applied}, before {sent}"));
        }
        committed = Some((applied, clock));
    };
    write(socket, &error).await
}
