//! From feature level 2 on, prices follow the work that a request really causes.

use pontoon_kv::{Command, CommandError, FeatureLevel, Limits, Outcome, Reply};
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
