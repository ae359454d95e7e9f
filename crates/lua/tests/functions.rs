//! Loading a function library is bounded, and each call sees it in its freshly loaded state.

use pontoon_lua::{Bounds, Failure, Interpreter, Script};

use crate::common::{ARGV, KEYS, data::Data, run, show};

/// Shows addresses, memory in use, random numbers, and traces of earlier calls.
const CURIOUS: &str = "#!lua name=curious
local calls = {}
redis.register_function('show', function(keys, args)
    calls[#calls + 1] = {}
    return {#calls, tostring(calls), collectgarbage('count') * 1024, math.random(1e9), keys[1], args[2]}
end)";

fn call(interpreter: &mut Interpreter, library: &str, function: &str) -> String {
    let script = Script { text: library.as_bytes(), keys: &KEYS, arguments: &ARGV, seed: 1 };
    show(&interpreter.run_function(function, &script, Bounds::default(), &mut Data::default()))
}

#[test]
fn each_call_sees_the_library_in_its_freshly_loaded_state() {
    let mut interpreter = Interpreter::new();
    let result = call(&mut interpreter, CURIOUS, "show");
    assert!(result.starts_with("[1, \"table: ") && result.ends_with(", \"k1\", \"10\"]"), "{result}");
    let cost = interpreter.cost();
    assert_eq!((call(&mut interpreter, CURIOUS, "show"), interpreter.cost()), (result.clone(), cost));
    assert_eq!(call(&mut Interpreter::new(), CURIOUS, "show"), result);
    assert_eq!(call(&mut interpreter, CURIOUS, "other"), "-ERR Function not found");
}

#[test]
fn a_library_cannot_run_as_a_script_even_once_loaded() {
    let mut interpreter = Interpreter::new();
    let result = run(&mut interpreter, CURIOUS, &mut Data::default());
    assert_eq!(show(&result), "-ERR Unknown lua shebang option: name=curious");
    assert!(interpreter.functions(CURIOUS.as_bytes(), Bounds::default()).is_ok());
    assert_eq!(run(&mut interpreter, CURIOUS, &mut Data::default()), result);
}

#[test]
fn loading_a_library_is_bounded() {
    let mut interpreter = Interpreter::new();
    let bounds = Bounds { cost_max: 2_000_000, ..Bounds::default() };
    for text in [
        "while true do end",
        "local t = {} while true do t[#t + 1] = {} end",
        "while true do redis.log(0, ('x'):rep(100000)) end",
        "local t = {} for i = 1, 100000 do t[i] = 'no-writes' end
         for i = 1, 1000 do redis.register_function{function_name = 'f' .. i, callback = function() end, flags = t} end",
    ] {
        let result = interpreter.functions(format!("#!lua name=l\n{text}").as_bytes(), bounds);
        assert!(matches!(result, Err(Failure::Exceeded(_))), "{text}: {result:?}");
    }
}

#[test]
fn a_library_has_up_to_1000_functions() {
    let load = |count: u32| {
        let text = format!(
            "#!lua name=l\nfor i = 1, {count} do redis.register_function('f' .. i, function() return i end) end"
        );
        Interpreter::new().functions(text.as_bytes(), Bounds::default()).map(|functions| functions.len())
    };
    assert_eq!(load(1000), Ok(1000));
    assert!(matches!(load(1001), Err(Failure::Error(text)) if text.ends_with(b"to 1,000 functions")));
}
