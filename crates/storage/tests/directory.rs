//! Another server's data directory is refused with a one-sentence error, and left unchanged.

use std::{collections::BTreeSet, fs, path::Path};

use pontoon_kv::{DirectoryId, GroupId, Index, NodeId, Store};
use pontoon_replica::Persist;
use pontoon_storage::{DataDirectory, DirectoryError, Owner};

use crate::common::{
    Directory, files, flip,
    server::{self, Server, batch_of, entry_at},
    state::flush,
};

const NODE: NodeId = NodeId(3);

/// Server 3 of a cluster of three.
fn owner() -> Owner {
    Owner { node: NODE, initial_members: servers(1..=3), cluster: "cluster".to_string() }
}

fn servers(ids: impl IntoIterator<Item = u64>) -> BTreeSet<NodeId> {
    ids.into_iter().map(NodeId).collect()
}

fn open(path: &Path) -> Result<DataDirectory, DirectoryError> {
    DataDirectory::open(path, &owner(), DirectoryId(7))
}

/// A closed data directory of server 3.
fn created() -> Directory {
    let directory = Directory::new();
    drop(open(directory.path()).expect("an empty directory becomes a data directory"));
    directory
}

/// Opens the directory, and returns the error after checking that nothing was changed.
fn refusal(path: &Path, wanted: &Owner) -> DirectoryError {
    let before = path.is_dir().then(|| files(path));
    let error = DataDirectory::open(path, wanted, DirectoryId(8)).expect_err("the directory is refused");
    assert_eq!(path.is_dir().then(|| files(path)), before, "{error}");
    assert!(!error.to_string().contains('\n'), "one sentence: {error}");
    error
}

#[test]
fn a_new_directory_is_created_and_can_be_reopened() {
    let directory = Directory::new();
    let path = directory.join("deep").join("data");
    let data = open(&path).expect("it is created");
    assert_eq!(data.log(), path.join("log"));
    assert_eq!(data.state(GroupId(1)), path.join("state").join("1"));
    drop(data);
    open(&path).expect("it opens again");
}

#[test]
fn a_directory_in_use_is_refused() {
    let directory = created();
    let _server = open(directory.path()).expect("it opens");
    assert!(matches!(refusal(directory.path(), &owner()), DirectoryError::Locked(_)));
}

#[test]
fn the_directory_of_another_server_or_cluster_is_refused() {
    let directory = created();
    let error = refusal(directory.path(), &Owner { node: NodeId(4), ..owner() });
    assert!(error.to_string().contains("belongs to server 3, not to server 4"), "{error}");
    let error = refusal(directory.path(), &Owner { cluster: "other".to_string(), ..owner() });
    assert!(error.to_string().contains("belongs to the cluster \"cluster\", not to \"other\""), "{error}");
}

#[test]
fn a_different_member_list_is_refused_with_advice() {
    let directory = created();
    for members in [servers([3]), servers(1..=4), servers([1, 3, 4])] {
        let error = refusal(directory.path(), &Owner { initial_members: members, ..owner() }).to_string();
        assert!(error.contains("a cluster whose initial members were 1, 2, 3, not "), "{error}");
        assert!(error.contains("set --cluster to the initial members"), "{error}");
    }
    open(directory.path()).expect("the members as they were");
}

#[test]
fn any_corruption_of_the_identity_is_refused() {
    let directory = created();
    let identity = directory.join("identity");
    let intact = fs::read(&identity).expect("readable");
    for offset in 0..intact.len() {
        flip(&identity, offset);
        assert!(matches!(refusal(directory.path(), &owner()), DirectoryError::Corrupt(_)), "byte {offset}");
        fs::write(&identity, &intact).expect("writable");
    }
    fs::write(&identity, b"").expect("writable");
    assert!(matches!(refusal(directory.path(), &owner()), DirectoryError::Corrupt(_)));
}

#[test]
fn a_newer_or_older_format_is_refused() {
    for (version, text) in [(99, "format version 99, but"), (3, pontoon_kv::EARLIER_BUILD_ADVICE)] {
        for name in ["identity", "log/log-secret"] {
            let directory = created();
            let file = directory.join(name);
            let mut bytes = fs::read(&file).expect("readable");
            bytes[8] = version;
            let sealed = bytes.len() - 8;
            let checksum = xxhash_rust::xxh3::xxh3_64(&bytes[..sealed]);
            bytes[sealed..].copy_from_slice(&checksum.to_le_bytes());
            fs::write(&file, bytes).expect("writable");
            let error = refusal(directory.path(), &owner());
            assert!(error.to_string().contains(text), "{error}");
        }
    }
}

