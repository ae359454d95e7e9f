//! Compares planned queries with a scan of all rows, and bounds what they read.

use pontoon_random::{Rng, for_seeds, short_or_long};
use pontoon_search::{
    Matcher, Meter, Query, QueryOptions, Result, Strategy, Unmetered, VectorRange, aggregate, search,
    tag_values,
};

use crate::memory::{MemoryIndex, show, words};

const FIELDS: &str = "t TEXT u TEXT WEIGHT 0.3 g TAG INDEXMISSING n NUMERIC l GEO v VECTOR FLAT 6 TYPE UINT8 DIM 1 DISTANCE_METRIC L2";
const OPTIONS: &str = "NOCONTENT PARAMS 2 v 3 DIALECT 2";

/// A document's distance from the vector in `OPTIONS`.
#[derive(Clone, Copy)]
struct Distance(Option<u8>);

impl Meter for Distance {
    fn spend(&mut self, _: u64) -> Result<()> {
        Ok(())
    }

    fn hold(&mut self, _: usize) -> Result<()> {
        Ok(())
    }
}

impl Matcher for Distance {
    fn is_in_range(&mut self, range: &VectorRange) -> Result<bool> {
        Ok(f64::from(self.0.unwrap()) <= range.radius)
    }
}

fn word(rng: &mut Rng) -> &'static str {
    ["run", "running", "runs", "red", "bed", "blue"][rng.index(6)]
}

/// Returns a common tag, a rare tag, or one whose list name is shortened.
fn tag(rng: &mut Rng) -> String {
    match rng.below(20) {
        0 => "x".repeat(300) + word(rng),
        1..5 => format!("rare{}", rng.below(30)),
        _ => word(rng).to_string(),
    }
}

fn point(rng: &mut Rng) -> String {
    format!("{} {}", rng.pick(&[-179.5, 0.0, 1.0, 180.0]), rng.pick(&[-85.0, -0.5, 0.5, 84.0, 85.0]))
}

fn document(rng: &mut Rng) -> String {
    let mut fields = vec![
        format!("t `{} {} {}`", word(rng), word(rng), word(rng)),
        format!("u `{}`", String::from_iter((0..rng.below(20)).map(|_| *rng.pick(&["x ", "x ", "runs "])))),
        match rng.below(4) {
            0 => format!("g {},{}", tag(rng), tag(rng)),
            1 => format!("g {}", tag(rng).replace(*rng.pick(&["r", "ru"]), "R").replace('e', "E")),
            _ => format!("g {}", tag(rng)),
        },
        format!("n {}.{}", rng.below(10), "0".repeat(if rng.one_in(30) { 200 } else { 1 })),
        format!("l `{}`", point(rng)),
        format!("v {}", rng.below(10)),
    ];
    fields.retain(|_| !rng.one_in(6));
    fields.join(" ")
}

fn query(rng: &mut Rng, depth: u64) -> String {
    let child = |rng: &mut Rng| {
        let depth = rng.below(depth);
        query(rng, depth)
    };
    match if depth == 0 { rng.below(14) } else { 11 + rng.below(9) } {
        0 | 11.. if depth == 0 => word(rng).to_string(),
        1 => format!("\"{} {}\"", word(rng), word(rng)),
        2 => rng.pick(&["ru*", "*ed", "%rad%", "@g:{*ed}", "@g:{rare1*}", "@g:{xx*}"]).to_string(),
        3 | 4 => format!("@g:{{{}}}", tag(rng)),
        5 => format!("@g:{{{} | {}}}", tag(rng), tag(rng)),
        6 => format!("@g:{{rare{}}}", rng.below(30)),
        7 => format!("@n:[{} ({}]", rng.below(5), 4 + rng.below(7)),
        8 => format!("@l:[{} {} km]", point(rng), rng.pick(&[1, 112, 1200, 30_000])),
        9 => format!("@v:[VECTOR_RANGE {} $v]", rng.below(20)),
        10 => "ismissing(@g)".to_string(),
        11..14 => format!("({}) ({})", child(rng), child(rng)),
        14 | 15 => format!("({}) | ({})", child(rng), child(rng)),
        16 | 17 => format!("-({})", child(rng)),
        18 => format!("({})=>{{$weight: {}}}", child(rng), rng.pick(&["0", "0.7", "3", "1e308"])),
        _ => format!("~({})", child(rng)),
    }
}

