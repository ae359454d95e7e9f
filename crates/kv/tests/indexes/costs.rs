//! What queries cost inside and outside of the log.

use super::*;

/// An index in which each user has ten documents.
fn library(documents: usize) -> Group {
    let mut group = Group::new();
    run(&mut group, &format!("{CREATE} user TAG kind TAG n NUMERIC p GEO"));
    let document = |n: usize| {
        let (user, kind, padding) = (n / 10, n % 3, "more ".repeat(n % 7));
        command(&format!(
            "HSET d{n} t 'all word{n} {padding}' v a{kind} user u{user} kind K{kind} n {n} p 1,{kind}"
        ))
    };
    for first in (0..documents).step_by(100) {
        apply(&mut group, (first..first + 100).map(document));
    }
    group
}

fn steps_in_log(group: &mut Group, line: &str) -> u64 {
    let before = group.machine.steps();
    let reply = run(group, line);
    assert!(!matches!(reply, Reply::Error(_)), "{line}: {reply:?}");
    assert_eq!(reply, group.read(line), "{line}");
    group.machine.steps() - before
}

/// Once a feature level is released, a different number here would make its replicas diverge.
#[test]
fn the_price_of_a_query_in_the_log_is_frozen() {
    let mut group = library(300);
    let steps = [
        "FT.SEARCH i *",
        "FT.SEARCH i '@user:{u7} @kind:{k1}'",
        "FT.SEARCH i * INKEYS 2 d1 d2",
        "FT.SEARCH i 'all | more' WITHSCORES",
        r#"FT.SEARCH i '"all word7" -more'"#,
        "FT.SEARCH i '%word7% | wor*'",
        "FT.SEARCH i '@n:[5 200] @p:[1 1 5 km]' SORTBY n DESC",
        "FT.SEARCH i '*=>[KNN 3 @v $v]' PARAMS 2 v aa DIALECT 2",
        "FT.SEARCH i '@v:[VECTOR_RANGE 1 $v]' PARAMS 2 v a0 DIALECT 2",
        "FT.AGGREGATE i * GROUPBY 1 @kind REDUCE COUNT 0",
        "FT.AGGREGATE i more ADDSCORES APPLY @n*2 AS m SORTBY 1 @m",
        "FT.TAGVALS i user",
        "FT.SEARCH i word12*",
        "FT.SEARCH i -@user:{u7}",
    ]
    .map(|line| steps_in_log(&mut group, line));
    assert_eq!(steps, [194, 98, 55, 1064, 57, 2060, 464, 1453, 1935, 669, 956, 4232, 209, 201]);
}

#[test]
fn a_selective_query_in_the_log_ignores_other_documents() {
    let line = "FT.SEARCH i '(all wor* @n:[0 inf] @user:{u7})=>[KNN 3 @v $v]' PARAMS 2 v aa DIALECT 2";
    let [small, large] = [300, 1_500].map(|documents| steps_in_log(&mut library(documents), line));
    assert!(large < small + small / 4, "{small} and {large} steps");
}

#[test]
fn a_selective_query_samples_little_of_a_common_word() {
    let mut group = Group::new();
    run(&mut group, "FT.CREATE i SCHEMA user TAG n NUMERIC a TEXT b TEXT c TEXT d TEXT");
    let document = |n: usize| {
        let [a, b, c, d] =
            [2, 3, 5, 7].map(|period| if n.is_multiple_of(period) { "hats cats" } else { "hat cat" });
        command(&format!("HSET d{n} user u{} n {n} a '{a} w{}' b '{b}' c '{c}' d '{d}'", n % 200, n % 200))
    };
    for first in (0..2_000).step_by(100) {
        apply(&mut group, (first..first + 100).map(document));
    }
    settle(&mut group);
    for query in
        ["'@user:{u7} (hat|cat)'", "'@n:[10 19] (hat|cat)'", "'w7 (hat|cat)'", "hat|cat INKEYS 2 d1 d2"]
    {
        let line = format!("FT.SEARCH i {query} NOCONTENT DIALECT 2");
        let [ranked, counted] =
            [10, 0].map(|page| steps_in_log(&mut group, &format!("{line} LIMIT 0 {page}")));
        assert!(ranked < counted + 400, "{query}: {ranked} steps, and {counted} without scores");
    }
}
