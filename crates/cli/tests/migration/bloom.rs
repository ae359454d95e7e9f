//! Moving Bloom filters. These tests don't use RedisBloom, whose license differs from ours, but the
//! transcripts in `kv` show that Pontoon's filters and payloads are the same.

use std::{
    fs,
    io::{self, Read, Write},
    net::{TcpListener, TcpStream},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    thread,
};

use bytes::BytesMut;
use pontoon_resp::{Protocol, Reply, ReplyParser};

use super::{
    data::{LATER, run},
    encode::{commands, file, key, string},
    import_files::{expect, import, words},
    import_link::Importer,
    pontoon, start_cluster,
};
use crate::support::{Cluster, bulk, wait_until};

const KEYS: [&str; 4] = ["empty", "full", "grown", "large"];

/// Returns every reply of `BF.SCANDUMP`, and the expiry time, for each of [`KEYS`].
fn contents(cluster: &Cluster) -> Vec<Reply> {
    let mut connection = cluster.connect(1);
    let mut replies = Vec::new();
    for key in KEYS {
        let mut cursor = Some(0);
        while let Some(from) = cursor {
            let Reply::Array(reply) = connection.ask(&format!("BF.SCANDUMP {key} {from}")) else {
                panic!("{key}")
            };
            cursor = if let Reply::Integer(next @ 1..) = reply[0] { Some(next) } else { None };
            replies.extend(reply);
        }
        replies.push(connection.call(&["PEXPIRETIME", key]));
    }
    replies
}

#[test]
fn filters_keep_their_bits_through_export_import_scan_and_copy() {
    let [source, target] = [start_cluster(), start_cluster()];
    let url = &format!("redis://127.0.0.1:{}", source.port(1));
    // The second layer of `large` takes several chunks, and some of its pieces have no bits.
    run(
        &mut source.connect(1),
        &format!(
            "BF.RESERVE empty 0.1 10; BF.INSERT full CAPACITY 2 NONSCALING ITEMS a b;
            BF.INSERT grown CAPACITY 1 ITEMS a b c d e; BF.INSERT large CAPACITY 1 EXPANSION 11000000 ITEMS a b c d;
            PEXPIREAT large {LATER}; PEXPIREAT full {LATER}"
        ),
    );
    let expected = contents(&source);

    pontoon(&source, &["export", "out.rdb", "--for", "redis-8.8"]).expect(0, &["RedisBloom", "filters: 4"]);
    import(&target, &fs::read(source.path("out.rdb")).unwrap(), &[]).expect(0, &["4 Bloom filter"]);
    assert!(contents(&target) == expected);
    for tool in [["import", url, "--scan"], ["copy", url, "--match=*"]] {
        run(&mut target.connect(1), "FLUSHALL");
        pontoon(&target, &tool).expect(0, &[]);
        assert!(contents(&target) == expected, "{tool:?}");
    }

    pontoon(&target, &["compare", url]).expect(0, &["differences: 0"]);
    run(
        &mut target.connect(1),
        "DEL empty; BF.RESERVE empty 0.1 11; BF.ADD grown f; BF.LOADCHUNK full 9 other",
    );
    let differences = [
        "\"empty\": the filters' parameters differ",
        "\"grown\": the number of items is 5 in the source, and 6 in Pontoon",
        "\"full\": the filters' bits differ",
    ];
    pontoon(&target, &["compare", url, "--skip", "large"]).expect(1, &differences);
}

#[test]
fn a_replayed_addition_to_a_full_filter_is_not_a_failure() {
    let cluster = start_cluster();
    let items: String = (0..600).map(|number| format!(" {number}")).collect();
    let bytes = commands(&format!(
        "BF.RESERVE full 0.001 1 NONSCALING; BF.ADD full a; BF.ADD full b; BF.MADD full a c; \
         BF.INSERT items CAPACITY 500 ERROR 1e-9 NONSCALING ITEMS{items}"
    ));
    let imported = import(&cluster, &bytes, &[]);
    assert!(!imported.expect(0, &[]).text().contains("warning"), "{}", imported.text());
    expect(&cluster, &[("BF.MEXISTS full a b c", "1 0 0"), ("BF.MEXISTS items 0 256 499 500", "1 1 1 0")]);
}

#[test]
fn a_live_import_creates_filters_with_the_defaults_of_the_source() {
    const STREAM: &str = "BF.ADD empty a; BF.INSERT full NONSCALING ITEMS a; BF.INSERT grown CAPACITY 1 ITEMS a b c; \
        BF.RESERVE large 0.1 1; BF.MADD large a b c";
    let (cluster, model) = (start_cluster(), start_cluster());
    for (settings, failures, capacity, expansion) in [
        (None, 0, 500, 2),
        (None, 1, 500, 2),
        (Some("bf-initial-size 700 bf-error-rate 0.001000 bf-expansion-factor 3"), 0, 700, 3),
        (Some("bf-error-rate 0.000000 bf-expansion-factor 0"), 0, 500, 2),
    ] {
        let url = imitate_source("INITIAL_SIZE 500 error_rate 0.001", settings, failures, commands(STREAM));
        let importer = Importer::following(&cluster, &url, &["--accept-loss", "bloom,notifications"]);
        wait_until("the importer warns", || importer.text().contains("warning: BF.INSERT \"full\""));
        importer.finish(&cluster);
        run(
            &mut model.connect(1),
            &format!(
                "FLUSHALL; BF.INSERT empty CAPACITY {capacity} ERROR 0.001 EXPANSION {expansion} ITEMS a;
                BF.INSERT full CAPACITY {capacity} ERROR 0.001 EXPANSION {expansion} NONSCALING ITEMS a;
                BF.INSERT grown CAPACITY 1 ERROR 0.001 EXPANSION {expansion} ITEMS a b c;
                BF.INSERT large CAPACITY 1 ERROR 0.1 EXPANSION {expansion} ITEMS a b c"
            ),
        );
        assert!(contents(&cluster) == contents(&model), "{settings:?}, {failures} failures");
        run(&mut cluster.connect(1), "FLUSHALL");
    }
}

