//! Counts the client requests by command, separately on each network thread.

use std::{collections::BTreeMap, sync::OnceLock, time::Duration};

use parking_lot::Mutex;
use pontoon_connection::reply::Outcome;
use pontoon_kv::registry::{self, ADMIN, BATCH, Categories, READONLY, Spec, WRITE};

use super::{Counter, Histogram, Times, ledger::Ledger};

/// Maximum number of error codes that are counted separately. Scripts can invent any number of
/// codes.
const ERROR_CODES_MAX: usize = 128;
const ERROR_CODE_BYTES_MAX: usize = 32;
/// Code that stands for all errors that aren't counted separately.
const OTHER_ERRORS: &str = "OTHER";

/// Counters of a network thread. Only that thread writes them.
#[derive(Debug)]
pub(crate) struct CommandCounters {
    /// Counters of the commands on data, indexed by the command's number in the log. Each is
    /// allocated when its command is first called.
    on_data: Box<[OnceLock<Box<CallCounters>>]>,
    /// Counters of the commands that servers answer, by name. Readers hold the lock only briefly.
    of_server: Mutex<BTreeMap<&'static str, (&'static Spec, CallCounters)>>,
    /// Number of errors with each code. Readers hold the lock only briefly.
    errors: Mutex<BTreeMap<String, u64>>,
    /// The requests of each user.
    pub(crate) ledger: Ledger,
    pub(crate) requests: Counter,
    pub(crate) received_bytes: Counter,
    pub(crate) sent_bytes: Counter,
}

#[derive(Debug, Default)]
struct CallCounters {
    /// The times from the submission of each request to its answer.
    times: Histogram,
    /// Calls without a time: the command waited for other clients, or is part of a transaction.
    untimed: Counter,
    failed: Counter,
    rejected: Counter,
}

/// Sums of the [`CommandCounters`] of all threads.
#[derive(Debug, Clone, Default)]
pub(crate) struct CommandTotals {
    pub(crate) commands: BTreeMap<&'static str, Calls>,
    pub(crate) errors: BTreeMap<String, u64>,
    pub(crate) requests: u64,
    pub(crate) received_bytes: u64,
    pub(crate) sent_bytes: u64,
}

#[derive(Debug, Clone)]
pub(crate) struct Calls {
    pub(crate) kind: CommandKind,
    pub(crate) times: Times,
    untimed: u64,
    pub(crate) failed: u64,
    pub(crate) rejected: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CommandKind {
    Read,
    Write,
    /// Commands that don't read or write data.
    Other,
}

impl Default for CommandCounters {
    fn default() -> CommandCounters {
        let numbers = registry::specs().map(|spec| usize::from(spec.number) + 1).max().unwrap_or(0);
        CommandCounters {
            on_data: (0..numbers).map(|_| OnceLock::new()).collect(),
            of_server: Mutex::default(),
            errors: Mutex::default(),
            ledger: Ledger::default(),
            requests: Counter::default(),
            received_bytes: Counter::default(),
            sent_bytes: Counter::default(),
        }
    }
}

impl CommandCounters {
    /// Counts a call. `time` is `None` if the call's duration says nothing about this server's
    /// speed.
    pub(crate) fn on_answered(&self, command: &'static Spec, time: Option<Duration>, outcome: Outcome) {
        let mut of_server;
        let counters: &CallCounters = match command.number {
            // Only the placeholder for unknown commands has no arity. It has no counters.
            0 if command.arity == 0 => return,
            // A subcommand shares its number, so it is counted by its name, too.
            number if number == 0 || command.name.bytes().any(|byte| byte == b'|') => {
                of_server = self.of_server.lock();
                &of_server.entry(command.name).or_insert_with(|| (command, CallCounters::default())).1
            }
            number => self.on_data[usize::from(number)].get_or_init(Box::default),
        };
        match outcome {
            Outcome::Done => {}
            Outcome::Failed => counters.failed.add(1),
            Outcome::Rejected => return counters.rejected.add(1),
        }
        match time {
            Some(time) => counters.times.record(time),
            None => counters.untimed.add(1),
        }
    }

    /// Counts an error by the first word of its text.
    pub(crate) fn on_error(&self, text: &str) {
        let code = text.split(' ').next().unwrap_or_default();
        let mut errors = self.errors.lock();
        if let Some(count) = errors.get_mut(code) {
            *count += 1;
            return;
        }
        let has_room = errors.len() < ERROR_CODES_MAX - 1 && code.len() <= ERROR_CODE_BYTES_MAX;
        // The text of a script's error may lack a code.
        let is_code = code.chars().all(|letter| letter.is_ascii_alphanumeric() || letter == '_');
        let code = if has_room && is_code { code } else { OTHER_ERRORS };
        *errors.entry(code.to_string()).or_default() += 1;
    }
}

impl CommandTotals {
    pub(crate) fn add(&mut self, thread: &CommandCounters) {
        let on_data = registry::specs()
            .filter_map(|spec| Some((spec, &**thread.on_data[usize::from(spec.number)].get()?)));
        let of_server = thread.of_server.lock();
        for (spec, counters) in on_data.chain(of_server.values().map(|(spec, counters)| (*spec, counters))) {
            let calls = self.commands.entry(spec.name).or_insert_with(|| Calls::none(spec));
            calls.times.add(&counters.times.get());
            calls.untimed += counters.untimed.get();
            calls.failed += counters.failed.get();
            calls.rejected += counters.rejected.get();
        }
        for (code, count) in &*thread.errors.lock() {
            *self.errors.entry(code.clone()).or_default() += count;
        }
        self.requests += thread.requests.get();
        self.received_bytes += thread.received_bytes.get();
        self.sent_bytes += thread.sent_bytes.get();
    }

