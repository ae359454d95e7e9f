//! The query grammar and the matcher.

use pontoon_search::{Error, Node, Query, QueryOptions, Result, Unmetered, Value};

use super::{Budget, arguments, build, schema, string};

const SCHEMA: &str =
    "SCHEMA t TEXT u TEXT g TAG n NUMERIC p GEO v VECTOR FLAT 6 TYPE INT8 DIM 2 DISTANCE_METRIC L2";

fn parse(definition: &str, dialect: u8, query: &str) -> Result<Query> {
    let params = &arguments(r"word X\-y three 3 blob ab");
    let options = QueryOptions { dialect, params, ..QueryOptions::default() };
    Query::parse(query.as_bytes(), &schema(definition), &options, &mut Unmetered)
}

fn matches(definition: &str, query: &str, value: Value) -> Result<bool> {
    let row = build(&schema(definition), &[value])?;
    parse(definition, 2, query)?.filter.matches(&row, &mut Budget(100_000))
}

/// Checks queries on a field `f`, each with a value that matches and one that doesn't.
fn check(field: &str, cases: &[(&str, &str, &str)]) {
    for (query, hit, miss) in cases {
        let results = [hit, miss].map(|value| matches(&format!("SCHEMA f {field}"), query, string(value)));
        assert_eq!(results, [Ok(true), Ok(false)], "{query}");
    }
}

#[test]
fn precedence_depends_on_the_dialect() {
    for (query, first, later) in [
        ("-x y", "-(x y)", "(-x) y"),
        ("-x | y", "-(x|y)", "(-x)|y"),
        ("-x -y", "(-x) (-y)", "(-x) (-y)"),
        ("~x -y", "~(x -y)", "(~x) (-y)"),
        ("-x yy* z", "-(x yy* z)", "(-(x yy*)) z"),
        ("(@g:{x}) (@g:{y}) | (@g:{z})", "@g:{x} @g:{y|z}", "(@g:{x} @g:{y})|@g:{z}"),
        ("x y | z", "(x y)|z", "(x y)|z"),
        ("x|y @g:{q}", "(x|y) @g:{q}", "x|(y @g:{q})"),
        ("x|y|z @g:{q}", "(x|y|z) @g:{q}", "(x|y|z) @g:{q}"),
        ("@g:{x} | y \"z\"", "@g:{x|y} \"z\"", "(@g:{x})|(y \"z\")"),
        ("@t:x y", "@t:(x y)", "(@t:x) y"),
        ("@t:x @u:y", "(@t:x) (@u:y)", "(@t:x) (@u:y)"),
        ("@g:{x} | y", "@g:{x|y}", "(@g:{x})|y"),
        ("x y=>{$weight:2}", "(x y)=>{$weight:2}", "x (y=>{$weight:2})"),
        ("@t:'x y'", "@t:(x y)", "@t:\"x y\""),
        ("x AND y -the", "x y", "x y"),
    ] {
        for (dialect, explicit) in [(1, first), (2, later), (3, later)] {
            assert_eq!(parse(SCHEMA, dialect, query), Ok(parse(SCHEMA, 2, explicit).unwrap()), "{query}");
        }
    }
}

#[test]
fn tags_match_as_a_whole() {
    let long = "x".repeat(300);
    let cases = [
        ("@f:{x.y}", "X Y", "x.y"),
        (r"@f:{x\.y | z}", "x.y", "x"),
        ("@f:{$word}", "x-y", r"x\-y"),
        ("@f:{007}", "007", "7"),
        ("@f:{\"it's-a\"}", "it's-a", "it"),
        ("@f:{lord of the rings}", "Lord of the Rings", "lord of rings"),
        ("@f:{a*}", "b,ab", "ba"),
        (r"@f:{*a\*}", "ba*", "bab"),
        ("@f:{\"\"}", "a,", "a"),
        (&format!("@f:{{{long}a}}"), &format!("{long}a"), &format!("{long}b")),
        ("@f:{*xa}", &format!("{long}a"), &format!("{long}b")),
    ];
    check("TAG INDEXEMPTY", &cases);
    check("TAG CASESENSITIVE", &[("@f:{Ab}", "Ab", "ab"), ("@f:{A*}", "Ab", "ab")]);
}