fn random_index(rng: &mut Rng) -> MemoryIndex {
    let mut index = MemoryIndex::new(FIELDS);
    let gap_max = *rng.pick(&[1, 3, 200]);
    let outdated = *rng.pick(&[0.0, 0.03, 0.1]);
    // Some plans apply only if every outdated document was deleted.
    let rewrites = outdated > 0.0 && rng.one_in(2);
    let mut id = 0;
    for _ in 0..*rng.pick(&[3, 32, 100, 400]) {
        index.insert(id, &document(rng));
        if rng.chance(outdated) {
            index.change(id, (rewrites && rng.one_in(2)).then(|| document(rng)).as_deref());
        }
        id += 1 + rng.below(gap_max);
    }
    if rewrites {
        index.change(id, Some(&document(rng)));
    } else {
        index.insert(id, &document(rng));
    }
    index
}

#[test]
fn plans_return_the_same_rows_as_a_full_scan() {
    for_seeds(0..short_or_long(12, 500), |seed| {
        let rng = &mut Rng::new(seed);
        let mut index = random_index(rng);
        let digit = |id, name| index.field(id, name).map(|value| value[0] - b'0');
        let documents = Vec::from_iter(index.hashes.keys().map(|&id| {
            let distance = Distance(digit(id, b"v").map(|digit| digit.abs_diff(3).pow(2)));
            (id, digit(id, b"n"), distance, index.analyze(id).row)
        }));
        let options = QueryOptions { dialect: 2, params: &words("v 3"), ..QueryOptions::default() };
        for depth in (0..6).cycle().take(40) {
            let text = if rng.one_in(15) { "*".into() } else { query(rng, depth) };
            let node = Query::parse(text.as_bytes(), &index.schema, &options, &mut Unmetered).unwrap().filter;
            let mut found = Vec::from_iter(&documents);
            found.retain(|(_, _, distance, row)| node.matches(row, &mut Distance(distance.0)).unwrap());
            let mut options = OPTIONS.to_string();
            if rng.one_in(6) {
                let keys = [0; 20].map(|_| rng.pick(&documents).0 + rng.below(2));
                found.retain(|(id, ..)| keys.contains(id));
                options += &format!(" INKEYS 20 {}", keys.map(|key| key.to_string()).join(" "));
            }
            let count = index.run_every_plan(search, &format!("`{text}` LIMIT 0 0 {options}"));
            assert_eq!(count, format!("{}:", found.len()), "{text}");

            let (offset, count) = (rng.index(3), *rng.pick(&[1, 10, 1000]));
            let scorer = rng.pick(&["BM25STD", "BM25STD", "BM25STD.NORM", "TFIDF", "DISMAX"]);
            let page = format!("SCORER {scorer} LIMIT {offset} {count}");
            index.run_every_plan(search, &format!("`{text}` WITHSCORES {page} {options}"));
            let steps = rng.pick(&[
                "ADDSCORES",
                "GROUPBY 1 @g REDUCE COUNT 0",
                "LOAD 1 g GROUPBY 1 @g REDUCE COUNT 0",
                "GROUPBY 1 @g REDUCE RANDOM_SAMPLE 2 @g 3",
            ]);
            index.run_every_plan(aggregate, &format!("`{text}` {steps} PARAMS 2 v 3 DIALECT 2"));
            let request = if rng.one_in(3) {
                found.sort_by_key(|(_, number, ..)| *number);
                found.reverse();
                format!("`{text}` SORTBY n DESC")
            } else if rng.one_in(2) {
                found.sort_by_key(|(_, number, ..)| number.unwrap_or(u8::MAX));
                format!("`{text}` SORTBY n")
            } else {
                let neighbors = *rng.pick(&[5, 1000]);
                found.retain(|(_, _, distance, _)| distance.0.is_some());
                found.sort_by_key(|(_, _, distance, _)| distance.0);
                found.truncate(neighbors);
                format!("`({text})=>[KNN {neighbors} @v $v]`")
            };
            let page: String =
                found.iter().skip(offset).take(count).map(|(id, ..)| format!(" {id}")).collect();
            let reply = index.run_every_plan(search, &format!("{request} LIMIT {offset} {count} {options}"));
            assert_eq!(reply, format!("{}:{page}", found.len()), "{request}");
        }
    });
}

