//! Bootstrapping a new cluster from a backup, or from the last server of an old cluster.

use std::{fs, path::Path};

use bytes::Bytes;
use pontoon_kv::{
    Applied, CallId, Change, ClockMode, ClockState, Command, ConfState, DirectoryId, Generation, Index,
    Levels, Machine, MemStore, NodeId, Proposal, Proposals, SnapshotWriter, Term, state_hash,
};
use pontoon_storage::{
    DataDirectory, DirectoryError, Log, LogOptions, Owner, StateOptions, StateStore, StoppedServer,
    backup::{self, BackupReader, Header},
    new_cluster::{self, InitialMember, Target},
};

use crate::common::{Directory, GROUP, Model, Rng, contents, files, flip, member::Member, state::open_with};

fn start_member(path: &Path) -> Member {
    let options = StateOptions { memtable_bytes: 256 << 10, ..StateOptions::default() };
    Member::start(path, LogOptions::for_trim_bytes(Some(0)), options)
}

fn value(number: usize) -> Vec<u8> {
    Rng::new(number as u64).bytes(number % 7 * 1500)
}

/// Writes keys with short and with long values.
fn fill(server: &mut Member, keys: usize) {
    for number in 0..keys {
        server.execute(Command::set(format!("key-{number}"), value(number)));
    }
}

/// Writes a backup while the server keeps running. Returns the state that the backup contains.
fn back_up(server: &mut Member, file: &Path) -> Model {
    let view = server.machine.view();
    let expected = contents(&view);
    let header = Header {
        cluster: "shop".to_string(),
        time_ms: 1 << 40,
        binary_version: "0.1.0".to_string(),
        shard: None,
    };
    let mut bytes = header.to_bytes();
    let mut snapshot = SnapshotWriter::new(view, GROUP).expect("the state isn't empty");
    while let Some(block) = snapshot.next_block().expect("the view is readable") {
        bytes.extend(block);
        fill(server, 10);
    }
    fs::write(file, bytes).expect("the backup is written");
    expected
}

fn restore(file: &Path, data: &Path) -> Result<InitialMember, new_cluster::Error> {
    let backup = BackupReader::new(fs::File::open(file).expect("a file"), GROUP)?;
    new_cluster::Restoring::load(backup, data, GROUP)?
        .begin(|findings| *findings == pontoon_kv::Findings::default())
}

/// Keys, values and chunks of a state, without the records about the cluster.
fn data_of(state: &Model) -> Model {
    let is_data = |key: &Bytes| [2, 3, 5].contains(&key[0]);
    state.iter().filter(|(key, _)| is_data(key)).map(|(key, value)| (key.clone(), value.clone())).collect()
}

/// Opens the directory as its server would, and returns the server's machine.
fn start(data: &Path, initial_member: &InitialMember) -> (Machine<StateStore>, DataDirectory) {
    let directory = DataDirectory::open(data, &initial_member.owner, DirectoryId(0))
        .expect("it is the server's directory");
    let state = open_with(&directory.state(GROUP), StateOptions::default());
    let machine = Machine::open(state, Applied::default()).expect("it is intact");
    let log = Log::open(&directory.log(), LogOptions::for_trim_bytes(None)).expect("the log opens");
    let log = log.restore(GROUP).expect("the log is intact");
    let Applied { index, term, ref conf_state, .. } = *machine.applied();
    log.check_continues(GROUP, index).expect("the log continues the state");
    assert_eq!((log.last(), log.hard_state.commit), ((index, term), index));
    assert_eq!(*conf_state, ConfState::of_voters([initial_member.owner.node]));
    assert_eq!(machine.sessions(), 0);
    (machine, directory)
}

#[test]
fn a_new_cluster_has_one_member_and_the_highest_level() {
    let directory = Directory::in_memory();
    let data = directory.join("new");
    let initial_member = new_cluster::create("shop".to_string(), &data, GROUP).expect("a new directory");
    let owner = Owner { node: NodeId(1), initial_members: [NodeId(1)].into(), cluster: "shop".to_string() };
    assert_eq!(initial_member.owner, owner);
    let (machine, _directory) = start(&data, &initial_member);
    assert_eq!(machine.applied().level, Levels::KNOWN.highest);
    assert_eq!(machine.members().cluster.id, None, "its first leader sets the id and the limits");
    assert_eq!(machine.applied().index, Index(1), "entry 1 is in no log, so others begin with a snapshot");
}

