//! New clusters begin with the data of a backup, or of the last server of an old cluster.

use std::{fs, path::Path};

use bytes::Bytes;
use pontoon_kv::{
    Applied, Command, ConfState, FolderId, Index, Levels, Machine, NodeId, SnapshotWriter, Term, state_hash,
};
use pontoon_storage::{
    DataFolder, FolderError, Log, LogOptions, Owner, StateOptions, StateStore, StoppedServer,
    backup::{self, BackupReader, Header},
    new_cluster::{self, Founder},
};

use crate::common::{Folder, GROUP, Model, Rng, contents, files, flip, member::Member, state::open_with};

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

/// Writes a backup while the server goes on. Returns the state that it has.
fn back_up(server: &mut Member, file: &Path) -> Model {
    let view = server.machine.view();
    let expected = contents(&view);
    let header =
        Header { cluster: "shop".to_string(), time_ms: 1 << 40, program: "0.1.0".to_string(), shard: None };
    let mut bytes = header.to_bytes();
    let mut snapshot = SnapshotWriter::new(view, GROUP).expect("the state isn't empty");
    while let Some(block) = snapshot.next_block().expect("the view is readable") {
        bytes.extend(block);
        fill(server, 10);
    }
    fs::write(file, bytes).expect("the backup is written");
    expected
}

fn restore(file: &Path, data: &Path) -> Result<Founder, new_cluster::Error> {
    let backup = BackupReader::new(fs::File::open(file).expect("a file"), GROUP)?;
    new_cluster::Restoring::load(backup, data, GROUP)?
        .begin(|findings| *findings == pontoon_kv::Findings::default())
}

/// Keys, values and chunks of a state, without the records about the cluster.
fn data_of(state: &Model) -> Model {
    let is_data = |key: &Bytes| [2, 3, 5].contains(&key[0]);
    state.iter().filter(|(key, _)| is_data(key)).map(|(key, value)| (key.clone(), value.clone())).collect()
}

/// Opens the folder as its server would, and returns the server's machine.
fn start(data: &Path, founder: &Founder) -> (Machine<StateStore>, DataFolder) {
    let folder = DataFolder::open(data, &founder.owner, FolderId(0)).expect("it is the server's folder");
    let state = open_with(&folder.state(GROUP), StateOptions::default());
    let machine = Machine::open(state, Applied::default()).expect("it is intact");
    let log = Log::open(&folder.log(), LogOptions::for_trim_bytes(None)).expect("the log opens");
    let log = log.restore(GROUP).expect("the log is intact");
    let Applied { index, term, ref conf_state, .. } = *machine.applied();
    log.check_continues(GROUP, index).expect("the log continues the state");
    assert_eq!((log.last(), log.hard_state.commit), ((index, term), index));
    assert_eq!(*conf_state, ConfState::of_voters([founder.owner.node]));
    assert_eq!(machine.sessions(), 0);
    (machine, folder)
}

#[test]
fn a_new_cluster_has_one_member_and_the_highest_level() {
    let folder = Folder::in_memory();
    let data = folder.join("new");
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
    let folder = Folder::in_memory();
    let (old, file, new) = (folder.join("old"), folder.join("backup"), folder.join("new"));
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
    let folder = Folder::in_memory();
    let (file, damaged, new) = (folder.join("backup"), folder.join("damaged"), folder.join("new"));
    let mut server = start_member(&folder.join("old"));
    fill(&mut server, 100);
    back_up(&mut server, &file);
    let bytes = fs::read(&file).unwrap();
    assert!(bytes.len() > 400 << 10, "several blocks");
    let assert_refused = |case: &str| {
        assert!(backup::verify(&fs::File::open(&damaged).unwrap(), GROUP, &|_| ()).is_err(), "{case}");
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
    let folder = Folder::in_memory();
    let (file, done) = (folder.join("backup"), folder.join("done"));
    let mut server = start_member(&folder.join("old"));
    fill(&mut server, 20);
    back_up(&mut server, &file);
    let founder = restore(&file, &done).expect("the backup is restored");
    // The steps in which the files of a restore appear in the data directory.
    for moved in [&[][..], &["state"], &["state", "log"]] {
        let new = folder.join(&format!("new-{}", moved.len()));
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
    let folder = Folder::in_memory();
    let (old, new) = (folder.join("old"), folder.join("new"));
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
    let founder =
        new_cluster::recover(&survivor, None, None, &new, GROUP).expect("the survivor is recovered");
    drop(survivor);
    assert!(files(&old) == before, "the old folder is as it was");

    assert_eq!((founder.owner.node, founder.applied.index), (NodeId(4), Index(last + 1)));
    let (machine, _folder) = start(&new, &founder);
    for (key, value) in [("uncommitted", b"kept".to_vec()), ("key-499", value(499))] {
        let reply = machine.read(&Command::get(key)).expect("the state is readable");
        assert_eq!(reply, pontoon_kv::Reply::Bytes(value.into()), "{key}");
    }
}

#[test]
fn a_server_that_has_flushed_nothing_is_recovered_from_its_log() {
    let folder = Folder::in_memory();
    let (old, new) = (folder.join("old"), folder.join("new"));
    let mut server = start_member(&old);
    fill(&mut server, 3);
    drop(server);
    let survivor = StoppedServer::open(&old, GROUP).expect("the server has stopped");
    assert!(!survivor.has_state);
    let founder =
        new_cluster::recover(&survivor, None, None, &new, GROUP).expect("the survivor is recovered");
    let (machine, _folder) = start(&new, &founder);
    let reply = machine.read(&Command::get("key-2")).expect("the state is readable");
    assert_eq!(reply, pontoon_kv::Reply::Bytes(value(2).into()));
}
