//! Fails a lane's requests when its shard doesn't respond.
//!
//! In a sharded cluster, the connection stays open where possible, so that requests for other
//! shards can proceed.

use bytes::Bytes;
use pontoon_kv::registry::RequestPolicy;
use pontoon_resp::cluster::ShardId;

use super::{
    Env,
    client::{Client, UNKNOWN},
    context::Transaction,
    intake::OK,
    lane::{Cursor, Lane},
    place::Scope,
    queue::InFlight,
    request::{Kind, PendingRequest, Progress},
};

const NOT_READY: Bytes = Bytes::from_static(
    b"-NOTREADY not executed: the proxy got no result from the cluster; don't retry the requests after \
      this one\r\n",
);

impl Lane {
    /// Ends the requests that only this shard can answer, and refuses further ones for now.
    #[cold]
    pub(super) fn give_up(&mut self, client: &mut Client, env: &mut Env) {
        self.refusal = Some(unavailable(self.shard, env));
        if env.router.is_unsharded() || self.has_subscription_change() {
            return self.refuse_all(client, env);
        }
        self.drop_link(client, env.now, InFlight::MayHaveRun);
        let last_numbered = self.queue.unsent().iter().rposition(|request| request.seq.is_some());
        self.refuse(last_numbered.map_or(0, |last| last + 1), client, env);
        self.hand_back(client);
    }

    /// Ends all requests with an error that says whether they may have been executed.
    #[cold]
    pub(super) fn refuse_all(&mut self, client: &mut Client, env: &mut Env) {
        self.drop_link(client, env.now, InFlight::MayHaveRun);
        let count = self.queue.unsent().len();
        self.refuse(count, client, env);
    }

    fn refuse(&mut self, count: usize, client: &mut Client, env: &mut Env) {
        let refusal = self.refusal.clone().unwrap_or_else(|| unavailable(self.shard, env));
        let last_unknown = self.queue.unsent()[..count].iter().rposition(PendingRequest::may_be_executed);
        if self.session.has_writes_in_flight()
            && self.numbered(client).any(|request| request.may_be_executed())
        {
            self.session.keep();
        }
        for at in 0..count {
            // Some clients retry a whole pipeline if they find `NOREPLICAS` in an error.
            let error = if Some(at) < last_unknown { NOT_READY } else { refusal.clone() };
            self.refuse_first(error, client, env);
        }
        // After a split, writes may wait in the inbox. The session must keep their replies.
        let unanswered = self.numbered(client).filter_map(|request| request.seq).min();
        self.session.acknowledge_below(unanswered);
    }

    fn refuse_first(&mut self, error: Bytes, client: &mut Client, env: &mut Env) {
        let first = self.queue.first_mut().expect("the caller has counted it");
        let (kind, has_shards) = (first.kind, !env.router.is_unsharded());
        // The commands that follow get the errors. Without `MULTI`, they might run in another
        // shard.
        let begins_transaction = kind == Kind::Multi && has_shards && !self.transaction.is_open();
        let reply = match &first.progress {
            Progress::Answered(reply) => reply.clone(),
            _ if begins_transaction => OK,
            _ if first.may_be_executed() => {
                env.router.counts.unknown_requests += 1;
                UNKNOWN
            }
            _ => {
                env.router.counts.refused_requests += 1;
                error
            }
        };
        // After a failed `SELECT`, later commands would do something else than intended.
        let may_change_context =
            kind == Kind::OfServer && first.policy == RequestPolicy::AnyShard && first.scope != Scope::Copy;
        if may_change_context || kind.is_of_server() && !has_shards {
            client.lifecycle.close();
            if has_shards {
                client.lifecycle.abort();
            }
        }
        if first.subscribes() {
            self.cursor = Cursor::Missed;
        }
        first.answer(reply.clone());
        self.finish(&[reply], client, env);
        match kind {
            Kind::Multi if begins_transaction => self.transaction.begin(),
            Kind::Exec { .. } => self.transaction = Transaction::default(),
            _ => {}
        }
    }
}

/// The error for a request that the proxy has given up on, and that wasn't executed.
pub(super) fn unavailable(shard: ShardId, env: &Env) -> Bytes {
    let reason =
        env.router.problem_of(env.router.shard(shard), env.now).or_else(|| env.router.problem(env.now));
    let reason = reason.unwrap_or_else(|| "no server responded in time".to_string());
    Bytes::from(format!(
        "-NOREPLICAS not executed: the proxy can't serve the request ({}); try again, or run `pontoon status`\r\n",
        reason.replace(['\r', '\n'], " ")
    ))
}
