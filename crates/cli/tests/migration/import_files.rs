//! `pontoon import` of files. These tests need no Redis.

use std::{
    fs,
    io::{self, Read},
    net::{TcpListener, TcpStream},
    path::Path,
    process::Stdio,
    thread,
};

use pontoon_resp::Reply;

use super::{
    data::{LATER, LIBRARY, run},
    encode::{command, commands, counted, expiry, field, file, key, listpack, payload, string},
    pontoon, start_cluster,
};
use crate::support::{Cluster, Ended, eventually};

/// Formats a reply as space-separated words.
pub(crate) fn words(reply: Reply) -> String {
    match reply {
        Reply::Array(values) => values.into_iter().map(words).collect::<Vec<_>>().join(" "),
        Reply::Bytes(text) => text.escape_ascii().to_string(),
        Reply::Integer(number) => number.to_string(),
        Reply::Ok => "OK".into(),
        Reply::Status(text) | Reply::Error(text) => text.into_owned(),
        _ => "nil".into(),
    }
}

#[track_caller]
pub(crate) fn expect(cluster: &Cluster, steps: &[(&str, &str)]) {
    let mut connection = cluster.connect(cluster.await_leader());
    for (request, expected) in steps {
        assert_eq!(words(connection.call(&request.split(' ').collect::<Vec<_>>())), *expected, "{request}");
    }
}

fn write(cluster: &Cluster, name: &str, bytes: &[u8]) {
    fs::write(cluster.path(name), bytes).unwrap();
}

pub(crate) fn import(cluster: &Cluster, bytes: &[u8], options: &[&str]) -> Ended {
    write(cluster, "dump.rdb", bytes);
    pontoon(cluster, &[&["import", "dump.rdb"], options].concat())
}

/// `files/make.sh` generated these files. The other tests run Redis 7.0, 8.8 and Valkey 9.1.
#[test]
fn files_from_redis_6_2_and_7_4_and_8_6_are_imported() {
    let (cluster, long) = (start_cluster(), "x".repeat(100));
    for (version, expiries) in
        [("6.2.6", ["-1"; 2]), ("7.4.7", [LATER, "33177117420001"]), ("8.6.2", [LATER, "33177117420001"])]
    {
        let path =
            Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/migration/files/redis-{version}.rdb"));
        let bytes = fs::read(path).unwrap();
        import(&cluster, &bytes, &[])
            .expect(0, &["imported 11 keys (2 hash, 1 list, 2 set, 1 stream, 3 string, 2 zset)"]);
        import(&cluster, &bytes, &[]).expect(0, &["has already finished"]);
        expect(
            &cluster,
            &[
                ("MGET string 7", &format!("{long} -70000")),
                ("PEXPIRETIME string", LATER),
                ("LRANGE list 0 -1", "a 1 -300"),
                ("SMEMBERS numbers", "1 70000"),
                ("SMEMBERS set", "a"),
                ("HGETALL hash", "f v"),
                ("HGETALL wide", &format!("f {long}")),
                ("HPEXPIRETIME hash FIELDS 1 f", expiries[0]),
                ("HPEXPIRETIME wide FIELDS 1 f", expiries[1]),
                ("ZRANGE sorted 0 -1 WITHSCORES", "a 1.5"),
                ("ZRANGE long 0 -1 WITHSCORES", &format!("{long} -inf")),
                ("XPENDING stream g", "1 1-1 1-1 c 1"),
                ("XREADGROUP GROUP g c STREAMS stream >", "stream 2-2 f w"),
                ("SELECT 15", "OK"),
                ("GET last", "key"),
                ("FLUSHALL", "OK"),
            ],
        );
    }
}

