//! New clusters begin with the data of a backup, or of the last server of an old cluster.

use std::{
    fs,
    path::{Path, PathBuf},
};

use bytes::Bytes;
use pontoon_kv::{
    Applied, CallId, ClusterTime, Command, ConfState, Entry, FolderId, GroupId, Index, Levels, Machine,
    NodeId, Outcome, Proposal, Proposals, Seq, SessionId, SessionKind, SnapshotWriter, Term, state_hash,
};
use pontoon_replica::{HardState, Persist};
use pontoon_storage::{
    DataFolder, FolderError, Log, LogOptions, Owner, StateOptions, StateStore, StoppedServer,
    backup::{self, BackupReader, Header},
    new_cluster::{self, Founder},
};

use crate::common::{Folder, Model, contents, files, flip, ignore_notices};

const GROUP: GroupId = GroupId(1);
const CALL: CallId = CallId { node: NodeId(1), nonce: 1 };

fn owner() -> Owner {
    Owner { node: NodeId(2), founders: [1, 2, 3].map(NodeId).into(), cluster: "shop".to_string() }
}

/// A member that writes each entry to its log, and applies the committed ones.
struct Server {
    log: Log,
    machine: Machine<StateStore>,
    last: u64,
    session: SessionId,
    seq: u64,
    _folder: DataFolder,
}

impl Server {
    fn start(path: &Path) -> Server {
        let folder = DataFolder::open(path, &owner(), FolderId(7)).expect("a new folder");
        let log = Log::open(&folder.log(), LogOptions::for_trim_bytes(Some(0))).expect("a log");
        let options = StateOptions { memtable_bytes: 256 << 10, ..StateOptions::default() };
        let state =
            StateStore::open(&folder.state(GROUP), GROUP, options, ignore_notices()).expect("a state");
        let founding = Applied::founding(owner().founders);
        let machine = Machine::open(state, founding.clone()).expect("an empty machine");
        let continued = Persist::continue_state(&founding, HardState::default());
        log.write(&[(GROUP, continued)]).expect("the log is writable");
        let mut server = Server { log, machine, last: 1, session: SessionId(0), seq: 0, _folder: folder };
        let open = Proposal::Open { call: CALL, kind: SessionKind::Server, random: 3 };
        let opened = server.commit(Proposals::encode(&[open]));
        let [Outcome::Opened(session)] = opened[..] else { panic!("no session: {opened:?}") };
        server.session = session;
        server
    }

    fn append(&mut self, data: Bytes) -> Entry {
        self.last += 1;
        let entry = Entry { index: Index(self.last), term: Term(1), clock: ClusterTime(self.last), data };
        let persist = Persist { sync: true, entries: vec![entry.clone()], ..Persist::default() };
        self.log.write(&[(GROUP, persist)]).expect("the log is writable");
        entry
    }

    fn commit(&mut self, data: Bytes) -> Vec<Outcome> {
        let entry = self.append(data);
        let outcomes = self.machine.apply(&[entry]).expect("the entry is applied");
        outcomes.into_iter().map(|(_, outcome)| outcome).collect()
    }

    fn set(&mut self, key: &str, value: impl Into<Bytes>) -> Bytes {
        self.seq += 1;
        let command = Command::set(key.to_owned(), value);
        let (session, seq) = (self.session, Seq(self.seq));
        Proposals::encode(&[Proposal::Server { session, seq, ack: seq, attempt: 0, write_id: None, command }])
    }

    /// Writes keys with short and with long values.
    fn fill(&mut self, keys: std::ops::Range<usize>) {
        for number in keys {
            let entry = self.set(&format!("key-{number}"), vec![number as u8; number % 7 * 1500]);
            self.commit(entry);
        }
    }

    /// Writes a backup while the server goes on. Returns the state that it has.
    fn back_up(&mut self, file: &Path) -> Model {
        let view = self.machine.view();
        let expected = contents(&view);
        let header = Header { cluster: "shop".to_string(), time_ms: 1 << 40, program: "0.1.0".to_string() };
        let mut bytes = header.to_bytes();
        let mut snapshot = SnapshotWriter::new(view, GROUP).expect("the state isn't empty");
        while let Some(block) = snapshot.next_block().expect("the view is readable") {
            bytes.extend(block);
            self.fill(0..10);
        }
        fs::write(file, bytes).expect("the backup is written");
        expected
    }
}

fn restore(file: &Path, data: &Path) -> Result<Founder, new_cluster::Error> {
    new_cluster::restore(
        BackupReader::new(fs::File::open(file).expect("a file"), GROUP)?,
        data,
        GROUP,
        |findings| *findings == pontoon_kv::Findings::default(),
    )
}

