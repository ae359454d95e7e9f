//! A sequence of requests: comparing its replies, shrinking it, and printing it.

use std::{fmt::Write, time::Duration};

use pontoon_kv::numbers::format_double;
use pontoon_swarm::{Syntax, Words};

/// Commands that return keys in any order, so their reply lines are sorted before comparison.
const UNORDERED: [&str; 9] =
    ["KEYS", "SCAN", "SMEMBERS", "SINTER", "SUNION", "SDIFF", "SSCAN", "HRANDFIELD", "ZRANDMEMBER"];
/// Commands whose replies are ordered only while the hash or sorted set is small.
const ORDERED_IF_SMALL: [&str; 5] = ["HGETALL", "HKEYS", "HVALS", "HSCAN", "ZSCAN"];
/// Commands that return a TTL, which may differ by the time that the sequence takes.
const REMAINING: [&str; 4] = ["TTL", "PTTL", "HTTL", "HPTTL"];
/// Commands that can give a field an expiry. Redis then sorts a small hash by the expiries.
const EXPIRING_FIELDS: [&str; 6] = ["HEXPIRE", "HPEXPIRE", "HEXPIREAT", "HPEXPIREAT", "HSETEX", "HGETEX"];
/// Commands that return the delivery times of stream entries, which aren't compared.
const DELIVERIES: [&str; 2] = ["XPENDING", "XINFO"];
/// How far the cluster time may be from Redis's clock.
const CLOCK_SKEW: Duration = Duration::from_secs(1);

pub(crate) fn is_one_of(request: &Words, names: &[&str]) -> bool {
    names.iter().any(|name| request[0].eq_ignore_ascii_case(name.as_bytes()))
}

pub(crate) fn has(request: &Words, word: &str) -> bool {
    request.iter().any(|argument| argument.eq_ignore_ascii_case(word.as_bytes()))
}

/// Whether the request may be an `XREADGROUP` with `CLAIM`, whose reply has idle times.
pub(crate) fn claims(request: &Words) -> bool {
    has(request, "CLAIM")
}

/// Whether the parts of the reply may come in any order.
pub(crate) fn is_unordered(request: &Words) -> bool {
    is_one_of(request, &UNORDERED) || is_one_of(request, &ORDERED_IF_SMALL)
}

/// Whether two correct servers must give the same reply. A bad argument can make any request
/// nondeterministic.
pub(crate) fn is_comparable(request: &Words) -> bool {
    let has = |word: &str| has(request, word);
    match () {
        // The id comes from the server's clock.
        () if is_one_of(request, &["XADD"]) => !has("*"),
        // A partial scan may return any subset.
        () if is_one_of(request, &["SCAN"]) => has("100000") && request[1] == "0",
        () if is_one_of(request, &["HSCAN", "SSCAN", "ZSCAN"]) => has("100000") && request[2] == "0",
        () if is_one_of(request, &["HRANDFIELD", "ZRANDMEMBER"]) => has("100000"),
        // With a single key, Redis keeps the estimate in the value.
        () if is_one_of(request, &["PFCOUNT"]) => request.len() != 2,
        // Redis ignores a comparison followed by `NX`. Pontoon refuses that, as Valkey does.
        () if is_one_of(request, &["SET"]) && has("NX") => {
            !["IFEQ", "IFNE", "IFDEQ", "IFDNE"].into_iter().any(has)
        }
        // Redis ignores `CLAIM` for all streams after one with an explicit id.
        () if is_one_of(request, &["XREADGROUP"]) && has("CLAIM") => {
            request.iter().rev().nth(2).is_some_and(|word| word.eq_ignore_ascii_case(b"STREAMS"))
                && !may_be_excluded(request)
        }
        // Redis saturates the lowest number to a field's highest one.
        () if is_one_of(request, &["BITFIELD"]) && has("SAT") => !has(&i64::MIN.to_string()),
        // Only Valkey has this option.
        () if is_one_of(request, &["HSETEX"]) && has("NX") => false,
        () if is_one_of(request, &EXPIRING_FIELDS) => !has_odd_word_after_fields(request),
        () => !may_be_excluded(request),
    }
}