#[test]
fn a_backup_restores_the_state_as_of_its_index() {
    let directory = Directory::in_memory();
    let (old, file, new) = (directory.join("old"), directory.join("backup"), directory.join("new"));
    let mut server = start_member(&old);
    fill(&mut server, 300);
    let hash = state_hash(&server.machine.view()).expect("the state is readable");
    let applied = server.machine.applied().clone();
    let expected = back_up(&mut server, &file);

    let verified =
        backup::verify(&fs::File::open(&file).unwrap(), GROUP, &|_| ()).expect("the backup is intact");
    assert_eq!((verified.state_hash, &verified.applied), (hash, &applied));
    assert_eq!(verified.findings, pontoon_kv::Findings::default());
    assert_eq!(verified.bytes, fs::metadata(&file).unwrap().len());
    let initial_member = restore(&file, &new).expect("the backup is restored");
    let owner = Owner { node: NodeId(4), initial_members: [NodeId(4)].into(), cluster: "shop".to_string() };
    assert_eq!(initial_member.owner, owner);
    assert_eq!((initial_member.applied.index.0, initial_member.applied.term.0), (applied.index.0 + 1, 2));
    let (machine, _directory) = start(&new, &initial_member);
    assert_eq!(data_of(&contents(machine.store())), data_of(&expected));
    drop((machine, _directory));

    let refused = restore(&file, &new).expect_err("the directory has data");
    assert!(matches!(refused, new_cluster::Error::Directory(DirectoryError::NotEmpty(_))), "{refused}");
}

#[test]
fn a_corrupt_backup_is_refused_and_leaves_no_data() {
    let directory = Directory::in_memory();
    let (file, corrupt, new) = (directory.join("backup"), directory.join("corrupt"), directory.join("new"));
    let mut server = start_member(&directory.join("old"));
    fill(&mut server, 100);
    back_up(&mut server, &file);
    let bytes = fs::read(&file).unwrap();
    assert!(bytes.len() > 400 << 10, "several blocks");
    let assert_refused = |case: &str| {
        assert!(backup::verify(&fs::File::open(&corrupt).unwrap(), GROUP, &|_| ()).is_err(), "{case}");
        assert!(restore(&corrupt, &new).is_err(), "{case}");
    };
    for length in [0, 5, 30, 60, 200, 300 << 10, bytes.len() - 1] {
        fs::write(&corrupt, &bytes[..length]).unwrap();
        assert_refused(&format!("truncated to {length} bytes"));
    }
    fs::write(&corrupt, [&bytes[..], b"x"].concat()).unwrap();
    assert_refused("another byte at the end");
    for offset in [0, 9, 14, 20, 45, 60, 64, 100, 300 << 10, bytes.len() - 1] {
        fs::write(&corrupt, &bytes).unwrap();
        flip(&corrupt, offset);
        assert_refused(&format!("a flipped bit at {offset}"));
    }
    restore(&file, &new).expect("the same directory takes an intact backup");
}

#[test]
fn an_interrupted_restore_can_be_repeated_but_not_started() {
    let directory = Directory::in_memory();
    let (file, done) = (directory.join("backup"), directory.join("done"));
    let mut server = start_member(&directory.join("old"));
    fill(&mut server, 20);
    back_up(&mut server, &file);
    let initial_member = restore(&file, &done).expect("the backup is restored");
    // The steps in which the files of a restore appear in the data directory.
    for moved in [&[][..], &["state"], &["state", "log"]] {
        let new = directory.join(&format!("new-{}", moved.len()));
        fs::create_dir_all(new.join("unfinished")).unwrap();
        for (path, contents) in files(&done) {
            let path = path.strip_prefix(&done).unwrap();
            let is_moved = moved.iter().any(|name| path.starts_with(name));
            let path = if is_moved { new.join(path) } else { new.join("unfinished").join(path) };
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, contents).unwrap();
        }
        let refused =
            DataDirectory::open(&new, &initial_member.owner, DirectoryId(1)).expect_err("it is incomplete");
        assert!(matches!(refused, DirectoryError::Unfinished(_)), "{refused}");
        let initial_member = restore(&file, &new).expect("the restore is repeated");
        start(&new, &initial_member);
        assert!(!new.join("unfinished").exists());
    }
}