/// Keys, values and chunks of a state, without the records about the cluster.
fn data_of(state: &Model) -> Model {
    let is_data = |key: &Bytes| [2, 3, 5].contains(&key[0]);
    state.iter().filter(|(key, _)| is_data(key)).map(|(key, value)| (key.clone(), value.clone())).collect()
}

/// Opens the folder as its server would, and returns the server's machine.
fn start(data: &Path, founder: &Founder) -> (Machine<StateStore>, DataFolder) {
    let folder = DataFolder::open(data, &founder.owner, FolderId(0)).expect("it is the server's folder");
    let state = StateStore::open(&folder.state(GROUP), GROUP, StateOptions::default(), ignore_notices());
    let machine = Machine::open(state.expect("the state opens"), Applied::default()).expect("it is intact");
    let log = Log::open(&folder.log(), LogOptions::for_trim_bytes(None)).expect("the log opens");
    let log = log.restore(GROUP).expect("the log is intact");
    let Applied { index, term, ref conf_state, .. } = *machine.applied();
    log.check_continues(GROUP, index).expect("the log continues the state");
    assert_eq!((log.last(), log.hard_state.commit), ((index, term), index));
    assert_eq!(*conf_state, ConfState::of_voters([founder.owner.node]));
    assert_eq!(machine.sessions(), 0);
    (machine, folder)
}

struct Paths {
    folder: Folder,
}

impl Paths {
    fn new() -> Paths {
        Paths { folder: Folder::in_memory() }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }
}

#[test]
fn a_new_cluster_has_one_member_and_the_highest_level() {
    let paths = Paths::new();
    let data = paths.path("new");
    let founder = new_cluster::create("shop".to_string(), &data, GROUP).expect("a new folder");
    let owner = Owner { node: NodeId(1), founders: [NodeId(1)].into(), cluster: "shop".to_string() };
    assert_eq!(founder.owner, owner);
    let (machine, _folder) = start(&data, &founder);
    assert_eq!(machine.applied().level, Levels::KNOWN.highest);
    assert_eq!(machine.members().cluster.id, None, "its first leader sets the id and the limits");
    assert_eq!(machine.applied().index, Index(1), "entry 1 is in no log, so others begin with a snapshot");
}

#[test]
fn a_backup_has_the_state_of_its_index_and_is_restored() {
    let paths = Paths::new();
    let (old, file, new) = (paths.path("old"), paths.path("backup"), paths.path("new"));
    let mut server = Server::start(&old);
    server.fill(0..300);
    let hash = state_hash(&server.machine.view()).expect("the state is readable");
    let applied = server.machine.applied().clone();
    let expected = server.back_up(&file);

    let verified = backup::verify(&file, GROUP).expect("the backup is intact");
    assert_eq!((verified.state_hash, &verified.applied), (hash, &applied));
    assert_eq!(verified.findings, pontoon_kv::Findings::default());
    assert_eq!(verified.bytes, fs::metadata(&file).unwrap().len());
    let founder = restore(&file, &new).expect("the backup is restored");
    let owner = Owner { node: NodeId(4), founders: [NodeId(4)].into(), cluster: "shop".to_string() };
    assert_eq!(founder.owner, owner);
    assert_eq!((founder.applied.index.0, founder.applied.term.0), (applied.index.0 + 1, 2));
    let (machine, _folder) = start(&new, &founder);
    assert_eq!(data_of(&contents(machine.store())), data_of(&expected));
    drop((machine, _folder));

    let refused = restore(&file, &new).expect_err("the folder has data");
    assert!(matches!(refused, new_cluster::Error::Folder(FolderError::NotEmpty(_))), "{refused}");
}

#[test]
fn a_damaged_backup_is_refused_and_leaves_no_data() {
    let paths = Paths::new();
    let (file, damaged, new) = (paths.path("backup"), paths.path("damaged"), paths.path("new"));
    let mut server = Server::start(&paths.path("old"));
    server.fill(0..100);
    server.back_up(&file);
    let bytes = fs::read(&file).unwrap();
    assert!(bytes.len() > 400 << 10, "several blocks");
    let assert_refused = |case: &str| {
        assert!(backup::verify(&damaged, GROUP).is_err(), "{case}");
        assert!(restore(&damaged, &new).is_err(), "{case}");
    };
    for length in [0, 5, 30, 60, 200, 300 << 10, bytes.len() - 1] {
        fs::write(&damaged, &bytes[..length]).unwrap();
        assert_refused(&format!("truncated to {length} bytes"));
    }
    fs::write(&damaged, [&bytes[..], b"x"].concat()).unwrap();
    assert_refused("another byte at the end");
    for offset in [0, 9, 14, 20, 45, 60, 64, 100, 300 << 10, bytes.len() - 1] {
        fs::write(&damaged, &bytes).unwrap();
        flip(&damaged, offset);
        assert_refused(&format!("a flipped bit at {offset}"));
    }
    restore(&file, &new).expect("the same folder takes an intact backup");
}