#[test]
fn queries_read_and_hold_only_what_they_need() {
    let mut index = MemoryIndex::new(FIELDS);
    for id in 0..3000 {
        index.insert(
            id,
            &format!("g all,id{id},of{} n {id} v {}", id % 1000, if id < 500 { id % 10 } else { 0 }),
        );
    }
    for (request, reply, postings_max, rows_max) in [
        ("*", "3000: 0 1", 32, 2),
        ("`@g:{all} @g:{of500}`", "3: 500 1500", 60, 2),
        ("`@g:{of500} -@g:{all}`", "0:", 60, 0),
        ("`@n:[600 inf] @g:{of500}`", "2: 1500 2500", 3, 5),
        ("`@v:[VECTOR_RANGE 9 $v] @g:{of500}`", "3: 500 1500", 6, 5),
        ("`@g:{all} @n:[2000 2002]`", "3: 2000 2001", 80, 2),
        ("* INKEYS 3 7 2999 3000", "2: 7 2999", 0, 2),
        ("@g:{id*}", "3000: 0 1", 3000, 2),
        ("`*=>[KNN 2 @v $v]`", "2: 3 13", 3032, 2),
        ("@g:{all} SORTBY n DESC", "3000: 2999 2998", 3002, 2),
        ("* SORTBY n DESC", "3000: 2999 2998", 34, 2),
        ("@g:{of500} SORTBY n DESC", "3: 2500 1500", 3, 5),
        ("`@n:[0 99]` SORTBY n DESC", "100: 99 98", 3300, 2),
    ] {
        assert_eq!(index.search(&format!("{request} LIMIT 0 2 {OPTIONS}")), reply, "{request}");
        let usage = index.usage;
        assert!(usage.postings <= postings_max && usage.rows <= rows_max, "{request}: {usage:?}");
        assert!(usage.peak_bytes < 20_000, "{request}: {usage:?}");
    }
    assert_eq!(
        index.aggregate("* APPLY @n%2 AS odd GROUPBY 1 @odd REDUCE MAX 1 n AS n"),
        "2: {odd 0 n 2998} {odd 1 n 2999}"
    );
    assert!(index.usage.peak_bytes < 20_000);
    assert_eq!(index.aggregate("* LOAD 1 n LIMIT 1 1"), "2: {n 1}");
    assert_eq!(index.usage.rows, 2);
}

#[test]
fn queries_inside_writes_use_the_index() {
    let mut index = MemoryIndex::new(FIELDS);
    index.strategy = Strategy::Fixed;
    for id in 0..5000 {
        index.insert(id, &format!("t user{id} g id{id},of{}", id % 1000));
    }
    for (query, total, names_max, rows_max) in [
        ("user123*", 11, 11, 11),
        ("user1*", 1111, 1111, 1111),
        ("@g:{id123*} | user124*", 22, 22, 22),
        ("user* @g:{of7}", 5, 2, 5),
        ("user*", 5000, 1251, 5000),
        ("-@g:{of7}", 4995, 0, 0),
    ] {
        assert_eq!(index.search(&format!("`{query}` LIMIT 0 0 {OPTIONS}")), format!("{total}:"));
        let usage = index.usage;
        assert!(usage.names <= names_max && usage.rows <= rows_max, "{query}: {usage:?}");
    }
}

