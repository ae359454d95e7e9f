//! Real clerks, their workloads, and the record of their requests.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Condvar, Mutex, MutexGuard,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use pontoon_clerk::{Clerk, ClerkError, ClerkOptions};
use pontoon_kv::Reply;
use tokio::runtime::Runtime;

use super::{client_proxy::ClientProxy, connection, links::Links};
use crate::{
    cluster::{ClientId, Server},
    history::{History, Op, Outcome},
    linearizability::Action,
    workload::Workload,
};

/// Time limit for a clerk's call. Each test of the lab suite has the same limit, so no call times
/// out during a test.
const CLERK_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Debug)]
pub(super) struct Clients {
    ports: Vec<u16>,
    links: Arc<Links>,
    /// Clerks without a workload. The tasks of a workload own its clerk.
    clerks: BTreeMap<ClientId, Arc<Client>>,
    next_client: ClientId,
    record: Arc<Record>,
    /// Tells the running workloads to stop.
    stop: Arc<AtomicBool>,
}

#[derive(Debug)]
struct Client {
    clerk: Clerk,
    /// One proxy for each server, to cut the server off from this client.
    proxies: Vec<ClientProxy>,
    requests: AtomicU64,
}

#[derive(Debug, Default)]
struct Record {
    history: Mutex<History>,
    ended: Condvar,
}

impl Clients {
    pub(super) fn new(ports: Vec<u16>, links: Arc<Links>) -> Clients {
        let (record, stop) = (Arc::default(), Arc::default());
        Clients { ports, links, clerks: BTreeMap::new(), next_client: 0, record, stop }
    }

    pub(super) fn add_clerk(&mut self, runtime: &Runtime, workload: Option<Workload>) -> ClientId {
        let id = self.next_client;
        self.next_client += 1;
        let start = |port: &u16| runtime.block_on(ClientProxy::start(*port, self.links.clone()));
        let proxies: Result<Vec<_>, _> = self.ports.iter().map(start).collect();
        let proxies = proxies.expect("a proxy can listen");
        let mut addresses: Vec<String> = proxies.iter().map(|proxy| proxy.address().to_string()).collect();
        self.links.fork().shuffle(&mut addresses);
        let _runtime = runtime.enter();
        // If the Clerk learned the members' addresses, it would bypass the proxies.
        let options =
            ClerkOptions { deadline: CLERK_TIMEOUT, members_max: 0, ..ClerkOptions::new(addresses) };
        let clerk = Clerk::connect(options).expect("the options are valid");
        let client = Arc::new(Client { clerk, proxies, requests: AtomicU64::new(0) });
        match workload {
            None => drop(self.clerks.insert(id, client)),
            Some(workload) => (0..workload.in_flight).for_each(|_| self.load(id, &client, &workload)),
        }
        id
    }

    /// Starts a loop that sends one request at a time.
    fn load(&self, id: ClientId, client: &Arc<Client>, workload: &Workload) {
        let (client, workload, record) = (client.clone(), workload.clone(), self.record.clone());
        let (stop, mut rng) = (self.stop.clone(), self.links.fork());
        tokio::spawn(async move {
            while !stop.load(Ordering::Relaxed) {
                let number = client.requests.fetch_add(1, Ordering::Relaxed);
                let (key, action) = workload.draw(id, number, &mut rng);
                let op = record.history().call(id as u64, key.clone(), action.clone());
                record.end(op, perform(&client.clerk, key, action).await);
            }
        });
    }

    /// Stops all workloads. Workloads that start later get a new `stop` flag.
    pub(super) fn stop(&mut self) {
        std::mem::take(&mut self.stop).store(true, Ordering::Relaxed);
    }

    pub(super) fn set_servers(&self, clerk: ClientId, servers: &[Server]) {
        for (server, proxy) in self.clerks[&clerk].proxies.iter().enumerate() {
            proxy.set(servers.contains(&server));
        }
    }

    pub(super) fn call(&self, runtime: &Runtime, clerk: ClientId, key: &Bytes, action: Action) -> Op {
        let op = self.history().call(clerk as u64, key.clone(), action.clone());
        let (client, record, key) = (self.clerks[&clerk].clone(), self.record.clone(), key.clone());
        runtime.spawn(async move { record.end(op, perform(&client.clerk, key, action).await) });
        op
    }

    /// Sends a command on a new connection.
    pub(super) fn ask(&self, runtime: &Runtime, port: u16, words: Vec<Bytes>) -> Op {
        let op = self.history().call_unchecked();
        let record = self.record.clone();
        runtime.spawn_blocking(move || record.end(op, connection::outcome(connection::ask(port, &words))));
        op
    }

    pub(super) fn history(&self) -> MutexGuard<'_, History> {
        self.record.history()
    }

    pub(super) fn await_end(&self, limit: Duration) {
        drop(self.record.ended.wait_timeout(self.history(), limit));
    }
}

impl Record {
    fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().expect("no panic holds this lock")
    }

    fn end(&self, op: Op, outcome: Outcome) {
        self.history().end(op, outcome);
        self.ended.notify_all();
    }
}

async fn perform(clerk: &Clerk, key: Bytes, action: Action) -> Outcome {
    let result = match action {
        Action::Get => clerk.get(key).await.map(|value| value.map_or(Reply::Nil, Reply::Bytes)),
        Action::Put(value) => clerk.put(key, value).await.map(|()| Reply::Ok),
        Action::Append(value) => clerk.append(key, value).await.map(|length| Reply::Integer(length as i64)),
        Action::Delete => clerk.delete(key).await.map(|removed| Reply::Integer(i64::from(removed))),
        other => panic!("the lab suite has no {other:?}"),
    };
    match result {
        Ok(reply) => Outcome::Reply(reply),
        Err(ClerkError::Unknown { .. }) => Outcome::Unknown,
        Err(ClerkError::NotExecuted { .. }) => Outcome::NotExecuted,
        // After this panic, the request never ends, which fails the row.
        Err(error) => panic!("a valid request has failed: {error}"),
    }
}
