//! Missing, truncated, modified and foreign objects.

use std::{fs, path::Path};

use pontoon_archive::compression::{compress, decompress};
use pontoon_archive_rules::{Cutter, Object, Origin, Segment};
use pontoon_kv::{Entry, Revisions};
use pontoon_resp::Reply;

use super::{Archive, ENDS, metric, name, parse};
use crate::support::{Cluster, bulk};

/// An archive with one base, and at least three segments after it.
fn filled(cluster: &Cluster) -> Archive {
    let archive = Archive::of(cluster);
    let _archiver = archive.start(cluster, &[]);
    for _ in 0..3 {
        cluster.connect(1).ask("INCR counter");
        archive.await_writes(cluster);
    }
    // Only an end marker can reveal that the last segment is missing.
    let newest = |kind| archive.objects(kind).iter().map(|object| parse(object).last.index).max();
    cluster.wait_until("an end follows the last segment", || newest("end") >= newest("log"));
    archive
}

/// Returns a copy of the archive, and the path of its base or its second newest segment.
fn copy_with(archive: &Archive, kind: &str) -> (Archive, std::path::PathBuf) {
    let copy = archive.copy();
    let objects = copy.objects(kind);
    (copy, objects[objects.len().saturating_sub(2)].clone())
}

/// Replaces an object and updates the checksum in its name. Returns the new name.
fn forge(path: &Path, bytes: &[u8]) -> String {
    let checksum = xxhash_rust::xxh3::xxh3_64(bytes);
    let forged = Object { checksum, bytes: bytes.len() as u64, ..parse(path) }.to_string();
    fs::remove_file(path).unwrap();
    fs::write(path.parent().unwrap().with_file_name(&forged), bytes).unwrap();
    forged
}

/// Replaces a segment with a valid one that has different contents.
fn rewrite(path: &Path, change: impl Fn(&mut Origin, &mut Entry)) {
    let (mut origin, segment) =
        Segment::decode(decompress(&fs::read(path).unwrap()).unwrap().into()).unwrap();
    let mut cutter = Cutter::new(segment.previous(), usize::MAX);
    for mut entry in segment.entries().iter().cloned() {
        change(&mut origin, &mut entry);
        assert_eq!(cutter.push(entry), None);
    }
    forge(path, &compress(&cutter.cut().unwrap().encode(&origin)));
}

/// Corrupts an object in a way that no listing shows.
fn flip_bit(path: &Path) {
    let mut bytes = fs::read(path).unwrap();
    *bytes.iter_mut().nth_back(30).unwrap() ^= 1;
    fs::write(path, bytes).unwrap();
}

#[track_caller]
fn expect_refusal(archive: &Archive, parts: &[&str]) {
    archive.expect_refusal(&[], parts);
    archive.run("verify", &[]).expect(1, parts);
}

#[test]
fn a_bad_object_is_reported_and_leaves_no_data_behind() {
    let clusters = [(); 2].map(|()| Cluster::start(1, &[]));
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
    expect_refusal(&copy, &["no base backup"]);
    for path in archive.objects("log").iter().rev().take(2) {
        let copy = archive.copy();
        fs::remove_file(copy.path.join(path.strip_prefix(&archive.path).unwrap())).unwrap();
        let first = parse(path).first.index.to_string();
        expect_refusal(&copy, &[&format!("entries {first} to {} are missing", parse(path).last.index)]);
        copy.restore(&["--before-entry", &first]).0.expect(0, &[]);
    }
    let (copy, path) = copy_with(&archive, "log");
    fs::write(path.with_file_name("notes.txt"), "").unwrap();
    copy.restore(&[]).0.expect(0, &["ignoring", "notes.txt"]);
    copy.run("verify", &[]).expect(1, &["notes.txt"]);
    fs::write(
        copy.objects("base")[0].with_file_name("00000000000000000007_1798081569000_0_2d06800538d394c2"),
        "",
    )
    .unwrap();
    expect_refusal(&copy, &["has format 1"]);
    clusters[0].run(&["archive", copy.path.to_str().unwrap()]).expect(1, &["has format 1"]);
    archive.run("verify", &["--max-age", "1ms"]).expect(1, &[ENDS, "--max-age"]);
}

