//! Forwards cluster metadata changes to shard 0, which owns the metadata.
//!
//! A redirect wouldn't work, because cluster clients don't follow redirects for keyless commands.
//! Each change uses its own connection and is sent at most once. A probe is sent first, so that the
//! change is definitely not executed if shard 0 has no quorum.

use std::time::Duration;

use pontoon_connection::reply;
use pontoon_kv::{Change, Command, CommandError, Encoding};
use pontoon_replica::{Answer, NotExecuted, Request, Topology, Unknown};
use pontoon_resp::{Reply, cluster::ShardId};
use pontoon_wire::{handshake::Purpose, peer::Body};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout_at},
};

use super::{
    Context, MESSAGE_BYTES_MAX, Peers,
    connection::{Connection, ConnectionError},
    gossip::Exchange,
    sink::Stopped,
};
use crate::core::CoreHandle;

/// Time for which a change waits for the other shards: enough for a split's cut or an election, and
/// less than the default request timeout.
const PATIENCE: Duration = Duration::from_secs(3);
/// Delay between the staggered probes of shard 0's servers.
const HEAD_START: Duration = Duration::from_millis(200);

impl Peers {
    /// Lets shard 0 execute a plain command or a change, and returns its answer within `limit`.
    pub(crate) async fn forward(&self, core: &CoreHandle, request: Request, limit: Duration) -> Answer {
        let body = match request {
            Request::Change(change) => Body::Change(change.encode()),
            request => Body::Command(request.command().expect("only these two define anything").encode()),
        };
        if matches!(&body, Body::Change(bytes) | Body::Command(bytes) if bytes.len() as u64 > MESSAGE_BYTES_MAX)
        {
            let text = "OVERLIMIT not executed: in a sharded cluster, a metadata change is limited to 16 MiB";
            return Answer::Reply(reply::error(text));
        }
        let deadline = Instant::now() + limit;
        let Ok(Some(mut owner)) = timeout_at(deadline, self.find_owner(core, limit)).await else {
            return Answer::NotExecuted(NotExecuted::NoOwner);
        };
        let answer = match timeout_at(deadline, ask(&mut owner, body, limit)).await {
            Ok(Ok(Some(reply))) => Answer::Reply(reply),
            Ok(Ok(None)) => return Answer::NotExecuted(NotExecuted::NoOwner),
            _ => return Answer::Unknown(Unknown::TimedOut),
        };
        // The client's next `AUTH` or `CONFIG GET` needs the change on this very server.
        let _ = timeout_at(deadline, core.probe()).await;
        answer
    }

    /// Connects to the first server of shard 0 that can reach a quorum.
    async fn find_owner(&self, core: &CoreHandle, limit: Duration) -> Option<Exchange> {
        let topology = Topology { members: core.members(), masters: core.status().masters };
        let mut probes = JoinSet::new();
        for (server, rank) in topology.owners(ShardId::OWNER.0).into_iter().zip(0..) {
            let address = server.addresses.peer.clone();
            let identity = self.shared.context.identity();
            probes.spawn(async move {
                sleep(HEAD_START * rank).await;
                let mut owner =
                    Exchange::new(Connection::open_to(&address, identity, Purpose::Gossip).await.ok()?);
                ask(&mut owner, Body::Command(Command::barrier().encode()), limit).await.ok()??;
                Some(owner)
            });
        }
        loop {
            if let Ok(Some(owner)) = probes.join_next().await? {
                return Some(owner);
            }
        }
    }
}

/// Sends a request to shard 0 and returns the reply, or `None` if it wasn't executed.
async fn ask(owner: &mut Exchange, request: Body, limit: Duration) -> Result<Option<Reply>, ConnectionError> {
    owner.send(request).await?;
    match owner.receive(limit).await? {
        Body::Reply(bytes) if bytes.is_empty() => Ok(None),
        Body::Reply(bytes) if let Ok(reply) = Reply::decode(bytes.clone()) => Ok(Some(reply)),
        _ => Err(ConnectionError::Protocol("no reply to a forwarded change")),
    }
}

/// Executes a request of [`Peers::forward`]. Its sender has checked the client's permissions.
pub(super) async fn execute(context: &Context, forwarded: Body) -> Result<Body, ConnectionError> {
    let core = context.sink.core().ok_or(Stopped)?;
    let request = match forwarded {
        Body::Change(bytes) => Change::decode(bytes).ok().map(Request::Change),
        Body::Command(bytes) => Command::decode(bytes).ok().map(Request::Plain),
        _ => None,
    };
    let answer = match request {
        _ if !core.members().owns_metadata() => Answer::NotExecuted(NotExecuted::NoOwner),
        Some(Request::Plain(probe)) if probe == Command::barrier() => core.probe().await,
        Some(request) if request.stores_data() && core.is_disk_full() => {
            Answer::Reply(CommandError::DISK_FULL.into())
        }
        Some(request) if request.changes_metadata() => {
            let answer = core.connect().ask(request).await;
            await_shards(core, answer, None).await
        }
        _ => return Err(ConnectionError::Protocol("forwarded request isn't a metadata change")),
    };
    Ok(Body::Reply(reply::forwarded(answer).map(|reply| reply.encode()).unwrap_or_default()))
}

/// Returns `answer` once all shards have the change, or an error that lists the shards that don't.
/// `patience` overrides the default timeout.
pub(crate) async fn await_shards(core: &CoreHandle, answer: Answer, patience: Option<Duration>) -> Answer {
    let members = core.members();
    let has_failed =
        matches!(answer, Answer::Reply(Reply::Error(_)) | Answer::NotExecuted(_) | Answer::Unknown(_));
    if has_failed || !members.owns_metadata() || members.shards().next().is_none() {
        return answer;
    }
    let patience_ms = patience.unwrap_or(PATIENCE).as_millis() as u64;
    let missing: Vec<String> = match core.connect().ask(Request::AwaitShards { patience_ms }).await {
        Answer::Reply(Reply::Array(shards)) if shards.is_empty() => return answer,
        Answer::Reply(Reply::Array(shards)) => {
            let name = |shard| if let Reply::Integer(slot) = shard { Some(slot.to_string()) } else { None };
            shards.into_iter().filter_map(name).collect()
        }
        _ => members.shards().map(|shard| shard.id.to_string()).collect(),
    };
    Answer::Reply(reply::error(format_args!(
        "INCOMPLETE executed, but not confirmed by {}: shards apply the change automatically when \
         they recover; see `pontoon status`",
        pontoon_admin::name_all("shard", &missing)
    )))
}
