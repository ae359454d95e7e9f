//! Reports a client's **queued writes**, which are waiting for its earlier reads or for its shared
//! write, so that the servers can make other clients' reads wait for them.

use pontoon_connection::{protocol::QueueReport, transaction::Scanner};
use pontoon_kv::{Command, Database};
use pontoon_resp::cluster::{ShardId, Slot};

use super::{
    client::Client,
    env::Env,
    lane::Lane,
    lanes::Lanes,
    queue::Queue,
    request::{Kind, PendingRequest},
};
use crate::Router;

/// Has a [`Scan`] for as long as any of the client's requests are queued.
#[derive(Debug, Default)]
pub(super) struct QueuedWrites(Option<Box<Scan>>);

#[derive(Debug)]
struct Scan {
    scanner: Scanner,
    /// The position of the next request to scan.
    next: u64,
    /// Whether the scanner can't look past that request.
    is_stopped: bool,
    /// The ids of the links that have got a report.
    links: Vec<u64>,
}

impl QueuedWrites {
    /// Reports the writes that have been queued since the last call. Call this after sending.
    #[inline]
    pub(super) fn review(&mut self, lanes: &mut Lanes, client: &Client, env: &Env) {
        let has_unsent = !client.inbox().is_empty() || lanes.iter().any(|lane| lane.queue().has_unsent());
        if has_unsent || self.0.is_some() {
            self.report(has_unsent, lanes, client, env);
        }
    }

    fn report(&mut self, has_unsent: bool, lanes: &mut Lanes, client: &Client, env: &Env) {
        // A client that doesn't read its replies may keep its writes waiting indefinitely.
        let are_queued = has_unsent
            && client.login().is_done()
            && lanes.are_readable(client)
            && lanes.iter().any(Lane::queues_writes);
        if are_queued {
            let scan = self.0.get_or_insert_with(|| Box::new(Scan::new(lanes, client)));
            for write in scan.advance(lanes, client) {
                let owner = shard_of(&write, env.router);
                if let Some(lane) = lanes.iter_mut().find(|lane| Some(lane.shard()) == owner)
                    && let Some(link) = lane.report(&QueueReport::Queued(write))
                    && !scan.links.contains(&link)
                {
                    scan.links.push(link);
                }
            }
        } else if let Some(scan) = self.0.take() {
            for lane in lanes.iter_mut() {
                if lane.link().id().is_some_and(|link| scan.links.contains(&link)) {
                    lane.report(&QueueReport::Cleared);
                }
            }
        }
    }
}

impl Scan {
    fn new(lanes: &Lanes, client: &Client) -> Scan {
        Scan { scanner: scanner(lanes, client), next: 0, is_stopped: false, links: Vec::new() }
    }

    /// Returns the unsent writes among the requests that haven't been scanned.
    fn advance(&mut self, lanes: &Lanes, client: &Client) -> Vec<Command> {
        if self.is_stopped {
            if client.reorder().next() <= self.next {
                return Vec::new();
            }
            self.is_stopped = false;
            self.scanner = scanner(lanes, client);
        }
        let queues = lanes.iter().map(Lane::queue).chain([client.inbox()]);
        let mut requests: Vec<_> = queues.flat_map(|queue| requests_from(queue, self.next)).collect();
        requests.sort_by_key(|(request, _)| request.position);
        let mut queued = Vec::new();
        for (request, is_sent) in requests {
            let writes = match request.kind {
                Kind::Proxy | Kind::Read | Kind::QuickRead | Kind::TrialRead => Some(Vec::new()),
                _ => self.scanner.scan(&request.words),
            };
            let Some(writes) = writes else {
                self.next = request.position;
                self.is_stopped = true;
                break;
            };
            self.next = request.position + 1;
            if !is_sent {
                queued.extend(writes);
            }
        }
        queued
    }
}

/// Returns a scanner for the client's oldest unanswered request.
fn scanner(lanes: &Lanes, client: &Client) -> Scanner {
    let database = Database::new(client.context().database()).unwrap_or_default();
    Scanner::new(database, lanes.active().transaction().is_open().then_some(&[]))
}

/// Returns a queue's requests from this position on, each with whether it has been sent.
fn requests_from(queue: &Queue, position: u64) -> impl Iterator<Item = (&PendingRequest, bool)> {
    let newest_first = queue.iter().enumerate().rev();
    let wanted = newest_first.take_while(move |(_, request)| request.position >= position);
    wanted.map(|(at, request)| (request, at < queue.sent()))
}

/// Returns `None` for a write that names no key, and so can't delay any read.
fn shard_of(write: &Command, router: &Router) -> Option<ShardId> {
    let key = write.spec().named_keys(write.args()).next()?;
    router.owner(router.pins.get(write.database().number()).unwrap_or_else(|| Slot::of(key)))
}
