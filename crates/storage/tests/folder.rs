//! The data directory of another server is refused with one sentence, and isn't changed.

use std::{collections::BTreeSet, fs, path::Path};

use pontoon_kv::{FolderId, GroupId, Index, NodeId, Store};
use pontoon_replica::Persist;
use pontoon_storage::{DataFolder, FolderError, Owner};

use crate::common::{
    Folder, files, flip,
    server::{self, Server, batch_of, entry_at},
    state::flush,
};

const NODE: NodeId = NodeId(3);

/// Server 3 of a cluster of three.
fn owner() -> Owner {
    Owner { node: NODE, founders: servers(1..=3), cluster: "cluster".to_string() }
}

fn servers(ids: impl IntoIterator<Item = u64>) -> BTreeSet<NodeId> {
    ids.into_iter().map(NodeId).collect()
}

fn open(path: &Path) -> Result<DataFolder, FolderError> {
    DataFolder::open(path, &owner(), FolderId(7))
}

/// A closed data directory of server 3.
fn created() -> Folder {
    let folder = Folder::new();
    drop(open(folder.path()).expect("an empty folder becomes a data directory"));
    folder
}

/// Opens the folder, and returns the error after checking that nothing was changed.
fn refusal(path: &Path, wanted: &Owner) -> FolderError {
    let before = path.is_dir().then(|| files(path));
    let error = DataFolder::open(path, wanted, FolderId(8)).expect_err("the folder is refused");
    assert_eq!(path.is_dir().then(|| files(path)), before, "{error}");
    assert!(!error.to_string().contains('\n'), "one sentence: {error}");
    error
}

#[test]
fn a_new_folder_is_created_and_opens_again() {
    let folder = Folder::new();
    let path = folder.join("deep").join("data");
    let data = open(&path).expect("it is created");
    assert_eq!(data.log(), path.join("log"));
    assert_eq!(data.state(GroupId(1)), path.join("state").join("1"));
    drop(data);
    open(&path).expect("it opens again");
}

#[test]
fn a_folder_in_use_is_refused() {
    let folder = created();
    let _server = open(folder.path()).expect("it opens");
    assert!(matches!(refusal(folder.path(), &owner()), FolderError::Locked(_)));
}

#[test]
fn the_folder_of_another_server_or_cluster_is_refused() {
    let folder = created();
    let error = refusal(folder.path(), &Owner { node: NodeId(4), ..owner() });
    assert!(error.to_string().contains("belongs to server 3, not to server 4"), "{error}");
    let error = refusal(folder.path(), &Owner { cluster: "other".to_string(), ..owner() });
    assert!(error.to_string().contains("belongs to the cluster \"cluster\", not to \"other\""), "{error}");
}

#[test]
fn other_members_are_refused_with_advice() {
    let folder = created();
    for members in [servers([3]), servers(1..=4), servers([1, 3, 4])] {
        let error = refusal(folder.path(), &Owner { founders: members, ..owner() }).to_string();
        assert!(error.contains("a cluster that began with the servers 1, 2, 3, not with "), "{error}");
        assert!(error.contains("set --cluster to the first members"), "{error}");
    }
    open(folder.path()).expect("the members as they were");
}

#[test]
fn any_damage_to_the_identity_is_refused() {
    let folder = created();
    let identity = folder.join("identity");
    let intact = fs::read(&identity).expect("readable");
    for offset in 0..intact.len() {
        flip(&identity, offset);
        assert!(matches!(refusal(folder.path(), &owner()), FolderError::Damaged(_)), "byte {offset}");
        fs::write(&identity, &intact).expect("writable");
    }
    fs::write(&identity, b"").expect("writable");
    assert!(matches!(refusal(folder.path(), &owner()), FolderError::Damaged(_)));
}

#[test]
fn a_newer_or_older_format_is_refused() {
    for (version, text) in
        [(99, "format version 99, and"), (3, "format version 3 of an older, unreleased build")]
    {
        let folder = created();
        let identity = folder.join("identity");
        let mut bytes = fs::read(&identity).expect("readable");
        bytes[8] = version;
        let sealed = bytes.len() - 8;
        let checksum = xxhash_rust::xxh3::xxh3_64(&bytes[..sealed]);
        bytes[sealed..].copy_from_slice(&checksum.to_le_bytes());
        fs::write(&identity, bytes).expect("writable");
        let error = refusal(folder.path(), &owner());
        assert!(error.to_string().contains(text), "{error}");
    }
}