#[test]
fn an_interrupted_restore_can_be_repeated_but_not_started() {
    let paths = Paths::new();
    let (file, done) = (paths.path("backup"), paths.path("done"));
    let mut server = Server::start(&paths.path("old"));
    server.fill(0..20);
    server.back_up(&file);
    let founder = restore(&file, &done).expect("the backup is restored");
    // The steps in which the files of a restore appear in the data folder.
    for moved in [&[][..], &["state"], &["state", "log"]] {
        let new = paths.path(&format!("new-{}", moved.len()));
        fs::create_dir_all(new.join("unfinished")).unwrap();
        for (path, contents) in files(&done) {
            let path = path.strip_prefix(&done).unwrap();
            let is_moved = moved.iter().any(|name| path.starts_with(name));
            let path = if is_moved { new.join(path) } else { new.join("unfinished").join(path) };
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, contents).unwrap();
        }
        let refused = DataFolder::open(&new, &founder.owner, FolderId(1)).expect_err("it is incomplete");
        assert!(matches!(refused, FolderError::Unfinished(_)), "{refused}");
        let founder = restore(&file, &new).expect("the restore is repeated");
        start(&new, &founder);
        assert!(!new.join("unfinished").exists());
    }
}

#[test]
fn a_recovery_keeps_the_uncommitted_end_and_changes_nothing() {
    let paths = Paths::new();
    let (old, new) = (paths.path("old"), paths.path("new"));
    let mut server = Server::start(&old);
    let refused = StoppedServer::open(&old, GROUP).err().expect("the server runs");
    assert!(refused.to_string().contains("stop that server"), "{refused}");
    // Some of it is flushed, and the rest is in the log only.
    server.fill(0..500);
    server.append(ConfState::of_voters([NodeId(2), NodeId(9)]).to_payload());
    let uncommitted = server.set("uncommitted", "kept");
    server.append(uncommitted);
    let last = server.last;
    drop(server);

    let before = files(&old);
    let survivor = StoppedServer::open(&old, GROUP).expect("the server has stopped");
    assert!(survivor.has_state && survivor.applied.index.0 < last, "flushed to {:?}", survivor.applied);
    assert_eq!(survivor.last(), (Term(1), Index(last)));
    let (membership, members) = survivor.members().expect("the members are known");
    assert_eq!(membership, ConfState::of_voters([NodeId(2), NodeId(9)]));
    assert!(members.get(NodeId(9)).is_some());
    assert_eq!(survivor.verify().expect("the state is readable").1, pontoon_kv::Findings::default());
    let founder = new_cluster::recover(&survivor, &new, GROUP).expect("the survivor is recovered");
    drop(survivor);
    assert!(files(&old) == before, "the old folder is as it was");

    assert_eq!((founder.owner.node, founder.applied.index), (NodeId(4), Index(last + 1)));
    let (machine, _folder) = start(&new, &founder);
    for (key, value) in [("uncommitted", b"kept".to_vec()), ("key-499", vec![499_u32 as u8; 499 % 7 * 1500])]
    {
        let reply = machine.read(&Command::get(key)).expect("the state is readable");
        assert_eq!(reply, pontoon_kv::Reply::Bytes(value.into()), "{key}");
    }
}

#[test]
fn a_server_that_has_flushed_nothing_is_recovered_from_its_log() {
    let paths = Paths::new();
    let (old, new) = (paths.path("old"), paths.path("new"));
    let mut server = Server::start(&old);
    server.fill(0..3);
    drop(server);
    let survivor = StoppedServer::open(&old, GROUP).expect("the server has stopped");
    assert!(!survivor.has_state);
    let founder = new_cluster::recover(&survivor, &new, GROUP).expect("the survivor is recovered");
    let (machine, _folder) = start(&new, &founder);
    let reply = machine.read(&Command::get("key-2")).expect("the state is readable");
    assert_eq!(reply, pontoon_kv::Reply::Bytes(vec![2; 3000].into()));
}
