//! Sends every write command as someone else's write to damaged keys.
//!
//! Each command also runs on an undamaged twin of its keys, which shows the effect that its sender
//! has asked for. `pontoon undo` must leave every key alone on which it would lose that effect.

use std::collections::BTreeSet;

use bytes::Bytes;
use pontoon_kv::registry::{self, CommandTree, NOSCRIPT, WRITE};
use pontoon_resp::Reply;
use pontoon_swarm::Words;

use super::{Scene, ask_all, conflicts, listed, words};
use crate::support::{Cluster, Connection, array, bulk, proxy::Proxy};

/// `@` and a letter is a key of the [type](TYPES) with that letter, which is missing at first if the
/// letter is a capital. `?` marks the pops and conditional writes, which are exempt if they do
/// nothing. A word with `%` is replaced by a value that the server provides.
const COMMANDS: &str = "\
    SET @s 9, SET @s 9 PXAT 1, ?SET @S 9 NX, ?SET @s 9 XX, ?SET @s 9 IFEQ 5, ?SETNX @S 9, SETEX @s 9999 9, \
    PSETEX @s 9999999 9, MSET @s 9 @S2 9, ?MSETNX @S 9 @S2 9, MSETEX 1 @s 9 PXAT 1, ?MSETEX 1 @S 9 NX, \
    GETSET @s 9, GETDEL @s, GETEX @s PERSIST, GETEX @s PXAT 1, DELEX @s, DELEX @s IFEQ 5, DELIFEQ @s 5, \
    APPEND @s 9, SETRANGE @s 0 9, INCR @s, DECR @s, INCRBY @s 2, DECRBY @s 2, INCRBYFLOAT @s 2, \
    INCREX @s UBOUND 6, SETBIT @s 0 1, BITFIELD @s SET u8 0 0, BITOP AND @s @S2 @S3, \
    DEL @s @h, UNLINK @s @h, RENAME @s @s2, ?RENAMENX @s @S2, COPY @s @h REPLACE, COPY @s @S2, MOVE @s 9, \
    RESTORE @s 0 %dump REPLACE, RESTORE @s 1 %dump REPLACE ABSTTL, SORT @L ALPHA STORE @l2, \
    EXPIRE @s 0, PEXPIRE @s 99999 LT, EXPIREAT @s 1, PEXPIREAT @s 1, PERSIST @s, \
    HSET @h a 9, HMSET @h a 9, ?HSETNX @h c 9, HDEL @h a, HGETDEL @h FIELDS 1 a, HINCRBY @h a 2, \
    HINCRBYFLOAT @h a 2, HEXPIRE @h 0 FIELDS 1 a, HPEXPIRE @h 0 FIELDS 1 a, HEXPIREAT @h 1 FIELDS 1 a, \
    HPEXPIREAT @h 1 FIELDS 1 a, HPERSIST @h FIELDS 1 b, HGETEX @h PERSIST FIELDS 1 b, \
    HSETEX @h PXAT 1 FIELDS 1 a 9, ?HSETEX @h FXX FIELDS 1 a 9, \
    LPUSH @l c, RPUSH @l c, ?LPUSHX @l c, ?RPUSHX @l c, LSET @l 0 c, LINSERT @l BEFORE a c, LREM @l 0 a, \
    LTRIM @l 0 0, ?LPOP @l, ?RPOP @l, ?LMPOP 1 @l LEFT, ?LMOVE @l @l2 LEFT LEFT, ?RPOPLPUSH @l @l2, \
    ?LMOVEM @l @l2 LEFT LEFT, ?BLPOP @l 0.01, ?BRPOP @l 0.01, ?BLMPOP 0.01 1 @l LEFT, \
    ?BLMOVE @l @l2 LEFT LEFT 0.01, ?BRPOPLPUSH @l @l2 0.01, ?BLMOVEM @l @l2 LEFT LEFT 0.01, \
    SADD @e c, SREM @e a, ?SPOP @e, SMOVE @e @E2 a, SINTERSTORE @e @E2, SUNIONSTORE @e @E2, \
    SDIFFSTORE @e @E2, \
    ZADD @z 3 c, ZADD @z NX 3 c, ZADD @z XX 3 a, ZINCRBY @z 2 a, ZREM @z a, ZREMRANGEBYRANK @z 1 1, \
    ZREMRANGEBYSCORE @z 1 1, ZREMRANGEBYLEX @z [a [a, ?ZPOPMIN @z, ?ZPOPMAX @z, ?ZMPOP 1 @z MIN, \
    ?BZPOPMIN @z 0.01, ?BZPOPMAX @z 0.01, ?BZMPOP 0.01 1 @z MIN, ZRANGESTORE @z @Z2 0 -1, \
    ZUNIONSTORE @z 1 @Z2, ZINTERSTORE @z 1 @Z2, ZDIFFSTORE @z 1 @Z2, GEOADD @z 1 1 c, \
    GEOSEARCHSTORE @z @Z2 FROMLONLAT 1 1 BYRADIUS 1 m, GEORADIUS @Z 1 1 1 m STORE @z2, \
    GEORADIUSBYMEMBER @z a 1 m STOREDIST @z2, PFADD @p c, PFMERGE @P @p2, \
    XADD @x 9-1 f v, XADD @x NOMKSTREAM 9-1 f v, XDEL @x 1-1, XDELEX @x IDS 1 1-1, XTRIM @x MAXLEN 1, \
    XSETID @x 9-1, XACK @x g 1-1, XACKDEL @x g IDS 1 1-1, XNACK @x g FAIL IDS 1 1-1, \
    XCFGSET @x IDMP-DURATION 7, ?XREADGROUP GROUP g c STREAMS @x >, ?XCLAIM @x g d 0 1-1, \
    ?XAUTOCLAIM @x g d 0 0, XGROUP CREATE @x new 0, XGROUP CREATECONSUMER @x g d, \
    XGROUP DELCONSUMER @x g c, XGROUP DESTROY @x g, XGROUP SETID @x g 0, \
    JSON.SET @j $.n 9, ?JSON.SET @J $ 9 NX, JSON.MSET @j $.n 9, JSON.MERGE @j $ {\"n\":null}, \
    JSON.DEL @j $.n, JSON.FORGET @j $.n, JSON.CLEAR @j $.a, JSON.TOGGLE @j $.b, JSON.NUMINCRBY @j $.n 2, \
    JSON.NUMMULTBY @j $.n 2, JSON.NUMPOWBY @j $.n 2, JSON.STRAPPEND @j $.s \"t\", JSON.ARRAPPEND @j $.a 9, \
    JSON.ARRINSERT @j $.a 0 9, JSON.ARRPOP @j $.a, JSON.ARRTRIM @j $.a 0 0, \
    BF.RESERVE @B 0.1 9, BF.ADD @b c, BF.MADD @b c, BF.INSERT @b ITEMS c, BF.LOADCHUNK @B 1 %header, \
    BATCH 1 2 DEL @s, EVAL redis.call('DEL',KEYS[1]) 1 @s, EVALSHA %sha 1 @s, FCALL remove 1 @s";

