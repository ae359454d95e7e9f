//! `FT.AGGREGATE`: steps, reducers and expressions.

use pontoon_random::{Rng, for_seeds, short_or_long};
use pontoon_search::{Error, aggregate, search};

use crate::memory::{BYTES_MAX, MemoryIndex};

const PIPELINES: &[(&str, &str)] = &[
    ("foo LOAD * WITHCURSOR COUNT 1", "[1: {t foo} 0:]"),
    ("* LOAD * SORTBY 2 @n DESC MAX 1", "4: {n 10 g b v 00}"),
    ("* LIMIT 0 0", "4:"),
    ("world ADDSCORES LOAD 4 @__key x AS y APPLY @__score>0 AS __score", "1: {__score 1 __key 1 y 10}"),
    ("* FILTER @n>3", "2: {n 10} {n 10}"),
    ("* APPLY @n+1 AS m LIMIT 1 2", "3: {n 10 m 11} {}"),
    ("* FILTER `@n<3 || !exists(@n)`", "2: {n 2.5} {}"),
    ("* LIMIT 1 2 SORTBY 3 @n DESC @s", "4: {n 10} {n 2.5 s bb}"),
    ("* SORTBY 1 @n MAX 2 GROUPBY 0 REDUCE SUM 1 @n", "1: {__generated_aliassumn 12.5}"),
    ("* GROUPBY 1 @g REDUCE COUNT 0 AS c", "3: {g Nil c 1} {g A,b c 1} {g b c 2}"),
    ("hello APPLY split(@g) AS g GROUPBY 1 @g REDUCE TOLIST 1 n AS n", "2: {g A n [2.5]} {g b n [2.5 10]}"),
    ("nothing GROUPBY 0 REDUCE COUNT 0", "0:"),
    ("* GROUPBY 0 REDUCE AVG 1 n AS a REDUCE STDDEV 1 n AS d", "1: {a 7.5 d 4.33012701892}"),
    ("* GROUPBY 0 REDUCE MIN 1 n AS a REDUCE QUANTILE 2 n 0.5 AS q", "1: {a 2.5 q 10}"),
    ("* GROUPBY 0 REDUCE COUNT_DISTINCT 1 n AS c REDUCE FIRST_VALUE 4 s BY n DESC AS f", "1: {c 2 f aa}"),
    ("`@n:[10 10]` GROUPBY 0 REDUCE RANDOM_SAMPLE 2 n 1 AS r", "1: {r [10]}"),
    ("`*=>[KNN 2 @v $v AS d]` PARAMS 2 v 00 DIALECT 2", "2: {d 0} {d 2}"),
    ("* GROUPBY 1 @g SORTBY 1 @n", "Property `n` not loaded nor in schema"),
    ("* LIMIT 0 1 APPLY 1 AS z SORTBY 1 @z", "Property `z` is computed after LIMIT: put LIMIT after SORTBY"),
    ("* GROUPBY 0 REDUCE COLLECT 0", "ERR the reducer COLLECT is not supported by Pontoon"),
    ("* APPLY @t+1 AS z", "Could not convert value to a number"),
    ("* FILTER 1+)", "Syntax error at offset 2 near ')'"),
];

const EXPRESSIONS: &[(&str, &str)] = &[
    ("8-2 - 1 + 2 * 3 ^ 2 % 4", "7"),
    ("2 ^ 3 ^ 2 / -(4)", "-128"),
    ("1 || 0 && 0", "1"),
    ("! 1 == 2", "1"),
    ("'10' < '9' && '10' > 9 && 'a' != 1", "1"),
    ("1 / 3", "0.333333333333"),
    ("1e20", "1e+20"),
    (".00001", "1e-05"),
    ("637387878524969984 * 10", "6373878785249699840"),
    ("sqrt( -1 )", "nan"),
    ("log( 0 )", "-inf"),
    ("upper( 'a\\'b' )", "A'B"),
    ("substr( 'hello' , -4 , -1 )", "ell"),
    ("contains( 'aaa' , \"aa\" )", "2"),
    ("format( '%s%%%s' , 1.5 , NULL )", "1.5%(null)"),
    ("split( 'a;;b-cx' , ';-' , 'x' )", "[a b c]"),
    ("geodistance( '1,1' , 2 , 2 )", "157269.79"),
    ("month( 1700000000 )", "1698796800"),
    ("dayofyear( 1735689599 )", "365"),
    ("dayofmonth( 951782400 )", "29"),
    ("year( 1735689600 )", "2025"),
];

