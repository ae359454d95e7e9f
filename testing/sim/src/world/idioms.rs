//! How applications use Redis: with transactions, scripts and locks. [Job queues](super::queues)
//! are another way.
//!
//! An append can also be made by a transaction that watches the key, or by a script. Both read the
//! value and write a longer one, so a lost update loses a token, which the checkers notice.
//!
//! A lock is a key or a field that expires, with a value that only its holder knows. The checkers
//! verify that no lock has two holders, and that no lock comes back after it has expired.

use bytes::Bytes;
use pontoon_kv::{ClusterMode, Reply};
use pontoon_resp::cluster::Slot;
use pontoon_swarm::Rng;

use super::World;
use crate::{
    cluster::{ClientId, Cluster},
    command::{
        APPEND, EXTEND, EXTEND_LEASE, HOLDER, LEASE, RELEASE, RELEASE_LEASE, request, script, transaction,
        words,
    },
    history::Op,
    linearizability::Action,
};

/// Maximum length of a value that a transaction replaces as a whole. A transaction extends longer
/// values by `APPEND`.
const SHORT_BYTES_MAX: usize = 2_000;

/// The keys of the locks that the clients share.
const LOCKS: [&str; 3] = ["lock0", "lock1", LEASE];

/// Longest time for which a client takes a lock, in milliseconds.
pub(crate) const LOCK_MS_MAX: u64 = 3_000;

/// Percentages of a workload's requests that use locks, transactions, scripts and job queues.
#[derive(Debug, Clone, Copy, Default)]
pub struct Idioms {
    pub locks: u64,
    /// Appends made in a transaction.
    pub transactions: u64,
    /// Appends made in a script.
    pub scripts: u64,
    /// Requests that use a job queue.
    pub queues: u64,
}

/// The text of a script. In a cluster that may split, also the slot on which the script has run.
pub(super) type KnownScript = (Bytes, Option<Slot>);

/// A transaction that appends a token.
#[derive(Debug)]
pub(crate) struct Transaction {
    key: Bytes,
    token: Bytes,
    /// Revision of the watched key, once the client has it.
    revision: Option<i64>,
}

/// A lock that a client has tried to take.
#[derive(Debug, Clone)]
pub(crate) struct Lock {
    key: Bytes,
    value: Bytes,
}

impl World {
    /// Has a client send a request of its workload, or use a lock, a transaction, a script or a job
    /// queue instead.
    pub(super) fn send_request(&mut self, client: ClientId, key: Bytes, action: Action) {
        let Idioms { locks, transactions, scripts, queues } = self.setup.idioms;
        let drawn = self.clients[client].rng.below(100);
        match action {
            _ if drawn < locks => self.use_lock(client),
            Action::Append(token) if drawn < locks + transactions => {
                let op = self.history.call_unchecked();
                let transaction = Transaction { key: key.clone(), token, revision: None };
                self.clients[client].transactions.insert(op, transaction);
                // The real server sends `REVISION` when a client calls `WATCH`.
                self.start_request(client, op, vec!["REVISION".into(), key]);
            }
            Action::Append(token) if drawn < locks + transactions + scripts => {
                let words = self.script(APPEND, &key, [token.clone()]);
                let op = self.history.call(client as u64, key, Action::Append(token));
                self.start_request(client, op, words);
            }
            Action::Append(job) if drawn >= 100 - queues => self.push_job(client, job),
            _ if drawn >= 100 - queues => self.work(client),
            action => drop(self.call(client, &key, action)),
        }
    }

    /// Sends the next request of a transaction: a `GET` of the watched key, then `EXEC`.
    pub(super) fn continue_transaction(&mut self, client: ClientId, last: Transaction, reply: &Reply) {
        let Transaction { key, token, revision } = last;
        let Some(revision) = revision else {
            let Reply::Integer(revision) = reply else { panic!("a revision is a number, not {reply:?}") };
            let op = self.history.call(client as u64, key.clone(), Action::Get);
            let next = Transaction { key: key.clone(), token, revision: Some(*revision) };
            self.clients[client].transactions.insert(op, next);
            return self.start_request(client, op, request(&key, &Action::Get));
        };
        let write = match reply {
            Reply::Bytes(value) if value.len() > SHORT_BYTES_MAX => Action::Append(token.clone()),
            Reply::Bytes(value) => Action::Put([&value[..], &token].concat().into()),
            _ => Action::Put(token.clone()),
        };
        let words = transaction([
            vec!["UNCHANGED".into(), key.clone(), revision.to_string().into()],
            request(&key, &write),
            vec!["STRLEN".into(), key.clone()],
        ]);
        let op = self.history.call(client as u64, key, Action::Append(token));
        self.start_request(client, op, words);
    }

