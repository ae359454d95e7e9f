//! The fuzz target of this crate, on scripts changed at random.

use pontoon_fuzz_support::Target;
use pontoon_lua::fuzz;

const SCRIPTS: [&str; 8] = [
    "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) else return 0 end",
    "local t = {} for k, v in pairs({a = 1, [{}] = 2, [print] = 3}) do t[#t + 1] = v end return t",
    "return {tostring({}), collectgarbage('count'), math.random(1000), tostring(print or type)}",
    "return ('key=value; other=2'):gsub('(%w+)=(%w*)', function(k, v) return v .. '=' .. k end)",
    "local t = cjson.decode('{\"a\":[1,2.5,null,\"x\\\\n\"],\"b\":{}}') t.a[5] = {} return cjson.encode(t)",
    "return {cmsgpack.unpack(cmsgpack.pack({1, 'two', {three = 3}}, -5, 0.1)), struct.pack('>I2s', 1, 'x')}",
    "local f = coroutine.wrap(function(...) for i = 1, select('#', ...) do coroutine.yield(i) end end) \
     return {f(1, 2), f(), pcall(f), string.format('%5.2f|%-8s|%x', 3.14159, 'ab', 255)}",
    "local t = {5, 3, 9, 1} table.sort(t, function(a, b) return a > b end) table.insert(t, 2, 7) \
     return {table.concat(t, ','), unpack(t, 2, 3)}",
];

#[test]
fn scripts() {
    let examples: Vec<_> = SCRIPTS.map(|script| script.as_bytes().to_vec()).into();
    Target { name: "script", check: fuzz::script, held_bytes_max: 4 << 20 }.run(&examples);
}
