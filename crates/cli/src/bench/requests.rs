//! Encodes requests with random keys and values from byte templates.

use std::{collections::VecDeque, rc::Rc};

use pontoon_resp::{
    ErrorCode,
    cluster::{Slot, SlotRange},
};
use rand_xoshiro::{
    Xoshiro256StarStar,
    rand_core::{Rng, SeedableRng},
};

use crate::args::bench::Op;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Work {
    /// Requests for random keys, until the phase ends.
    Random(Op),
    /// One put of each key. Each connection writes a different part of the keys. If the outcome of
    /// a put is unknown, the put is repeated.
    EveryKey,
}

/// A pool from which values are sliced. Each run of random bytes appears twice in a row, so values
/// compress to about half their size, as in RocksDB's `db_bench`.
#[derive(Debug)]
pub struct Values {
    pool: Vec<u8>,
    value_bytes: usize,
    header: Vec<u8>,
}

/// Number of positions in the pool at which a value can start.
const VALUE_STARTS: usize = 4 << 20;
/// Number of random bytes that the pool repeats at a time.
const PIECE_BYTES: usize = 50;

impl Values {
    pub fn new(value_bytes: usize) -> Values {
        let mut random = Xoshiro256StarStar::seed_from_u64(0);
        let mut pool = Vec::new();
        let mut piece = [0; PIECE_BYTES];
        while pool.len() < VALUE_STARTS + value_bytes {
            random.fill_bytes(&mut piece);
            pool.extend_from_slice([piece; 2].as_flattened());
        }
        Values { pool, value_bytes, header: format!("${value_bytes}\r\n").into_bytes() }
    }

    fn push(&self, random: &mut impl Rng, out: &mut Vec<u8>) {
        let start = random.next_u32() as usize % VALUE_STARTS;
        out.extend_from_slice(&self.header);
        out.extend_from_slice(&self.pool[start..start + self.value_bytes]);
        out.extend_from_slice(b"\r\n");
    }
}

/// A connection's key space: the keys numbered below `count` that hash to `slots`.
#[derive(Debug, Clone, Copy)]
pub struct Keys {
    pub count: u64,
    pub slots: SlotRange,
}

impl Keys {
    /// Whether none of the keys that `op` uses hashes to the slots.
    pub fn lack(self, op: Op) -> bool {
        (0..self.count).all(|key| !self.contains(op, key))
    }

    fn contains(self, op: Op, key: u64) -> bool {
        self.slots == SlotRange::ALL || self.slots.contains(Slot::of(&name(op, key)))
    }
}

#[derive(Debug)]
pub struct Requests {
    random: Xoshiro256StarStar,
    keys: Keys,
    values: Rc<Values>,
    every: EveryKey,
}

/// The progress of [`Work::EveryKey`].
#[derive(Debug)]
struct EveryKey {
    /// The next key. The key after it is `step` higher.
    next: u64,
    step: u64,
    /// Keys whose put has no reply yet, oldest first.
    inflight: VecDeque<u64>,
    /// Keys to put again.
    repeats: Vec<u64>,
    /// Number of repeats that are left. This limit ends the work even if every outcome is unknown.
    repeats_left: usize,
}

/// Number of members of each sorted set.
const MEMBERS: u64 = 16;

/// Maximum number of repeated puts on a connection.
const REPEATS_MAX: usize = 1_000;

impl Requests {
    /// Creates the request generator for connection `number`, one of `connections` that share these
    /// keys.
    pub fn new(number: usize, connections: usize, keys: Keys, values: Rc<Values>) -> Requests {
        Requests {
            random: Xoshiro256StarStar::seed_from_u64(1 + number as u64),
            keys,
            values,
            every: EveryKey {
                next: number as u64,
                step: connections as u64,
                inflight: VecDeque::new(),
                repeats: Vec::new(),
                repeats_left: REPEATS_MAX,
            },
        }
    }

    /// Appends the next request to `out`. Returns false if the work is done.
    pub fn push(&mut self, work: Work, out: &mut Vec<u8>) -> bool {
        let (op, key) = match work {
            Work::Random(op) => loop {
                let key = self.random.next_u64() % self.keys.count;
                if self.keys.contains(op, key) {
                    break (op, key);
                }
            },
            Work::EveryKey => match self.every.next(self.keys) {
                Some(key) => (Op::Put, key),
                None => return false,
            },
        };
        match op {
            Op::Put => {
                out.extend_from_slice(b"*3\r\n$3\r\nSET\r\n");
                push_key(op, key, out);
                self.values.push(&mut self.random, out);
            }
            Op::Get => {
                out.extend_from_slice(b"*2\r\n$3\r\nGET\r\n");
                push_key(op, key, out);
            }
            Op::Zadd => {
                out.extend_from_slice(b"*4\r\n$4\r\nZADD\r\n");
                push_key(op, key, out);
                let mut rest = *b"$6\r\n000000\r\n$9\r\nmember:00\r\n";
                write_digits(self.random.next_u64(), &mut rest[4..10]);
                write_digits(self.random.next_u64() % MEMBERS, &mut rest[23..25]);
                out.extend_from_slice(&rest);
            }
        }
        true
    }

    /// Processes the reply to the oldest request. `error` is the line of an error reply. Returns
    /// whether the request will be repeated.
    pub fn on_reply(&mut self, work: Work, error: Option<&[u8]>) -> bool {
        work == Work::EveryKey && self.every.on_reply(error)
    }
}

