//! Records refused logins and requests for `ACL LOG`, and writes the `audit` log.

use std::{
    collections::{BTreeMap, VecDeque},
    net::SocketAddr,
    sync::atomic::{AtomicI64, Ordering},
    time::{Duration, UNIX_EPOCH},
};

use bytes::Bytes;
use parking_lot::Mutex;
use pontoon_kv::acl::Denied;
use pontoon_net::LogThrottle;
use pontoon_replica::Answer;
use pontoon_resp::Reply;
use tokio::time::Instant;

use super::{command::Reject, service::Service, state::ConnectionState};

/// Maximum length of a recorded key or name, in bytes. Longer ones are truncated.
const OBJECT_BYTES_MAX: usize = 256;
/// Identical refusals are merged into one entry if they occur within this time of each other.
const GROUPING_TIME: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(crate) struct AccessLog {
    /// Refusals, the newest first.
    entries: Mutex<VecDeque<Entry>>,
    next_entry_id: AtomicI64,
    /// Number of refusals for each reason, since `CONFIG RESETSTAT`.
    counts: Mutex<BTreeMap<&'static str, u64>>,
    login_throttle: LogThrottle,
    /// Limits the log lines about failed admin commands. `login_throttle` is separate, so that
    /// attackers with many failed logins can't suppress these lines.
    command_throttle: LogThrottle,
}

struct Entry {
    refusal: Refusal,
    id: i64,
    count: i64,
    /// Unix times of the first and the latest refusal, in milliseconds.
    created_ms: i64,
    updated_ms: i64,
    /// Time of the latest refusal that this entry counts.
    at: Instant,
    /// The client's line in `CLIENT LIST` at the time of the latest refusal.
    client: String,
}

#[derive(PartialEq, Eq)]
struct Refusal {
    reason: &'static str,
    context: &'static str,
    object: Bytes,
    user: Bytes,
}

impl AccessLog {
    /// Records a request that the client has no permission for. `is_queueing` tells whether the
    /// request was part of a transaction.
    pub(crate) fn on_denied(&self, denied: &Denied, is_queueing: bool, state: &ConnectionState) {
        let (reason, object) = match denied {
            Denied::Command { command, .. } => ("command", command.as_bytes()),
            Denied::Key(key) => ("key", &key[..]),
            Denied::Channel(channel) => ("channel", &channel[..]),
            Denied::Database(object) => ("database", &object[..]),
            Denied::SortOption(option) => ("command", option.as_bytes()),
            Denied::TooLong => ("key", &[][..]),
        };
        let context = if is_queueing { "multi" } else { "toplevel" };
        let user = state.client.labels().user.clone();
        self.add([reason, context], [object, &user], describe(state), &state.service);
    }

    pub(crate) fn on_refused_login(&self, command: &[u8], user: &[u8], state: &ConnectionState) {
        self.add(["auth", "toplevel"], [command, user], describe(state), &state.service);
        self.audit_refused_login(user, state.client.address);
    }

    pub(crate) fn on_refused_console_login(&self, user: &[u8], address: SocketAddr, service: &Service) {
        self.add(["auth", "toplevel"], [b"console", user], format!("addr={address}"), service);
        self.audit_refused_login(user, address);
    }

    fn audit_refused_login(&self, user: &[u8], address: SocketAddr) {
        let user = String::from_utf8_lossy(cut(user));
        if self.login_throttle.allows(&format!("{user} {}", address.ip())) {
            tracing::warn!(target: "audit", ?user, %address, outcome = "refused", "login");
        }
    }

    /// Logs an admin command. To keep the disk from filling up, log lines about failed commands are
    /// throttled, and commands of clients that haven't logged in aren't logged.
    pub(crate) fn on_admin_command(
        &self,
        command: &'static str,
        state: &ConnectionState,
        result: Result<(), &Reject>,
    ) {
        let outcome = match result {
            Ok(()) => "accepted".to_string(),
            Err(Reject::NoAuth) => return,
            Err(Reject::Denied(denied)) => denied.to_string(),
            // The error's text may contain a rule with a password.
            Err(_) => "failed".to_string(),
        };
        let user = state.client.labels().user.clone();
        let line = || {
            format!("{} {} {command} {outcome}", String::from_utf8_lossy(&user), state.client.address.ip())
        };
        if result.is_ok() || self.command_throttle.allows(&line()) {
            let mut record = AuditRecord::new(command, state);
            record.outcome = outcome;
        }
    }