/// Whether a long or binary word follows the fields. Each server truncates it differently in the
/// error.
fn has_odd_word_after_fields(request: &Words) -> bool {
    let width = if is_one_of(request, &["HSETEX"]) { 2 } else { 1 };
    let after = request.iter().position(|word| word.eq_ignore_ascii_case(b"FIELDS")).and_then(|at| {
        let count: usize = str::from_utf8(request.get(at + 1)?).ok()?.parse().ok()?;
        request.get(at + 2 + width * count)
    });
    after.is_some_and(|word| word.len() > 100 || !word.iter().all(u8::is_ascii_graphic))
}

/// Whether a request or its script may call one of these commands.
fn may_call(request: &Words, names: &[&str]) -> bool {
    let text =
        request.iter().take(2).map(|word| String::from_utf8_lossy(word).to_uppercase()).collect::<String>();
    names.iter().any(|name| text.contains(name))
}

/// Whether the command has forms that aren't compared, and the request is too long for the others.
fn may_be_excluded(request: &Words) -> bool {
    let is_own = |syntax: &&Syntax| is_one_of(request, &[syntax.line.split(' ').next().unwrap()]);
    let (excluded, compared): (Vec<&Syntax>, _) =
        Syntax::all().iter().filter(is_own).partition(|own| own.has_mark('!'));
    !excluded.is_empty()
        && compared.iter().flat_map(|own| own.forms(100)).all(|form| form.len() < request.len())
}

/// Finds the first request whose replies differ. `is_tiny` says that all collections have a few
/// short members. `elapsed` is the time that both servers took together.
pub(crate) fn first_difference(
    requests: &[Words],
    redis: &[Vec<u8>],
    pontoon: &[Vec<u8>],
    is_tiny: bool,
    elapsed: Duration,
) -> Option<usize> {
    let calls = |names: &[&str]| requests.iter().any(|request| may_call(request, names));
    // In Redis, `SORT` converts a small sorted set to the large encoding.
    let (expires_fields, sorts) = (calls(&EXPIRING_FIELDS), calls(&["SORT"]));
    let has_order =
        |request: &Words| is_tiny && if is_one_of(request, &["ZSCAN"]) { !sorts } else { !expires_fields };
    let are_alike = |request: &Words, redis: &Vec<u8>, pontoon: &Vec<u8>| match () {
        () if redis == pontoon => true,
        () if with_doubles_by_value(redis) == with_doubles_by_value(pontoon) => true,
        () if has_order(request) && is_one_of(request, &ORDERED_IF_SMALL) => false,
        () if is_unordered(request) => sorted_lines(redis) == sorted_lines(pontoon),
        () if is_one_of(request, &DELIVERIES) || claims(request) => {
            without_times(redis) == without_times(pontoon)
        }
        () if is_one_of(request, &REMAINING) => {
            let unit_ms = if is_one_of(request, &["TTL", "HTTL"]) { 1_000 } else { 1 };
            let tolerance = (elapsed + CLOCK_SKEW).as_millis().div_ceil(unit_ms) as u64;
            let [redis, pontoon] = [redis, pontoon].map(|reply| reply.split(|byte| *byte == b'\n'));
            redis.zip(pontoon).all(|(redis, pontoon)| {
                let times = integer(redis).zip(integer(pontoon));
                redis == pontoon
                    || times
                        .is_some_and(|(one, other)| one.abs_diff(other) <= tolerance && one.min(other) > 0)
            })
        }
        () => false,
    };
    (0..requests.len()).find(|&at| !are_alike(&requests[at], &redis[at], &pontoon[at]))
}

