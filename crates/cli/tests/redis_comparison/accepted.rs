//! The differences from Redis listed in `docs/commands.md`, and how to tell them from new ones.

use std::time::Duration;

use bytes::BytesMut;
use pontoon_resp::{Reply, ReplyParser};
use pontoon_swarm::Words;

use super::{
    Servers,
    redis::{Protocol, RedisServer},
    scripts::calls,
    sequence::{first_difference, has, is_one_of, is_unordered},
};
use crate::support::Cluster;

/// The first differing replies in a sequence. Later replies can't be compared.
pub(super) struct Difference<'a> {
    pub(super) servers: &'a Servers,
    /// The sequence up to the request that has these replies.
    pub(super) requests: &'a [Words],
    pub(super) redis: &'a [u8],
    pub(super) pontoon: &'a [u8],
}

struct Accepted {
    /// A quotation from `docs/commands.md`.
    documented_as: &'static str,
    explains: fn(&Difference<'_>) -> bool,
    /// Requests with this difference. `|` separates the words of a request.
    example: &'static [&'static str],
}

const ACCEPTED: [Accepted; 5] = [
    // Members are ordered by the bytes of their scores, so equal scores need equal bytes.
    Accepted {
        documented_as: "A score of -0 is stored as 0.",
        explains: has_negative_zero,
        example: &[
            "EVAL|for i = 1, 200 do redis.call('ZADD', 'z', 0, i) end|0",
            "ZUNIONSTORE|z|1|z|WEIGHTS|-1",
            "ZSCORE|z|1",
        ],
    },
    // With `COUNT`, Redis uses a sort that isn't stable.
    Accepted {
        documented_as: "With `COUNT`, members at the same distance may be returned in a different order.",
        explains: has_tied_members,
        example: &[
            "EVAL|for i = 1, 20 do redis.call('GEOADD', 'g', 0, 0, i) end|0",
            "EVAL|redis.call('GEOSEARCHSTORE', 'h', 'g', 'FROMMEMBER', '1', 'BYRADIUS', '1', 'm', 'COUNT', '3')|0",
            "ZRANGE|h|0|-1",
        ],
    },
    // Lua leaves this order unspecified. It depends on the table's initial size.
    Accepted {
        documented_as: "`cmsgpack.pack` may traverse a sparse table in a different order.",
        explains: packs_in_another_order,
        example: &[
            "HSET|h|a|1",
            "EVAL|redis.setresp(3) return cmsgpack.pack(redis.call('HMGET', 'h', 'x', 'x', 'x', 'a', 'a', 'x', 'x', 'a'))|0",
        ],
    },
    // Redis's result depends on its memory layout, and leaves the stream too long.
    Accepted {
        documented_as: "Redis can stop at the end of a block if unacknowledged entries are in the way.",
        explains: trims_beyond_a_block,
        example: &[
            "EVAL|for i = 1, 150 do redis.call('XADD', 's', i, 'field', 'value') end|0",
            "XGROUP|CREATE|s|g|0",
            "XREADGROUP|GROUP|g|c|STREAMS|s|>",
            "EVAL|for i = 91, 150 do redis.call('XACK', 's', 'g', i) end|0",
            "XTRIM|s|ACKED|MAXLEN|100",
        ],
    },
    // No command may hold up the others for long.
    Accepted {
        documented_as: "The product of the lengths of the two values is limited to 16 million.",
        explains: |difference| String::from_utf8_lossy(difference.pontoon).contains("too long for LCS"),
        example: &["SETRANGE|a|4200|x", "LCS|a|a|LEN"],
    },
];

impl Difference<'_> {
    pub(super) fn is_accepted(&self) -> bool {
        ACCEPTED.iter().any(|accepted| (accepted.explains)(self))
    }

    /// The requests whose results may be in the replies.
    fn sources(&self) -> &[Words] {
        let last = self.requests.len() - 1;
        if is_one_of(&self.requests[last], &["EXEC"]) { self.requests } else { &self.requests[last..] }
    }

    /// Finds the given commands, including inside scripts, and returns each with the requests that
    /// rebuild the data before it. Such a command may change the data long before a reply reveals
    /// it.
    fn find(&self, is_wanted: fn(&Words) -> bool) -> Vec<(Vec<Words>, Words)> {
        let mut found = Vec::new();
        for (at, request) in self.requests.iter().enumerate() {
            let calls = calls(request);
            for (number, call) in calls.iter().enumerate().filter(|(_, call)| is_wanted(call)) {
                let before = [&self.requests[..at], &[vec!["EXEC".into()]], &calls[..number]].concat();
                found.push((before, call.clone()));
            }
        }
        found
    }

    /// The replies of Redis and Pontoon to one more request.
    fn probe(&self, before: &[Words], request: Words) -> [Reply; 2] {
        self.servers.replies(&[before, &[request]].concat()).map(|replies| {
            let mut last = BytesMut::from(&replies[before.len()][..]);
            ReplyParser::default().parse(&mut last).unwrap().unwrap()
        })
    }
}