/// Waits until the doctor reports a bad base backup and a new one can restore the data.
fn await_repair(cluster: &Cluster, archive: &Archive, bad: &Path) {
    cluster.wait_until("the doctor names it", || cluster.run(&["doctor"]).stdout.contains("corrupt object"));
    cluster.wait_until("there's a new base", || archive.objects("base").iter().any(|base| base != bad));
    assert_eq!(archive.serve(&[]).call(&["GET", "counter"]), bulk("3"));
}

#[test]
fn a_running_archiver_reports_and_replaces_a_lost_base() {
    let cluster = Cluster::start(1, &[]);
    let archive = filled(&cluster);
    let _archiver = archive.start(&cluster, &["--retention", "4s"]);
    let base = archive.objects("base").remove(0);
    fs::remove_file(&base).unwrap();
    await_repair(&cluster, &archive, &base);
}

#[test]
fn retention_reports_and_replaces_a_corrupt_base() {
    let cluster = Cluster::start(1, &[]);
    let archive = filled(&cluster);
    let base = archive.objects("base").remove(0);
    flip_bit(&base);
    let _archiver = archive.start(&cluster, &["--retention", "4s"]);
    await_repair(&cluster, &archive, &base);
}

#[test]
fn a_replay_divergence_is_reported() {
    let cluster = Cluster::start(1, &[]);
    let archive = filled(&cluster);
    let (copy, path) = copy_with(&archive, "log");
    let archiver = archive.start(&cluster, &["--base-interval", "3s"]);
    cluster.wait_until("there's another base", || archive.objects("base").len() > 1);
    drop(archiver);
    archive.run("verify", &[]).expect(0, &["the replay matches the base backup"]);
    rewrite(&archive.path.join(path.strip_prefix(&copy.path).unwrap()), |_, entry| entry.data.clear());
    archive.run("verify", &[]).expect(1, &["replaying the log produces", name(&archive.objects("base")[1])]);
}

#[test]
fn only_the_current_levels_revision_binds_an_archive() {
    let cluster = Cluster::start(1, &[]);
    let (archive, own) = (filled(&cluster), Revisions::known());
    let (copy, path) = copy_with(&archive, "log");
    rewrite(&path, |origin, _| origin.binary_version = format!("9.0.0+{own}.7"));
    copy.restore(&[]).0.expect(0, &[]);

    let mut other = own;
    *other.0.last_mut().unwrap() += 1;
    for version in [env!("CARGO_PKG_VERSION"), "9.0.0"] {
        let (copy, path) = copy_with(&archive, "log");
        rewrite(&path, |origin, _| origin.binary_version = format!("{version}+{other}"));
        copy.expect_refusal(&[], &["another development build", pontoon_kv::EARLIER_BUILD_ADVICE]);
    }
}

#[test]
fn a_starting_archiver_replaces_an_emptied_base() {
    let cluster = Cluster::start(1, &[]);
    let archive = filled(&cluster);
    let base = archive.objects("base").remove(0);
    fs::write(&base, "").unwrap();
    archive.run("history", &[]).expect(1, &[name(&base), "no base backup"]);
    let _archiver = archive.start(&cluster, &[]);
    await_repair(&cluster, &archive, &base);
}

#[test]
fn good_objects_replace_a_corrupt_segment_and_base() {
    let cluster = Cluster::start(1, &[]);
    let archive = filled(&cluster);
    let segment = archive.objects("log").pop().unwrap();
    cluster
        .run(&["archive", archive.path.to_str().unwrap(), "--new-base"])
        .expect(0, &["base backup stored"]);
    let base = archive.objects("base").remove(1);
    let bytes = fs::read(&segment).unwrap();
    rewrite(&segment, |origin, _| origin.archiver = 0);
    fs::write(&segment, bytes).unwrap();
    flip_bit(&segment);
    flip_bit(&base);
    let server = archive.serve_despite(&[], &[name(&base), name(&segment), ENDS]);
    assert_eq!(server.call(&["GET", "counter"]), bulk("3"));
    archive.run("verify", &[]).expect(1, &[name(&base)]);
}

