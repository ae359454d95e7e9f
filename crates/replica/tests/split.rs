//! A split of a shard with one voter, n1, and one new server, n2.

use pontoon_kv::{
    Addresses, Applied, Change, ClockState, ClusterMode, ClusterTime, ConfState, DirectoryId, Entry, GroupId,
    Index, Levels, Limits, Machine, MemStore, MemberPurpose, NodeId, Refusal, Reply, SplitStep, Term,
};
use pontoon_replica::{
    Answer, Config, HardState, Input, Message, MessageKind, NotExecuted, Output, Persist, Recipient, Replica,
    Request, Restored, Role, SnapshotMeta, Status, Ticket,
};
use pontoon_resp::cluster::Slot;

use crate::script::command;

const PARENT: usize = 0;
const NEW: usize = 1;

struct Server {
    replica: Replica,
    machine: Machine<MemStore>,
    disk: Disk,
    answers: Vec<Answer>,
    /// Whether the gossip to this server gets lost.
    misses_gossip: bool,
    /// When the state machine claims to have data to remove.
    next_work: Option<ClusterTime>,
}

#[derive(Default)]
struct Disk {
    hard_state: HardState,
    log: Vec<Entry>,
}

struct Pair([Server; 2]);

fn addresses(at: usize) -> Addresses {
    Addresses { peer: at.to_string(), client: format!("n{}:7001", at + 1) }
}

impl Server {
    /// Starts with an empty state, as after a crash before the first flush.
    fn start(at: usize, disk: Disk) -> Server {
        let applied = Applied { conf_state: ConfState::of_voters([NodeId(1)]), ..Applied::at_newest_level() };
        let mut machine = Machine::open(MemStore::new(), applied.clone()).unwrap();
        // A new server's first state is a snapshot with its own record.
        let joined = disk.log.iter().position(Entry::is_membership).map_or(0, |at| at + 1);
        machine.apply(&disk.log[..joined]).unwrap();
        let mut restored = Restored {
            hard_state: disk.hard_state,
            applied: machine.applied().clone(),
            durable: machine.applied().index,
            trimmed: (Index(0), Term(0)),
            entries: disk.log.clone(),
        };
        let node = NodeId(at as u64 + 1);
        restored.replay_split(node, &mut machine).unwrap();
        let config = Config {
            directory: DirectoryId(node.0.into()),
            addresses: addresses(at),
            limits: Limits { cluster_mode: ClusterMode::Strict, ..Limits::default() },
            ..Config::new(GroupId(1), node, 7 + disk.log.len() as u64)
        };
        let mut replica = Replica::new(config, restored);
        replica.step(Input::Members(machine.members().clone()));
        Server { replica, machine, disk, answers: Vec::new(), misses_gossip: false, next_work: None }
    }

    fn write(&mut self, persist: Persist) {
        self.disk.hard_state = persist.hard_state.unwrap_or(self.disk.hard_state);
        if let Some(first) = persist.entries.first() {
            self.disk.log.retain(|entry| entry.index < first.index);
        }
        self.disk.log.extend(persist.entries);
        self.replica.step(Input::Persisted(persist.number));
    }

    fn apply(&mut self, entries: &[Entry]) {
        let outcomes = self.machine.apply(entries).unwrap();
        let index = self.machine.applied().index;
        self.replica.step(Input::Members(self.machine.members().clone()));
        self.replica.step(Input::Applied {
            index,
            outcomes,
            next_work: self.next_work,
            has_overdue_keys: false,
            slow_steps: 0,
        });
    }

    fn slots(&self) -> String {
        self.machine.members().slots.to_string()
    }
}

impl Pair {
    /// Begins a split. Nothing is cut before the next ticks.
    fn splitting() -> Pair {
        let mut pair = Pair([PARENT, NEW].map(|at| Server::start(at, Disk::default())));
        pair.pass(40);
        let (addresses, purpose) = (addresses(NEW), MemberPurpose::Split { at: None });
        let join = Change::Join { directory: DirectoryId(2), addresses, levels: Levels::KNOWN, purpose };
        pair.0[PARENT].replica.step(Input::Propose(join));
        pair.pass(200);
        assert_eq!(pair.0[NEW].replica.status().role, Role::Learner);
        let begin = SplitStep::Begin { at: Slot::new(8192).unwrap(), servers: 1 };
        pair.0[PARENT].replica.step(Input::Propose(Change::Split(begin)));
        pair
    }

    /// Runs until the parent has cut, and drops the new server's report that it has stopped.
    fn cut() -> Pair {
        let mut pair = Pair::splitting();
        pair.0[PARENT].misses_gossip = true;
        pair.pass(2);
        let connected = pair.0[NEW].replica.gossip();
        pair.0[PARENT].replica.step(Input::Gossip(connected));
        pair.pass(1);
        assert!(pair.0[NEW].machine.members().cut().is_some());
        pair
    }

    fn request(&mut self, at: usize, text: &str) {
        self.0[at].replica.step(Input::Request(Ticket(1), Default::default(), Request::Plain(command(text))));
    }