/// Whether the replies about a sorted set are equal except for the signs of zeros.
fn has_negative_zero(difference: &Difference<'_>) -> bool {
    /// A zero in RESP2, in RESP3, in JSON as a string and as a number, and in MessagePack.
    const ZEROS: [[&str; 2]; 5] = [
        [r"\n-0\r", r"\n0\r"],
        [r",-0\r", r",0\r"],
        [r#"\"-0\""#, r#"\"0\""#],
        [":-0}", ":0}"],
        [r"\xa2-0", r"\xa10"],
    ];
    let sources = difference.sources();
    let lines = |reply: &[u8]| {
        let text = reply.escape_ascii().to_string();
        let text = ZEROS.iter().fold(text, |text, [signed, unsigned]| text.replace(signed, unsigned));
        // A string's length includes the sign.
        let mut lines: Vec<_> =
            text.split(r"\n").filter(|line| !line.starts_with('$')).map(String::from).collect();
        if sources.iter().all(is_unordered) {
            lines.sort();
        }
        lines
    };
    sources.iter().flat_map(calls).any(|call| call[0].starts_with(b"Z"))
        && lines(difference.redis) == lines(difference.pontoon)
}

/// Whether a search with `COUNT` finds different members than Redis does, at the same distances.
fn has_tied_members(difference: &Difference<'_>) -> bool {
    let searches = difference.find(|call| call[0].starts_with(b"GEO") && has(call, "COUNT"));
    let sources: Vec<Words> = difference.sources().iter().flat_map(calls).collect();
    searches.into_iter().any(|(before, mut search)| {
        if is_one_of(&search, &["GEOSEARCHSTORE"]) {
            search.splice(..2, ["GEOSEARCH".into()]);
            search.retain(|word| word != "STOREDIST");
        } else if !sources.contains(&search) {
            return false;
        }
        search.push("WITHDIST".into());
        let [Reply::Array(redis), Reply::Array(pontoon)] = difference.probe(&before, search) else {
            return false;
        };
        let distance =
            |found: &Reply| if let Reply::Array(parts) = found { parts.get(1).cloned() } else { None };
        redis != pontoon && redis.iter().map(distance).eq(pontoon.iter().map(distance))
    })
}

/// Whether a script packs the same bytes in a different order. Only RESP3's null leaves gaps.
fn packs_in_another_order(difference: &Difference<'_>) -> bool {
    let packs = |request: &Words| {
        let script = String::from_utf8_lossy(request.get(1).map_or(&b""[..], |script| &script[..]));
        script.starts_with("redis.setresp(3)") && script.contains("cmsgpack.pack(r")
    };
    let [mut redis, mut pontoon] = [difference.redis, difference.pontoon].map(<[u8]>::to_vec);
    redis.sort_unstable();
    pontoon.sort_unstable();
    difference.sources().iter().any(packs) && redis == pontoon
}

/// Whether Pontoon trims more than Redis, from a stream that has several nodes there.
fn trims_beyond_a_block(difference: &Difference<'_>) -> bool {
    let trims =
        difference.find(|call| is_one_of(call, &["XTRIM"]) && has(call, "ACKED") && has(call, "MAXLEN"));
    trims.into_iter().any(|(before, trim)| {
        let nodes = "return redis.call('XINFO', 'STREAM', KEYS[1])[4]";
        let [nodes, _] =
            difference.probe(&before, vec!["EVAL".into(), nodes.into(), "1".into(), trim[1].clone()]);
        let [Reply::Integer(redis), Reply::Integer(pontoon)] = difference.probe(&before, trim) else {
            return false;
        };
        matches!(nodes, Reply::Integer(2..)) && pontoon > redis
    })
}

fn parse(requests: &[&'static str]) -> Vec<Words> {
    requests.iter().map(|request| request.split('|').map(Into::into).collect()).collect()
}

/// A difference that no longer exists must be removed from the list, or it could hide a new one.
#[test]
fn each_accepted_difference_is_real_and_documented() {
    let Some(redis) = RedisServer::start() else { return };
    let pontoon = Cluster::start(1, &[]);
    let servers = Servers { ports: [redis.port(), pontoon.port(1)], protocol: Protocol::Resp2 };
    for Accepted { documented_as, example, .. } in ACCEPTED {
        assert!(include_str!("../../../../docs/commands.md").contains(documented_as), "{documented_as}");
        let requests = parse(example);
        let [redis, pontoon] = servers.replies(&requests);
        let last = requests.len() - 1;
        let first = first_difference(&requests, &redis, &pontoon, true, Duration::ZERO);
        assert_eq!(first, Some(last), "{documented_as}");
        let difference = Difference {
            servers: &servers,
            requests: &requests,
            redis: &redis[last],
            pontoon: &pontoon[last],
        };
        let causes = ACCEPTED.iter().filter(|accepted| (accepted.explains)(&difference));
        assert_eq!(causes.map(|accepted| accepted.documented_as).collect::<Vec<_>>(), [documented_as]);
    }
}

#[test]
fn other_differences_in_the_same_commands_count_as_new() {
    let Some(redis) = RedisServer::start() else { return };
    let pontoon = Cluster::start(1, &[]);
    let servers = Servers { ports: [redis.port(), pontoon.port(1)], protocol: Protocol::Resp2 };
    let cases: [(&[&str], &str); 5] = [
        (&["ZADD|z|-0.5|a", "ZSCORE|z|a"], "$3\r\n0.5\r\n"),
        (&["SET|k|-0", "GET|k"], "$1\r\n0\r\n"),
        (&["GEOADD|g|0|0|a|1|1|b", "GEOSEARCH|g|FROMMEMBER|a|BYRADIUS|999|km|COUNT|1"], "*1\r\n$1\r\nb\r\n"),
        (&["EVAL|redis.setresp(3) local r = 49 return cmsgpack.pack(r)|0"], "$1\r\n2\r\n"),
        (&["XADD|s|1|field|value", "XTRIM|s|ACKED|MAXLEN|1"], ":1\r\n"),
    ];
    for (requests, wrong) in cases {
        let requests = parse(requests);
        let [redis, _] = servers.replies(&requests);
        let redis = redis.last().unwrap();
        let difference =
            Difference { servers: &servers, requests: &requests, redis, pontoon: wrong.as_bytes() };
        assert!(!difference.is_accepted(), "{requests:?}");
    }
}