#[test]
fn ranking_and_counting_read_only_the_rows_of_the_reply() {
    let mut index = MemoryIndex::new(FIELDS);
    for id in 0..2000 {
        let (word, padding) = (["red", "bed", "blue", "runs"][id % 4], "x ".repeat(id % 41));
        index.insert(id as u64, &format!("t `{word} {padding}` g {}", ["Yes", "yes", "no"][id % 3]));
    }
    index.change(1999, None);
    // Matching and ranking each read the query's lists once, and ranking some of the lengths.
    for (query, postings) in [
        ("red", 500),
        ("run | bed", 1000),
        ("red | run | (bed x)", 3500),
        ("%led%", 1000),
        ("@g:{no} ~red", 1200),
    ] {
        index.run_every_plan(search, &format!("`{query}` WITHSCORES {OPTIONS}"));
        let usage = index.usage;
        assert!(usage.rows == 10 && usage.postings < 2 * postings + 2000, "{query}: {usage:?}");
    }
    assert_eq!(index.search("red NOCONTENT LIMIT 0 1"), "500: 0");
    assert_eq!(index.usage.postings, 500 + 2 * 32, "no later document can win, whatever its length");
    let counts = index.aggregate("* GROUPBY 1 @g REDUCE COUNT 0 AS c");
    assert_eq!((&counts[..], index.usage.rows), ("3: {g Yes c 667} {g no c 666} {g yes c 666}", 3));
    assert_eq!((&index.search("* LIMIT 0 0")[..], index.usage.postings), ("1999:", 32));
}

#[test]
fn fuzzy_search_skips_no_match() {
    for_seeds(0..short_or_long(4, 200), |seed| {
        let rng = &mut Rng::new(seed);
        // The bytes of two accented letters, and one that isn't UTF-8.
        let letters = ["b", "c", "d", "\u{c3}\u{a4}", "\u{c3}\u{b6}", "\u{ff}"];
        let mut word = |letters: &[&str]| String::from_iter((0..=rng.below(6)).map(|_| *rng.pick(letters)));
        let mut index = MemoryIndex::new("t TEXT NOSTEM INDEXEMPTY");
        index.insert(0, "t ``");
        for id in 1..400 {
            index.insert(id, &format!("t {}", word(&letters).repeat(if id % 50 == 0 { 100 } else { 1 })));
        }
        for marks in ["%", "%%", "%%%"].repeat(5) {
            index.run_every_plan(
                search,
                &format!("{marks}{}{marks} LIMIT 0 400 {OPTIONS}", word(&letters[..5])),
            );
        }
    });
}

#[test]
fn fuzzy_search_skips_most_words() {
    let mut index = MemoryIndex::new("t TEXT NOSTEM");
    for id in 0..30 {
        index.insert(id, &format!("t `{}`", String::from_iter((0..1000).map(|n| format!("{id:02}{n:03} ")))));
    }
    assert_eq!(index.search("%17x123% NOCONTENT"), "1: 17");
    assert!(index.usage.names < 2000, "{:?}", index.usage);
}

#[test]
fn tag_values_reflect_documents_that_are_not_indexed_yet() {
    let mut index = MemoryIndex::example();
    let long = "x".repeat(300);
    index.insert(5, &format!("g {long}1"));
    index.change(1, Some(&format!("g c,{long}2")));
    let schema = index.schema.clone();
    assert_eq!(show(tag_values(&mut index, &schema, b"g").unwrap()), format!("[b c {long}1 {long}2]"));
}

#[test]
fn unindexed_documents_count_toward_the_memory_of_a_query() {
    let mut index = MemoryIndex::new("g TAG");
    index.change(1, Some(&format!("g {}", "x".repeat(100_000))));
    assert_eq!(index.search("* NOCONTENT"), "1: 1");
    assert!(index.usage.peak_bytes > 100_000);
}

#[test]
#[expect(clippy::disallowed_types, reason = "only a new thread can have a small stack")]
fn the_deepest_tree_runs_in_half_a_thread_stack() {
    let query = format!("`{}x{}` DIALECT 2", "(y|x ".repeat(64), ")".repeat(64));
    let run = move || {
        let mut index = MemoryIndex::new("t TEXT");
        index.insert(1, "t x");
        index.change(2, Some("t x"));
        assert_eq!(index.search(&format!("{query} NOCONTENT")), "2: 1 2");
        assert_eq!(index.aggregate(&format!("{query} GROUPBY 0 REDUCE COUNT 0 AS n")), "1: {n 2}");
    };
    std::thread::Builder::new().stack_size(1 << 20).spawn(run).unwrap().join().unwrap();
}
