//! Importing and exporting JSON documents, and reporting the features that Pontoon lacks.

use std::{
    fs,
    io::{self, Read, Write},
    net::{TcpListener, TcpStream},
    thread,
};

use bytes::BytesMut;
use pontoon_resp::{Protocol, Reply, ReplyLimits, ReplyParser};

use super::{
    data::{LATER, run},
    encode::{commands, expiry, file, key, payload, string},
    import_files::{expect, import},
    import_link::Importer,
    losses::needs_consent,
    pontoon,
    server::Program,
    start_cluster,
};
use crate::support::{Cluster, Ended, bulk};

fn document(name: &str, version: u8, contents: &[u8]) -> Vec<u8> {
    key(7, name, &[b"\x81\x45\xe2\x52\x38\xdf\x91\x2c", &[version, 5][..], &string(contents), &[0]].concat())
}

fn url(port: u16) -> String {
    format!("redis://127.0.0.1:{port}")
}

#[test]
fn documents_of_any_size_can_be_imported_and_exported() {
    let many = |child: fn(u32) -> String| (0..60_000).map(child).collect::<Vec<_>>().join(",");
    let texts = [
        ("array", format!("[{}]", many(|n| format!(r#"{{"n":{n},"f":0.5}}"#)))),
        ("object", format!("{{{}}}", many(|n| format!(r#""member {n}":null"#)))),
        ("string", format!("\"{}\"", "x".repeat(1 << 20))),
        ("small", r#"[{"b":1,"a":[1,2]}]"#.to_string()),
    ];
    let check = |cluster: &Cluster| {
        for (name, text) in &texts {
            assert!(cluster.connect(1).call(&["JSON.GET", name]) == bulk(text), "{name}");
        }
        expect(cluster, &[("JSON.GET cbor", "[1,2]"), ("PEXPIRETIME array", LATER)]);
    };
    let mut records = vec![document("cbor", 4, b"\x82\x01\x02"), document("later", 5, b"?"), expiry(LATER)];
    records.extend(texts.iter().map(|(name, text)| document(name, 3, text.as_bytes())));
    let ([first, second], bytes) = ([start_cluster(), start_cluster()], file("REDIS0014", &records));
    import(&first, &bytes, &[]).expect(1, &["key \"later\": it's a JSON document", "nothing was written"]);
    import(&first, &bytes, &["--skip", "later"]).expect(0, &["5 JSON"]);
    check(&first);

    pontoon(&first, &["export", "out.rdb", "--for", "redis-8.8"]).expect(0, &["RedisJSON", "documents: 5"]);
    import(&second, &fs::read(first.path("out.rdb")).unwrap(), &[]).expect(0, &[]);
    check(&second);
    run(&mut second.connect(1), "FLUSHALL");
    let source = url(first.port(1));
    pontoon(&second, &["import", &source, "--scan"]).expect(0, &[]);
    check(&second);

    run(&mut second.connect(1), r#"JSON.SET small $[0] {"a":[1,2],"b":1}"#);
    pontoon(&second, &["compare", &source]).expect(0, &["differences: 0"]);
    run(&mut second.connect(1), "JSON.SET small $[0].a [2,1]");
    pontoon(&second, &["compare", &source]).expect(1, &["\"small\": the documents differ"]);
}

#[test]
fn skip_drops_only_the_keys_that_it_matches() {
    let (cluster, skip) = (start_cluster(), ["--skip", "no:*"]);
    for (command, reason) in [
        ("RENAME no:1 wanted", "both imported and excluded"),
        ("LMOVEM no:1 wanted LEFT LEFT", "both imported and excluded"),
        ("TS.MADD no:1 1 1 wanted 1 1", "its keys are unknown"),
    ] {
        import(&cluster, &commands(command), &skip).expect(1, &["nothing was written", reason]);
    }
    import(&cluster, &commands("SET a 1; SELECT 1; OTHER.ADD key 1; WIPE ASYNC"), &["--databases", "0"])
        .expect(1, &["WIPE", "every database", "(1 found)"]);
    let bytes =
        commands("CF.ADD no:1 x; JSON.SET no:2 $ 1; JSON.SET wanted $ [1]; JSON.NUMINCRBY wanted [0] 1");
    import(&cluster, &bytes, &skip).expect(0, &[]);
    expect(&cluster, &[("KEYS *", "wanted"), ("JSON.GET wanted", "[2]")]);
}

#[test]
fn skip_unsupported_drops_foreign_values_and_their_commands() {
    let cluster = start_cluster();
    let series = |name| key(7, name, b"\x81\x4d\x20\xc1\xf9\x36\x0f\x10\x01\x02\x01\x00");
    let snapshot =
        file("REDIS0010", &[expiry(LATER), series("t"), key(0, "kept", &string("1")), series("u")]);
    let bytes = [snapshot, commands("TS.ADD t 1 1; TS.MADD t 2 2 u 2 2; TS.ADD u 3 3; INCR kept")].concat();
    import(&cluster, &bytes, &[]).expect(1, &["nothing was written", "--skip-unsupported"]);
    let report = "skipped as unsupported: a value of the module type TSDB-TYPE (2), the command TS.ADD (2), the \
        command TS.MADD (1)";
    import(&cluster, &bytes, &["--skip-unsupported", "--check"]).expect(0, &["the rest fits", report]);
    let unknown = commands("OTHER.SET kept 1");
    import(&cluster, &unknown, &["--skip-unsupported"]).expect(1, &["its keys are unknown"]);
    import(&cluster, &bytes, &["--skip-unsupported"]).expect(0, &["1 keys", report]);
    expect(&cluster, &[("KEYS *", "kept"), ("GET kept", "2"), ("TTL kept", "-1")]);
}

#[test]
fn skip_unsupported_warns_that_keepttl_can_lose_a_ttl() {
    let cluster = start_cluster();
    let warning = "lost that key's TTL";
    for command in ["SET f 1 KEEPTTL", "MSETEX 1 f 1 KEEPTTL"] {
        let bytes = commands(&format!("CF.ADD f 1; PEXPIREAT f {LATER}; {command}"));
        import(&cluster, &bytes, &["--skip-unsupported", "--check"])
            .expect(1, &[warning, "--accept-loss ttls"]);
    }
    for (command, option) in [("SET f 1 KEEPTTL", "--skip=other"), ("SET f keepttl", "--skip-unsupported")] {
        let checked = import(&cluster, &commands(command), &[option, "--check"]);
        assert!(!checked.expect(0, &[]).text().contains(warning), "{command}");
    }
}

#[test]
fn skip_unsupported_follows_keys_that_change_their_type() {
    let Some(redis) = Program::Redis88.start(None) else { return };
    let (cluster, source) = (start_cluster(), &mut redis.connect());
    run(source, "ARSET old 0 a; MSET renamed 1 copied 1 restored 1 from 1 same 1");
    let importer = Importer::following(&cluster, &redis.url(), &["--skip-unsupported"]);
    run(
        source,
        "ARSET a 0 a; ARSET b 0 a; ARSET c 0 a; ARSET d 0 a; ARSET e 0 a; EXPIRE a 1000; RENAME a renamed;
        COPY old copied REPLACE; SET b xx XX; MSETEX 1 c xx XX; RENAMENX d f; RENAME from e; RENAME same same;
        SET same xx; SET same 2 IFEQ xx",
    );
    let Reply::Bytes(array) = source.call(&["DUMP", "old"]) else { panic!("no payload") };
    source.pipeline(&[vec!["RESTORE".into(), "restored".into(), "0".into(), array, "REPLACE".into()]]);
    importer.await_writes(source);
    assert!(importer.text().contains("skipping the command ARSET"), "{}", importer.text());
    importer.finish(&cluster);

    let check = || {
        expect(&cluster, &[("MGET b c e same", "xx xx 1 2"), ("DBSIZE", "4")]);
        pontoon(&cluster, &["compare", &redis.url(), "--skip-unsupported"]).expect(0, &["type array (5)"]);
    };
    check();
    pontoon(&cluster, &["compare", &redis.url()]).expect(1, &["differences: 5", "--skip-unsupported"]);
    run(&mut cluster.connect(1), "FLUSHALL");
    pontoon(&cluster, &["import", &redis.url(), "--scan", "--skip-unsupported", "--restart"])
        .expect(0, &["type array (5)"]);
    check();
    run(&mut cluster.connect(1), "SET old stale");
    pontoon(&cluster, &["compare", &redis.url(), "--skip-unsupported"])
        .expect(1, &["\"old\": the type is array"]);
}

/// That happens if the cluster has a type which is newer than the binary that compares it.
#[test]
fn values_of_an_unknown_type_are_never_reported_as_equal() {
    let cluster = start_cluster();
    run(&mut cluster.connect(1), "SADD k a");
    let later = disguise(cluster.port(1), |reply| match reply {
        Reply::Status(name) if name == "set" => Reply::Status("later".into()),
        reply => reply,
    });
    let servers = format!("127.0.0.1:{later}");
    Ended::of(&mut crate::support::pontoon(&["compare", &url(later), "--servers", &servers]))
        .expect(1, &["the type later isn't supported"]);
}

/// Returns the port of a proxy that rewrites a server's replies.
pub(crate) fn disguise(port: u16, change: impl Fn(Reply) -> Reply + Copy + Send + 'static) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let own_port = listener.local_addr().unwrap().port();
    let relay = move |mut client: TcpStream| -> io::Result<()> {
        let mut server = TcpStream::connect(("127.0.0.1", port))?;
        let (mut from, mut to) = (client.try_clone()?, server.try_clone()?);
        thread::spawn(move || io::copy(&mut from, &mut to));
        let (mut parser, mut input, mut buffer) =
            (ReplyParser::new(ReplyLimits::default()), BytesMut::new(), [0; 4096]);
        while let len @ 1.. = server.read(&mut buffer)? {
            input.extend_from_slice(&buffer[..len]);
            while let Some(reply) = parser.parse(&mut input).unwrap() {
                let mut output = BytesMut::new();
                pontoon_resp::encode(&change(reply), Protocol::Resp2, &mut output);
                client.write_all(&output)?;
            }
        }
        Ok(())
    };
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            thread::spawn(move || relay(client));
        }
    });
    own_port
}

/// Replaces the lines of `INFO` that begin with `start`.
pub(crate) fn with_info(reply: Reply, start: &str, replacement: &str) -> Reply {
    match reply {
        Reply::Bytes(info) if info.starts_with(b"# ") => {
            let info = String::from_utf8_lossy(&info);
            let lines = info.lines().map(|line| if line.starts_with(start) { replacement } else { line });
            Reply::Bytes(Vec::from_iter(lines).join("\r\n").into())
        }
        reply => reply,
    }
}

#[test]
fn a_check_reports_what_the_application_would_be_missing() {
    let Some(redis) = Program::Redis88.start(None) else { return };
    let cluster = start_cluster();
    run(&mut redis.connect(), "SET a 1; CLIENT ID; SLAVEOF NO ONE; REPLICAOF NO ONE");
    // The second check sees the commands of the first.
    for _ in 0..2 {
        let checked = pontoon(&cluster, &["import", &redis.url(), "--check"]);
        assert!(!checked.expect(0, &["everything fits"]).text().contains("warning"), "{}", checked.text());
    }
    run(
        &mut redis.connect(),
        "ARLEN none; MEMORY MALLOC-STATS; CONFIG SET maxmemory-policy allkeys-lru maxmemory 1gb",
    );
    let named = [
        "ARLEN (calls=1)",
        "MEMORY MALLOC-STATS",
        "allkeys-lru",
        "`pontoon config db0-eviction allkeys` and `pontoon config db0-bytes-max 1024MiB`",
        "Compatibility warnings: 3",
    ];
    pontoon(&cluster, &["import", &redis.url(), "--scan", "--check"]).expect(0, &named);
}

#[test]
fn a_scan_reads_a_key_whose_dump_format_is_unknown() {
    let Some(redis) = Program::Redis88.start(None) else { return };
    let cluster = start_cluster();
    run(&mut redis.connect(), &format!("HSET hash a 1; PEXPIREAT hash {LATER}"));
    let later = disguise(redis.port, |reply| match reply {
        Reply::Bytes(dump) if pontoon_kv::rdb::unseal(&dump).is_some() => {
            Reply::Bytes(payload(&[29, 0]).into())
        }
        reply => reply,
    });
    needs_consent(&cluster, &["import", &url(later), "--scan"], "encodings");
    expect(&cluster, &[("HGETALL hash", "a 1"), ("PEXPIRETIME hash", LATER)]);
}
