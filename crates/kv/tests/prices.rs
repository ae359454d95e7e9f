//! From feature level 2 on, prices follow the work that a request really causes.

use pontoon_kv::{Command, CommandError, FeatureLevel, Levels, Limits, Outcome, Reply};
use pontoon_lua::sha1_hex;

use crate::common::*;

fn steps(group: &mut Group, command: Command) -> u64 {
    let before = group.machine.steps();
    group.execute(command);
    group.machine.steps() - before
}

/// Loads a script that takes about a step to compile for every two lines, and returns its call.
fn load_script(group: &mut Group, lines: usize) -> Command {
    let text = format!("local function unused(k) {} end return 1", "k[1] = k[2] ".repeat(lines));
    group.execute(words(&["SCRIPT", "LOAD", &text]));
    words(&["EVALSHA", &sha1_hex(text.as_bytes()), "0"])
}

#[test]
fn a_transaction_pays_for_compiling_a_script_once() {
    for (mut group, fits) in [(Group::at_level(FeatureLevel::FIRST), false), (Group::new(), true)] {
        group.set_limits(FEW_STEPS);
        let call = load_script(&mut group, 2_000);
        let calls = 4 * FEW_STEPS.write_steps_max as usize / steps(&mut group, call.clone()) as usize;
        let reply = group.execute(Command::batch(vec![call; calls]));
        assert_eq!(reply == Reply::Array(vec![Reply::Integer(1); calls]), fits);
    }
}

#[test]
fn only_scripts_that_stay_cached_get_a_discount() {
    let group = &mut Group::new();
    let calls = Vec::from_iter((0..9).map(|number| load_script(group, 2_000 + number)));
    let without_image = load_script(group, 9_000);
    let mut is_discounted = |earlier: &[Command], call: &Command| {
        let with_call = steps(group, Command::batch([earlier, std::slice::from_ref(call)].concat()));
        2 * (with_call - steps(group, Command::batch(earlier))) < steps(group, call.clone())
    };
    assert!(is_discounted(&calls, &calls[7]));
    assert!(!is_discounted(&calls, &calls[8]));
    assert!(!is_discounted(std::slice::from_ref(&without_image), &without_image));
    let eval = words(&["EVAL", &"KEYS[1] = 1 ".repeat(2_000), "0"]);
    assert!(is_discounted(std::slice::from_ref(&eval), &eval));
    assert!(!is_discounted(&[eval.clone(), command("SCRIPT FLUSH")], &eval));
}

#[test]
fn a_budget_gets_no_discount_from_an_earlier_request() {
    let mut group = Group::new();
    let (call, session) = (load_script(&mut group, 2_000), group.open_server());
    let price = steps(&mut group, call.clone());
    let both = Command::batch([call.clone(), load_script(&mut group, 2_001)]);
    group.machine.limits_mut().write_steps_max = price as u32 * 3 / 2;
    let entry = group.entry(&[plain(session, 1, call), plain(session, 2, both)]);
    let outcomes = group.machine.apply(&[entry]).unwrap();
    assert_eq!(outcomes[0].1, Outcome::Reply(Reply::Integer(1)));
    assert_eq!(outcomes[1].1, Outcome::Reply(CommandError::TOO_MANY_STEPS.into()));
}

#[test]
fn a_script_pays_for_converting_binary_texts_in_its_reply() {
    let mut group =
        Group::with(Limits { write_memory_max: 16 << 20, value_bytes_max: 1 << 20, ..Limits::DEFAULT });
    for part in ["{ok = s}", "{err = s}", "{map = {key = {big_number = s}}}"] {
        for (byte, fits) in [(120, true), (255, false)] {
            let script = format!(
                "local s, t = ('\\{byte}'):rep(2^16), {{}} for i = 1, 90 do t[i] = {part} end return t"
            );
            let reply = group.execute(words(&["EVAL", &script, "0"]));
            assert_eq!(reply != CommandError::TOO_MUCH_MEMORY.into(), fits, "{script}");
        }
    }
}

/// Runs setup commands and then a transaction, in which `#` stands for a number. Returns how many
/// more steps the transaction takes if that number is hard to round.
fn rounding_price(level: FeatureLevel, lines: &str) -> u64 {
    let [hard, easy] = ["2.2250738585072016301231e-308", "0000002.2250738585072016e-308"].map(|number| {
        let (mut group, lines) = (Group::at_level(level), lines.replace('#', number));
        let mut commands = Vec::from_iter(lines.split("; ").map(command));
        let last = commands.pop().unwrap();
        for setup in commands {
            assert!(!matches!(group.execute(setup), Reply::Error(_)), "{lines}");
        }
        steps(&mut group, Command::batch([command("DEL other"), last]))
    });
    hard - easy
}

#[test]
fn only_numbers_that_may_be_hard_to_round_have_a_price() {
    for (text, steps) in [
        ("-1.7976931348623157e308", 0),
        ("0.0000012345678901234567", 0),
        ("1234567890.123456789", 0),
        ("12345678901234567890", 1),
        ("(2.4703282292062327208E-0324", 28),
        ("12345678901234567890e99999999999999999,12345678901234567890", 30),
    ] {
        assert_eq!(pontoon_resp::rounding_steps(text.as_bytes()), steps, "{text}");
    }
}

