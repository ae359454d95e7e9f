//! `pontoon compare` finds every kind of difference, with no false positives.

use super::{
    data::{LATER, LIBRARY, run, write_large},
    pontoon,
    server::Program,
    start_cluster,
};

/// Commands for both sides, commands only for the source, and the difference. `K` is the key, and
/// `T` a time.
const PLANTED: [(&str, &str, &str); 22] = [
    ("", "SET K 1", "the string is missing in Pontoon"),
    ("SET K 1", "DEL K", "the string is only in Pontoon"),
    ("SET K 1", "DEL K; SADD K 1", "the type is set in the source, and string in Pontoon"),
    ("SET K 1", "SET K 2", "the values differ"),
    ("SETRANGE K 200000 a", "SETRANGE K 150000 b", "the values differ"),
    ("PFADD K a", "PFADD K b", "the values differ"),
    ("SET K 1", "PEXPIREAT K T0", "the expiry time is 331771174200000 in the source, and none in Pontoon"),
    ("SET K 1 PXAT T0", "PEXPIREAT K T1", "the expiry time is"),
    ("RPUSH K a b", "LMOVE K K LEFT RIGHT", "the elements differ"),
    ("RPUSH K a", "RPUSH K a", "the number of elements is 2 in the source, and 1 in Pontoon"),
    ("SADD K a b", "SREM K a; SADD K c", "the elements differ"),
    ("ZADD K 0.1 a", "ZADD K 0.10000000000000002 a", "the elements differ"),
    ("HSET K a 1 b 2", "HSET K a 2 b 1", "the elements differ"),
    ("HSET K ab c", "HDEL K ab; HSET K a bc", "the elements differ"),
    (
        "HSET K a 1; HPEXPIREAT K 33177117420000 FIELDS 1 a",
        "HPEXPIREAT K 33177117420001 FIELDS 1 a",
        "the field expiry times differ",
    ),
    ("XADD K 1-1 a 1", "DEL K; XADD K 1-1 a 2", "the elements differ"),
    ("XADD K 1-1 a 1", "XSETID K 2-1", "the last id is 2-1"),
    ("XADD K 2-1 a 1", "XSETID K 2-1 MAXDELETEDID 1-1", "the greatest deleted id is 1-1"),
    ("XADD K 1-1 a 1", "XSETID K 1-1 ENTRIESADDED 5", "entries-added is 5"),
    ("XADD K 1-1 a 1", "XCFGSET K IDMP-MAXSIZE 5", "idmp-maxsize is 5"),
    ("XGROUP CREATE K g 0 MKSTREAM", "XGROUP SETID K g 1", "the consumer groups differ"),
    (
        "XADD K 1-1 a 1; XGROUP CREATE K g 0; XREADGROUP GROUP g c STREAMS K >",
        "XCLAIM K g d 0 1-1",
        "the pending entries differ",
    ),
];

#[test]
fn each_planted_difference_is_reported() {
    let Some(redis) = Program::Redis88.start(None) else { return };
    let cluster = start_cluster();
    let (mut source, mut own) = (redis.connect(), cluster.connect(1));
    let mut expected = Vec::new();
    for (number, (both, only_source, difference)) in PLANTED.into_iter().enumerate() {
        let fill = |commands: &str| {
            commands.replace(" K", &format!(" key{number}")).replace(" T", &format!(" {LATER}"))
        };
        let select = format!("SELECT {};", number % 3);
        run(&mut own, &(select.clone() + &fill(both)));
        run(&mut source, &(select + &fill(both) + ";" + &fill(only_source)));
        expected.push(format!("database {}, key \"key{number}\": {difference}", number % 3));
    }
    source.call(&["FUNCTION", "LOAD", LIBRARY]);
    own.call(&["FUNCTION", "LOAD", &LIBRARY.replace("return 1", "return 2")]);
    expected.extend(["library \"library\": the code differs".to_string(), "differences: 23\n".to_string()]);
    pontoon(&cluster, &["compare", &redis.url()])
        .expect(1, &expected.iter().map(String::as_str).collect::<Vec<_>>());

    run(&mut source, "FUNCTION FLUSH");
    run(&mut own, "FUNCTION FLUSH");
    let narrow = ["compare", &redis.url(), "--databases", "1", "--skip", "key1*"];
    pontoon(&cluster, &narrow).expect(1, &["\"key4\"", "\"key7\"", "differences: 2\n"]);
}

#[test]
fn a_difference_on_a_late_page_is_found() {
    let Some(redis) = Program::Redis88.start(None) else { return };
    let cluster = start_cluster();
    [redis.port, cluster.port(1)].into_iter().for_each(|port| write_large(port, Program::Redis88));
    let (compare, source) = (["compare", &redis.url()], &mut redis.connect());
    assert!(!pontoon(&cluster, &compare).expect(0, &["differences: 0"]).text().contains("equal, but"));

    // Redis doesn't tell its replicas about this.
    run(source, "SELECT 3; XREADGROUP GROUP g first COUNT 1 STREAMS stream 100");
    pontoon(&cluster, &compare).expect(0, &["\"stream\": equal, but the delivery counts differ"]);

    run(source, "SETRANGE text 1399999 x; LSET list -1 x; SREM set m77; ZINCRBY sorted 1 m5999");
    run(source, "HPERSIST hash FIELDS 1 f5000; XACK stream g 908-1");
    pontoon(&cluster, &compare).expect(1, &["differences: 6\n"]);
}

#[test]
fn a_refused_source_login_names_the_flags_to_use() {
    let Some(redis) = Program::Redis88.start(None) else { return };
    let cluster = start_cluster();
    run(
        &mut redis.connect(),
        "ACL SETUSER reader on >secret +@read +@connection +info +function|list ~*; CONFIG SET requirepass other",
    );
    let with =
        |login: &str| pontoon(&cluster, &["compare", &redis.url().replace("//", &format!("//{login}"))]);
    with("").expect(1, &["NOAUTH", "--source-password-file"]);
    with("reader:wrong@").expect(1, &["WRONGPASS", "--source-user"]);
    with("reader:secret@").expect(0, &["equal"]);
}