/// Returns the URL of an empty server that claims to have RedisBloom with these load arguments, and
/// that replicates `stream`. Without `settings`, it refuses `CONFIG GET`. It hangs up on the first
/// `failures` requests for those settings.
fn imitate_source(arguments: &str, settings: Option<&str>, failures: usize, stream: Vec<u8>) -> String {
    let list = |text: &str| Reply::Array(text.split(' ').map(bulk).collect());
    let module =
        |name, arguments| Reply::Array(vec![bulk("name"), bulk(name), bulk("args"), list(arguments)]);
    let modules = Reply::Array(vec![module("other", "INITIAL_SIZE 1"), module("bf", arguments)]);
    let hello = Reply::Array(vec![bulk("modules"), modules]);
    let settings = settings.map_or(Reply::Error("NOPERM".into()), list);
    let id = "1".repeat(40);
    let info = bulk(&format!("master_replid:{id}\r\nmaster_repl_offset:{}\r\n", stream.len()));
    let snapshot = file("REDIS0010", &[]);
    let header = format!("+FULLRESYNC {id} 0\r\n${}\r\n", snapshot.len());
    let sync = [header.into_bytes(), snapshot, stream].concat();
    let asked = Arc::new(AtomicUsize::new(0));
    let serve = move |mut client: TcpStream| -> io::Result<()> {
        let (mut parser, mut input, mut buffer) = (ReplyParser::default(), BytesMut::new(), [0; 4096]);
        while let len @ 1.. = client.read(&mut buffer)? {
            input.extend_from_slice(&buffer[..len]);
            while let Some(request) = parser.parse(&mut input).unwrap() {
                let request = words(request);
                if request == "CONFIG GET bf-*" && asked.fetch_add(1, SeqCst) < failures {
                    return Ok(());
                }
                let reply = match request.split(' ').next() {
                    Some("HELLO") => &hello,
                    Some("CONFIG") => &settings,
                    Some("INFO") => &info,
                    Some("PSYNC") => {
                        client.write_all(&sync)?;
                        return io::copy(&mut client, &mut io::sink()).map(drop);
                    }
                    _ => &Reply::Ok,
                };
                let mut output = BytesMut::new();
                pontoon_resp::encode(reply, Protocol::Resp2, &mut output);
                client.write_all(&output)?;
            }
        }
        Ok(())
    };
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("redis://{}", listener.local_addr().unwrap());
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let serve = serve.clone();
            thread::spawn(move || serve(client));
        }
    });
    url
}

#[test]
fn the_report_warns_if_unknown_defaults_could_lose_items() {
    let cluster = start_cluster();
    for (options, warns) in [
        ("NONSCALING", true),
        ("CAPACITY 5 nonscaling", true),
        ("ERROR 0.1 EXPANSION 1", true),
        ("CAPACITY 5 ERROR 0.1 NONSCALING", false),
        ("NOCREATE NONSCALING", false),
        ("EXPANSION 2", false),
    ] {
        let checked = import(&cluster, &commands(&format!("BF.INSERT f {options} ITEMS a")), &["--check"]);
        assert_eq!(checked.expect(warns.into(), &[]).text().contains("lose items"), warns, "{options}");
    }
    import(&cluster, &commands("BF.INSERT f NONSCALING ITEMS a"), &["--accept-loss=bloom"])
        .expect(0, &["BF.INSERT \"f\"", "lose items"]);
}

/// Later additions to a skipped filter would create one that lacks the earlier items.
#[test]
fn a_filter_in_another_format_must_be_excluded_by_name() {
    let cluster = start_cluster();
    let module_value = |name, id: &[u8]| key(7, name, &[b"\x81", id, &[5], &string("bits"), &[0]].concat());
    let records = [
        module_value("version", b"\x30\x16\xe5\xa2\x89\xbe\xf8\x05"),
        module_value("valkey", b"\x6e\x5a\x28\x99\xf9\x6d\xac\x01"),
    ];
    let bytes = file("REDIS0010", &records);
    let reasons = ["nothing was written", "a Bloom filter in an unknown format", "valkey-bloom"];
    import(&cluster, &bytes, &["--skip-unsupported"]).expect(1, &reasons);
    import(&cluster, &bytes, &["--skip", "v*"]).expect(0, &["2 keys skipped"]);
}