#[test]
fn a_recovery_keeps_the_uncommitted_tail_and_changes_nothing() {
    let directory = Directory::in_memory();
    let (old, new) = (directory.join("old"), directory.join("new"));
    let mut server = start_member(&old);
    let refused = StoppedServer::open(&old, GROUP).err().expect("the server runs");
    assert!(refused.to_string().contains("stop that server"), "{refused}");
    // Some of it is flushed, and the rest is in the log only.
    fill(&mut server, 500);
    server.append(ConfState::of_voters([NodeId(2), NodeId(9)]).to_payload());
    let uncommitted = server.next_request(Command::set("uncommitted", "kept"));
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
    let initial_member = new_cluster::recover(survivor, Default::default(), Target::Empty(&new), GROUP)
        .expect("the survivor is recovered");
    assert!(files(&old) == before, "the old directory is as it was");

    assert_eq!((initial_member.owner.node, initial_member.applied.index), (NodeId(4), Index(last + 1)));
    let (machine, _directory) = start(&new, &initial_member);
    for (key, value) in [("uncommitted", b"kept".to_vec()), ("key-499", value(499))] {
        let reply = machine.read(&Command::get(key)).expect("the state is readable");
        assert_eq!(reply, pontoon_kv::Reply::Bytes(value.into()), "{key}");
    }
}

#[test]
fn a_server_that_has_flushed_nothing_is_recovered_from_its_log() {
    let directory = Directory::in_memory();
    let (old, new) = (directory.join("old"), directory.join("new"));
    let mut server = start_member(&old);
    fill(&mut server, 3);
    drop(server);
    let survivor = StoppedServer::open(&old, GROUP).expect("the server has stopped");
    assert!(!survivor.has_state);
    let initial_member = new_cluster::recover(survivor, Default::default(), Target::Empty(&new), GROUP)
        .expect("the survivor is recovered");
    let (machine, _directory) = start(&new, &initial_member);
    let reply = machine.read(&Command::get("key-2")).expect("the state is readable");
    assert_eq!(reply, pontoon_kv::Reply::Bytes(value(2).into()));
}

#[test]
fn a_server_without_its_first_snapshot_is_not_recovered() {
    let directory = Directory::in_memory();
    let (old, new) = (directory.join("old"), directory.join("new"));
    let owner = Owner { node: NodeId(4), initial_members: [NodeId(1)].into(), cluster: "shop".to_string() };
    let data = DataDirectory::open(&old, &owner, DirectoryId(7)).expect("a new directory");
    drop(Log::open(&data.log(), LogOptions::for_trim_bytes(Some(0))).expect("a log"));
    drop(open_with(&data.state(GROUP), StateOptions::default()));
    drop(data);
    let standby = StoppedServer::open(&old, GROUP).expect("the server has stopped");
    assert!(standby.members().expect("the state is readable").1.is_empty());
    let result = new_cluster::recover(standby, Default::default(), Target::Empty(&new), GROUP);
    assert!(matches!(result, Err(new_cluster::Error::NoData)), "{result:?}");
}

#[test]
fn a_backup_of_a_development_build_is_not_corrupt() {
    let directory = Directory::new();
    let file = directory.join("backup");
    let mut server = start_member(&directory.join("old"));
    fill(&mut server, 1);
    let mut state = back_up(&mut server, &file);
    // An index definition in the first, unreleased format.
    state.insert(Bytes::from_static(b"\x06\x20index"), Bytes::from_static(&[1]));
    let mut bytes = BackupReader::new(fs::File::open(&file).unwrap(), GROUP).unwrap().header().to_bytes();
    let mut snapshot = SnapshotWriter::new(MemStore::from_pairs(state).unwrap(), GROUP).unwrap();
    while let Some(block) = snapshot.next_block().unwrap() {
        bytes.extend(block);
    }
    fs::write(&file, bytes).unwrap();
    let verified = backup::verify(&fs::File::open(&file).unwrap(), GROUP, &|_| ());
    assert!(matches!(verified, Err(backup::Error::Unsupported(_))), "{verified:?}");
}

#[test]
fn a_clock_behind_the_last_write_needs_a_generation_from_the_operator() {
    let directory = Directory::new();
    let old = directory.join("old");
    let mut server = start_member(&old);
    let state = ClockState { offset_ms: -4_000_000_000_000, mode: ClockMode::Synced };
    let call = CallId { node: NodeId(0), nonce: 0 };
    server.append(Proposals::encode(&[Proposal::Admin { call, change: Change::SetClock(state) }]));
    drop(server);
    let recover = |name, generation| {
        let current = new_cluster::Current { rank: (Generation(generation), Index(0)), ..Default::default() };
        let survivor = StoppedServer::open(&old, GROUP).expect("the server has stopped");
        new_cluster::recover(survivor, current, Target::Empty(&directory.join(name)), GROUP)
    };
    let refusal = recover("refused", 0).expect_err("the clock is decades behind").to_string();
    assert!(refusal.contains("correct the clock") && refusal.contains("--supersede"), "{refusal}");
    recover("accepted", 1).expect("the operator has checked the clock");
}
