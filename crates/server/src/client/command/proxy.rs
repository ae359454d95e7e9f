//! Control requests from a proxy, which are specified in [`pontoon_connection::protocol`].

use bytes::Bytes;
use pontoon_connection::{
    Progress, Task,
    protocol::{Control, Greeting, Notice},
    proxy::{Proxied, check_cluster, check_shard, other_version, ping, requeue},
    pubsub::renew,
    transaction::Transaction,
};
use pontoon_kv::{
    Credentials, Database,
    registry::{INFO, RequestPolicy, Spec},
};
use pontoon_resp::{Protocol, Reply};

use super::{
    Action, Reject, pubsub, session, slots::needs_one_shard, table::check_permissions, transaction::WATCH,
};
use crate::client::{
    service::Service,
    state::{ConnectionState, Exit},
};

pub(super) fn execute(control: Control, state: &mut ConnectionState) -> Result<Action, Reject> {
    Ok(match control {
        Control::OtherVersion(version) => return Err(Reject::Other(other_version(version))),
        Control::Begin(cluster, shard, client, grant) => {
            check_cluster(&cluster, state.service.cluster_id()).map_err(Reject::Other)?;
            check_shard(shard, state.service.core.members().slots).map_err(Reject::Other)?;
            state.proxy.get_or_insert_with(|| Box::new(Proxied::new(grant)));
            state.client.set_id(client);
            let member = Some(state.service.settings.node);
            let is_anonymous = !state.is_authenticated();
            Action::Reply(Greeting { is_anonymous, member, takes_reports: true }.into())
        }
        Control::Streams => {
            state.check_direct("connect to a server")?;
            state.exit = Some(Exit::Streams);
            Action::Reply(Reply::Ok)
        }
        Control::State if state.proxy.is_none() => return Err(Reject::Syntax),
        Control::State if pubsub::is_subscriber(state) || pubsub::is_changing(state) => {
            Action::Task(Task::in_turn(describe_subscriber))
        }
        Control::State => Action::Notices(vec![describe(state)]),
        _ if !state.is_authenticated() => return Err(Reject::NoAuth),
        Control::Ping { proxy, is_padded } => {
            state.service.core.metrics().companions.add(format!("the proxy {}", proxy.name));
            state.client.labels().proxy = Some(proxy);
            state.is_router = true;
            ping(&state.service.limits(), state.service.core.members().slots, is_padded)
        }
        Control::Credentials(status) => {
            state.client.labels().proxy_credentials = status;
            Action::Reply(Reply::Ok)
        }
        Control::Id(id) => {
            state.client.labels().proxy_id = Some(id);
            Action::Reply(Reply::Ok)
        }
        Control::NoJournal | Control::Journal => {
            state.client.labels().proxy_lacks_journal = control == Control::NoJournal;
            Action::Reply(Reply::Ok)
        }
        Control::Open(grant) => {
            let user = state.user.as_ref().ok_or(Reject::NoAuth)?;
            check_permissions(user, &["SESSION".into(), "OPEN".into()])?;
            session::open_for(Credentials { user: user.principal(), grant: Some(grant) })
        }
        Control::Requeue(grant, session, seq) => {
            requeue(Credentials { user: state.principal()?, grant: Some(grant) }, session, seq)
        }
        Control::Unordered => {
            state.proxy.as_mut().ok_or(Reject::Syntax)?.is_unordered = true;
            Action::Reply(Reply::Ok)
        }
        Control::Discard => {
            state.transaction = Transaction::default();
            state.tracking.set_exception(false);
            Action::Reply(Reply::Ok)
        }
        Control::Abort => {
            state.transaction.refuse_command();
            Action::Reply(Reply::Ok)
        }
        Control::Watch(database, revision, key) => {
            state.user.as_ref().ok_or(Reject::NoAuth)?.check(&WATCH, database, std::slice::from_ref(&key))?;
            Action::Reply(state.transaction.watch_since(database, &key, revision))
        }
        Control::Renew(position, names) => renew(position, names, pubsub::permit),
    })
}

/// Refuses a proxied command that would appear to be cluster-wide but reach only one shard.
/// `is_queued` is true for a server command inside a transaction.
#[inline]
pub(super) fn check_routing(
    spec: &'static Spec,
    is_queued: bool,
    database: Database,
    service: &Service,
) -> Result<(), Reject> {
    let advice = match spec.request_policy() {
        RequestPolicy::Direct => "applies to a single shard, so send it to a server instead of the proxy",
        RequestPolicy::AllShards(..) | RequestPolicy::AllNodes(_) if is_queued && *spec != INFO => {
            "applies to all shards, so send it outside a transaction"
        }
        _ => return Ok(()),
    };
    needs_one_shard(spec, database, service, &format!("ERR not executed: '{}' {advice}", spec.name))
}

/// Sends a subscriber's state together with its message position. Otherwise the proxy could resume
/// a new subscription from a position before it existed.
fn describe_subscriber(state: &mut ConnectionState, wakeup: pontoon_connection::Wakeup<'_>) -> Progress {
    let (Some(proxy), Some(subscription)) = (&mut state.proxy, &state.subscription) else {
        unreachable!("only subscription changes run between the creation of this task and its end")
    };
    match proxy.messages(subscription, wakeup.waker, state.protocol) {
        Ok(messages) => Progress::Notices(messages.into_iter().chain([describe(state)]).collect()),
        Err(reason) => Progress::Disconnect(reason),
    }
}

fn describe(state: &mut ConnectionState) -> Notice {
    let mut requests: Vec<Vec<Bytes>> = Vec::new();
    let labels = state.client.labels();
    if state.is_authenticated() {
        // Unlike `CLIENT SETNAME`, `HELLO` needs no ACL permission.
        let version = if state.protocol == Protocol::Resp3 { "3" } else { "2" };
        requests.push(vec!["HELLO".into(), version.into(), "SETNAME".into(), labels.name.clone()]);
    }
    for (name, value) in [("LIB-NAME", &labels.library), ("LIB-VER", &labels.library_version)] {
        if !value.is_empty() && state.is_authenticated() {
            requests.push(vec!["CLIENT".into(), "SETINFO".into(), name.into(), value.clone()]);
        }
    }
    drop(labels);
    if state.database != Database::FIRST {
        requests.push(vec!["SELECT".into(), state.database.to_string().into()]);
    }
    let proxy: &mut Proxied = state.proxy.as_mut().expect("only a proxy asks for the state");
    proxy.state(
        requests,
        state.protocol,
        &state.tracking,
        &mut state.transaction,
        state.subscription.as_mut(),
        state.service.core.members().slots,
    )
}
