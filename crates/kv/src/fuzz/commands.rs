//! Fuzzes every command with all kinds of arguments.

use std::slice;

use bytes::Bytes;

use super::{
    author::{Choices, LIMITS},
    machine::{free_all, open},
    users::user_change,
};
use crate::{
    CallId, Change, ClusterTime, Command, CommandError, Database, Entry, Index, Machine, MemStore, NodeId,
    Outcome, Proposal, Proposals, Reader, Reply, Seq, SessionId, SessionKind, Term,
    commands::registry::specs,
    data::overlay::Overlay,
    exec::{
        acl::UserChange,
        call::{Budget, Call},
        read::{read_record, sole_key},
        spec::{Categories, CommandTree, Spec},
    },
    store::{arena::Arena, layout::SESSION},
    verify,
};

const KEYS: &str = "a,b,c,{a}b,";

const NUMBERS: &str = "\
    0,1,-1,2,7,64,100,4095,4096,9000,100000,4294967296,9223372036854775807,\
    -9223372036854775808,18446744073709551615,1.5,-0.1,1e300,inf,nan,01,+1, 1,#1";

/// Options of all commands, and arguments with a special meaning.
const WORDS: &str = "\
    NX,XX,GT,LT,GET,KEEPTTL,EX,PX,EXAT,PXAT,PERSIST,MATCH,COUNT,TYPE,string,REPLACE,DB,LEN,\
    IDX,MINMATCHLEN,WITHMATCHLEN,AND,OR,XOR,NOT,BIT,BYTE,SET,INCRBY,OVERFLOW,WRAP,SAT,FAIL,\
    u8,i64,u63,LOAD,EXISTS,FLUSH,ENCODING,FREQ,*,[a-c]*,?\\,BY,#,*->a,LIMIT,ALPHA,DESC,\
    STORE,STOREDIST,FROMMEMBER,FROMLONLAT,BYRADIUS,BYBOX,km,ANY,WITHDIST,WITHHASH,WITHCOORD,\
    HYLL\x01\0\0\0\0\0\0\0\0\0\0\0\x7f\x7f,STREAMS,GROUP,MAXLEN,MINID,~,FORCE,JUSTID,$,-,+,\
    IFEQ,IFNE,IFDEQ,IFDNE,BYINT,BYFLOAT,LBOUND,UBOUND,SATURATE,ENX,DIFF,DIFF1,ANDOR,ONE,FIELDS,FNX,FXX,NOVALUES,\
    IDS,DELREF,ACKED,CLAIM,IDMP,IDMPAUTO,IDMP-MAXSIZE,IDMP-DURATION,SILENT,FATAL,RETRYCOUNT";

/// Arguments of `XGROUP` that random choices would rarely combine.
const GROUP: [&str; 5] = ["CREATE", "a", "b", "0", "MKSTREAM"];
const READ_BY_GROUP: [&str; 6] = ["GROUP", "b", "c", "STREAMS", "a", ">"];

/// Beginnings of other commands on the stream and the group above. Each ends with a number.
const ON_STREAM: [(&str, &str); 7] = [
    ("xadd", "a IDMPAUTO p ACKED MAXLEN 2 * f"),
    ("xtrim", "a DELREF MAXLEN"),
    ("xreadgroup", "GROUP b d CLAIM 1 STREAMS a a >"),
    ("xdelex", "a DELREF IDS 1"),
    ("xackdel", "a b ACKED IDS 1"),
    ("xnack", "a b SILENT FORCE IDS 1"),
    ("xcfgset", "a IDMP-MAXSIZE"),
];

/// A library whose function runs the command in its arguments.
const LIBRARY: [&str; 3] = [
    "LOAD",
    "REPLACE",
    "#!lua name=a\nredis.register_function('a', function(_, words) return redis.pcall(unpack(words)) end)",
];

/// Scripts that run the command in their arguments.
const SCRIPTS: [&str; 3] = [
    "return redis.call(unpack(ARGV))",
    "return {redis.pcall(unpack(ARGV)), redis.call('SET', 'a', #ARGV)}",
    "redis.setresp(3) return redis.call(unpack(ARGV))",
];

const CALL: CallId = CallId { node: NodeId(1), nonce: 1 };

/// Executes commands that are generated from these bytes, and checks these properties:
///
/// - A read has the same reply in the log, on a view, and on a single record.
/// - A command that fails changes nothing.
/// - All records of the state are valid. A replica that applies many entries at once has the same
///   state.
pub fn command(data: &[u8]) {
    let mut choices = Choices(data);
    let mut log = Log::new();
    while !choices.0.is_empty() {
        let elapsed = [0, 1, 100, 5_000][choices.below(4) as usize];
        let choice = choices.below(32) as u8;
        if choice == 31 {
            log.change_users(user_change(&mut |bound| choices.below(bound)));
            continue;
        }
        log.clock += elapsed;
        let database = Database::new(choice % 2).expect("there are 16 databases");
        if let Ok(command) = Command::parse(database, &words(&mut choices, true)) {
            log.execute(&command);
        }
    }
    let mut machine = log.machine;
    let mut copy = open(MemStore::new());
    while copy.applied().index < machine.applied().index {
        let applied = copy.applied().index.0 as usize;
        copy.apply(&log.entries[applied..]).expect("a store in memory does not fail");
    }
    assert!(machine.store() == copy.store(), "two replicas have the same state");
    verify(machine.store()).expect("every record has its place");
    free_all(&mut machine);
}