#[test]
fn commands_pay_for_rounding_numbers() {
    for lines in [
        "ZADD k # m",
        "ZINCRBY k # m",
        "ZCOUNT k (# 1",
        "ZRANGE k 0 # BYSCORE",
        "ZUNION 1 k WEIGHTS #",
        "GEOADD k # 0 m",
        "GEOSEARCH k FROMLONLAT 0 0 BYRADIUS # m",
        "INCRBYFLOAT k #",
        "INCREX k BYFLOAT #",
        "HINCRBYFLOAT k f #",
        "BLMPOP # 1 k LEFT",
        "EVAL redis.call(unpack(ARGV)) 0 BLPOP k #",
        "SET k #; INCRBYFLOAT k 1",
        "SET k #; INCREX k BYFLOAT 1",
        "HSET k f #; HINCRBYFLOAT k f 1",
        "RPUSH k #; SORT k",
    ] {
        assert!(rounding_price(Levels::KNOWN.highest, lines) >= 25, "{lines}");
        assert_eq!(rounding_price(FeatureLevel::FIRST, lines), 0, "{lines}");
    }
}

#[test]
fn a_search_pays_each_time_that_it_rounds_a_number() {
    let setup = "FT.CREATE i SCHEMA n NUMERIC t TAG g GEO; HSET a n # t #; HSET b n # t #";
    for (line, times) in [
        ("HSET c n # g #,#", 3),
        ("FT.SEARCH i @n>$p|@n<$p NOCONTENT PARAMS 2 p # DIALECT 2", 2),
        ("FT.AGGREGATE i * LOAD 1 @n", 2),
        ("FT.AGGREGATE i * APPLY @t+@t AS x", 4),
        ("FT.AGGREGATE i * APPLY abs(@t) AS x", 2),
        ("FT.AGGREGATE i * GROUPBY 0 REDUCE SUM 1 @t", 2),
        ("FT.AGGREGATE i * GROUPBY 0 REDUCE SUM 1 @n", 2),
    ] {
        assert!(rounding_price(Levels::KNOWN.highest, &format!("{setup}; {line}")) >= 25 * times, "{line}");
    }
}

#[test]
fn lua_pays_for_arithmetic_on_strings() {
    let mut group = Group::new();
    let mut price = |operand| {
        let script = format!("local s = {operand} for i = 1, 8000 do local _ = -s end");
        steps(&mut group, words(&["EVAL", &script, "0"]))
    };
    assert!(price("'0.1'") > 3 * price("0.1"));
    assert!(price("'1e-308'") > 10 * price("1e-308"));
}

#[test]
fn reading_a_string_costs_four_steps_per_chunk() {
    for (mut group, price) in [(Group::at_level(FeatureLevel::FIRST), 1), (Group::new(), 4)] {
        let [short, long] = [200, 300].map(|chunks| {
            group.execute(set("k", vec![1; chunks * pontoon_kv::layout::CHUNK_BYTES]));
            steps(&mut group, command("BITCOUNT k"))
        });
        assert_eq!(long - short, 100 * (price + 1), "counting takes one more");
    }
}

#[test]
fn adjacent_fields_share_the_price_of_their_chunk() {
    let mut group = Group::new();
    group.execute(set("k", vec![0; 100_000]));
    let fields = String::from_iter((0..1_000).map(|at| format!(" SET u8 #{} 1", 4 * at)));
    assert!(steps(&mut group, command(&format!("BITFIELD k{fields}"))) < 100);
}

/// Runs lines at the first and the newest level, which must reply alike. Returns the steps of the
/// last line at each level.
fn compare_levels(lines: &[String]) -> [u64; 2] {
    let (mut groups, mut before) = ([Group::at_level(FeatureLevel::FIRST), Group::new()], [0; 2]);
    for line in lines {
        before = groups.each_ref().map(|group| group.machine.steps());
        let [first, newest] = groups.each_mut().map(|group| group.run(line));
        assert!(first == newest && !matches!(first, Reply::Error(_)), "{line:.60}: {first:?}, {newest:?}");
    }
    [0, 1].map(|at| groups[at].machine.steps() - before[at])
}

#[test]
fn merging_sets_gives_the_same_members_for_fewer_steps() {
    for_seeds(0..10, |seed| {
        let random = &mut Rng::new(seed);
        let prefix = "m".repeat(*random.pick(&[0, 0, 70, 238]));
        let sizes = [("a", 500), ("b", 500), ("c", *random.pick(&[3, 100, 200, 2_000]))];
        let mut lines = Vec::from(sizes.map(|(key, len)| {
            (0..len)
                .fold(format!("SADD {key}"), |line, _| line + &format!(" {prefix}{}", random.below(1_500)))
        }));
        lines.extend(
            ["SINTER a b c", "SINTER a a", "SDIFF a b c", "SDIFF c a", "SINTERCARD 2 a b"].map(String::from),
        );
        let [first, newest] = compare_levels(&lines);
        assert!(newest < first / if prefix.is_empty() { 3 } else { 1 }, "{newest} steps, from {first}");
    });
}

#[test]
fn skipping_idle_consumers_gives_the_same_summary() {
    for_seeds(0..5, |seed| {
        let random = &mut Rng::new(seed);
        let prefix = "c".repeat(*random.pick(&[1, 300]));
        let fill = r#"EVAL "for id = 1, 600 do redis.call('XADD', 'k', id, 'f', 'v') end" 0"#;
        let mut lines = Vec::from([fill, "XGROUP CREATE k g 0"].map(String::from));
        for _ in 0..80 {
            let (name, number) = (format!("{prefix}{}", random.below(50)), random.within((1, 30)));
            lines.push(match random.below(6) {
                0 => format!("XGROUP CREATECONSUMER k g {name}"),
                1 => format!("XGROUP DELCONSUMER k g {name}"),
                2 => format!("XNACK k g FAIL IDS 1 {number}"),
                _ => format!("XREADGROUP GROUP g {name} COUNT {number} STREAMS k >"),
            });
            lines.push("XPENDING k g".to_owned());
        }
        let [first, newest] = compare_levels(&lines);
        assert!(newest < first, "{newest} steps, from {first}");
    });
}
