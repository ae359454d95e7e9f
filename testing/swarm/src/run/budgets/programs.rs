//! Random scripts and libraries, which vary in the work and the garbage of loading and running.

use bytes::Bytes;
use pontoon_lua::sha1_hex;

use crate::{Rng, Words};

/// Expressions of the counter `i`. They use no globals, which a loading library can't see.
const VALUES: &[&str] = &[
    "i",
    "i / 7",
    "{i}",
    "'s' .. i",
    "('x'):rep(i % 90)",
    "('%d'):format(i)",
    "(('a b'):gsub('%a', i))",
    "function() return i end",
];

/// `N` stands for a size, and `V` for one of the [`VALUES`].
const STATEMENTS: &[&str] = &[
    "for i = 1, N do local _ = V end",
    "for i = 1, N do kept[i] = V end",
    "for i = 1, N do kept[V] = i end",
    "do local t = {} for i = 1, N do t[i] = V end end",
    "do local function f(i) return i > 0 and f(i - 1) or V end f(N) end",
    "kept.text = ('text'):rep(N * 4)",
    "kept = {}",
];

/// Ends of a call. Some reveal the interpreter's state.
const RESULTS: &[&str] = &[
    "#kept",
    "redis.pcall('INCR', 'calls') and 1",
    "{os.clock() * 1e8, collectgarbage('count') * 1024, tostring({}), math.random(1e9)}",
    "collectgarbage()",
    "{pcall(error, 'caught')}",
];

/// The commands that load and call a script or a function. Both succeed with the default limits.
pub(super) struct Program {
    pub(super) load: Words,
    pub(super) call: Words,
}

impl Program {
    pub(super) fn draw(rng: &mut Rng) -> Program {
        let unused = "kept[1] = kept[2] ".repeat(draw_size(rng) as usize / 4);
        let start = format!("local kept = {{}} local function _() {unused} end\n{}", draw_statements(rng, 3));
        let body = format!("{} return {}", draw_statements(rng, 1), rng.pick(RESULTS));
        let words = |words: &[&str]| words.iter().map(|word| Bytes::from(word.to_string())).collect();
        let suffix = if rng.one_in(5) { "_RO" } else { "" };
        if rng.one_in(3) {
            let text = start + &body;
            let (name, script) =
                if rng.one_in(3) { ("EVAL", text.clone()) } else { ("EVALSHA", sha1_hex(text.as_bytes())) };
            let call = words(&[&format!("{name}{suffix}"), &script, "0"]);
            return Program { load: words(&["SCRIPT", "LOAD", &text]), call };
        }
        let flags = if suffix.is_empty() { "" } else { "'no-writes'" };
        let text = format!(
            "#!lua name=random\n{start} redis.register_function{{function_name = 'random', \
             flags = {{{flags}}}, callback = function() {body} end}}"
        );
        let call = words(&[&format!("FCALL{suffix}"), "random", "0"]);
        Program { load: words(&["FUNCTION", "LOAD", "REPLACE", &text]), call }
    }
}

fn draw_statements(rng: &mut Rng, count_max: u64) -> String {
    let count = rng.within((0, count_max));
    let statement = |_| {
        let (size, value) = (draw_size(rng).to_string(), *rng.pick(VALUES));
        rng.pick(STATEMENTS).replace('N', &size).replace('V', value) + "\n"
    };
    (0..count).map(statement).collect()
}

fn draw_size(rng: &mut Rng) -> u64 {
    let bits = rng.within((4, 12));
    rng.below(1 << bits)
}