/// Strips the times from a reply, which are numbers that precede another number or follow a name.
/// Also strips the size of Redis's internal data structure.
fn without_times(reply: &[u8]) -> Vec<&[u8]> {
    let lines: Vec<&[u8]> = reply.split(|byte| *byte == b'\n').collect();
    let is_number = |at: usize| lines.get(at).is_some_and(|line| line.starts_with(b":"));
    let is_time = |at: &usize| {
        let is_named = *at > 0
            && matches!(
                lines[at - 1],
                b"idle\r"
                    | b"inactive\r"
                    | b"seen-time\r"
                    | b"active-time\r"
                    | b"radix-tree-keys\r"
                    | b"radix-tree-nodes\r"
            );
        // -1 stands for *never*.
        is_number(*at) && lines[*at] != b":-1\r" && (is_named || is_number(at + 1))
    };
    (0..lines.len()).filter(|at| !is_time(at)).map(|at| lines[at]).collect()
}

/// The lines of a reply, with long doubles in one notation. Redis doesn't always find the shortest
/// or the nearest digits, and its `ZSCAN` of a large set prints 17.
fn with_doubles_by_value(reply: &[u8]) -> Vec<Vec<u8>> {
    let mut lines: Vec<Vec<u8>> = Vec::new();
    for line in reply.split(|byte| *byte == b'\n') {
        let text = str::from_utf8(line).unwrap_or_default().trim_end();
        let is_long = text.len() > 15 && text.contains('.') || text.contains("e+");
        match text.trim_start_matches(',').parse().ok().filter(|_| is_long).map(format_double) {
            Some(double) if text.starts_with(',') => lines.push(format!(",{double}\r").into()),
            Some(double) => {
                lines.pop();
                lines.extend([format!("${}\r", double.len()).into(), format!("{double}\r").into()]);
            }
            None => lines.push(line.to_vec()),
        }
    }
    lines
}

fn sorted_lines(reply: &[u8]) -> Vec<Vec<u8>> {
    let mut lines = with_doubles_by_value(reply);
    lines.sort();
    lines
}

fn integer(reply: &[u8]) -> Option<i64> {
    std::str::from_utf8(reply.strip_prefix(b":")?).ok()?.trim().parse().ok()
}

/// Removes requests and arguments as long as `differs` still holds.
pub(crate) fn shrink(mut requests: Vec<Words>, differs: impl Fn(&[Words]) -> bool) -> Vec<Words> {
    let mut size = requests.len();
    while size > 0 {
        let mut at = 0;
        while at < requests.len() {
            let mut fewer = requests.clone();
            fewer.drain(at..(at + size).min(requests.len()));
            if !fewer.is_empty() && differs(&fewer) {
                requests = fewer;
            } else {
                at += size;
            }
        }
        size /= 2;
    }
    for at in 0..requests.len() {
        for argument in (1..requests[at].len()).rev() {
            let mut shorter = requests.clone();
            shorter[at].remove(argument);
            if differs(&shorter) {
                requests = shorter;
            }
        }
    }
    requests
}

/// Formats the requests with both servers' replies, showing identical replies only once.
pub(crate) fn transcript(requests: &[Words], redis: &[Vec<u8>], pontoon: &[Vec<u8>]) -> String {
    let mut text = String::new();
    for (request, (redis, pontoon)) in requests.iter().zip(redis.iter().zip(pontoon)) {
        let arguments: Vec<String> =
            request.iter().map(|argument| format!("\"{}\"", argument.escape_ascii())).collect();
        writeln!(text, "> {}", arguments.join(" ")).unwrap();
        if redis == pontoon {
            writeln!(text, "  {}", redis.escape_ascii()).unwrap();
        } else {
            writeln!(text, "  redis:   {}\n  pontoon: {}", redis.escape_ascii(), pontoon.escape_ascii())
                .unwrap();
        }
    }
    text
}

#[test]
fn ttls_may_differ_by_the_elapsed_time() {
    for (name, redis, pontoon) in [("TTL", ":100\r\n", ":95\r\n"), ("PTTL", ":9000\r\n", ":4000\r\n")] {
        let after = |elapsed| {
            first_difference(&[vec![name.into()]], &[redis.into()], &[pontoon.into()], true, elapsed)
        };
        assert_eq!(after(Duration::from_secs(3)), Some(0));
        assert_eq!(after(Duration::from_secs(5)), None);
    }
}