#[test]
fn a_directory_with_unrelated_files_is_refused() {
    let directory = Directory::new();
    fs::write(directory.join("thesis.txt"), b"irreplaceable").expect("writable");
    assert!(matches!(refusal(directory.path(), &owner()), DirectoryError::Foreign(_)));
}

#[test]
fn a_data_directory_that_lost_its_identity_is_refused() {
    let directory = created();
    fs::write(directory.join("log/0000000000000001.raftlog"), b"").expect("a log");
    fs::remove_file(directory.join("identity")).expect("removed");
    assert!(matches!(refusal(directory.path(), &owner()), DirectoryError::Foreign(_)));
}

#[test]
fn an_interrupted_first_start_can_be_repeated() {
    let directory = Directory::new();
    fs::write(directory.join("LOCK"), b"").expect("writable");
    fs::write(directory.join("identity.tmp"), b"PNTN").expect("writable");
    fs::create_dir(directory.join("log")).expect("a directory");
    fs::write(directory.join("log/log-secret.tmp"), b"PNTN").expect("writable");
    drop(open(directory.path()).expect("it is created"));
    open(directory.path()).expect("it opens again");
}

#[test]
fn a_server_without_its_log_is_refused() {
    for flushed in [false, true] {
        let directory = Directory::new();
        let server = worked(directory.path(), flushed);
        assert_eq!(server.store.durable() > Index(0), flushed);
        drop(server);
        fs::remove_dir_all(directory.join("log")).expect("the log goes");
        let error = refusal(directory.path(), &server::owner());
        assert!(matches!(error, DirectoryError::MissingLog(_)), "{error}");
    }
}

#[test]
fn a_log_from_another_directory_is_refused() {
    let [mine, other] = [(); 2].map(|()| {
        let directory = Directory::new();
        drop(worked(directory.path(), false));
        directory
    });
    fs::remove_dir_all(mine.join("log")).expect("the log goes");
    fs::rename(other.join("log"), mine.join("log")).expect("the other log comes");
    let error = refusal(mine.path(), &server::owner());
    assert!(matches!(error, DirectoryError::OtherLog(_)), "{error}");
}

/// A server that has stored an entry.
fn worked(directory: &Path, flushed: bool) -> Server {
    let mut server = Server::open(directory, 1 << 20).expect("a new server starts");
    server.write(Persist { sync: true, entries: vec![entry_at(1)], ..Persist::default() });
    server.store.write(Index(1), batch_of(&entry_at(1))).expect("the state accepts it");
    if flushed {
        flush(&server.store, &server.notices);
    }
    server
}

#[test]
fn a_path_that_cannot_be_a_directory_is_refused() {
    let directory = Directory::new();
    let file = directory.join("file");
    fs::write(&file, b"").expect("writable");
    assert!(matches!(refusal(&file, &owner()), DirectoryError::NotADirectory(_)));
    assert!(matches!(refusal(&file.join("below"), &owner()), DirectoryError::NotADirectory(_)));
    assert_eq!(fs::read(&file).expect("readable"), b"");
}

#[test]
#[cfg(target_os = "linux")]
fn an_inaccessible_directory_is_refused() {
    // Not even root can create directories there.
    let error = refusal(Path::new("/sys/kernel/pontoon"), &owner());
    assert!(matches!(error, DirectoryError::Permission(_)), "{error}");
}

#[test]
fn a_deleted_or_replaced_directory_is_detected() {
    let directory = Directory::new();
    let path = directory.join("data");
    let data = open(&path).expect("a new directory");
    let watch = data.watch().expect("the directory exists");
    assert_eq!(watch.check(), Ok(()));
    fs::rename(&path, directory.join("moved")).expect("a directory can be moved");
    assert!(watch.check().expect_err("it's gone").contains("was deleted or replaced"));
    open(&path).expect("another directory");
    assert!(watch.check().is_err());
}