#[test]
fn the_lag_grows_while_the_archive_cannot_be_listed() {
    let cluster = Cluster::start(1, &[]);
    let archive = Archive::of(&cluster);
    let _archiver = archive.start(&cluster, &["--retention", "4s"]);
    let link = archive.objects("base")[0].with_file_name("loop");
    std::os::unix::fs::symlink("loop", &link).unwrap();
    archive.expect_refusal(&[], &["cannot use"]);
    cluster.wait_until("the archiver notices", || archive.log().contains("symbolic links"));
    cluster.connect(1).ask("INCR counter");
    let lag = || metric(&cluster, 1, "pontoon_archive_lag_seconds");
    cluster.wait_until("the lag grows", || lag() > Some(6.0));
    fs::remove_file(link).unwrap();
    cluster.wait_until("the lag ends", || lag() == Some(0.0));
}

#[test]
fn retention_spares_the_state_that_a_new_shard_refers_to() {
    let cluster = Cluster::start(1, &[]);
    let archive = filled(&cluster);
    let base = archive.objects("base").remove(0);
    // Retention reads only the object names of other shards.
    let shard = base.ancestors().nth(3).unwrap().join("8192");
    fs::create_dir_all(shard.join("base")).unwrap();
    let plant = |object: Object| fs::write(shard.join(object.to_string()), "").unwrap();
    plant(Object { parent: Some("0".parse().unwrap()), ..parse(&base) });
    let _archiver = archive.start(&cluster, &["--retention", "1s", "--base-interval", "2s"]);
    let is_deleted = || {
        cluster.connect(1).ask("INCR counter");
        !base.exists()
    };
    cluster
        .wait_until("retention runs", || is_deleted() || archive.log().contains("keeping expired objects"));
    assert!(base.exists());
    plant(parse(&archive.objects("base")[1]));
    cluster.wait_until("a real base frees the parent's", is_deleted);
}

/// Moves the last segment a day ahead, as a boot with a wrong clock does. Returns that segment.
fn jump_ahead(archive: &Archive) -> Object {
    const DAY_MS: u64 = 86_400_000;
    let path = archive.objects("log").pop().unwrap();
    let mut segment = parse(&path);
    segment.first.unix_ms += DAY_MS;
    segment.last.unix_ms += DAY_MS;
    let moved = path.parent().unwrap().with_file_name(segment.to_string());
    fs::rename(path, &moved).unwrap();
    rewrite(&moved, |_, entry| entry.clock.0 += DAY_MS);
    segment
}

#[test]
fn the_entry_before_a_clock_jump_keeps_its_ttls() {
    let cluster = Cluster::start(1, &[]);
    cluster.connect(1).ask("SET key value EX 3600");
    let archive = filled(&cluster);
    let entry = jump_ahead(&archive).first.index.to_string();
    let server = archive.serve(&["--before-entry", &entry, "--keep-ttls"]);
    assert_eq!(server.call(&["EXISTS", "key"]), Reply::Integer(1));
}

#[test]
fn an_archive_that_ends_in_the_future_is_not_intact() {
    let cluster = Cluster::start(1, &[]);
    let archive = filled(&cluster);
    jump_ahead(&archive);
    archive.run("verify", &[]).expect(1, &["ahead of this machine's clock"]);
}

#[test]
fn objects_from_a_newer_version_are_not_reported_as_corrupt() {
    let cluster = Cluster::start(1, &[]);
    let archive = Archive::of(&cluster);
    let archiver = archive.start(&cluster, &[]);
    archive.await_writes(&cluster);
    drop(archiver);
    let copy_with_last = |kind| {
        let copy = archive.copy();
        let path = copy.objects(kind).pop().unwrap();
        (copy, path)
    };

    let (copy, path) = copy_with_last("base");
    let mut bytes = fs::read(&path).unwrap();
    bytes[8] = 99;
    let sealed = 16 + usize::from(bytes[12]);
    let checksum = xxhash_rust::xxh3::xxh3_64(&bytes[..sealed]);
    bytes[sealed..sealed + 8].copy_from_slice(&checksum.to_le_bytes());
    forge(&path, &bytes);
    copy.expect_refusal(&[], &["cannot read the object", "format version 99", "run a newer Pontoon"]);

    let (copy, path) = copy_with_last("log");
    let mut bytes = decompress(&fs::read(&path).unwrap()).unwrap();
    bytes[8] = 99;
    forge(&path, &compress(&bytes));
    copy.expect_refusal(&[], &["cannot read the object", "format version is 99"]);

    let (copy, path) = copy_with_last("log");
    rewrite(&path, |_, entry| entry.data = vec![99].into());
    copy.run("history", &["--command", "del"]).expect(1, &["run a newer Pontoon"]);
}