/// Writes that reach every key of database `#`. `FLUSHALL` comes first, or it would hide the others.
const SWEEPS: [&str; 6] =
    ["FLUSHALL", "FLUSHDB", "SWAPDB # 14", "SWAPDB 15 #", "FT.DROPINDEX index DD", "FT.DROP index"];

/// Writes that change no keys, or that only an import can send, while all other writes are refused.
const OTHERS: &str = "function|delete function|flush function|load function|restore ft.create ft.alter \
    ft.aliasadd ft.aliasupdate ft.aliasdel import|abort import|apply import|begin import|cutover \
    import|finish import|json import|stream";

/// Each type's letter, and the commands that create its right value and a wrong one.
const TYPES: [(char, &str, &str); 9] = [
    ('s', "SET # 5 PXAT 9999999999999", "SET # 8"),
    ('h', "HSET # a 1 b 2, HPEXPIREAT # 9999999999999 FIELDS 1 b", "HSET # c 9"),
    ('l', "RPUSH # a b", "RPUSH # c"),
    ('e', "SADD # a b", "SADD # c"),
    ('z', "ZADD # 1 a 2 b", "ZADD # 3 c"),
    ('p', "PFADD # a", "PFADD # c"),
    ('b', "BF.ADD # a", "BF.ADD # c"),
    ('j', r#"JSON.SET # $ {"n":3,"a":[1,2],"b":true,"s":"s"}"#, "JSON.SET # $ {}"),
    (
        'x',
        "XADD # 1-1 f v, XADD # 2-1 f v, XGROUP CREATE # g 0, XREADGROUP GROUP g c COUNT 1 STREAMS # >",
        "XGROUP CREATE # g $ MKSTREAM",
    ),
];

const REMOVE: &str = "redis.call('DEL', KEYS[1])";
const LIBRARY: &str =
    "#!lua name=library\nredis.register_function('remove', function(keys) redis.call('DEL', keys[1]) end)";

#[derive(Debug, Clone, Copy)]
enum Mistake {
    Deletion,
    WrongValue,
    /// The faulty client has sent the very same command.
    SameCommand,
}

#[derive(Debug)]
struct Case {
    number: usize,
    line: &'static str,
    is_exempt: bool,
    mistake: Mistake,
    is_in_script: bool,
}

#[test]
fn every_write_command_in_the_registry_is_covered() {
    let lines = COMMANDS.split(", ").chain(SWEEPS).map(|line| line.trim_start_matches('?').to_lowercase());
    let covered = Vec::from_iter(lines.chain(OTHERS.split(' ').map(|name| name.replace('|', " "))));
    for spec in registry::specs().flat_map(|spec| [spec].into_iter().chain(spec.subcommands())) {
        let start = spec.name.replace('|', " ") + " ";
        let has_line = covered.iter().any(|line| format!("{line} ").starts_with(&start));
        assert!(has_line || !spec.has(WRITE), "{} has no line", spec.name);
    }
}

#[test]
fn undo_keeps_the_effect_of_every_write_command_or_leaves_its_key_alone() {
    let scene = Scene::start(Cluster::start(1, &[]), &[]);
    let proxy = Proxy::start(&scene.cluster, &[]);
    let (mut good, mut bad) = (scene.cluster.connect(1), proxy.connect());
    let values = provide_values(&mut good);
    let cases = Case::all();
    let requests =
        |make: &dyn Fn(&Case) -> Vec<Words>| -> Vec<Words> { cases.iter().flat_map(make).collect() };
    let commands = |prefix| requests(&|case| vec![case.request(prefix, &values)]);
    for prefix in ["k", "twin"] {
        let replies = good.pipeline(&requests(&|case| case.setup(prefix)));
        assert!(!replies.iter().any(|reply| matches!(reply, Reply::Error(_))), "{replies:?}");
    }
    let twins_before = read_all(&mut good, &cases, "twin");
    for (case, reply) in cases.iter().zip(good.pipeline(&commands("twin"))) {
        assert!(!matches!(reply, Reply::Error(_)), "{case:?}: {reply:?}");
    }
    let twins = read_all(&mut good, &cases, "twin");

    let since = scene.now();
    let right = read_all(&mut good, &cases, "k");
    // Once the faulty client has taken a job, any queue that it adds to is a conflict.
    let (same, others): (Vec<_>, Vec<_>) =
        cases.iter().partition(|case| matches!(case.mistake, Mistake::SameCommand));
    bad.pipeline(&Vec::from_iter(others.iter().chain(&same).flat_map(|case| case.damage(&values))));
    let damaged = read_all(&mut good, &cases, "k");
    let replies = good.pipeline(&commands("k"));
    let written = read_all(&mut good, &cases, "k");
    let ended = scene.undo(&since, &["--proxy", &scene.id_of(&proxy), "--apply"]);
    ended.expect(2, &["failed: 0"]);
    let undone = read_all(&mut good, &cases, "k");

    let contested = conflicts(&ended);
    let handed_out = listed(&ended, &["consumed", "counter"]);
    let mut restored = 0;
    let mut faults = Vec::new();
    for (at, case) in cases.iter().enumerate() {
        let mut check = |holds: bool, fault: &str, key: &str| {
            faults.extend(
                (!holds).then(|| format!("{fault}: {key} of {case:?}, which replied {:?}", replies[at])),
            );
        };
        check(twins[at] != twins_before[at], "no effect", "the twins");
        // An empty read of a stream only records the consumer's visit.
        let no_claims = [array(&[]), Reply::Array(vec![bulk("0-0"), array(&[]), array(&[])])];
        let is_idle = written[at] == damaged[at]
            || matches!(replies[at], Reply::Nil | Reply::NullArray)
            || no_claims.contains(&replies[at]);
        let is_exempt = matches!(replies[at], Reply::Error(_)) || case.is_exempt && is_idle;
        for (n, (key, _)) in case.keys("k").into_iter().enumerate() {
            let name = format!("0 {key}");
            if contested.contains(&name) || handed_out.contains(&name) || damaged[at][n] == right[at][n] {
                check(undone[at][n] == written[at][n], "changed", &key);
                // The mistake itself may have tied the key to one that it has consumed.
                let is_tied = matches!(case.mistake, Mistake::SameCommand);
                check(!is_exempt || is_tied || !contested.contains(&name), "a needless conflict", &key);
            } else {
                let is_only_read = twins[at][n] == twins_before[at][n] && written[at][n] == damaged[at][n];
                check(is_exempt || is_only_read, "an effect was lost", &key);
                check(undone[at][n] == right[at][n], "not restored", &key);
                restored += 1;
            }
        }
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));
    assert!(restored > 100 && contested.len() > 500, "{restored} and {}", contested.len());
}

