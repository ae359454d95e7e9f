//! Missing, cut, changed and foreign objects.

use std::{fs, path::Path};

use pontoon_archive::compression::{compress, decompress};
use pontoon_archive::rules::{Cutter, Moment, Object, Origin, Segment};
use pontoon_kv::{Entry, Index};

use super::{Archive, PATIENT, field, name};
use crate::support::{Cluster, bulk};

/// An archive with one base, and at least three segments after it.
fn filled(cluster: &Cluster) -> Archive {
    let archive = Archive::of(cluster);
    let _archiver = archive.start(cluster, &[]);
    for _ in 0..3 {
        cluster.connect(1).ask("INCR counter");
        archive.await_writes(cluster);
    }
    // Only an end can show that the last segment is missing.
    let newest = |kind| archive.objects(kind).iter().map(|object| field(object, 0)).max();
    cluster.wait_until("an end follows the last segment", || newest("end") >= newest("log"));
    archive
}

/// Returns a copy of the archive, and the path of its base or its second newest segment.
fn copy_with(archive: &Archive, kind: &str) -> (Archive, std::path::PathBuf) {
    let copy = archive.copy();
    let objects = copy.objects(kind);
    (copy, objects[objects.len().saturating_sub(2)].clone())
}

/// Replaces an object, and gives its name the new checksum. Returns that name.
fn forge(path: &Path, bytes: &[u8]) -> String {
    let kind = name(path.parent().unwrap());
    let object = Object::parse(&format!("{kind}/{}", name(path)), 0).unwrap();
    let forged = Object { checksum: xxhash_rust::xxh3::xxh3_64(bytes), ..object }.to_string();
    fs::remove_file(path).unwrap();
    fs::write(path.parent().unwrap().with_file_name(&forged), bytes).unwrap();
    forged
}

/// Replaces a segment with a valid one that has other contents.
fn rewrite(path: &Path, change: impl Fn(&mut Origin, &mut Entry)) {
    let (mut origin, segment) =
        Segment::decode(decompress(&fs::read(path).unwrap()).unwrap().into()).unwrap();
    let before = Moment { index: Index(segment.first().index.0 - 1), ..segment.first() };
    let mut cutter = Cutter::new(before, usize::MAX);
    for mut entry in segment.entries().iter().cloned() {
        change(&mut origin, &mut entry);
        assert_eq!(cutter.push(entry), None);
    }
    forge(path, &compress(&cutter.cut().unwrap().encode(&origin)));
}

#[track_caller]
fn expect_refusal(archive: &Archive, parts: &[&str]) {
    archive.expect_refusal(&[], parts);
    archive.run("verify", &[]).expect(1, parts);
}

#[test]
fn a_bad_object_is_named_before_the_data_folder_changes() {
    let clusters = [(); 2].map(|()| Cluster::start(1, &PATIENT));
    let [archive, other] = clusters.each_ref().map(filled);
    for kind in ["base", "log"] {
        let changes: [fn(&mut Vec<u8>); 4] = [
            Vec::clear,
            |bytes| bytes.truncate(bytes.len() - 1),
            |bytes| bytes.push(0),
            |bytes| *bytes.iter_mut().nth_back(30).unwrap() ^= 1,
        ];
        for change in changes {
            let (copy, path) = copy_with(&archive, kind);
            let mut bytes = fs::read(&path).unwrap();
            change(&mut bytes);
            fs::write(&path, bytes).unwrap();
            expect_refusal(&copy, &[name(&path)]);
        }
        let (copy, path) = copy_with(&archive, kind);
        let forged = forge(&path, &fs::read(&other.objects(kind)[0]).unwrap());
        expect_refusal(&copy, &[&forged, &clusters[1].raft_info(1).unwrap()["raft_cluster_id"]]);
    }

    let (copy, path) = copy_with(&archive, "base");
    fs::remove_file(path).unwrap();
    expect_refusal(&copy, &["no base"]);
    for path in archive.objects("log").iter().rev().take(2) {
        let copy = archive.copy();
        fs::remove_file(copy.path.join(path.strip_prefix(&archive.path).unwrap())).unwrap();
        let first = field(path, 2).to_string();
        expect_refusal(&copy, &[&format!("entries {first} to {} are missing", field(path, 0))]);
        copy.restore(&["--before-entry", &first]).0.expect(0, &[]);
    }
    let (copy, path) = copy_with(&archive, "log");
    fs::write(path.with_file_name("notes.txt"), "").unwrap();
    copy.restore(&[]).0.expect(0, &["ignoring", "notes.txt"]);
    copy.run("verify", &[]).expect(1, &["notes.txt"]);
}

/// Waits until the doctor knows of a bad base, and a new one restores the data.
fn await_repair(cluster: &Cluster, archive: &Archive, bad: &Path) {
    cluster.wait_until("the doctor names it", || cluster.run(&["doctor"]).stdout.contains("damaged object"));
    cluster.wait_until("there's a new base", || archive.objects("base").iter().any(|base| base != bad));
    assert_eq!(archive.serve(&[]).call(&["GET", "counter"]), bulk("3"));
}

#[test]
fn a_running_archiver_reports_and_replaces_a_lost_base() {
    let cluster = Cluster::start(1, &PATIENT);
    let archive = filled(&cluster);
    let _archiver = archive.start(&cluster, &["--keep", "4s"]);
    let base = archive.objects("base").remove(0);
    fs::remove_file(&base).unwrap();
    await_repair(&cluster, &archive, &base);
}

#[test]
fn retention_reports_and_replaces_a_damaged_base() {
    let cluster = Cluster::start(1, &PATIENT);
    let archive = filled(&cluster);
    let base = archive.objects("base").remove(0);
    fs::write(&base, "").unwrap();
    let _archiver = archive.start(&cluster, &["--keep", "4s"]);
    await_repair(&cluster, &archive, &base);
}

#[test]
fn a_replay_that_may_differ_or_does_differ_is_reported() {
    let cluster = Cluster::start(1, &PATIENT);
    let archive = filled(&cluster);
    let (copy, path) = copy_with(&archive, "log");
    rewrite(&path, |origin, _| origin.program = "0.0.1".into());
    copy.restore(&[]).0.expect(0, &["Pontoon 0.0.1 has executed", "may differ"]);

    let archiver = archive.start(&cluster, &["--base-interval", "3s"]);
    cluster.wait_until("there's another base", || archive.objects("base").len() > 1);
    drop(archiver);
    archive.run("verify", &[]).expect(0, &["the replay gives the base"]);
    rewrite(&archive.path.join(path.strip_prefix(&copy.path).unwrap()), |_, entry| entry.data.clear());
    archive.run("verify", &[]).expect(1, &["the replay of the log gives", name(&archive.objects("base")[1])]);
}