/// Executes a command as the next log entry would, for up to `steps_max` steps, and discards its
/// changes. Returns the reply and the steps that the command has counted.
///
/// # Panics
///
/// If the command runs out of steps, and leaves a change.
pub fn dry_run(machine: &Machine<MemStore>, command: &Command, steps_max: u64) -> (Reply, u64) {
    let (context, mut arena) = (machine.read_context(), Arena::default());
    let mut state = Overlay::new(machine.store(), context.index, context.databases, &mut arena);
    state.begin(Index(context.index.0 + 1), context.applied);
    let mut budget = Budget::new(context.limits.write_reply_bytes_max(), true);
    budget.trial_steps = Some(steps_max);
    let reply = Call::in_log(command, &context.limits, &mut budget, &mut state).run();
    let (reply, steps) = (reply.expect("a store in memory does not fail"), state.steps);
    if reply == Reply::from(CommandError::TOO_MANY_STEPS) {
        assert!(state.orphans.is_empty() && state.finish().0.is_empty(), "{command:?} has left changes");
    }
    (reply, steps)
}

fn words(choices: &mut Choices<'_>, may_nest: bool) -> Vec<Bytes> {
    let known: Vec<&Spec> = specs().collect();
    let spec = known[choices.below(known.len() as u64) as usize];
    let mut words = vec![Bytes::from_static(spec.name.as_bytes())];
    match spec.name {
        "batch" if may_nest => {
            let commands = 1 + choices.below(3);
            words.push(commands.to_string().into());
            for _ in 0..commands {
                let command = self::words(choices, false);
                words.push(command.len().to_string().into());
                words.extend(command);
            }
        }
        "eval" | "eval_ro" if may_nest => {
            words.push(SCRIPTS[choices.below(3) as usize].into());
            words.push("0".into());
            words.extend(self::words(choices, false));
        }
        "function" if choices.below(2) == 0 => words.extend(LIBRARY.map(Bytes::from)),
        "fcall" if may_nest => {
            words.extend(["a", "0"].map(Bytes::from));
            words.extend(self::words(choices, false));
        }
        "xgroup" if choices.below(2) == 0 => words.extend(GROUP.map(Bytes::from)),
        "xreadgroup" if choices.below(2) == 0 => words.extend(READ_BY_GROUP.map(Bytes::from)),
        _ if spec.is_in(Categories::HASH) && spec.arity <= -5 && choices.below(4) > 0 => {
            // Random choices would rarely give `FIELDS` the right count.
            words.push(pick(KEYS, choices));
            match spec.name {
                "hsetex" | "hgetex" => words.extend([pick("PX,EX,PXAT", choices), pick(NUMBERS, choices)]),
                _ if spec.arity == -6 => words.push(pick(NUMBERS, choices)),
                _ => {}
            }
            let count = 1 + choices.below(3);
            words.extend(["FIELDS".into(), count.to_string().into()]);
            words.extend((0..count << u8::from(spec.name == "hsetex")).map(|_| argument(choices, false)));
        }
        name if ON_STREAM.iter().any(|(own, _)| *own == name) && choices.below(2) == 0 => {
            let own = ON_STREAM.iter().filter(|(own, _)| *own == name);
            words.extend(own.flat_map(|(_, line)| line.split(' ')).map(Bytes::from));
            words.push(choices.below(4).to_string().into());
        }
        _ => {
            let spec = match spec.subcommands() {
                [] => spec,
                all => &all[choices.below(all.len() as u64) as usize],
            };
            words.extend(spec.names().1.map(Bytes::from));
            let required = spec.arity.unsigned_abs() as usize - words.len();
            let optional = if spec.arity < 0 { choices.below(6) as usize } else { 0 };
            words.extend((0..required + optional).map(|at| argument(choices, at >= required)));
        }
    }
    words
}

fn pick(from: &'static str, choices: &mut Choices<'_>) -> Bytes {
    let words: Vec<&str> = from.split(',').collect();
    Bytes::from_static(words[choices.below(words.len() as u64) as usize].as_bytes())
}

fn argument(choices: &mut Choices<'_>, is_optional: bool) -> Bytes {
    match choices.below(8) {
        0..3 if is_optional => pick(WORDS, choices),
        0..4 => pick(KEYS, choices),
        4 | 5 => pick(NUMBERS, choices),
        6 => pick(WORDS, choices),
        _ => {
            let (len, times) = (choices.below(9), [1, 1, 1, 600][choices.below(4) as usize]);
            let bytes: Vec<u8> = (0..len).map(|_| choices.byte()).collect();
            bytes.repeat(times).into()
        }
    }
}