    fn add(
        &self,
        [reason, context]: [&'static str; 2],
        names: [&[u8]; 2],
        client: String,
        service: &Service,
    ) {
        let [object, user] = names.map(|text| Bytes::copy_from_slice(cut(text)));
        let refusal = Refusal { reason, context, object, user };
        *self.counts.lock().entry(reason).or_default() += 1;
        let at = Instant::now();
        let updated_ms = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as i64;
        let len_max = service.adjustable.access_log_len_max();
        let mut entries = self.entries.lock();
        let is_same = |entry: &Entry| entry.refusal == refusal && at - entry.at <= GROUPING_TIME;
        let earlier = entries.iter().position(is_same).and_then(|position| entries.remove(position));
        let (id, count, created_ms) = match earlier {
            Some(entry) => (entry.id, entry.count + 1, entry.created_ms),
            None => (self.next_entry_id.fetch_add(1, Ordering::Relaxed), 1, updated_ms),
        };
        entries.push_front(Entry { refusal, id, count, created_ms, updated_ms, at, client });
        entries.truncate(len_max);
    }

    pub(crate) fn reset(&self) {
        self.entries.lock().clear();
    }

    /// Number of refusals with a reason of `ACL LOG`: `auth`, `command`, `key` or `channel`.
    pub(crate) fn count(&self, reason: &str) -> u64 {
        self.counts.lock().get(reason).copied().unwrap_or(0)
    }

    pub(crate) fn reset_counts(&self) {
        self.counts.lock().clear();
    }

    /// The newest entries, as `ACL LOG` returns them.
    pub(crate) fn entries(&self, count: usize) -> Vec<Reply> {
        let bulk = |text: &'static str| Reply::Bytes(text.into());
        let describe = |Entry { refusal, id, count, created_ms, updated_ms, at, client }: &Entry| {
            Reply::Map(vec![
                (bulk("count"), Reply::Integer(*count)),
                (bulk("reason"), bulk(refusal.reason)),
                (bulk("context"), bulk(refusal.context)),
                (bulk("object"), Reply::Bytes(refusal.object.clone())),
                (bulk("username"), Reply::Bytes(refusal.user.clone())),
                (bulk("age-seconds"), Reply::Double(at.elapsed().as_secs_f64().into())),
                (bulk("client-info"), Reply::Bytes(client.clone().into())),
                (bulk("entry-id"), Reply::Integer(*id)),
                (bulk("timestamp-created"), Reply::Integer(*created_ms)),
                (bulk("timestamp-last-updated"), Reply::Integer(*updated_ms)),
            ])
        };
        self.entries.lock().iter().take(count).map(describe).collect()
    }
}

/// The client's current line in `CLIENT LIST`.
fn describe(state: &ConnectionState) -> String {
    state.publish(Instant::now(), state.input_bytes);
    state.client.line().trim_end().to_string()
}

/// Log record of an admin command, written when this value is dropped. So the command is logged
/// even if the client disconnects early.
#[derive(Debug)]
pub(crate) struct AuditRecord {
    user: Bytes,
    address: SocketAddr,
    command: &'static str,
    outcome: String,
}

impl AuditRecord {
    /// The record of a command whose outcome isn't known yet.
    pub(crate) fn new(command: &'static str, state: &ConnectionState) -> AuditRecord {
        let user = state.client.labels().user.clone();
        let address = state.client.address;
        AuditRecord { user, address, command, outcome: "unknown".to_string() }
    }

    pub(crate) fn on_answer(&mut self, answer: &Answer) {
        let outcome = match answer {
            Answer::Unknown(_) => return,
            Answer::Reply(Reply::Error(_)) | Answer::NotExecuted(_) => "failed",
            Answer::Reply(_) | Answer::ReadIndex { .. } | Answer::Opened(_) | Answer::Done => "accepted",
        };
        self.outcome = outcome.to_string();
    }
}

impl Drop for AuditRecord {
    fn drop(&mut self) {
        let AuditRecord { user, address, command, outcome } = self;
        let user = String::from_utf8_lossy(user);
        tracing::info!(target: "audit", ?user, %address, command, ?outcome, "admin command");
    }
}

fn cut(text: &[u8]) -> &[u8] {
    &text[..text.len().min(OBJECT_BYTES_MAX)]
}
