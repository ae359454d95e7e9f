//! Random scripts that execute commands and return values of all types. The functions of Lua and
//! its libraries are compared in the crate `lua`.

use std::fmt::Write;

use pontoon_swarm::{Generator, Rng, Words};

use super::sequence::{claims, is_comparable, is_one_of, is_unordered};

/// Commands that scripts don't call, in addition to those with unordered replies. They affect the
/// connection, return times, or have subcommands, which Redis validates earlier in a script. Redis
/// also treats `PFCOUNT` in a script as a write.
const NOT_IN_SCRIPTS: [&str; 17] = [
    "PING", "ECHO", "SELECT", "MULTI", "EXEC", "DISCARD", "WATCH", "UNWATCH", "TTL", "PTTL", "HTTL", "HPTTL",
    "SCRIPT", "XPENDING", "XINFO", "XGROUP", "PFCOUNT",
];
/// Lua can't compile a call with more arguments.
const ARGUMENTS_MAX: usize = 200;

/// An `EVAL` of a random script with one key and one argument.
pub(crate) fn eval(generator: &mut Generator) -> Words {
    let mut script = String::new();
    if generator.rng.chance(0.25) {
        script.push_str("redis.setresp(3) ");
    }
    let calls = generator.rng.below(4);
    for number in 1..=calls {
        let call = generator.rng.pick(&["call", "call", "pcall"]);
        write!(script, "local r{number} = redis.{call}({}) ", arguments(generator)).unwrap();
    }
    write!(script, "return {}", value(&mut generator.rng, calls, 0)).unwrap();
    let name = *generator.rng.pick(&["EVAL", "EVAL", "EVAL", "EVAL_RO"]);
    vec![name.into(), script.into(), "1".into(), "a".into(), "hello".into()]
}

/// A random command as the arguments of a call.
fn arguments(generator: &mut Generator) -> String {
    loop {
        let request = generator.command();
        let is_left_out = is_one_of(&request, &NOT_IN_SCRIPTS) || is_unordered(&request) || claims(&request);
        if !is_left_out && is_comparable(&request) && request.len() <= ARGUMENTS_MAX {
            return request.iter().map(|argument| literal(argument)).collect::<Vec<_>>().join(", ");
        }
    }
}

fn literal(bytes: &[u8]) -> String {
    let mut text = String::from("'");
    for byte in bytes {
        match byte {
            b' ' | b'*' | b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' => text.push(char::from(*byte)),
            _ => write!(text, "\\{byte:03}").unwrap(),
        }
    }
    text + "'"
}

/// The commands that a request executes: those of a script from [`eval`], or the request itself.
pub(crate) fn calls(request: &Words) -> Vec<Words> {
    let Some(script) = request.get(1).filter(|_| is_one_of(request, &["EVAL", "EVAL_RO"])) else {
        return vec![request.clone()];
    };
    let script = String::from_utf8_lossy(script);
    let lists = script.split("call('").skip(1).filter_map(|rest| rest.split_once("')"));
    lists.map(|(list, _)| list.split("', '").map(|word| unescape(word).into()).collect()).collect()
}

/// Reverses [`literal`], for the text between the quotes.
fn unescape(text: &str) -> Vec<u8> {
    let mut parts = text.split('\\');
    let mut bytes = Vec::from(parts.next().unwrap());
    for part in parts {
        bytes.push(part[..3].parse().unwrap());
        bytes.extend(part[3..].bytes());
    }
    bytes
}

/// An expression. `r1` up to `r{calls}` are the results of calls.
fn value(random: &mut Rng, calls: u64, depth: usize) -> String {
    const VALUES: [&str; 34] = [
        "nil",
        "true",
        "false",
        "7",
        "3.99",
        "-0.5",
        "1e20",
        "2^53",
        "0/0",
        "'text'",
        "''",
        "'12'",
        "KEYS[1]",
        "ARGV[1]",
        "#ARGV",
        "{}",
        "{ok = 'fine'}",
        "{err = 'NOTFOUND nothing is there'}",
        "{err = 'word'}",
        "{double = 0.1}",
        "{map = {key = 1}}",
        "{set = {member = true}}",
        "{big_number = '12345678901234567890'}",
        "{verbatim_string = {format = 'txt', string = 'text'}}",
        "redis.error_reply('NOTFOUND nothing is there')",
        "redis.error_reply('word')",
        "redis.status_reply('fine')",
        "redis.sha1hex('text')",
        "redis.pcall('get')",
        "redis.call('get', KEYS[1], 1)",
        "struct.pack('>I2s', 7, 'text')",
        "bit.bor(5, 10)",
        "cjson.decode('[1, null, {\"list\": [2.5, \"text\"]}]')",
        "cmsgpack.unpack(cmsgpack.pack({1, 'text', 2.5, true}))",
    ];
    let result = format!("r{}", 1 + random.below(calls.max(1)));
    match random.below(8) {
        0..=2 if calls > 0 => result,
        3 if calls > 0 => {
            let function = random.pick(&["cjson.encode", "cmsgpack.pack", "type"]);
            format!("(type({result}) == 'table' and {result}.err or {function}({result}))")
        }
        4 | 5 if depth < 3 => {
            let values: Vec<String> = (0..random.below(4)).map(|_| value(random, calls, depth + 1)).collect();
            format!("{{{}}}", values.join(", "))
        }
        _ => random.pick(&VALUES).to_string(),
    }
}