    fn pass(&mut self, ticks: u64) {
        for _ in 0..ticks {
            self.0.iter_mut().for_each(|server| server.replica.step(Input::Tick));
            self.exchange();
        }
    }

    fn exchange(&mut self) {
        for at in [PARENT, NEW].repeat(12) {
            self.0[at].replica.outputs().into_iter().for_each(|output| self.perform(at, output));
        }
    }

    fn perform(&mut self, at: usize, output: Output) {
        let [own, other] = self.0.get_disjoint_mut([at, 1 - at]).unwrap();
        let is_same_shard = own.machine.members().slots.first == other.machine.members().slots.first;
        match output {
            Output::Send(messages) if is_same_shard => {
                messages.into_iter().for_each(|message| other.replica.step(Input::Message(message)));
            }
            Output::Gossip { gossip, .. } if !other.misses_gossip => {
                other.replica.step(Input::Gossip(gossip));
                if !own.misses_gossip {
                    own.replica.step(Input::Gossip(other.replica.gossip()));
                }
            }
            Output::Send(_) | Output::Gossip { .. } => {}
            Output::Persist(persist) => own.write(persist),
            Output::Apply(entries) => own.apply(&entries),
            Output::Answer(answers) => own.answers.extend(answers.into_iter().map(|(_, answer)| answer)),
            Output::Read(reads) => {
                let replies = reads.iter().map(|read| own.machine.read(&read.command).unwrap());
                own.answers.extend(replies.map(Answer::Reply));
            }
            other => panic!("{other:?}"),
        }
    }

    /// Kills the new server, and starts it again.
    fn crash(&mut self) {
        let (disk, misses_gossip) = (std::mem::take(&mut self.0[NEW].disk), self.0[NEW].misses_gossip);
        self.0[NEW] = Server { misses_gossip, ..Server::start(NEW, disk) };
    }
}

#[test]
fn a_child_has_a_leader_without_an_election_timeout() {
    let mut pair = Pair::splitting();
    pair.pass(8);
    assert_eq!([PARENT, NEW].map(|at| pair.0[at].slots()), ["0-8191", "8192-16383"]);
    assert_eq!(pair.0[NEW].replica.status().role, Role::Leader);
    assert_eq!(pair.0[PARENT].machine.members().len(), 1);
    assert_eq!(pair.0[PARENT].replica.topology().address_of(Slot::LAST), Some("n2:7001"));
    assert_eq!(pair.0[NEW].replica.topology().address_of(Slot::default()), Some("n1:7001"));
}

/// The parent would send clients to a server that won't lead, and node-redis fails its pending
/// requests when it learns of another master.
#[test]
fn a_child_never_gossips_its_parents_leader() {
    let mut pair = Pair::cut();
    pair.0[PARENT].misses_gossip = false;
    let stopped = pair.0[NEW].replica.gossip();
    assert_eq!(stopped.leader, Some(NodeId(1)));
    pair.0[PARENT].replica.step(Input::Gossip(stopped));
    for at in [PARENT, NEW].repeat(12) {
        pair.0[at].replica.outputs().into_iter().for_each(|output| pair.perform(at, output));
        // A request for gossip can arrive in the same batch as the child's first entry is applied.
        if pair.0[NEW].slots() == "8192-16383" {
            return assert_eq!(pair.0[NEW].replica.gossip().leader, None);
        }
    }
    panic!("the split hasn't ended");
}

#[test]
fn empty_entries_do_not_use_up_the_write_quota_of_a_split() {
    let mut pair = Pair::splitting();
    (pair.0[PARENT].misses_gossip, pair.0[PARENT].next_work) = (true, Some(ClusterTime(0)));
    let mut gossip = pair.0[NEW].replica.gossip();
    // The new server seems to apply one entry per second.
    for second in 0..10 {
        gossip.shard.index = Index(second);
        pair.0[PARENT].replica.step(Input::Gossip(gossip.clone()));
        pair.pass(40);
    }
    pair.request(PARENT, "INCR a");
    pair.pass(45);
    assert_eq!(pair.0[PARENT].answers, [Answer::Reply(Reply::Integer(1))]);
}

#[test]
fn a_held_write_waits_outside_of_the_log() {
    let mut pair = Pair::cut();
    let last = pair.0[PARENT].replica.status().last;
    pair.request(PARENT, "INCR a");
    pair.pass(55);
    assert_eq!((pair.0[PARENT].replica.status().last, pair.0[PARENT].answers.len()), (last, 0));
    pair.pass(10);
    assert_eq!(pair.0[PARENT].answers, [Answer::Reply(Reply::Integer(1))]);

    pair.0[PARENT].misses_gossip = false;
    pair.pass(250);
    pair.request(NEW, "INCR a");
    pair.pass(1);
    assert_eq!(pair.0[NEW].answers, [Answer::Reply(Reply::Integer(2))]);
}

