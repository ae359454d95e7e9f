//! Commands of the simulated clients, written as a user types them.

use bytes::Bytes;
use pontoon_kv::{Command, Database};

use pontoon_lua::sha1_hex;

use crate::linearizability::Action;

/// Appends `ARGV[1]` to a value, and returns the new length.
pub(crate) const APPEND: &str = "local v = redis.call('GET', KEYS[1]) or '' \
    if #v > 2000 then return redis.call('APPEND', KEYS[1], ARGV[1]) end \
    redis.call('SET', KEYS[1], v .. ARGV[1]) return #v + #ARGV[1]";

/// Releases a lock if its value is `ARGV[1]`. This script is from the Redis documentation.
pub(crate) const RELEASE: &str = "if redis.call('GET', KEYS[1]) == ARGV[1] \
    then return redis.call('DEL', KEYS[1]) else return 0 end";

/// If a lock's value is `ARGV[1]`, makes the lock expire in `ARGV[2]` milliseconds. Without
/// `ARGV[2]`, the lock never expires.
pub(crate) const EXTEND: &str = "if redis.call('GET', KEYS[1]) ~= ARGV[1] then return 0 end \
    if ARGV[2] then redis.call('PEXPIRE', KEYS[1], ARGV[2]) else redis.call('PERSIST', KEYS[1]) end \
    return 1";

/// Key of the *lease*: a lock that is the field [`HOLDER`] of a hash.
pub(crate) const LEASE: &str = "lease";
pub(crate) const HOLDER: &str = "holder";

/// Releases the lease if its value is `ARGV[1]`.
pub(crate) const RELEASE_LEASE: &str = "if redis.call('HGET', KEYS[1], 'holder') == ARGV[1] \
    then return redis.call('HDEL', KEYS[1], 'holder') else return 0 end";

/// Changes the deadline of the lease, as [`EXTEND`] does for other locks.
pub(crate) const EXTEND_LEASE: &str = "if redis.call('HGET', KEYS[1], 'holder') ~= ARGV[1] then return 0 end \
    if ARGV[2] then redis.call('HPEXPIRE', KEYS[1], ARGV[2], 'FIELDS', 1, 'holder') \
    else redis.call('HPERSIST', KEYS[1], 'FIELDS', 1, 'holder') end return 1";

/// Creates a consumer group that gets all entries of a stream, unless the group exists.
pub(crate) const CREATE_GROUP: &str =
    "redis.pcall('XGROUP', 'CREATE', KEYS[1], 'workers', '0', 'MKSTREAM') return 1";

pub fn words(text: &str) -> Vec<Bytes> {
    text.split(' ').map(|word| Bytes::copy_from_slice(word.as_bytes())).collect()
}

pub fn request(key: &Bytes, action: &Action) -> Vec<Bytes> {
    let word = Bytes::from_static;
    match action {
        Action::Get if key == LEASE => words(&format!("HGET {LEASE} {HOLDER}")),
        // While the hash has the other field, the lease expires without its key.
        Action::Put(value) if key == LEASE => {
            [words(&format!("HMSET {LEASE} other 1 {HOLDER}")), vec![value.clone()]].concat()
        }
        Action::Delete if key == LEASE => words(&format!("HDEL {LEASE} {HOLDER}")),
        Action::Get => vec![word(b"GET"), key.clone()],
        Action::Put(value) => vec![word(b"SET"), key.clone(), value.clone()],
        Action::Append(value) => vec![word(b"APPEND"), key.clone(), value.clone()],
        Action::Delete => vec![word(b"DEL"), key.clone()],
        Action::PutNew(value) => vec![word(b"SET"), key.clone(), value.clone(), word(b"NX")],
        Action::DeleteIf(value) => script(RELEASE, false, key, [value.clone()]),
    }
}

/// Returns the request that runs a script on one key. If the servers know the script, the request
/// names it by its hash.
pub(crate) fn script(
    text: &'static str,
    is_known: bool,
    key: &Bytes,
    arguments: impl IntoIterator<Item = Bytes>,
) -> Vec<Bytes> {
    let named = if is_known {
        ["EVALSHA".into(), sha1_hex(text.as_bytes()).into()]
    } else {
        ["EVAL".into(), text.into()]
    };
    named.into_iter().chain(["1".into(), key.clone()]).chain(arguments).collect()
}

pub(crate) fn transaction<const N: usize>(commands: [Vec<Bytes>; N]) -> Vec<Bytes> {
    let mut words = vec!["BATCH".into(), N.to_string().into()];
    for command in commands {
        words.push(command.len().to_string().into());
        words.extend(command);
    }
    words
}

/// Parses a request, as a server does.
///
/// # Panics
///
/// If the request is invalid.
pub fn parse(words: &[Bytes]) -> Command {
    match words {
        [prefix, rest @ ..] if prefix == "@2" => parse_in(Database::new(2).expect("there are 16"), rest),
        _ => parse_in(Database::default(), words),
    }
}

pub(crate) fn parse_in(database: Database, words: &[Bytes]) -> Command {
    Command::parse(database, words).expect("clients of the simulator send valid requests")
}