impl EveryKey {
    fn next(&mut self, keys: Keys) -> Option<u64> {
        let key = match self.repeats.pop() {
            Some(key) => key,
            None => {
                let mut rest = (self.next..keys.count).step_by(self.step as usize);
                let key = rest.find(|key| keys.contains(Op::Put, *key))?;
                self.next = key + self.step;
                key
            }
        };
        self.inflight.push_back(key);
        Some(key)
    }

    fn on_reply(&mut self, error: Option<&[u8]>) -> bool {
        let key = self.inflight.pop_front().expect("a reply belongs to a request in flight");
        let is_unknown = error.is_some_and(|line| ErrorCode::Unknown.begins(&String::from_utf8_lossy(line)));
        let repeat = is_unknown && self.repeats_left > 0;
        if repeat {
            self.repeats_left -= 1;
            self.repeats.push(key);
        }
        repeat
    }
}

fn push_key(op: Op, key: u64, out: &mut Vec<u8>) {
    out.extend_from_slice(b"$16\r\n");
    out.extend_from_slice(&name(op, key));
    out.extend_from_slice(b"\r\n");
}

fn name(op: Op, key: u64) -> [u8; 16] {
    let mut name = if op == Op::Zadd { *b"set:000000000000" } else { *b"key:000000000000" };
    write_digits(key, &mut name[4..]);
    name
}

/// Fills `digits` with the last digits of a number.
fn write_digits(mut number: u64, digits: &mut [u8]) {
    for digit in digits.iter_mut().rev() {
        *digit = b'0' + (number % 10) as u8;
        number /= 10;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(bytes: &[u8]) -> Vec<Vec<u8>> {
        use pontoon_resp::{Reply, ReplyLimits, ReplyParser};
        let mut bytes = bytes.into();
        let mut parser = ReplyParser::new(ReplyLimits::default());
        let Some(Reply::Array(values)) = parser.parse(&mut bytes).unwrap() else { panic!("an array") };
        assert!(bytes.is_empty());
        let word = |value| if let Reply::Bytes(bytes) = value { bytes.to_vec() } else { panic!("{value:?}") };
        values.into_iter().map(word).collect()
    }

    fn all(count: u64) -> Keys {
        Keys { count, slots: SlotRange::ALL }
    }

    fn next(requests: &mut Requests, work: Work) -> Vec<Vec<u8>> {
        let mut out = Vec::new();
        assert!(requests.push(work, &mut out));
        words(&out)
    }

    #[test]
    fn a_request_is_a_command_with_a_key_and_a_value() {
        let mut requests = Requests::new(1, 3, all(8), Rc::new(Values::new(5)));
        let get = next(&mut requests, Work::Random(Op::Get));
        assert_eq!((get.len(), &get[0][..], get[1].len()), (2, &b"GET"[..], 16));
        let put = next(&mut requests, Work::Random(Op::Put));
        assert_eq!((put.len(), &put[0][..], put[2].len()), (3, &b"SET"[..], 5));
        let key: u64 = std::str::from_utf8(&put[1][4..]).unwrap().parse().unwrap();
        assert!(put[1].starts_with(b"key:") && key < 8);
        let zadd = next(&mut requests, Work::Random(Op::Zadd));
        assert!(zadd[0] == b"ZADD" && zadd[1].starts_with(b"set:") && zadd[3].starts_with(b"member:"));
    }

    #[test]
    fn the_connections_together_write_every_key_once() {
        let values = Rc::new(Values::new(0));
        let mut keys = Vec::new();
        let (lower, upper) = SlotRange::ALL.split(SlotRange::ALL.middle().unwrap()).unwrap();
        for (number, connections, slots) in [(0, 2, lower), (1, 2, lower), (0, 1, upper)] {
            let mut requests = Requests::new(number, connections, Keys { count: 8, slots }, values.clone());
            let mut out = Vec::new();
            while requests.push(Work::EveryKey, &mut out) {
                keys.push(words(&out)[1].clone());
                out.clear();
            }
        }
        keys.sort();
        let all: Vec<_> = (0..8).map(|key| format!("key:{key:012}").into_bytes()).collect();
        assert_eq!(keys, all);
    }

    #[test]
    fn a_put_with_an_unknown_outcome_has_limited_retries() {
        let mut requests = Requests::new(0, 1, all(3), Rc::new(Values::new(0)));
        let key = |requests: &mut Requests| {
            let mut out = Vec::new();
            requests.push(Work::EveryKey, &mut out).then(|| words(&out)[1].last().copied().unwrap())
        };
        let answered = |requests: &mut Requests, error| requests.on_reply(Work::EveryKey, error);
        let unknown = Some(&b"UNKNOWN what happened"[..]);
        assert_eq!([key(&mut requests), key(&mut requests)], [Some(b'0'), Some(b'1')]);
        assert!(answered(&mut requests, unknown) && !answered(&mut requests, Some(b"TRYAGAIN try later")));
        assert_eq!([key(&mut requests), key(&mut requests)], [Some(b'0'), Some(b'2')]);
        assert!(!answered(&mut requests, None));
        for _ in 1..REPEATS_MAX {
            assert!(answered(&mut requests, unknown));
            assert_eq!(key(&mut requests), Some(b'2'));
        }
        assert!(!answered(&mut requests, unknown));
        assert_eq!(key(&mut requests), None);
    }
}
