//! The Lua libraries behave as they do in a real `redis-server`.

use std::fs;

use pontoon_lua::Interpreter;
use pontoon_random::Rng;

use crate::common::{data::Data, files, run, server::Server, show};

/// After adding a script, `PONTOON_WRITE_REPLIES=1 cargo test --workspace redis_server::`
/// writes its reply into the file.
#[test]
fn the_recorded_replies_match_redis() {
    let Some(mut server) = Server::start() else { return };
    let writes = std::env::var_os("PONTOON_WRITE_REPLIES").is_some();
    for (path, cases) in files() {
        server.request(&[b"FLUSHALL"]);
        let mut text = String::new();
        for case in cases {
            let reply = show(&server.run(&case.script));
            assert!(
                writes || reply == case.reply,
                "{}\n  recorded {}\n  now {reply}",
                case.script,
                case.reply
            );
            text += &format!("{}\n=> {reply}\n\n", case.script);
        }
        if writes {
            fs::write(path, text.trim_end_matches('\n').to_owned() + "\n").unwrap();
        }
    }
}

#[test]
fn random_calls_give_the_same_results_as_in_redis() {
    let Some(mut server) = Server::start() else { return };
    let mut interpreter = Interpreter::new();
    let mut wrong = Vec::new();
    for seed in 0..400 {
        let mut random = Rng::new(seed);
        let calls: Vec<_> = (0..40).map(|_| call(&mut random)).collect();
        let script = |calls: &[String]| {
            let calls = calls.iter().map(|call| format!("add(pcall(function() return {call} end))\n"));
            format!(
                "local results = {{}}
                local function add(...)
                    local texts = {{}}
                    for i = 1, select('#', ...) do texts[i] = tostring((select(i, ...))) end
                    results[#results + 1] = table.concat(texts, '|')
                end
                {} return results",
                calls.collect::<String>()
            )
        };
        let text = script(&calls);
        let here = show(&run(&mut interpreter, &text, &mut Data::default()));
        assert!(here.starts_with('['), "a call isn't Lua: {here}\n{text}");
        if here == show(&server.run(&text)) {
            continue;
        }
        for call in calls {
            let text = script(std::slice::from_ref(&call));
            let here = show(&run(&mut interpreter, &text, &mut Data::default()));
            let redis = show(&server.run(&text));
            if here != redis {
                wrong.push(format!("{call}\n  Redis  {redis}\n  here   {here}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{} results differ:\n{}", wrong.len(), wrong.join("\n"));
}

/// A call of a library function with random arguments.
fn call(random: &mut Rng) -> String {
    match random.index(12) {
        0..=2 => format!("string.format('{}', {}, {})", format(random), number(random), number(random)),
        3..=4 => {
            let function = random.pick(&["find", "match"]);
            format!("string.{function}('{}', '{}')", subject(random), pattern(random))
        }
        5 => {
            let replacement = random.pick(&["x", "%0%0", "%1", "<%2>", "%%"]);
            format!("string.gsub('{}', '{}', '{replacement}')", subject(random), pattern(random))
        }
        6 => format!("tostring({})", number(random)),
        7 => {
            let number = number(random);
            format!("cjson.encode({number}), cjson.decode(cjson.encode({number}))")
        }
        8 => format!("cmsgpack.pack({}), cmsgpack.unpack(cmsgpack.pack({}))", number(random), number(random)),
        9 => {
            let option =
                *random.pick(&["b", "B", "h", "H", "l", "L", "i3", "I5", "i8", "f", "d", ">i4", "!4i8"]);
            let number = number(random);
            format!(
                "struct.pack('{option}', {number}), struct.unpack('{option}', struct.pack('{option}', {number}))"
            )
        }
        10 => {
            let texts =
                ["0x1F", " 5 ", "1e5", "1e", "5.", ".5", "0x", "-7", "+7", "1_0", "0b1", "infinity", "9z"];
            format!("tonumber('{}', {})", random.pick(&texts), random.pick(&["nil", "10", "16", "36", "8"]))
        }
        _ => {
            let function = random.pick(&["tobit", "bnot", "bswap", "tohex"]);
            let two =
                random.pick(&["band", "bor", "bxor", "lshift", "rshift", "arshift", "rol", "ror", "tohex"]);
            format!("bit.{function}({}), bit.{two}({}, {})", number(random), number(random), random.index(40))
        }
    }
}

fn number(random: &mut Rng) -> String {
    match random.index(8) {
        0 => random.index(300).to_string(),
        1 => format!("-{}", random.index(100_000)),
        2 => format!("{}.{}", random.index(1000), random.index(1000)),
        3 => format!("2^{} + {}", random.index(70), random.index(3)),
        4 => format!("-2^{}", random.index(70)),
        5 => format!("{}e{}", random.index(100_000), random.index(600) as i64 - 300),
        6 => (*random
            .pick(&["0.5", "1.5", "2.5", "0.125", "1/3", "0.1", "-0.0", "1/0", "-1/0", "1e15", "1e14"]))
        .into(),
        _ => {
            // Any other finite number: its sign, its exponent and its digits.
            let bits = random.next() & !(1 << 62) | 1 << 52;
            format!("{:e}", f64::from_bits(bits))
        }
    }
}

fn format(random: &mut Rng) -> String {
    let item = |random: &mut Rng| {
        let flags: String = (0..random.index(3)).map(|_| *random.pick(&['-', '+', ' ', '#', '0'])).collect();
        let width = if random.index(2) == 0 { String::new() } else { random.index(30).to_string() };
        let precision = if random.index(2) == 0 { String::new() } else { format!(".{}", random.index(25)) };
        let letter = random.pick(&['d', 'i', 'u', 'x', 'X', 'o', 'e', 'E', 'f', 'g', 'G', 's', 'c', 'q']);
        format!("%{flags}{width}{precision}{letter}")
    };
    format!("{} {}", item(random), item(random))
}

fn subject(random: &mut Rng) -> String {
    (0..random.index(12)).map(|_| *random.pick(&['a', 'b', 'A', '1', ' ', '.', '(', ')', ']', '-'])).collect()
}

fn pattern(random: &mut Rng) -> String {
    let pieces = [
        "a", "b", ".", "%a", "%d", "%s", "%u", "%W", "[ab]", "[^a]", "[a-z]", "[%d-]", "(", ")", "()", "%1",
        "%b()", "%f[%a]", "*", "+", "-", "?", "^", "$", "%.", "[]]", "[", "%",
    ];
    (0..1 + random.index(7)).map(|_| *random.pick(&pieces)).collect()
}
