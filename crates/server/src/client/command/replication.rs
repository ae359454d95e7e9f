//! Commands about replication. To a client, each server is a master without replicas.

use bytes::Bytes;
use pontoon_kv::registry::*;
use pontoon_resp::Reply;

use super::{
    Reject,
    table::{Handler, ServerCommand, command},
    words::{bulk, integer},
};
use crate::client::{service::Service, state::ConnectionState};

pub(super) const COMMANDS: &[ServerCommand] = &[
    command("role", 1, class(&[ADMIN, NO_DATABASE, NOSCRIPT, LOADING, STALE, FAST]), Handler::Reply(role))
        .summary("Returns master, because every server accepts writes"),
    ServerCommand::new(WAIT, Handler::Reply(wait)),
    ServerCommand::new(WAITAOF, Handler::Reply(waitaof)),
];

/// Whether replicas, `redis-cli --rdb` or backup tools use this command to get an RDB file.
pub(super) fn asks_for_snapshot(name: &[u8]) -> bool {
    ["sync", "psync", "replconf", "backup"].iter().any(|known| name.eq_ignore_ascii_case(known.as_bytes()))
}

fn role(_: &[Bytes], state: &mut ConnectionState, service: &Service) -> Result<Reply, Reject> {
    state.is_standalone = true;
    let applied = service.core.status().replica.applied.0;
    Ok(Reply::Array(vec![bulk("master"), Reply::Integer(applied.cast_signed()), Reply::Array(Vec::new())]))
}

fn waitaof(words: &[Bytes], state: &mut ConnectionState, service: &Service) -> Result<Reply, Reject> {
    if !matches!(integer::<i64>(&words[1])?, 0 | 1) {
        return Err(Reject::Other("ERR value is out of range, value must between 0 and 1".to_string()));
    }
    Ok(Reply::Array(vec![Reply::Integer(1), wait(&words[1..], state, service)?]))
}

/// Answers immediately: an acknowledged write is already on the disks of a majority.
fn wait(words: &[Bytes], _: &mut ConnectionState, service: &Service) -> Result<Reply, Reject> {
    integer::<i64>(&words[1])?;
    let timeout = integer::<i64>(&words[2])
        .map_err(|_| Reject::Other("ERR timeout is not an integer or out of range".to_string()))?;
    if timeout < 0 {
        return Err(Reject::Other("ERR timeout is negative".to_string()));
    }
    Ok(Reply::Integer(service.core.status().replica.membership.voters.len() as i64 / 2))
}