#[test]
fn steps_transform_the_rows_in_order() {
    let mut index = MemoryIndex::example();
    for (request, reply) in PIPELINES {
        assert_eq!(index.aggregate(request), *reply, "{request}");
    }
}

#[test]
fn expressions_compute_and_print_their_values() {
    let mut index = MemoryIndex::example();
    for (expression, value) in EXPRESSIONS {
        assert_eq!(
            index.aggregate(&format!("foo APPLY `{expression}` AS r")),
            format!("1: {{r {value}}}"),
            "{expression}"
        );
    }
}

#[test]
fn aggregations_stay_within_stack_memory_and_work_limits() {
    let mut index = MemoryIndex::example();
    for nested in ["(", "!", "-", "abs(", "2^"] {
        let reply = index.aggregate(&format!("* FILTER {}1", nested.repeat(5000)));
        assert_eq!(reply, "ERR an expression can be nested at most 64 deep");
    }
    assert_eq!(index.aggregate(&format!("foo APPLY {}0 AS r", "1+".repeat(5000))), "1: {r 5000}");
    assert!(index.aggregate(&format!("*{}", " GROUPBY 0".repeat(17))).contains("at most 16"));
    assert!(index.aggregate(&format!("*{}", " FILTER 1".repeat(1025))).contains("at most 1024"));
    let names: String = (0..4097).map(|number| format!(" p{number}")).collect();
    assert!(index.aggregate(&format!("* LOAD 4097{names}")).contains("at most 4096"));

    let doubling = format!("foo{}", " APPLY format('%s%s',@t,@t) AS t".repeat(60));
    assert_eq!(index.run(aggregate, &doubling), Err(Error::Interrupted));
    assert!(index.usage.peak_bytes > BYTES_MAX);

    // All 2^50 combinations fall into one group, so only the work is excessive.
    let lists: String = (0..50).map(|number| format!(" APPLY split('a,a') AS k{number}")).collect();
    let keys: String = (0..50).map(|number| format!(" @k{number}")).collect();
    assert_eq!(index.run(aggregate, &format!("foo{lists} GROUPBY 50{keys}")), Err(Error::Interrupted));
    assert!(index.usage.peak_bytes < BYTES_MAX);
}

#[test]
fn mutated_requests_give_a_reply_or_are_refused() {
    let mut examples = Vec::from_iter(PIPELINES.iter().map(|(request, _)| request.to_string()));
    examples.extend(EXPRESSIONS.iter().map(|(expression, _)| format!("* APPLY ` {expression} `")));
    examples.push("hello WITHSORTKEYS SORTBY n DESC RETURN 3 t AS u LIMIT 1 2 SLOP 1 INKEYS 1 1".to_string());
    let words = Vec::from_iter(examples.iter().flat_map(|example| example.split(' ')));
    let extremes = [
        "0",
        "-1",
        "9223372036854775807",
        "-inf",
        "inf",
        "0/0",
        "''",
        "'",
        "\\",
        "\u{ff}",
        "@v",
        "split(@g)",
    ];
    for_seeds(0..short_or_long(10, 2000), |seed| {
        let mut rng = Rng::new(seed);
        let mut index = MemoryIndex::example();
        for _ in 0..500 {
            let mut request = Vec::from_iter(rng.pick(&examples).split(' '));
            if rng.one_in(3) {
                request.extend(rng.pick(&examples).split(' ').skip(1));
            }
            for _ in 0..rng.below(3) {
                let word = *if rng.one_in(2) { rng.pick(&words) } else { rng.pick(&extremes) };
                let at = rng.index(request.len());
                request.splice(at..at + rng.index(2), [word]);
            }
            let request = request.join(" ");
            for result in [index.run(aggregate, &request), index.run(search, &request)] {
                assert!(
                    matches!(result, Ok(_) | Err(Error::Invalid(_) | Error::OverLimit(_))),
                    "{request}: {result:?}"
                );
            }
        }
    });
}