#[test]
fn a_folder_with_other_files_is_refused() {
    let folder = Folder::new();
    fs::write(folder.join("thesis.txt"), b"irreplaceable").expect("writable");
    assert!(matches!(refusal(folder.path(), &owner()), FolderError::Foreign(_)));
}

#[test]
fn a_data_folder_that_lost_its_identity_is_refused() {
    let folder = created();
    fs::write(folder.join("log/0000000000000001.raftlog"), b"").expect("a log");
    fs::remove_file(folder.join("identity")).expect("removed");
    assert!(matches!(refusal(folder.path(), &owner()), FolderError::Foreign(_)));
}

#[test]
fn an_interrupted_first_start_can_be_repeated() {
    let folder = Folder::new();
    fs::write(folder.join("LOCK"), b"").expect("writable");
    fs::write(folder.join("identity.tmp"), b"PNTN").expect("writable");
    fs::create_dir(folder.join("log")).expect("a folder");
    fs::write(folder.join("log/log-secret.tmp"), b"PNTN").expect("writable");
    drop(open(folder.path()).expect("it is created"));
    open(folder.path()).expect("it opens again");
}

#[test]
fn a_server_without_its_log_is_refused() {
    for flushed in [false, true] {
        let folder = Folder::new();
        let server = worked(folder.path(), flushed);
        assert_eq!(server.store.durable() > Index(0), flushed);
        drop(server);
        fs::remove_dir_all(folder.join("log")).expect("the log goes");
        let error = refusal(folder.path(), &server::owner());
        assert!(matches!(error, FolderError::MissingLog(_)), "{error}");
    }
}

#[test]
fn a_log_of_another_folder_is_refused() {
    let [mine, other] = [(); 2].map(|()| {
        let folder = Folder::new();
        drop(worked(folder.path(), false));
        folder
    });
    fs::remove_dir_all(mine.join("log")).expect("the log goes");
    fs::rename(other.join("log"), mine.join("log")).expect("the other log comes");
    let error = refusal(mine.path(), &server::owner());
    assert!(matches!(error, FolderError::OtherLog(_)), "{error}");
}

/// A server that has stored an entry.
fn worked(folder: &Path, flushed: bool) -> Server {
    let mut server = Server::open(folder, 1 << 20).expect("a new server starts");
    server.write(Persist { sync: true, entries: vec![entry_at(1)], ..Persist::default() });
    server.store.write(Index(1), batch_of(&entry_at(1))).expect("the state accepts it");
    if flushed {
        flush(&server.store, &server.notices);
    }
    server
}

#[test]
fn a_path_that_cannot_be_a_folder_is_refused() {
    let folder = Folder::new();
    let file = folder.join("file");
    fs::write(&file, b"").expect("writable");
    assert!(matches!(refusal(&file, &owner()), FolderError::NotAFolder(_)));
    assert!(matches!(refusal(&file.join("below"), &owner()), FolderError::NotAFolder(_)));
    assert_eq!(fs::read(&file).expect("readable"), b"");
}

#[test]
#[cfg(target_os = "linux")]
fn a_folder_without_permission_is_refused() {
    // Not even root can create folders there.
    let error = refusal(Path::new("/sys/kernel/pontoon"), &owner());
    assert!(matches!(error, FolderError::Permission(_)), "{error}");
}

#[test]
fn a_folder_that_is_deleted_or_replaced_is_noticed() {
    let folder = Folder::new();
    let path = folder.join("data");
    let data = open(&path).expect("a new folder");
    let watch = data.watch().expect("the folder exists");
    assert_eq!(watch.check(), Ok(()));
    fs::rename(&path, folder.join("moved")).expect("a folder can be moved");
    assert!(watch.check().expect_err("it's gone").contains("was deleted or replaced"));
    open(&path).expect("another folder");
    assert!(watch.check().is_err());
}
