//! The subcommands of `PONTOON` with which `pontoon mismatch` examines and ends a mismatch.
//!
//! | request | reply |
//! | --- | --- |
//! | `COMPARE` | the log entry at which every member has pinned a view |
//! | `COMPARE entry LIST from` | the next page's first store key or nil, then keys and hashes |
//! | `COMPARE entry SHOW key` | two lines that describe a key and its value, or nil |

use bytes::Bytes;
use pontoon_kv::{
    Change, Index, NodeId, Reader, StoreError,
    consistency::{Step, listing},
    layout::STORE_KEY_BYTES_MAX,
};
use pontoon_resp::Reply;
use tokio::task::spawn_blocking;

use super::{
    Action, Reject,
    dispatch::{change, later},
    words::{bulk, integer},
};
use crate::client::{reply, service::Service, state::ConnectionState};

pub(super) fn compare(
    words: &[Bytes],
    state: &mut ConnectionState,
    service: &Service,
) -> Result<Action, Reject> {
    let (index, verb, key) = match &words[2..] {
        [] => return Ok(change(Change::Check(Step::Compare), state)),
        [index, verb, key] if key.len() <= STORE_KEY_BYTES_MAX => (Index(integer(index)?), verb, key.clone()),
        _ => return Err(Reject::Syntax),
    };
    state.check_direct("connect to a server")?;
    let read = match &verb.to_ascii_lowercase()[..] {
        b"list" => list,
        b"show" => show,
        _ => return Err(Reject::Syntax),
    };
    if service.core.status().replica.applied < index {
        return Err(Reject::Other(format!(
            "NOTREADY not executed: entry {index} isn't applied yet; try again"
        )));
    }
    let compared = service.compared.get().cloned();
    Ok(later(async move {
        match spawn_blocking(move || Some(read(&*compared?.at(index)?, &key))).await {
            Ok(Some(Ok(reply))) => reply,
            Ok(Some(Err(error))) => reply::error(format_args!("ERR the state cannot be read: {error}")),
            Ok(None) | Err(_) => reply::error(
                "ERR not executed: the comparison has expired, or a restart or another comparison has ended it; \
                 start again",
            ),
        }
    }))
}

fn list(state: &dyn Reader, from: &Bytes) -> Result<Reply, StoreError> {
    let page = listing::page(state, from)?;
    let mut parts = vec![page.next.map_or(Reply::Nil, Reply::Bytes)];
    for (key, hash) in page.hashes {
        parts.extend([Reply::Bytes(key), Reply::Integer(hash.cast_signed())]);
    }
    Ok(Reply::Array(parts))
}

fn show(state: &dyn Reader, key: &Bytes) -> Result<Reply, StoreError> {
    let lines = listing::describe(state, key)?;
    Ok(lines.map_or(Reply::Nil, |(name, value)| Reply::Array(vec![bulk(name), bulk(value)])))
}

pub(super) fn dismiss(_: &[Bytes], state: &mut ConnectionState, _: &Service) -> Result<Action, Reject> {
    Ok(change(Change::Check(Step::Dismiss), state))
}

pub(super) fn trust(words: &[Bytes], state: &mut ConnectionState, _: &Service) -> Result<Action, Reject> {
    Ok(change(Change::Check(Step::Trust(NodeId(integer(&words[2])?))), state))
}