#[test]
fn old_and_rare_records_are_imported() {
    let (cluster, later) = (start_cluster(), LATER.parse::<u64>().unwrap());
    let later_length = [&[0x81][..], &later.to_be_bytes()].concat();
    // Redis 2: scores as text, a zipmap with an unused byte, seconds, and no checksum.
    let old = [
        b"REDIS0003".to_vec(),
        key(3, "sorted", b"\x02\x01a\x032.5\x01b\xff"),
        [&[253][..], &u32::MAX.to_le_bytes()].concat(),
        key(9, "zipmap", &string(b"\x01\x01f\x01\x01v?\xff")),
        vec![0xff],
    ];
    // The release candidates of Redis 7.4, its slot sizes and idle times, and an empty set. A
    // stream claims one entry, and has two.
    let entries = listpack(&["2", "0", "1", "f", "0", "2", "0", "1", "a", "4", "2", "0", "2", "b", "4"]);
    let candidate = [
        vec![244, 1, 1, 0, 248, 9],
        key(22, "large", &[&[1], &later_length[..], b"\x01f\x01v"].concat()),
        key(23, "small", &listpack(&["f", "v", LATER])),
        key(2, "empty", &[0]),
        key(15, "stream", &[&[1][..], &string([0; 16]), &entries, &[1, 0, 2, 0]].concat()),
    ];
    // Type 22 means something else in Valkey 9. The file has no checksum, and one key has expired.
    let valkey = [
        b"VALKEY080".to_vec(),
        key(22, "valkey", &[&b"\x01\x01f\x01v"[..], &later.to_le_bytes()].concat()),
        [&[252][..], &0_u64.to_le_bytes()].concat(),
        key(0, "due", &string("x")),
        [&[0xff][..], &[0; 8]].concat(),
    ];
    write(&cluster, "old", &old.concat());
    write(&cluster, "candidate", &file("REDIS0012", &candidate));
    write(&cluster, "valkey", &valkey.concat());
    write(&cluster, "future", &file("REDIS0016", &[key(0, "", &string("empty key"))]));
    pontoon(&cluster, &["import", "old", "candidate", "valkey", "future", "--accept-loss=slots"]).expect(
        0,
        &["key \"empty\": the collection is empty", "key \"stream\": the stream's length", "version 16"],
    );
    expect(
        &cluster,
        &[
            ("ZRANGE sorted 0 -1 WITHSCORES", "b -inf a 2.5"),
            ("HGETALL zipmap", "f v"),
            ("EXPIRETIME zipmap", "4294967295"),
            ("HPEXPIRETIME large FIELDS 1 f", LATER),
            ("HPEXPIRETIME small FIELDS 1 f", LATER),
            ("HPEXPIRETIME valkey FIELDS 1 f", LATER),
            ("XRANGE stream - +", "0-1 f a 0-2 f b"),
            ("EXISTS empty due", "0"),
            ("GET ", "empty key"),
        ],
    );
}

#[test]
fn an_expiry_applies_to_the_next_key_despite_other_records() {
    let cluster = start_cluster();
    let others = [
        field("mvcc-tstamp", "1"),
        vec![244, 1, 1, 0],
        [vec![245], string(LIBRARY)].concat(),
        vec![247, 1, 0],
        vec![248, 9],
        vec![249, 9],
        vec![251, 1, 1],
        vec![254, 0],
    ];
    let mut records = Vec::new();
    for (number, other) in others.iter().enumerate() {
        let key = |name| key(0, &format!("{name}{number}"), &string("v"));
        records.extend([expiry(LATER), other.clone(), key("session"), key("plain")]);
        records.extend([expiry("1"), other.clone(), key("expired")]);
        records.extend([expiry("1"), other.clone(), key("skipped"), key("kept")]);
    }
    import(&cluster, &file("REDIS0009", &records), &["--skip", "skipped*", "--accept-loss=modules,slots"])
        .expect(0, &[]);
    for number in 0..others.len() {
        for (name, ms) in [("session", LATER), ("plain", "-1"), ("expired", "-2"), ("kept", "-1")] {
            expect(&cluster, &[(&format!("PEXPIRETIME {name}{number}"), ms)]);
        }
    }
}