#[test]
fn words_match_by_stem_pattern_and_position() {
    let cases = [
        ("running", "runs", "runner"),
        ("-running", "walk", "run"),
        ("ÄPFEL", "äpfel", "apfel"),
        ("foo-bar", "foo", "foo-bar"),
        (r#""a\.b""#, r"a\.b", "a.b"),
        ("\"dogs running\"", "dogs\nrunning", "dog runs"),
        ("\"king of spain\"", "king in spain", "spain king"),
        ("\"x x\"", "y x x", "x y x"),
        ("(x y z)=>{$slop:1}", "z q y x", "x q y q z"),
        ("(x (y|z) -q)=>{$slop:0; $inorder:true}", "y x z", "y z x"),
        ("x ~y", "x", "y"),
        ("*ppi", "mississippi", "happy"),
        ("*aab*", "aaabb", "abab"),
        ("w'?b*c'", "äbcxc", "aabc"),
        ("%cat%", "cät", "act"),
        ("%%cat%%", "act", "dog"),
        ("@f:''", "", "the"),
    ];
    check("TEXT INDEXEMPTY", &cases);
    check("TEXT NOSTEM", &[("running", "running", "run")]);
    let array = Value::Array(vec![string("x"), string("y")]);
    assert_eq!(matches("ON JSON SCHEMA $.f TEXT", "\"x y\"", array), Ok(false));
}

#[test]
fn ranges_respect_their_bounds() {
    let cases = [
        ("@f:[(1 2]", "2", "1"),
        ("@f:[-inf (0]", "-1e-300", "-0"),
        ("@f:[0 +inf]", "-0", "-1"),
        ("@f:[-$three -.5]", "-3", "-0.4"),
        ("@f:[1e+3]", "1000", "1001"),
        ("@f>=$three", "3", "2.9"),
        ("@f<3", "-inf", "3"),
        ("@f!=3", "4", "3.0"),
    ];
    check("NUMERIC", &cases);
    check("GEO", &[("@f:[-1 0 112 KM]", "-1, 1", "-1,1.01")]);
}

#[test]
fn null_is_distinct_from_missing() {
    let is_missing = |value| matches("ON JSON SCHEMA $.f AS f TAG INDEXMISSING", "ismissing(@f)", value);
    assert_eq!([Value::Missing, Value::Null].map(is_missing), [Ok(true), Ok(false)]);
}

#[test]
fn vector_clauses_name_their_distance() {
    for (query, alias) in [
        ("(*)=>[KNN 3 @v $blob]", "__v_score"),
        ("x=>[knn $three @v $blob HYBRID_POLICY BATCHES EF_RUNTIME $three AS D]", "D"),
        ("*=>[KNN 3 @v $blob]=>{$YIELD_DISTANCE_AS: d}", "d"),
    ] {
        let knn = parse(SCHEMA, 2, query).unwrap().knn.unwrap();
        assert_eq!((knn.count, knn.vector, knn.alias), (3, "ab".into(), alias.into()));
    }
    let query = parse(SCHEMA, 2, "@v:[VECTOR_RANGE .5 $blob]=>{$yield_distance_as: d; $epsilon: 0.1}");
    let Node::VectorRange(range) = query.unwrap().filter else { panic!("expected a range") };
    assert_eq!((range.radius, range.alias), (0.5, Some("d".into())));
}

#[test]
fn a_bad_query_is_refused_with_its_reason() {
    for (dialect, query, reason) in [
        (1, "(@someText:\"the quick\")", "Syntax error at offset 12 near the"),
        (1, "$word", "Syntax error at offset 0 near word"),
        (1, "*=>[KNN 3 @v $blob]", "Syntax error"),
        (2, "@g:{x-y}", "Syntax error at offset 5 near x"),
        (2, "@t:(@n:[1 2])", "Syntax error at offset 4 near n"),
        (2, "x @zz:y", "Unknown field at offset 2 near zz"),
        (2, "@t:{x}", "Expected a TAG field"),
        (2, "$zz", "No such parameter `zz`"),
        (2, "@t:''", "Use `INDEXEMPTY`"),
        (2, "ismissing(@t)", "'INDEXMISSING'"),
        (2, "@n:[$word 1]", "Bad lower range"),
        (2, "@p:[1 2 0 m]", "Invalid GeoFilter radius"),
        (2, "@p:[WITHIN $word]", "GEOSHAPE is not supported"),
        (2, "x=>{$phonetic:true}", "$phonetic is not supported"),
        (2, "x=>{$epsilon:1}", "Invalid attribute epsilon"),
        (2, "*=>[KNN 3 @v $three]", "blob size (1)"),
        (2, &format!("%{}%", "x".repeat(129)), "at most 128 bytes"),
        (2, &" ".repeat((1 << 20) + 1), "longer than"),
    ] {
        let error = parse(SCHEMA, dialect, query).unwrap_err().to_string();
        assert!(error.contains(reason), "{reason}: {error}");
    }
    assert_eq!(parse(SCHEMA, 1, "@zz:y").unwrap().filter, Node::Nothing);
}

#[test]
#[expect(clippy::disallowed_types, reason = "only a new thread can have a small stack")]
fn the_deepest_query_fits_in_a_small_stack() {
    let check = || {
        let nested =
            |depth| format!("{}x{}", "(@f:y|y|y|x ".repeat(depth), " @f:x)=>{$weight:2}".repeat(depth));
        assert_eq!(matches("SCHEMA f TEXT", &nested(31), string("x")), Ok(true));
        for depth in [32, 127] {
            let error = parse("SCHEMA f TEXT", 2, &nested(depth)).unwrap_err();
            assert!(error.to_string().contains("nested"));
        }
        for query in [nested(129), "-".repeat(999), "~".repeat(999), "@t:".repeat(999)] {
            assert!(parse(SCHEMA, 1, &query).unwrap_err().to_string().contains("nested"));
        }
    };
    std::thread::Builder::new().stack_size(1 << 20).spawn(check).unwrap().join().unwrap();
}

#[test]
fn expensive_matching_is_metered() {
    let similar: String = (0..100).map(|number| format!("{number:0120} ")).collect();
    for (query, text) in [
        (format!("*{}y*", "x".repeat(1000)), "x".repeat(5000)),
        (format!("%{}%", "x".repeat(120)), similar),
        (format!("\"{}\"", "x ".repeat(100)), "x y ".repeat(1000)),
    ] {
        assert_eq!(matches("SCHEMA f TEXT", &query, string(&text)), Err(Error::Interrupted));
    }
}

#[test]
fn each_use_of_a_parameter_is_metered() {
    let params = &arguments(&format!("p {}", "x".repeat(10_000)));
    let options = QueryOptions { dialect: 2, params, ..QueryOptions::default() };
    let parse = |query: &[u8]| Query::parse(query, &schema(SCHEMA), &options, &mut Budget(100_000)).err();
    assert_eq!([parse(b"$p*"), parse(b"$p* $p* $p*")], [None, Some(Error::Interrupted)]);
}

#[test]
fn the_positions_of_a_phrase_are_bounded() {
    let text = "x ".repeat(1025);
    let row = build(&schema("SCHEMA f TEXT"), &[string(&text)]).unwrap();
    let phrase = parse("SCHEMA f TEXT", 2, &format!("'{text}'")).unwrap().filter;
    assert!(matches!(phrase.matches(&row, &mut Budget(u64::MAX)), Err(Error::OverLimit(_))));
}