/// A machine and all entries that it has applied.
pub(super) struct Log {
    pub(super) machine: Machine<MemStore>,
    entries: Vec<Entry>,
    clock: u64,
    session: SessionId,
    next: u64,
}

impl Log {
    pub(super) fn new() -> Log {
        let machine = open(MemStore::new());
        let mut log = Log { machine, entries: Vec::new(), clock: 1_000, session: SessionId(0), next: 1 };
        log.apply(&[Proposal::Admin { call: CALL, change: Change::Set { settings: LIMITS.settings() } }]);
        let open = Proposal::Open { call: CALL, kind: SessionKind::Server, random: 1 << 16 };
        let Some(Outcome::Opened(session)) = log.apply(&[open]) else { panic!("no session") };
        Log { session, ..log }
    }

    fn apply(&mut self, proposals: &[Proposal]) -> Option<Outcome> {
        let data = if proposals.is_empty() { Bytes::new() } else { Proposals::encode(proposals) };
        let index = Index(self.entries.len() as u64 + 1);
        let entry = Entry { index, term: Term(1), clock: ClusterTime(self.clock), data };
        for prefetch in self.machine.prefetches(slice::from_ref(&entry)) {
            for records_max in [0, 1, 2, 3, 5, 32] {
                prefetch.run_up_to(records_max, self.machine.store(), &self.machine.read_context());
            }
        }
        let outcomes = self.machine.apply(slice::from_ref(&entry)).expect("a store in memory does not fail");
        self.entries.push(entry);
        outcomes.into_iter().next().map(|(_, outcome)| outcome)
    }

    /// Changes users, and checks that a restarted machine loads the same users.
    fn change_users(&mut self, change: UserChange) {
        self.apply(&[Proposal::Admin { call: CALL, change: Change::Users { author: None, change } }]);
        assert_eq!(open(self.machine.store().clone()).users(), self.machine.users());
    }

    pub(super) fn execute(&mut self, command: &Command) -> Reply {
        // Expired keys are removed first, because their removal would look like a change by the
        // command.
        self.apply(&[]);
        let (before, is_idle) = (self.machine.store().clone(), !self.machine.has_work());
        // While the reaper has expired fields left, their hash has another revision in each entry.
        let may_lag = self.machine.next_work().is_some_and(|next| next.0 <= self.clock + 1);
        let has_revision = command.parts().iter().any(|part| part.name() == "revision");
        let read = (command.is_read() && !(may_lag && has_revision)).then(|| self.read(command));
        let (session, seq) = (self.session, Seq(self.next));
        self.next += 1;
        let proposal =
            Proposal::Server { session, seq, ack: seq, attempt: 1, slot: None, command: command.clone() };
        let Some(Outcome::Reply(reply)) = self.apply(&[proposal]) else { panic!("{command:?} has no reply") };
        if let Some(read) = read.filter(|read| is_certain(command) && !has_error(read) && !has_error(&reply))
        {
            assert_eq!(reply, read, "{command:?} in the log, and on a view");
        }
        // If a script fails, its earlier writes stay, as in Redis.
        if matches!(reply, Reply::Error(_)) && is_idle && !command.spec().is_in(Categories::SCRIPTING) {
            assert_eq!(data(self.machine.store()), data(&before), "{command:?} fails and changes nothing");
        }
        reply
    }

    fn read(&self, command: &Command) -> Reply {
        let reply = self.machine.read(command).expect("a sound state can be read");
        if let Some(key) = sole_key(command) {
            let record = self.machine.store().get(&key).expect("a store in memory does not fail");
            let read = read_record(command, record, &self.machine.read_context());
            assert!(read.is_none_or(|read| read == reply || has_error(&reply)), "{command:?} on a record");
        }
        reply
    }
}

/// Whether the reply to the command doesn't depend on random numbers.
fn is_certain(command: &Command) -> bool {
    let is_random = |part: &Command| part.name().contains("rand") || part.spec().is_in(Categories::SCRIPTING);
    !command.parts().iter().any(is_random)
}

/// Whether the reply or a part of it is an error. Such replies aren't compared, because writes and
/// reads have different limits.
fn has_error(reply: &Reply) -> bool {
    match reply {
        Reply::Error(_) => true,
        Reply::Array(replies) => replies.iter().any(has_error),
        _ => false,
    }
}

/// All records except for the applied record and those of sessions.
fn data(store: &MemStore) -> Vec<(Bytes, Bytes)> {
    let mut pairs = Vec::new();
    let scanned = store.scan(&[SESSION + 1], &[], &mut |key, record| {
        pairs.push((key, record));
        true
    });
    scanned.expect("a store in memory does not fail");
    pairs
}