#[test]
fn everything_that_the_import_drops_is_reported() {
    let cluster = start_cluster();
    let set = |name| {
        let members = [field("keydb-subexpire-key", "m"), field("keydb-subexpire-when", LATER)].concat();
        [key(2, name, &counted(1, |_| string("m"))), members.repeat(2)].concat()
    };
    let fields =
        [field("redis-ver", "6.3.4"), field("lua", "return 1"), field("other", "1"), field("other", "2")];
    let bytes =
        [file("REDIS0009", &[fields.concat(), set("online"), set("skipped")]), vec![b'e'; 40]].concat();
    let named = [
        "key \"online\": TTLs set by KeyDB's EXPIREMEMBER are skipped",
        "cached scripts are skipped",
        "field \"other\" is unknown",
        "40 bytes follow the end",
        "4 warnings about skipped data",
    ];
    import(&cluster, &bytes, &["--skip", "skipped"])
        .expect(1, &["nothing was written", "--accept-loss ttls"]);
    let checked = import(&cluster, &bytes, &["--skip", "skipped", "--accept-loss=ttls", "--check"]);
    assert!(!checked.expect(0, &named).text().contains("everything fits"), "{}", checked.text());
    import(&cluster, &bytes, &["--skip", "skipped", "--accept-loss=ttls"]).expect(0, &named);
    expect(&cluster, &[("SMEMBERS online", "m")]);
}

/// A small hash is sent as one `RESTORE`, and a large one in pieces.
#[test]
fn a_hash_of_any_size_keeps_far_future_expiries() {
    let (cluster, mut records, mut reads) = (start_cluster(), Vec::new(), Vec::new());
    for len in [1, 3 << 20] {
        for ms in [(1 << 46) - 1, 1 << 46, 1 << 48, i64::MAX] {
            let name = format!("{len}:{ms}");
            let field = [string("f"), string(vec![b'v'; len]), ms.to_le_bytes().into()].concat();
            records.extend([
                [&[252][..], &ms.to_le_bytes()].concat(),
                key(22, &name, &counted(1, |_| field.clone())),
            ]);
            reads.extend(
                [format!("HPEXPIRETIME {name} FIELDS 1 f"), format!("PEXPIRETIME {name}")]
                    .map(|read| (read, ms.to_string())),
            );
        }
    }
    import(&cluster, &file("VALKEY080", &records), &[]).expect(0, &["imported 8 keys"]);
    expect(&cluster, &reads.iter().map(|(read, ms)| (&read[..], &ms[..])).collect::<Vec<_>>());
}

#[test]
fn a_bad_file_is_refused_before_the_first_write() {
    let cluster = start_cluster();
    let first = key(0, "first", &string("value"));
    let valid = file("REDIS0012", &[first.clone(), key(1, "list", &counted(2, |_| string("element")))]);
    let with = |record: &[u8]| file("REDIS0012", &[first.clone(), record.to_vec()]);
    let mut flipped = valid.clone();
    flipped[18] ^= 1;
    for (bytes, reason) in [
        (b"hello, world".to_vec(), "neither an RDB file"),
        (vec![0x1f, 0x8b, 8, 0], "gunzip"),
        (vec![0x28, 0xb5, 0x2f, 0xfd], "unzstd"),
        (Vec::new(), "truncated"),
        (valid[..valid.len() - 12].to_vec(), "offset 22, database 0, key \"list\": the data is truncated"),
        (valid[..valid.len() - 1].to_vec(), "truncated"),
        (flipped, "checksum"),
        (with(&[&[245][..], &string("no library")].concat()), "a library failed to load"),
        (commands("EVAL return 0"), "a script can't be replayed"),
        (with(&[107]), "offset 22, database 0: the type 107 is unknown"),
        (with(&[243]), "the type 243 is unknown"),
        (with(&key(29, "newer", &[])), "key \"newer\": the type 29 is unknown"),
        (with(&key(0, "long", &[0x81, 1, 0, 0, 0, 0, 0, 0, 0])), "key \"long\": the data is truncated"),
        (
            with(&key(0, "packed", &[0xc3, 1, 0x81, 1, 0, 0, 0, 0, 0, 0, 0, 0])),
            "compressed string is corrupt",
        ),
        (with(&[246]), "Redis 7.0 release candidates: load the file with Redis 7.0"),
        (with(&key(6, "module", &[])), "key \"module\": a module value uses the unsupported format"),
        ([with(&field("aof-preamble", "1")), b"rest".to_vec()].concat(), "expected a command"),
        (valid.repeat(2), "a second RDB file follows"),
        (commands("SET a 1; MULTI; SET b 1"), "the last command is truncated"),
        (commands("SET a 1; CF.ADD seen 1"), "CF.ADD \"seen\": Pontoon doesn't support this command"),
    ] {
        import(&cluster, &bytes, &[]).expect(1, &["nothing was written", reason]);
    }
    write(&cluster, "replica.rdb", &valid);
    import(&cluster, &valid, &["replica.rdb"])
        .expect(1, &["key \"list\": an earlier file also contains this key"]);
    assert!(words(cluster.connect(1).call(&["IMPORT", "STATUS"])).starts_with("state aborted"));
    expect(&cluster, &[("DBSIZE", "0"), ("SET own key", "OK")]);
    import(&cluster, &valid, &[]).expect(1, &["this cluster has keys", "FLUSHALL"]);
    for option in ["--finish", "--abort"] {
        pontoon(&cluster, &["import", option]).expect(1, &["no import is open"]);
    }
}