    /// The times of all reads, and those of all writes.
    pub(crate) fn read_and_write_times(&self) -> [Times; 2] {
        [CommandKind::Read, CommandKind::Write].map(|kind| {
            let mut times = Times::default();
            self.commands
                .values()
                .filter(|calls| calls.kind == kind)
                .for_each(|calls| times.add(&calls.times));
            times
        })
    }

    /// Subtracts the totals of an earlier time.
    pub(crate) fn subtract(&mut self, earlier: &CommandTotals) {
        for (name, then) in &earlier.commands {
            let now = self.commands.get_mut(name).expect("a counter stays");
            now.times.subtract(&then.times);
            now.untimed -= then.untimed;
            now.failed -= then.failed;
            now.rejected -= then.rejected;
        }
        self.commands.retain(|_, calls| calls.count() + calls.rejected > 0);
        for (code, then) in &earlier.errors {
            *self.errors.get_mut(code).expect("a counter stays") -= then;
        }
        self.errors.retain(|_, count| *count > 0);
        self.requests -= earlier.requests;
        self.received_bytes -= earlier.received_bytes;
        self.sent_bytes -= earlier.sent_bytes;
    }
}

impl Calls {
    fn none(spec: &Spec) -> Calls {
        let kind = match () {
            () if is_upkeep(spec) => CommandKind::Other,
            // `EXEC` may execute writes, and its time includes theirs.
            () if spec.has(WRITE | BATCH) => CommandKind::Write,
            () if spec.has(READONLY) => CommandKind::Read,
            () => CommandKind::Other,
        };
        Calls { kind, times: Times::default(), untimed: 0, failed: 0, rejected: 0 }
    }

    /// Number of calls, without rejected ones.
    pub(crate) fn count(&self) -> u64 {
        self.times.count() + self.untimed
    }
}

/// Whether a command reads or writes data for an application, and so counts as its user's load.
pub(crate) fn is_on_data(spec: &Spec) -> bool {
    (spec.number != 0 || spec.has(BATCH)) && !is_upkeep(spec)
}

/// Archivers and proxies report progress and renew sessions even in an idle cluster.
fn is_upkeep(spec: &Spec) -> bool {
    spec.is_in(Categories::CONNECTION) || spec.has(ADMIN) && !spec.is_in(Categories::KEYSPACE)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn totals(counters: &CommandCounters) -> CommandTotals {
        let mut totals = CommandTotals::default();
        totals.add(counters);
        totals
    }

    #[test]
    fn the_number_of_error_codes_is_bounded() {
        let counters = CommandCounters::default();
        counters.on_error("ERR syntax error");
        counters.on_error("ERR");
        (0..1_000).for_each(|code| counters.on_error(&format!("E{code} of a script")));
        counters.on_error("\"no code\"");
        let errors = totals(&counters).errors;
        assert_eq!((errors.len(), errors["ERR"]), (ERROR_CODES_MAX, 2));
        assert_eq!(errors.values().sum::<u64>(), 1_003);
    }

    #[test]
    fn only_commands_on_data_count_as_writes() {
        let kind = |class| Calls::none(&Spec::of_server("name", 1, class)).kind;
        let write = registry::class(&[WRITE]);
        assert_eq!([write.and(ADMIN), write.of(Categories::CONNECTION)].map(kind), [CommandKind::Other; 2]);
        assert_eq!([write, write.and(ADMIN).of(Categories::KEYSPACE)].map(kind), [CommandKind::Write; 2]);
    }

    #[test]
    fn rejected_requests_do_not_count_as_calls() {
        let counters = CommandCounters::default();
        let get = registry::find(b"get").expect("a command");
        let outcomes = [Outcome::Done, Outcome::Done, Outcome::Failed, Outcome::Rejected];
        let time = Some(Duration::from_micros(3));
        outcomes.iter().for_each(|outcome| counters.on_answered(get, time, *outcome));
        counters.on_answered(get, None, Outcome::Done);
        let calls = &totals(&counters).commands["get"];
        assert_eq!((calls.count(), calls.times.count(), calls.times.sum_us), (4, 3, 9));
        assert_eq!((calls.failed, calls.rejected), (1, 1));
    }
}