#[test]
fn a_read_follows_an_earlier_write_into_the_child() {
    let mut pair = Pair::cut();
    pair.request(NEW, "INCR a");
    let read = Request::Plain(command("EXISTS a"));
    pair.0[NEW].replica.step(Input::Request(Ticket(2), Default::default(), read));
    pair.0[PARENT].misses_gossip = false;
    let stopped = pair.0[NEW].replica.gossip();
    pair.0[PARENT].replica.step(Input::Gossip(stopped));
    pair.pass(8);
    assert_eq!(pair.0[NEW].answers, [1, 1].map(|count| Answer::Reply(Reply::Integer(count))));
}

#[test]
fn a_child_inherits_a_correction_of_the_clock_that_follows_the_cut() {
    let mut pair = Pair::cut();
    let clock = ClockState { offset_ms: -3_600_000, ..ClockState::default() };
    pair.0[PARENT].replica.step(Input::Propose(Change::SetClock(clock)));
    pair.pass(1);
    pair.0[PARENT].misses_gossip = false;
    pair.pass(250);
    assert_eq!(pair.0[NEW].slots(), "8192-16383");
    assert_eq!([PARENT, NEW].map(|at| pair.0[at].machine.members().clock.offset_ms), [clock.offset_ms; 2]);
}

#[test]
fn a_stopped_server_waits_for_the_decision_after_a_crash() {
    let mut pair = Pair::cut();
    pair.0[NEW].misses_gossip = true;
    pair.0[PARENT].misses_gossip = false;
    pair.pass(1);
    pair.request(PARENT, "INCR a");
    pair.crash();
    pair.pass(1_000);
    let moved = Answer::NotExecuted(NotExecuted::Refused(Refusal::Moved(Slot::of(b"a"))));
    assert_eq!(pair.0[PARENT].answers, [moved]);
    assert_eq!(pair.0[NEW].machine.members().cut(), Some(pair.0[NEW].machine.applied().index));

    pair.request(NEW, "INCR a");
    pair.0[NEW].misses_gossip = false;
    pair.pass(25);
    assert_eq!(pair.0[NEW].answers, [Answer::Reply(Reply::Integer(1))]);
    pair.crash();
    assert_eq!(pair.0[NEW].slots(), "8192-16383", "before it talks to anybody");
}

/// A stopped server applies no new addresses, so the ones in its state may all be out of date.
#[test]
fn a_stopped_server_reports_over_its_raft_routes() {
    let mut pair = Pair::cut();
    pair.0[NEW].replica.step(Input::Tick);
    let outputs = pair.0[NEW].replica.outputs();
    let is_report = |output: &Output| matches!(output, Output::Gossip { to, .. } if *to == [Recipient::Member(NodeId(1))]);
    assert!(outputs.iter().any(is_report), "{outputs:?}");
}

#[test]
fn a_stopped_server_takes_no_snapshot() {
    let mut pair = Pair::cut();
    let Status { term, applied: cut, membership, .. } = pair.0[NEW].replica.status();
    let meta = SnapshotMeta {
        index: Index(cut.0 + 10),
        term,
        conf_state: (*membership).clone(),
        ..SnapshotMeta::default()
    };
    let message = Message::new(MessageKind::Snapshot, NodeId(1), NodeId(2));
    pair.0[NEW].replica.step(Input::Message(Message { term, snapshot: Some(meta), ..message }));
    assert_eq!(pair.0[NEW].replica.status().commit, cut);
}

/// The child's first term can be one in which this server followed the parent.
#[test]
fn a_child_counts_neither_its_parents_announcements_nor_unsynced_entries() {
    for is_announced_in_child in [false, true] {
        let mut pair = Pair::cut();
        let Status { term, applied: cut, .. } = pair.0[NEW].replica.status();
        let from = |node, kind| Message { term, ..Message::new(kind, NodeId(node), NodeId(2)) };
        let (first, second) = (Index(cut.0 + 1), Index(cut.0 + 2));
        let announcement =
            |node| Input::Message(Message { index: second, ..from(node, MessageKind::Synced) });
        pair.0[NEW].replica.step(announcement(1));
        pair.0[PARENT].misses_gossip = false;
        let stopped = pair.0[NEW].replica.gossip();
        pair.0[PARENT].replica.step(Input::Gossip(stopped));
        pair.exchange();
        assert_eq!(pair.0[NEW].slots(), "8192-16383");

        let child = &mut pair.0[NEW];
        let entries = vec![Entry { index: second, term, ..Entry::default() }];
        let append = Message { index: first, log_term: term, entries, ..from(3, MessageKind::Append) };
        child.replica.step(Input::Message(append));
        if is_announced_in_child {
            child.replica.step(announcement(3));
        }
        let outputs = child.replica.outputs();
        assert_eq!(child.replica.status().commit, first);
        for output in outputs {
            pair.perform(NEW, output);
        }
        pair.exchange();
        let Status { last, commit, .. } = pair.0[NEW].replica.status();
        assert_eq!((last, commit), (second, if is_announced_in_child { second } else { first }));
    }
}
