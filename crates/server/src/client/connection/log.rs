//! `PONTOON LOG`: sends committed log entries to an archiver, until the connection ends.
//!
//! ```text
//! *6 version, index, offset,         this binary's version and revisions, the last applied entry,
//!    cut, clock, parent              and the split that created this shard, or zeros
//! $...                               entries, in order and without holes
//! *2 clock, feature level            all writes that were acknowledged by then have been sent
//! -TRIMMED ...                       the next entry is gone. Any error ends the stream
//! ```
//!
//! The stream repeats the last entry that the archiver has, which shows whether the log is still
//! the one in the archive.
//!
//! The server polls for new entries, so archiving adds no work to the write path.

use std::{io, time::Duration};

use pontoon_kv::{Encoding, Entries, Index, Members, Origin};
use pontoon_resp::{Reply, cluster::ShardId};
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
    let count_visit = || service.core.metrics().companions.add("the archiver".to_string());
    count_visit();
    // After this, a log that is shorter than the archive proves a fork.
    if let Err(error) = catch_up(&service.core).await {
        return write(socket, &error).await;
    }
    let applied = service.core.read_context();
    let (origin, parent) = split_of(&service.core.members()).unwrap_or_default();
    let build = &service.settings.build;
    let header = vec![
        Reply::Bytes(format!("{}+{}", build.version, build.revisions).into()),
        number(applied.index.0),
        Reply::Integer(applied.clock.offset_ms),
        number(origin.cut.0),
        number(origin.clock.0),
        number(parent.0.number().into()),
    ];
    write(socket, &Reply::Array(header)).await?;
    let last = match start {
        LogStart::After(index) => index,
        LogStart::Now => applied.index,
    };
    let mut sent = Index(last_stamped(service, last).await.0.saturating_sub(1));
    // The last entry that was committed at some time, and that time.
    let mut committed = None;
    let error = loop {
        count_visit();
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

/// Returns the last entry at or before `index` that has a timestamp. A leader's first entry has
/// none, so it can be identical in two diverged logs.
async fn last_stamped(service: &Service, mut index: Index) -> Index {
    while let Some(CommittedEntries::Found(entries)) = service.core.committed_entries(index, 1).await
        && entries.first().is_some_and(|entry| entry.clock.0 == 0)
    {
        index.0 -= 1;
    }
    index
}

/// Returns this shard's origin and its parent. All shards between the two were split off later.
fn split_of(members: &Members) -> Option<(Origin, ShardId)> {
    let own = members.slots.shard();
    let origin = members.origin();
    let older = members.shards().filter(|shard| shard.id < own && shard.origin.cut < origin.cut);
    Some((origin, older.map(|shard| shard.id).max()?))
}