#[test]
fn a_check_reports_everything_that_would_not_fit() {
    let cluster = start_cluster();
    run(&mut cluster.connect(1), "CONFIG SET value-bytes-max 100 key-bytes-max 10");
    let bytes = file(
        "REDIS0014",
        &[
            key(1, "1234567890", &counted(1, |_| string([b'x'; 100]))),
            key(1, "element", &counted(1, |_| string([b'x'; 101]))),
            key(0, "1234567890x", &string("value")),
            key(7, "no:vectors", b"\x81\xbd\xe7\x2d\xa2\xbb\x1e\xb4\x00\x02\x07\x05\x01x\x00"),
            key(28, "no:array", b"\x01\x00\x05\x00\x01x"),
            vec![254, 16],
            key(0, "high", &string("value")),
        ],
    );
    let problems = [
        "key \"element\": a value of 101 bytes",
        "pontoon config value-bytes-max 1MiB",
        "pontoon config key-bytes-max 1MiB",
        "module type vectorset",
        "key \"no:array\": it's an array",
        "database 16, key \"high\"",
        "(5 found)",
    ];
    import(&cluster, &bytes, &["--check"]).expect(1, &problems);
    import(&cluster, &bytes, &[]).expect(1, &problems);
    run(&mut cluster.connect(1), "CONFIG SET value-bytes-max 1048576 key-bytes-max 1048576");
    let options = ["--skip", "no:*", "--databases", "0", "--check"];
    import(&cluster, &bytes, &options).expect(0, &["everything fits: 3 keys", "3 keys skipped"]);
    expect(&cluster, &[("DBSIZE", "0")]);
    import(&cluster, &bytes, &options[..4]).expect(0, &["imported 3 keys"]);
    expect(&cluster, &[("DBSIZE", "3")]);
}

#[test]
fn an_append_only_file_is_replayed_with_expiry_suspended() {
    let cluster = start_cluster();
    fs::create_dir(cluster.path("directory")).unwrap();
    let manifest = "file a.2.incr.aof seq 2 type i startoffset 7\nfile a.1.base.rdb seq 1 type b\n\
        file a.1.incr.aof seq 1 type h\nfile a.3.incr.aof seq 3 type i\nfile a.4.incr.aof seq 4 type i\n";
    write(&cluster, "directory/a.manifest", manifest.as_bytes());
    write(&cluster, "directory/a.1.base.rdb", &file("REDIS0012", &[key(0, "lease", &string("1"))]));
    let first = commands(
        "SELECT 0; PEXPIREAT lease 1; MULTI; INCR lease; SELECT 3; RPUSH list a; EXEC; RPUSH list b",
    );
    write(&cluster, "directory/a.2.incr.aof", &[b"#TS:1700000000\r\n", &first[..]].concat());
    write(
        &cluster,
        "directory/a.3.incr.aof",
        &commands("PERSIST lease; INCR list; SETRANGE after 99 x; APPEND after y"),
    );
    write(&cluster, "directory/a.4.incr.aof", &[]);
    pontoon(&cluster, &["import", "directory/a.2.incr.aof"]).expect(1, &["specify its directory"]);
    // The import stops before a command that exceeds a limit.
    run(&mut cluster.connect(1), "CONFIG SET value-bytes-max 100");
    for _ in 0..2 {
        pontoon(&cluster, &["import", "directory"])
            .expect(1, &["database 0: APPEND \"after\": ERR string exceeds", "Raise that limit"]);
        expect(&cluster, &[("MGET lease list", "2 1"), ("SELECT 3", "OK"), ("LRANGE list 0 -1", "a b")]);
    }
    pontoon(&cluster, &["status"]).expect(0, &["an import of directory is open"]);
    pontoon(&cluster, &["import", "--finish"]).expect(1, &["still loading data"]);
    pontoon(&cluster, &["import", "directory", "--skip", "after"]).expect(1, &["--restart"]);
    pontoon(&cluster, &["import", "directory", "--skip", "after", "--restart"]).expect(0, &["imported"]);
    expect(
        &cluster,
        &[
            ("MGET lease list after", "2 1 nil"),
            ("FLUSHALL", "OK"),
            ("CONFIG SET value-bytes-max 1000", "OK"),
        ],
    );
    // Redis 6.2 keeps the snapshot and the commands in one file, and sends relative TTLs to
    // replicas.
    let relative = "SET a 1 PX 100000; SET b 1; EXPIRE b 100; SETEX c 100 1; SCRIPT LOAD return; PUBLISH x y; XADD s 1-1 f v; XIDMPRECORD s p i 1-1";
    import(&cluster, &[file("REDIS0009", &[key(0, "d", &string("1"))]), commands(relative)].concat(), &[])
        .expect(0, &[]);
    let mut connection = cluster.connect(1);
    let times = ["a", "b", "c", "d"].map(|key| connection.call(&["TTL", key]));
    assert!(
        matches!(
            times,
            [Reply::Integer(1..=101), Reply::Integer(1..=101), Reply::Integer(1..=101), Reply::Integer(-1)]
        ),
        "{times:?}"
    );
}