#[test]
fn a_write_to_a_whole_database_is_a_conflict_for_its_missing_keys_too() {
    let scene = Scene::start(Cluster::start(1, &[]), &[]);
    let proxy = Proxy::start(&scene.cluster, &[]);
    let (mut good, mut bad) = (scene.cluster.connect(1), proxy.connect());
    let since = scene.now();
    for (database, line) in SWEEPS.into_iter().chain(["FT.DROPINDEX index"]).enumerate() {
        ask_all(&mut good, &format!("SELECT {database}, FT.CREATE index SCHEMA a TAG, HSET k a 1"));
        ask_all(&mut bad, &format!("SELECT {database}, DEL k"));
        ask_all(&mut good, &line.replace('#', &database.to_string()));
    }
    let ended = scene.undo(&since, &["--proxy", &scene.id_of(&proxy), "--apply"]);
    ended.expect(2, &["restored: 1,"]);
    assert_eq!(conflicts(&ended), BTreeSet::from_iter((0..SWEEPS.len()).map(|number| format!("{number} k"))));
    assert_eq!(good.ask("HGET k a"), bulk("1"));
}

/// Returns the replacements of the words with `%`.
fn provide_values(client: &mut Connection) -> Vec<(&'static str, Bytes)> {
    ask_all(client, "SET sample 9, BF.ADD filter a");
    assert_eq!(client.call(&["FUNCTION", "LOAD", LIBRARY]), bulk("library"));
    let Reply::Array(mut chunk) = client.ask("BF.SCANDUMP filter 0") else { panic!("no chunk") };
    let sha = client.call(&["SCRIPT", "LOAD", REMOVE]);
    let replies = [("%dump", client.ask("DUMP sample")), ("%header", chunk.remove(1)), ("%sha", sha)];
    let bytes =
        |(name, reply)| if let Reply::Bytes(bytes) = reply { (name, bytes) } else { panic!("{name}") };
    replies.map(bytes).into()
}

