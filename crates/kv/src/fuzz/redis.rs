//! Fuzzes values in the formats of Redis: snapshot files, payloads of `DUMP`, and HyperLogLogs.

use bytes::Bytes;

use super::commands::Log;
use crate::{
    Command, Database, Reply,
    redis::rdb::{self, Malformed, Record, Version},
    verify,
};

/// Restores a payload with these bytes and a valid checksum. Then uses the bytes as a HyperLogLog,
/// and reads them as a snapshot file.
///
/// - A restored value is sound, and survives another `DUMP` and `RESTORE`.
/// - A HyperLogLog and its copy have the same estimate.
pub fn redis_value(data: &[u8]) {
    let mut log = Log::new();
    let mut payload = data.to_vec();
    rdb::seal(&mut payload, if data.len().is_multiple_of(2) { Version(10) } else { Version::VALKEY_9 });
    let is_restored = run(&mut log, &[b"RESTORE", b"k", b"0", &payload]) == Reply::Ok;
    // All fields of a hash may have expired.
    if is_restored && run(&mut log, &[b"EXISTS", b"k"]) == Reply::Integer(1) {
        let Reply::Bytes(payload) = run(&mut log, &[b"DUMP", b"k"]) else { panic!("no payload") };
        assert_eq!(run(&mut log, &[b"RESTORE", b"copy", b"0", &payload]), Reply::Ok);
        assert_eq!(run(&mut log, &[b"DUMP", b"copy"]), Reply::Bytes(payload));
    }
    run(&mut log, &[b"SET", b"h", data]);
    if run(&mut log, &[b"PFADD", b"h", b"element"]) == Reply::Integer(1) {
        assert_eq!(run(&mut log, &[b"PFADD", b"h", b"element"]), Reply::Integer(0));
        assert_eq!(run(&mut log, &[b"PFMERGE", b"merged", b"h"]), Reply::Ok);
        assert_eq!(run(&mut log, &[b"PFCOUNT", b"h"]), run(&mut log, &[b"PFCOUNT", b"merged"]));
    }
    verify(log.machine.store()).expect("every record has its place");
    // Any error is fine, but the parser must end.
    let _ = read_file(&mut Bytes::copy_from_slice(data));
}

fn read_file(input: &mut Bytes) -> Result<(), Malformed> {
    let version = rdb::read_header(input)?;
    loop {
        match rdb::read_record(input, version)? {
            Record::Key { value_type, .. } => {
                rdb::read_value(input, value_type, version, &mut |_, _| Ok(()))?
            }
            Record::End { .. } => return Ok(()),
            _ => {}
        }
    }
}

fn run(log: &mut Log, words: &[&[u8]]) -> Reply {
    let words: Vec<_> = words.iter().map(|word| Bytes::copy_from_slice(word)).collect();
    log.execute(&Command::parse(Database::default(), &words).expect("the command exists"))
}