    pub(super) fn script<const N: usize>(
        &self,
        text: &'static str,
        key: &Bytes,
        arguments: [Bytes; N],
    ) -> Vec<Bytes> {
        script(text, self.knows_script(text, key), key, arguments)
    }

    pub(super) fn knows_script(&self, text: &'static str, key: &[u8]) -> bool {
        self.known_scripts.contains(&self.known_script(text.into(), key))
    }

    /// The script that is known to be cached after an `EVAL` on this key. Each shard has its own
    /// scripts.
    pub(super) fn known_script(&self, text: Bytes, key: &[u8]) -> KnownScript {
        (text, (self.setup.config.limits.cluster_mode == ClusterMode::Strict).then(|| Slot::of(key)))
    }

    fn use_lock(&mut self, id: ClientId) {
        let client = &mut self.clients[id];
        let (rng, lock) = (&mut client.rng, client.lock.clone());
        let ttl_ms = draw_ttl(rng);
        let never = rng.chance(0.1);
        let after_ms = (!never).then_some(ttl_ms);
        let key = Bytes::from(LOCKS[rng.below(LOCKS.len() as u64) as usize]);
        let value = Bytes::from(format!("l{id}.{};", client.requests));
        let choice = rng.below(20);
        let (op, words) = match (choice, lock) {
            (0..4, Some(Lock { key, value })) => {
                let words =
                    self.script(if key == LEASE { RELEASE_LEASE } else { RELEASE }, &key, [value.clone()]);
                (self.history.call(id as u64, key, Action::DeleteIf(value)), words)
            }
            (4..7, Some(Lock { key, value })) => {
                let extend = if key == LEASE { EXTEND_LEASE } else { EXTEND };
                let words = match after_ms {
                    Some(ms) => self.script(extend, &key, [value.clone(), ms.to_string().into()]),
                    None => self.script(extend, &key, [value.clone()]),
                };
                (self.history.call_extension(id as u64, key, value, after_ms), words)
            }
            (7..13, _) => {
                let ttl = if key == LEASE { on_lease("HPTTL", "") } else { vec!["PTTL".into(), key.clone()] };
                let words = request(&key, &Action::Get);
                let with_ttl = transaction([words.clone(), ttl]);
                let op = self.history.call(id as u64, key, Action::Get);
                (op, if never { words } else { with_ttl })
            }
            (13, _) => {
                let words = request(&key, &Action::Delete);
                (self.history.call(id as u64, key, Action::Delete), words)
            }
            _ => {
                self.clients[id].lock = Some(Lock { key: key.clone(), value: value.clone() });
                self.take_lock(id, key, value, after_ms, choice)
            }
        };
        self.start_request(id, op, words);
    }

    /// Takes a lock if it's free. Sometimes takes it from its holder, too.
    fn take_lock(
        &mut self,
        client: ClientId,
        key: Bytes,
        value: Bytes,
        after_ms: Option<u64>,
        choice: u64,
    ) -> (Op, Vec<Bytes>) {
        let set = request(&key, &Action::Put(value.clone()));
        let (action, after_ms, words) = match (choice, after_ms) {
            (19, Some(ms)) => {
                let expire = match key == LEASE {
                    true => on_lease("HPEXPIRE", &format!("{ms} ")),
                    false => vec!["PEXPIRE".into(), key.clone(), ms.to_string().into()],
                };
                (Action::Put(value.clone()), after_ms, transaction([set, expire]))
            }
            (18 | 19, _) => (Action::Put(value.clone()), None, set),
            (_, after_ms) => {
                let ms = after_ms.unwrap_or(LOCK_MS_MAX);
                let words = match key == LEASE {
                    true => [on_lease("HSETEX", &format!("FNX PX {ms} ")), vec![value.clone()]],
                    false => [set, words(&format!("NX PX {ms}"))],
                };
                (Action::PutNew(value.clone()), Some(ms), words.concat())
            }
        };
        let op = self.history.call(client as u64, key, action);
        self.history.set_deadline(op, value, after_ms);
        (op, words)
    }
}

/// Returns a command on the field of the lease. Each of the options is followed by a space.
fn on_lease(name: &str, options: &str) -> Vec<Bytes> {
    words(&format!("{name} {LEASE} {options}FIELDS 1 {HOLDER}"))
}

fn draw_ttl(rng: &mut Rng) -> u64 {
    let longest = *rng.pick(&[2, 50, 500, LOCK_MS_MAX]);
    rng.within((1, longest))
}
