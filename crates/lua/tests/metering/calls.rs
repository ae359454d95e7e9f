//! Generates calls of every library function.
//!
//! The functions are found by walking the global table, and their signatures by trying each kind of
//! value in each position, so a new function is covered without a change here.

use pontoon_lua::{Bounds, Interpreter, Script, Value};
use pontoon_random::{Rng, short_or_long};

use crate::common::{data::Data, run, show};

/// Functions for building values. `N` is the length of a long string.
pub(crate) const PRELUDE: &str = "
    local function long(part) return part:rep(N / #part) end
    local function fill(pair)
        local t = {} for i = 1, N / 50 do local k, v = pair(i) t[k] = v end return t
    end
    local function list(value) return fill(function(i) return i, value end) end
    local function clear(t) for k in next, t do t[k] = nil end return t end";

const KINDS: [&[&str]; 5] = [LONG_STRINGS, SHORT_STRINGS, NUMBERS, TABLES, CALLBACKS];

const LONG_STRINGS: &[&str] = &[
    "long'x'",
    "long' '",
    r"long'\0'",
    r"long'\n'",
    r"long'\255'",
    r"long'\145'",
    "long'%0'",
    "long'%1'",
    "'[^' .. long'y' .. ']*'",
    "'[^' .. long'y' .. ']-y'",
    "'%f[' .. long'y' .. ']'",
    "'[' .. long'0.1,' .. '1]'",
];

const SHORT_STRINGS: &[&str] = &[
    "''",
    "'s'",
    "'%.40s'",
    "'%q'",
    "'%.99g'",
    "'%bxy'",
    "('()'):rep(32)",
    "('('):rep(16) .. '.*' .. (').'):rep(16)",
    "('b'):rep(40)",
];

const NUMBERS: &[&str] = &["1", "-1", "36", "2^31 - 1", "-2^31", "1e308", "5e-324", "0/0", "long'0' .. 2"];

const TABLES: &[&str] = &[
    "list(1e300 / 3)",
    "list('')",
    r"list(long'\0')",
    "fill(function(i) return -i, i end)",
    "list(clear(list(1)))",
    "(function(t) t[1], t[2] = t, t return t end){}",
    "setmetatable({1, 2}, {__index = error, __tostring = error, __call = error})",
];

/// `a1` is the call's first argument.
const CALLBACKS: &[&str] = &[
    "function() end",
    "function() return a1 end",
    "function() error(a1) end",
    "function() coroutine.yield() end",
    "function() clear(a1) end",
    "function() clear(a1) for i = 1, N / 400 + 4 do a1[i + 0.5] = i end end",
];

/// A function and its arguments, as Lua expressions.
pub(crate) struct Call {
    function: String,
    pub(crate) arguments: Vec<&'static str>,
}

impl Call {
    pub(crate) fn is_large(&self) -> bool {
        self.arguments.iter().any(|value| value.contains("long'") || TABLES.contains(value))
    }

    pub(crate) fn ends_with_callback(&self) -> bool {
        self.arguments.last().is_some_and(|value| CALLBACKS.contains(value))
    }

    /// Returns statements that define the variables in [`Call::operands`].
    pub(crate) fn setup(&self) -> String {
        let values = [&[self.function.as_str()], &self.arguments[..]].concat().join(", ");
        format!("local f, a1, a2, a3, a4 f, a1, a2, a3, a4 = {values}")
    }

    /// Returns the arguments for `pcall`.
    pub(crate) fn operands(&self) -> String {
        ["f", "a1", "a2", "a3", "a4"][..=self.arguments.len()].join(", ")
    }
}

/// Returns an expression for each function that a script can reach.
pub(crate) fn functions(lua: &mut Interpreter) -> Vec<String> {
    let script = "
        local names = {'getmetatable(_G).__index', '(ipairs{})'}
        for name, value in pairs(_G) do
            if type(value) == 'function' then names[#names + 1] = name end
            if type(value) == 'table' and name ~= '_G' and name ~= 'server' then
                for field, value in pairs(value) do
                    if type(value) == 'function' then names[#names + 1] = name .. '.' .. field end
                end
            end
        end
        return table.concat(names, ' ')";
    let Ok(Value::Bytes(names)) = run(lua, script, &mut Data::default()) else { panic!("no names") };
    let names: Vec<_> = str::from_utf8(&names).unwrap().split(' ').map(String::from).collect();
    assert!(names.len() > 120, "{names:?}");
    names
}

/// Returns calls of a function. For each combination of kinds that the function accepts, every
/// value appears in every position.
pub(crate) fn calls(lua: &mut Interpreter, function: &str, rng: &mut Rng) -> Vec<Call> {
    let mut calls = Vec::new();
    let mut signatures: Vec<Vec<&[&str]>> = vec![Vec::new()];
    while let Some(kinds) = signatures.pop() {
        let mut columns: Vec<_> = kinds.iter().map(|values| values.to_vec()).collect();
        columns.iter_mut().for_each(|values| rng.shuffle(values));
        // Some functions accept anything, so they never report a bad first argument.
        let mut takes_more = kinds.is_empty();
        let mut rejected = 0;
        for row in 0..columns.iter().map(Vec::len).max().unwrap_or(1) {
            let arguments = columns.iter().map(|values| values[row % values.len()]).collect();
            let call = Call { function: function.into(), arguments };
            let wrong = wrong_argument(lua, &call, "");
            if wrong.is_none() {
                takes_more = takes_more || wrong_argument(lua, &call, ", true") > Some(kinds.len());
                calls.push(call);
            } else if wrong > Some(kinds.len()) {
                takes_more = true;
            } else {
                // Only three in a row rule out a signature, because types can depend on a format.
                rejected += 1;
                if rejected == 3 && row == 2 {
                    break;
                }
            }
        }
        if takes_more && kinds.len() < short_or_long(3, 4) {
            signatures.extend(KINDS.map(|kind| [&kinds[..], &[kind]].concat()));
        }
    }
    calls
}

/// Makes a call with small values, and returns the position of an argument that is missing or has
/// the wrong type.
fn wrong_argument(lua: &mut Interpreter, call: &Call, more: &str) -> Option<usize> {
    let (setup, operands) = (call.setup(), call.operands());
    let text = format!("local N = 8 {PRELUDE} {setup} local ok, e = pcall({operands}{more}) return ok or e");
    let script = Script::<&str> { text: text.as_bytes(), keys: &[], arguments: &[], seed: 0 };
    let reply =
        show(&lua.run(&script, Bounds { cost_max: 10_000, ..Bounds::default() }, &mut Data::default()));
    if reply.contains("wrong number of arguments to") {
        return Some(call.arguments.len() + usize::from(call.arguments.len() < 3));
    }
    let (position, problem) = reply.split_once("bad argument #")?.1.split_once(' ')?;
    (problem.contains(" expected") || problem.contains("no value")).then(|| position.parse().unwrap())
}
