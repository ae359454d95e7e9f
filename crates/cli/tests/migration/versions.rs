//! `pontoon import` of Redis 8.10's formats, and of versions that Pontoon doesn't know.

use pontoon_kv::rdb::{self, Version};

use super::{
    data::LATER,
    encode::{command, file, key, listpack},
    import_files::{expect, import},
    start_cluster,
};

/// Redis 8.10.2 wrote both files after the commands in `files/compact.txt`.
#[test]
fn compact_hashes_and_moved_batches_are_imported() {
    let (cluster, long) = (start_cluster(), "x".repeat(70));
    for bytes in [&include_bytes!("files/compact-8.10.2.rdb")[..], include_bytes!("files/compact-8.10.2.aof")]
    {
        import(&cluster, bytes, &["--skip", "skipped"]).expect(0, &["imported"]);
        expect(
            &cluster,
            &[
                ("HGETALL short", "age 36 name ada"),
                ("HGETALL long-value", &format!("age -7 name {long}")),
                ("HGETALL long-field", &format!("10 a {long} b")),
                ("HGETALL long-both", &format!("10 a {long} {long}")),
                ("PEXPIRETIME short", LATER),
                ("LRANGE taken 0 -1", "b a c d"),
                ("DBSIZE", "5"),
                ("FLUSHALL", "OK"),
            ],
        );
    }
}

#[test]
fn a_compact_hash_must_match_its_template() {
    let (cluster, template) = (start_cluster(), b"\xf2\x00\x01\x01f".to_vec());
    for record in [
        key(30, "short", &listpack(&["0"])),
        key(30, "long", &listpack(&["0", "v", "w"])),
        key(32, "other", b"\x01\x01v"),
        template.clone(),
    ] {
        import(&cluster, &file("REDIS0015", &[template.clone(), record]), &[])
            .expect(1, &["nothing was written", "corrupt"]);
    }
}

#[test]
fn a_newer_format_is_never_called_corrupt() {
    let (cluster, mut payload) = (start_cluster(), vec![18, 1, 3]);
    rdb::seal(&mut payload, Version(17));
    for (bytes, reason) in [
        (file("REDIS0017", &[key(33, "new", &[])]), "type 33 is unknown in RDB version 17"),
        (file("REDIS0017", &[key(18, "changed", &[1, 3])]), "doesn't know RDB version 17"),
        (file("REDIS0017", &[key(0, "changed", &[63])]), "doesn't know RDB version 17"),
        (command(&[b"RESTORE", b"changed", b"0", &payload]), "doesn't know RDB version 17"),
        // These two would be valid in Redis.
        (
            file("VALKEY081", &[key(23, "paths", &listpack(&["f", "v", "0"]))]),
            "type 23 is unknown in Valkey's",
        ),
        (file("VALKEY081", &[vec![242, 0, 0]]), "type 242 is unknown in Valkey's RDB version 81"),
        (b"VCS\x01\x01\x00\x01".to_vec(), "rdbcompression"),
    ] {
        let ended = import(&cluster, &bytes, &[]);
        assert!(!ended.stderr.contains("corrupt"), "{}", ended.stderr);
        ended.expect(1, &["nothing was written", reason, "--scan"]);
    }
}