/// Returns the dump and the expiry of each key of each case.
fn read_all(client: &mut Connection, cases: &[Case], prefix: &str) -> Vec<Vec<[Reply; 2]>> {
    let keys = cases.iter().flat_map(|case| case.keys(prefix));
    let reads = keys.flat_map(|(key, _)| ["DUMP", "PEXPIRETIME"].map(|read| words(&format!("{read} {key}"))));
    let mut replies = client.pipeline(&Vec::from_iter(reads)).into_iter();
    let mut next = || [(); 2].map(|()| replies.next().unwrap());
    cases.iter().map(|case| case.keys(prefix).iter().map(|_| next()).collect()).collect()
}

impl Case {
    fn all() -> Vec<Case> {
        let mut cases = Vec::new();
        for marked in COMMANDS.split(", ") {
            let line = marked.trim_start_matches('?');
            let spec = registry::find(line.split(' ').next().unwrap().as_bytes()).expect(line);
            let is_callable = !spec.has(NOSCRIPT | registry::BATCH);
            for mistake in [Mistake::Deletion, Mistake::WrongValue, Mistake::SameCommand] {
                for is_in_script in
                    [false, true].into_iter().filter(|is_in_script| is_callable || !is_in_script)
                {
                    cases.push(Case {
                        number: cases.len(),
                        line,
                        is_exempt: line != marked,
                        mistake,
                        is_in_script,
                    });
                }
            }
        }
        cases
    }

    /// The names and the letters of the keys.
    fn keys(&self, prefix: &str) -> Vec<(String, char)> {
        let names = self.line.split(' ').filter_map(|word| word.strip_prefix('@'));
        names.map(|name| (format!("{prefix}:{}:{name}", self.number), name.chars().next().unwrap())).collect()
    }

    fn setup(&self, prefix: &str) -> Vec<Words> {
        let keys = self.keys(prefix).into_iter().filter(|(_, letter)| letter.is_lowercase());
        keys.flat_map(|(key, letter)| on_key(of_type(letter).1, &key)).collect()
    }

    fn damage(&self, values: &[(&str, Bytes)]) -> Vec<Words> {
        let lines = |letter| match self.mistake {
            Mistake::WrongValue => format!("DEL #, {}", of_type(letter).2),
            _ => "DEL #".to_string(),
        };
        match self.mistake {
            Mistake::SameCommand => vec![self.request("k", values)],
            _ => self.keys("k").into_iter().flat_map(|(key, letter)| on_key(&lines(letter), &key)).collect(),
        }
    }

    fn request(&self, prefix: &str, values: &[(&str, Bytes)]) -> Words {
        let script = if self.is_in_script { "EVAL return(redis.pcall(unpack(ARGV))) 0 " } else { "" };
        let line = script.to_string() + &self.line.replace('@', &format!("{prefix}:{}:", self.number));
        let value =
            |word: &Bytes| values.iter().find(|(name, _)| word == name).map(|(_, value)| value.clone());
        words(&line).into_iter().map(|word| value(&word).unwrap_or(word)).collect()
    }
}

fn of_type(letter: char) -> (char, &'static str, &'static str) {
    TYPES.into_iter().find(|(own, ..)| own.eq_ignore_ascii_case(&letter)).expect("the type exists")
}

fn on_key(lines: &str, key: &str) -> Vec<Words> {
    lines.split(", ").map(|line| words(&line.replace('#', key))).collect()
}
