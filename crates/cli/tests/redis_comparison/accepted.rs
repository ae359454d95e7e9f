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

const ACCEPTED: [Accepted; 10] = [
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
    // The rest are mistakes that later versions of Redis or Valkey have corrected.
    Accepted {
        documented_as: "Zero times infinity counts as 0 in every set",
        explains: intersects_like_a_union,
        example: &["ZADD|a|7|m", "ZADD|b|inf|m", "ZINTER|2|a|b|WEIGHTS|1|0|WITHSCORES"],
    },
    Accepted {
        documented_as: "With `ACKED`, the reply for an entry that doesn't exist is never 2",
        explains: reports_a_missing_entry,
        example: &["XGROUP|CREATE|s|g|0|MKSTREAM", "XDELEX|s|ACKED|IDS|1|5"],
    },
    Accepted {
        documented_as: "A group never counts more entries as read than were added",
        explains: bounds_entries_read,
        example: &[
            "EVAL|for i = 1, 3 do redis.call('XADD', 's', 'MAXLEN', 1, i, 'field', 'value') end|0",
            "XGROUP|CREATE|s|g|3|ENTRIESREAD|3",
            "XSETID|s|3|ENTRIESADDED|1",
            "XINFO|GROUPS|s",
        ],
    },
    Accepted {
        documented_as: "A member whose score is negative or exceeds 64 bits has no position",
        explains: has_no_position,
        example: &["ZADD|g|-5|m", "GEOHASH|g|m"],
    },
    Accepted {
        documented_as: "It also removes deleted entries from the pending ones",
        explains: drops_deleted_entries,
        example: &[
            "XGROUP|CREATE|s|g|0|MKSTREAM",
            "XADD|s|1|field|value",
            "XREADGROUP|GROUP|g|c|STREAMS|s|>",
            "XDEL|s|1",
            "XREADGROUP|GROUP|g|c|CLAIM|0|STREAMS|s|>",
            "XACK|s|g|1",
        ],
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

    /// Whether one of the given commands shows a mistake of Redis that Pontoon doesn't make.
    /// `script` gets the command in `ARGV` and the data from before it, and returns 1 if it does.
    fn corrects(&self, is_wanted: fn(&Words) -> bool, script: &'static str) -> bool {
        self.find(is_wanted).into_iter().any(|(before, call)| {
            let request = [vec!["EVAL".into(), script.into(), "0".into()], call].concat();
            self.probe(&before, request) == [Reply::Integer(1), Reply::Integer(0)]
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

/// Whether only Redis gives a member another score in an intersection than in the union.
fn intersects_like_a_union(difference: &Difference<'_>) -> bool {
    let script = "
        local first = ARGV[1]:upper() == 'ZINTER' and 2 or 3
        table.insert(ARGV, 'WITHSCORES')
        local all, scores = redis.call('ZUNION', unpack(ARGV, first)), {}
        for at = 1, #all, 2 do scores[all[at]] = tonumber(all[at + 1]) end
        local common = redis.call('ZINTER', unpack(ARGV, first))
        for at = 1, #common, 2 do
            if scores[common[at]] ~= tonumber(common[at + 1]) then return 1 end
        end
        return 0";
    difference.corrects(|call| is_one_of(call, &["ZINTER", "ZINTERSTORE"]) && has(call, "WEIGHTS"), script)
}

/// Whether only Redis says that an entry must stay although it doesn't exist.
fn reports_a_missing_entry(difference: &Difference<'_>) -> bool {
    let script = "
        local ids = #ARGV
        while ARGV[ids]:upper() ~= 'IDS' do ids = ids - 1 end
        for at, reply in ipairs(redis.call(unpack(ARGV))) do
            local id = ARGV[ids + 1 + at]
            if not id:find('-') then id = id .. '-0' end
            if reply == 2 and #redis.call('XRANGE', ARGV[2], id, id) == 0 then return 1 end
        end
        return 0";
    let removes = |call: &Words| is_one_of(call, &["XDELEX", "XACKDEL"]) && has(call, "ACKED");
    difference.sources().iter().flat_map(calls).any(|call| removes(&call))
        && difference.corrects(removes, script)
}

/// Whether only Redis lets a group count more entries as read than its stream has ever had.
fn bounds_entries_read(difference: &Difference<'_>) -> bool {
    let script = "
        redis.call(unpack(ARGV))
        for _, key in ipairs(redis.call('SCAN', 0, 'COUNT', 100000, 'TYPE', 'stream')[2]) do
            local added = redis.call('XINFO', 'STREAM', key)[12]
            for _, group in ipairs(redis.call('XINFO', 'GROUPS', key)) do
                if group[10] and group[10] > added then return 1 end
            end
        end
        return 0";
    difference.sources().iter().any(|request| is_one_of(request, &["XINFO"]))
        && difference.corrects(|call| is_one_of(call, &["XSETID", "XREADGROUP"]), script)
}

/// Whether only Redis has a position for one of a command's members, whose score is no geohash.
fn has_no_position(difference: &Difference<'_>) -> bool {
    let script = "
        local key = ARGV[ARGV[1]:upper() == 'GEOSEARCHSTORE' and 3 or 2]
        for at = 3, #ARGV do
            local score = tonumber(redis.call('ZSCORE', key, ARGV[at]) or 0)
            if (score < 0 or score >= 2^64) and redis.call('GEOHASH', key, ARGV[at])[1] then return 1 end
        end
        return 0";
    difference.corrects(|call| call[0].starts_with(b"GEO") && !is_one_of(call, &["GEOADD"]), script)
}

/// Whether Pontoon's `CLAIM` leaves fewer deleted entries pending than Redis's, and as many others.
fn drops_deleted_entries(difference: &Difference<'_>) -> bool {
    let script = "
        redis.call(unpack(ARGV))
        local key, counts = ARGV[#ARGV - 1], {0, 0}
        for _, entry in ipairs(redis.call('XPENDING', key, ARGV[3], '-', '+', 100000)) do
            local at = 1 + #redis.call('XRANGE', key, entry[1], entry[1])
            counts[at] = counts[at] + 1
        end
        return counts";
    let found = difference.find(|call| is_one_of(call, &["XREADGROUP"]) && has(call, "CLAIM"));
    found.into_iter().any(|(before, call)| {
        let request = [vec!["EVAL".into(), script.into(), "0".into()], call].concat();
        let [Reply::Array(redis), Reply::Array(pontoon)] = difference.probe(&before, request) else {
            return false;
        };
        matches!((&redis[0], &pontoon[0]), (Reply::Integer(more), Reply::Integer(fewer)) if more > fewer)
            && redis[1] == pontoon[1]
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
    let cases: [(&[&str], &str); 9] = [
        (&["ZADD|z|-0.5|a", "ZSCORE|z|a"], "$3\r\n0.5\r\n"),
        (&["SET|k|-0", "GET|k"], "$1\r\n0\r\n"),
        (&["GEOADD|g|0|0|a|1|1|b", "GEOSEARCH|g|FROMMEMBER|a|BYRADIUS|999|km|COUNT|1"], "*1\r\n$1\r\nb\r\n"),
        (&["EVAL|redis.setresp(3) local r = 49 return cmsgpack.pack(r)|0"], "$1\r\n2\r\n"),
        (&["XADD|s|1|field|value", "XTRIM|s|ACKED|MAXLEN|1"], ":1\r\n"),
        (&["ZADD|a|7|m", "ZINTERSTORE|b|1|a|WEIGHTS|0"], ":0\r\n"),
        (&["XADD|s|1|field|value", "XGROUP|CREATE|s|g|0", "XDELEX|s|ACKED|IDS|1|1"], "*1\r\n:-1\r\n"),
        (&["ZADD|g|5|m", "GEOHASH|g|m"], "*1\r\n$-1\r\n"),
        (&["XADD|s|1|field|value", "XSETID|s|2|ENTRIESADDED|1", "XINFO|GROUPS|s"], "*-1\r\n"),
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
