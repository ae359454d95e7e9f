//! Servers execute reads while entries are applied. A *torn read* gets records of different states.
//! Its result is discarded, but it must not panic.

mod common;

use std::{
    cell::Cell,
    collections::BTreeSet,
    panic::{AssertUnwindSafe, catch_unwind},
};

use bytes::Bytes;
use common::{Group, Random, command};
use pontoon_kv::{MemStore, Reader, StoreError};

#[test]
fn a_torn_read_of_a_list_does_not_panic() {
    check(
        &["RPUSH k $text", "LPUSH k $text", "LPOP k 3", "RPOP k 3", "LSET k $number $text"],
        "LRANGE k 0 -1, LRANGE k $number -1, LINDEX k $number, LPOS k $text RANK -1 COUNT 0, SORT_RO k ALPHA, \
         LPOS k $text COUNT 0, SORT_RO k BY nosort LIMIT $number 50 DESC",
    );
}

#[test]
fn a_torn_read_of_a_hash_does_not_panic() {
    check(
        &["HSET k $text $text", "HDEL k $text $text $text $text"],
        "HGETALL k, HKEYS k, HVALS k, HGET k $text, HSTRLEN k $text, HSCAN k 0 COUNT $number, HRANDFIELD k, \
         HRANDFIELD k $number WITHVALUES, HRANDFIELD k -$number",
    );
}

#[test]
fn a_torn_read_of_a_set_does_not_panic() {
    check(
        &["SADD k $text $text", "SPOP k 2"],
        "SMEMBERS k, SISMEMBER k $text, SSCAN k 0 COUNT $number, SRANDMEMBER k, SRANDMEMBER k $number, \
         SRANDMEMBER k -$number, SINTER k k, SUNION k k, SDIFF k k, SINTERCARD 2 k k",
    );
}

#[test]
fn a_torn_read_of_a_sorted_set_does_not_panic() {
    check(
        &["ZADD k $number $text", "ZADD k 0 $text $number $text", "ZPOPMIN k 2", "ZPOPMAX k 2"],
        "ZRANGE k 0 -1, ZRANGE k $number -1 REV, ZRANGE k $number $number BYSCORE LIMIT 2 9, ZSCORE k $text, \
         ZRANGE k $number $number BYSCORE REV, ZRANGE k +inf -inf BYSCORE REV LIMIT 1 -1, ZRANK k $text, \
         ZREVRANK k $text, ZCOUNT k $number $number, ZLEXCOUNT k [$text +, ZRANGE k [$text - BYLEX REV, \
         ZSCAN k 0 COUNT $number, ZRANDMEMBER k, ZRANDMEMBER k $number, ZRANDMEMBER k -$number, ZUNION 2 k k, \
         ZINTER 2 k k, ZDIFF 2 k k, GEOPOS k $text, GEOSEARCH k FROMLONLAT -179 -85 BYRADIUS 900 km ASC, \
         SORT_RO k BY nosort LIMIT $number 50 DESC",
    );
}

#[test]
fn a_torn_read_of_a_stream_does_not_panic() {
    check(
        &[
            "XADD k 1-* field $text",
            "XGROUP CREATE k g$digit 0 MKSTREAM",
            "XREADGROUP GROUP g$digit c$digit COUNT 9 STREAMS k >",
            "XGROUP CREATECONSUMER k g$digit $text",
            "XACK k g$digit 1-$number 1-$number",
            "XGROUP DELCONSUMER k g$digit c$digit",
            "XGROUP DESTROY k g$number",
            "XDEL k 1-$number",
        ],
        "XRANGE k - +, XRANGE k 1-$number 1-$number, XREVRANGE k + -, XREVRANGE k 1-$number -, \
         XREAD STREAMS k 1-$number, XINFO STREAM k, XINFO STREAM k FULL COUNT 0, XINFO GROUPS k, \
         XINFO CONSUMERS k g$digit, XPENDING k g$digit, XPENDING k g$digit - + 99, XPENDING k g$digit - + 99 c$digit",
    );
}

#[test]
fn a_torn_read_of_a_string_does_not_panic() {
    check(
        &["APPEND k $text", "SETRANGE k $number00 $text", "SET k $text"],
        "GET k, GETRANGE k $number00 -1, BITCOUNT k, BITPOS k 0, GETBIT k $number000, BITFIELD_RO k GET u8 $number000",
    );
}

/// Makes a series of states with the writes, and tears the reads between each state and later ones.
fn check(writes: &[&str], reads: &str) {
    let mut panicked = BTreeSet::new();
    for seed in 0..8 {
        let (mut random, mut group, mut states) = (Random(seed), Group::new(), Vec::new());
        for _ in 0..24 {
            let write = writes[random.below(writes.len() as u64) as usize];
            let commands: Vec<_> =
                (0..random.within(1..150)).map(|_| command(&fill(write, &mut random))).collect();
            group.execute(pontoon_kv::Command::batch(commands));
            states.push(group.machine.store().clone());
        }
        for read in reads.split(", ").chain(["DUMP k", "OBJECT ENCODING k"]) {
            for _ in 0..200 {
                let old = random.below(23);
                let [old, new] = [old, random.within(old + 1..24)].map(|at| &states[at as usize]);
                let torn = Torn { old, new, old_lookups: random.within(1..7), lookups: Cell::new(0) };
                let (command, context) = (command(&fill(read, &mut random)), group.machine.read_context());
                if catch_unwind(AssertUnwindSafe(|| pontoon_kv::read(&torn, &command, &context))).is_err() {
                    panicked.insert(read);
                }
            }
        }
    }
    assert!(panicked.is_empty(), "{panicked:#?}");
}

/// Replaces `$digit`, `$number` and `$text` by random values.
fn fill(template: &str, random: &mut Random) -> String {
    let fill_word = |word: &str| {
        let number = random.below(200);
        let text = number.to_string().repeat([1, 1, 1, 20, 150][number as usize % 5]);
        word.replace("$digit", &(number % 3).to_string())
            .replace("$number", &number.to_string())
            .replace("$text", &text)
    };
    template.split(' ').map(fill_word).collect::<Vec<_>>().join(" ")
}

/// A reader that changes from an old state to a new one after some lookups.
struct Torn<'a> {
    old: &'a MemStore,
    new: &'a MemStore,
    old_lookups: u64,
    lookups: Cell<u64>,
}

impl Torn<'_> {
    /// Returns the state for the next lookup. Ends a long read, as a server does.
    fn state(&self) -> Result<&MemStore, StoreError> {
        match self.lookups.replace(self.lookups.get() + 1) {
            2048.. => Err(StoreError("a long read".to_owned())),
            lookups if lookups < self.old_lookups => Ok(self.old),
            _ => Ok(self.new),
        }
    }
}

impl Reader for Torn<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.state()?.get(key)
    }

    fn scan(
        &self,
        from: &[u8],
        to: &[u8],
        visit: &mut dyn FnMut(Bytes, Bytes) -> bool,
    ) -> Result<(), StoreError> {
        self.state()?.scan(from, to, visit)
    }
}