#[test]
fn a_failing_command_is_reported_and_skipped_as_in_redis() {
    let cluster = start_cluster();
    let bytes = [
        commands("INCRBY a x; INCR a; LPUSH a 1; RENAME none b; MULTI; SADD a 1; INCR a; EXEC"),
        command(&[b"FUNCTION", b"RESTORE", &payload(&[246])]),
        commands("INCR a; HSET a f v"),
    ];
    import(&cluster, &bytes.concat(), &["--check", "--accept-loss=functions"])
        .expect(0, &["FUNCTION \"RESTORE\" fails and is skipped: ERR Pre-GA", "doesn't execute commands"]);
    import(&cluster, &bytes.concat(), &["--accept-loss=functions"])
        .expect(0, &["warning: dump.rdb, offset 51, database 0: LPUSH \"a\": WRONGTYPE", "were skipped: 6"]);
    expect(&cluster, &[("GET a", "3"), ("SET own key", "OK")]);
}

/// Each value is in a snapshot, and in a `RESTORE` of an append-only file.
#[test]
fn a_check_accepts_exactly_what_the_import_does() {
    let cluster = start_cluster();
    run(&mut cluster.connect(1), "CONFIG SET value-bytes-max 100");
    let members =
        |len: usize, name: fn(usize) -> usize| counted(3, |at| string(format!("{:0len$}", name(at))));
    let stream = |ids: [&str; 2], value: &str, rest: &[u8]| {
        let entry = |id| ["2", "0", id, value, value, "4"];
        let entries =
            listpack(&[&["2", "0", "2", "f", "g", "0"][..], &entry(ids[0]), &entry(ids[1])].concat());
        [&[1][..], &string([0; 16]), &entries, &[2, 0, 2, 0, 0, 0, 0], rest].concat()
    };
    let (group, consumer) = (&b"\x01g\x00\x00\x00\x00"[..], &b"\x01c\0\0\0\0\0\0\0\0\0"[..]);
    let mut sources = Vec::new();
    for (value_type, value, problem) in [
        (2, members(100, |at| at), None),
        (2, members(101, |at| at), Some("a value of 101 bytes")),
        (2, members(1, |at| at / 2), Some("the value is corrupt")),
        (19, stream(["1", "2"], &"v".repeat(47), &[2, 0]), None),
        (19, stream(["1", "2"], &"v".repeat(48), &[2, 0]), Some("a value of 102 bytes")),
        (19, stream(["1", "2"], "v", &[1, 0]), None),
        (19, stream(["2", "1"], "v", &[2, 0]), Some("the value is corrupt")),
        (19, stream(["1", "2"], "v", &[&[2, 2], group, &[0], group, &[0]].concat()), Some("corrupt")),
        (19, stream(["1", "2"], "v", &[&[2, 1], group, &[2], consumer, consumer].concat()), Some("corrupt")),
    ] {
        sources.push((file("REDIS0010", &[key(value_type, "k", &value)]), problem));
        sources.push((
            command(&[b"RESTORE", b"k", b"0", &payload(&[vec![value_type], value].concat())]),
            problem,
        ));
    }
    let library = |name| {
        [vec![245], string(format!("#!lua name={name}\nredis.register_function('f', function() end)"))]
            .concat()
    };
    sources.extend([
        (file("REDIS0010", &[library("a"), library("b")]), Some("Function f already exists")),
        (file("REDIS0010", &[key(0, "k", &string("v")).repeat(2)]), Some("contains this key twice")),
        (commands(&format!("XADD k 1 {0} {0}", "v".repeat(49))), None),
        (commands(&format!("XADD k 1 {0} {0}", "v".repeat(50))), Some("a value of 102 bytes")),
    ]);
    for (bytes, problem) in sources {
        if let Some(problem) = problem {
            import(&cluster, &bytes, &["--check"]).expect(1, &[problem]);
        } else {
            import(&cluster, &bytes, &[]).expect(0, &["imported"]);
            expect(&cluster, &[("DEL k", "1")]);
        }
    }
}

