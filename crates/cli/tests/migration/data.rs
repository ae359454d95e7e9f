//! Test data: random swarm sequences, and values that cross the page and piece size thresholds.

use std::ops::Range;

use bytes::Bytes;
use pontoon_resp::Reply;
use pontoon_swarm::{Generator, Shape, Syntax, Target, Words};

use super::server::Program;
use crate::support::Connection;

const REQUESTS_MAX: usize = 150;
/// A sequence ends early once its requests total this many bytes.
const BYTES_MAX: usize = 100_000;

pub(crate) const LIBRARY: &str =
    "#!lua name=library\nredis.register_function('one', function() return 1 end)";
/// A Unix time in ms that no test reaches.
pub(crate) const LATER: &str = "33177117420000";

/// Runs commands that must succeed. Spaces separate the words, and `;` the commands.
pub(crate) fn run(connection: &mut Connection, commands: &str) {
    for command in commands.split(';').map(str::trim).filter(|command| !command.is_empty()) {
        let reply = connection.call(&command.split(' ').collect::<Vec<_>>());
        assert!(!matches!(reply, Reply::Error(_)), "{command:.200}: {reply:?}");
    }
}

/// Runs a random sequence for each seed. It uses the databases 0 to 2, and then its keys move to a
/// higher one, where later sequences can't hide a wrong result.
pub(crate) fn write_random(port: u16, seeds: Range<u64>) {
    for seed in seeds {
        Connection::open(port).unwrap().pipeline(&sequence(seed));
        let mut connection = Connection::open(port).unwrap();
        for database in 0..3 {
            run(&mut connection, &format!("SELECT {database}"));
            let Reply::Array(keys) = connection.call(&["KEYS", "*"]) else { panic!("KEYS fails") };
            let moves = keys.into_iter().flat_map(|key| {
                let Reply::Bytes(key) = key else { panic!("a key is a string") };
                let new = Bytes::from([format!("{seed}:{database}:").as_bytes(), &key].concat());
                [
                    vec!["RENAME".into(), key, new.clone()],
                    vec!["MOVE".into(), new, (4 + seed % 12).to_string().into()],
                ]
            });
            connection.pipeline(&moves.collect::<Vec<_>>());
        }
    }
}

fn sequence(seed: u64) -> Vec<Words> {
    let mut shape = Shape::draw(seed, Target::Redis);
    // Only the resulting data matters here, so commands with random replies are included. Commands
    // that block or depend on timing are not.
    let is_added = |syntax: &&Syntax| {
        syntax.has_mark('?')
            && !["soon-ms", "BL", "BR", "BZ"].iter().any(|word| syntax.line.contains(word))
            && shape.commands.0.iter().any(|drawn| drawn.family == syntax.family)
    };
    let added: Vec<_> = Syntax::all().iter().filter(is_added).collect();
    shape.commands.0.extend(added);
    shape.commands.0.retain(|syntax| !syntax.line.contains("FLUSHALL") && !syntax.line.contains("BLOCK"));
    let (mut generator, mut bytes) = (Generator::new(shape), 0);
    let fits = |request: &Words| {
        bytes += request.iter().map(Bytes::len).sum::<usize>();
        bytes <= BYTES_MAX
    };
    (0..REQUESTS_MAX).map(|_| generator.command()).take_while(fits).filter(is_replicable).collect()
}

/// Whether the source's replication stream determines the result of a request.
fn is_replicable(request: &Words) -> bool {
    let has = |word: &str| request.iter().any(|argument| argument.eq_ignore_ascii_case(word.as_bytes()));
    // The result is undefined if the scores differ.
    let is_undefined = has("ZREMRANGEBYLEX");
    // See "Compare" in `docs/move-from-redis.md` for these two.
    let is_fault_of_redis = has("XDELEX") && has("DELREF") || has("SAT") && has(&i64::MIN.to_string());
    !is_undefined && !is_fault_of_redis
}

/// Writes a library, and a value of each type that needs many pages, into database 3.
pub(crate) fn write_large(port: u16, program: Program) {
    const ELEMENTS: usize = 6000;
    let connection = &mut Connection::open(port).unwrap();
    connection.call(&["FUNCTION", "LOAD", LIBRARY]);
    let all = |element: fn(usize) -> String| (0..ELEMENTS).map(element).collect::<Vec<_>>().join(" ");
    run(connection, "SELECT 3; SET  empty-key; XGROUP CREATE no-entries g 7-7 MKSTREAM");
    run(connection, &format!("SET text {}; PEXPIREAT text {LATER}", "0123456".repeat(200_000)));
    run(connection, &format!("RPUSH list {}; PEXPIREAT list {LATER}", all(|n| format!("{}", n % 100))));
    run(
        connection,
        &format!("SADD set {0}; PFADD registers {0}; PFCOUNT registers", all(|n| format!("m{n}"))),
    );
    run(connection, &format!("ZADD sorted -inf low {}", all(|n| format!("{n}.1 m{n}"))));
    run(connection, &format!("HSET hash {}", all(|n| format!("f{n} {n}"))));
    let entry = |n: usize| {
        [format!("XADD stream {n}-1 n {n}")]
            .map(|text| text.split(' ').map(|word| word.to_string().into()).collect())
    };
    connection.pipeline(&(1..=1500).flat_map(entry).collect::<Vec<Words>>());
    // Versions differ in the bytes after an element of this length.
    run(connection, &format!("XADD stream 18446744073709551615-1 long {}", "x".repeat(16_378)));
    run(
        connection,
        "XGROUP CREATE stream g 0; XGROUP CREATE stream unread $; XGROUP CREATECONSUMER stream g idle;
         XREADGROUP GROUP g first COUNT 900 STREAMS stream >; XREADGROUP GROUP g second COUNT 9 STREAMS stream >;
         XCLAIM stream g second 0 20-1 RETRYCOUNT 7; XACK stream g 30-1; XTRIM stream MINID 4; XDEL stream 50-1 909-1",
    );
    if program != Program::Redis70 {
        run(
            connection,
            &format!("HPEXPIREAT hash {LATER} FIELDS 2 f1 f5000; HPEXPIREAT hash 33177117420001 FIELDS 1 f2"),
        );
    }
    if program == Program::Redis88 {
        run(connection, "XNACK stream g FAIL IDS 2 61-1 60-1; XCFGSET stream IDMP-MAXSIZE 7");
    }
}
