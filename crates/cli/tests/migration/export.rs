//! Real servers load the files from `pontoon export` with all checks enabled.

use std::fs;

use pontoon_resp::Reply;

use super::{
    data::{LATER, run, write_large, write_random},
    pontoon,
    server::Program,
    start_cluster,
};
use crate::support::{bulk, files};

#[test]
fn all_data_can_be_exported_back_to_redis() {
    let cluster = start_cluster();
    write_random(cluster.port(1), 1000..1060);
    write_large(cluster.port(1), Program::Redis88);
    // A sparse bitmap is longer than any other value.
    run(&mut cluster.connect(1), "SETBIT bitmap 200000000 1");
    pontoon(&cluster, &["export", "dump.rdb", "--for", "redis-8.8"]).expect(0, &["appendonly no"]);
    let Some(redis) = Program::Redis88.start(Some(&cluster.path("dump.rdb"))) else { return };
    let compared = pontoon(&cluster, &["compare", &redis.url()]);
    assert!(!compared.expect(0, &["differences: 0"]).text().contains("equal, but"), "{}", compared.text());
}

#[test]
fn a_lossy_export_must_be_explicitly_accepted() {
    let cluster = start_cluster();
    let stream = |key: &str| format!("XADD {key} 1-1 a 1; XADD {key} 2-1 a 2; XGROUP CREATE {key} g 0;");
    let commands = [
        format!("HSET fields a 1 b 2; HPEXPIREAT fields {LATER} FIELDS 1 a; XADD once IDMP p i * a 1;"),
        stream("released") + "XREADGROUP GROUP g c STREAMS released >; XNACK released g FAIL IDS 1 1-1;",
        // The consumer that gets the released entries exists already.
        stream("nameless") + "XREADGROUP GROUP g  STREAMS nameless >; XNACK nameless g FAIL IDS 1 2-1",
    ];
    run(&mut cluster.connect(1), &commands.concat());
    let (directory, file) = (cluster.directory.path(), cluster.path("dump.rdb"));
    for (program, count) in [(Program::Redis70, "represent 4 of"), (Program::Valkey9, "represent 3 of")] {
        fs::write(&file, "old").unwrap();
        let export = ["export", "dump.rdb", "--for", program.name(), "--accept-loss"];
        let named = ["\"once\": the stream loses", "\"released\": entries", "\"nameless\": entries"];
        pontoon(&cluster, &export[..4]).expect(1, &named).expect(1, &[count, "--accept-loss"]);
        assert_eq!((fs::read(&file).unwrap(), files(directory, ".partial")), (b"old".to_vec(), Vec::new()));

        pontoon(&cluster, &export).expect(0, &named);
        let Some(server) = program.start(Some(&file)) else { continue };
        let compared = pontoon(&cluster, &["compare", &server.url()]);
        match program {
            Program::Redis70 => {
                compared.expect(1, &["\"fields\": the number of field expiry times", "differences: 1\n"])
            }
            _ => compared.expect(0, &[]),
        };
        let claimed =
            server.connect().call(&["XCLAIM", "released", "g", "c", "3600000", "1-1", "2-1", "JUSTID"]);
        assert_eq!(claimed, Reply::Array(vec![bulk("1-1")]), "only the released entry is due");
    }
}