#[test]
fn an_import_resumes_after_a_kill_in_the_middle_of_a_large_key() {
    const ELEMENTS: usize = 60_000;
    let mut cluster = Cluster::start(3, &[]);
    let text: Vec<u8> = (0..3_000_000).map(|at| (at % 251) as u8).collect();
    let records = [
        [vec![242, 0], counted(ELEMENTS, |number| string(format!("f{number}")))].concat(),
        expiry(LATER),
        field("mvcc-tstamp", "1"),
        key(1, "list", &counted(ELEMENTS, |number| string(number.to_string()))),
        // This compact hash needs the template, which a resumed import has already passed.
        key(32, "hash", &[vec![0], string("v").repeat(ELEMENTS)].concat()),
        key(0, "text", &string(&text)),
    ];
    write(&cluster, "dump.rdb", &file("REDIS0015", &records));
    // Each of these importers can send only so many bytes, and then waits until it's killed.
    for (bytes_max, key) in [(400_000, "list"), (900_000, "hash"), (2_500_000, "text")] {
        let leader = cluster.await_leader();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let mut importer =
            crate::support::pontoon(&["import", "dump.rdb", "--timeout", "60s", "--servers", &address]);
        let mut importer =
            importer.current_dir(cluster.directory.path()).stderr(Stdio::null()).spawn().unwrap();
        let (client, server) =
            (listener.accept().unwrap().0, TcpStream::connect(("127.0.0.1", cluster.port(leader))).unwrap());
        thread::scope(|scope| {
            scope.spawn(|| io::copy(&mut (&client).take(bytes_max), &mut &server));
            scope.spawn(|| io::copy(&mut &server, &mut &client));
            let mut connection = cluster.connect(leader);
            let has_begun =
                eventually(|| (connection.call(&["EXISTS", key]) == Reply::Integer(1)).then_some(()));
            importer.kill().and_then(|()| importer.wait()).unwrap();
            cluster.kill(leader);
            assert!(has_begun.is_some(), "{key}");
        });
        cluster.restart(leader);
    }
    pontoon(&cluster, &["import", "dump.rdb"]).expect(0, &["imported 3 keys"]);
    // A server refuses reads while it is replaying its log.
    cluster.assert_states_equal();
    let mut connection = cluster.connect(cluster.await_leader());
    let elements: Vec<_> = (0..ELEMENTS).map(|number| number.to_string()).collect();
    let list = words(connection.call(&["LRANGE", "list", "0", "-1"]));
    assert!(list == elements.join(" "), "{} bytes: {list:.200}", list.len());
    assert!(connection.call(&["GET", "text"]) == Reply::Bytes(text.into()));
    expect(
        &cluster,
        &[("HLEN hash", &ELEMENTS.to_string()), ("HGET hash f777", "v"), ("PEXPIRETIME list", LATER)],
    );
}
