//! The options and replies of `FT.SEARCH`.

use bytes::BytesMut;
use half::{bf16, f16};
use pontoon_random::{Rng, for_seeds, short_or_long};
use pontoon_resp::{Protocol, Reply, encode};
use pontoon_search::{KeyType, search};

use crate::memory::{MemoryIndex, show};

#[test]
fn options_select_order_and_shape_the_results() {
    let mut index = MemoryIndex::example();
    for (request, reply) in [
        ("* LIMIT 2 5", "4: 3 {t foo} 4 {g b n 10 v 00}"),
        ("* SORTBY n DESC LIMIT 0 1", "4: 4 {n 10 g b v 00}"),
        ("* SORTBY n DESC RETURN 0", "4: 4 2 1 3"),
        ("* SORTBY t NOCONTENT", "4: 1 2 3 4"),
        ("hello SORTBY s WITHSORTKEYS RETURN 1 s", "2: 2 $aa {s aa} 1 $bb {s Bb}"),
        ("world RETURN 7 n n nothing x AS y __key", "1: 1 {n 2.5 y 10 __key 1}"),
        ("* INKEYS 3 4 2 9 NOCONTENT", "2: 2 4"),
        ("* FILTER n 0 10 GEOFILTER l 2 2 1 km NOCONTENT", "1: 2"),
        ("`*=>[KNN 2 @v $v AS d]` RETURN 2 n d", "2: 4 {d 0 n 10} 2 {d 2 n 10}"),
        ("`*=>[KNN 1 @v $v]` FILTER n 0 5 RETURN 1 __v_score", "1: 1 {__v_score 18}"),
        ("`world | @v:[VECTOR_RANGE 1 $v]=>{$YIELD_DISTANCE_AS: d}` RETURN 1 d", "2: 1 {} 4 {d 0}"),
        ("`*=>[KNN 2 @v $v AS n]`", "Property `n` already exists in schema"),
        ("* SORTBY x", "Property `x` not loaded nor in schema"),
        ("* HIGHLIGHT", "ERR HIGHLIGHT is not supported by Pontoon"),
        ("* foo", "Unknown argument `foo` at position 1 for <main>"),
    ] {
        assert_eq!(index.search(&format!("{request} PARAMS 2 v 00 DIALECT 2")), reply, "{request}");
    }
}

/// The first scores are those that redis-py's tests expect of Redis 8 for the same word counts.
#[test]
fn each_scorer_follows_its_definition() {
    let mut index = MemoryIndex::new("t TEXT NOSTEM");
    index.insert(1, "t `quick brown fox jumps over lazy dog`");
    index.insert(2, "t `quick b c d e f g h i quick k l m dog`");
    for (request, reply) in [
        ("quick SCORER TFIDF", "2: 1 1.000 2 1.000"),
        ("quick SCORER tfidf.docnorm", "2: 1 0.143 2 0.143"),
        ("quick SCORER BM25", "2: 2 0.225 1 0.127"),
        ("quick SCORER DISMAX", "2: 2 2.000 1 1.000"),
        ("quick SCORER BM25STD", "2: 2 0.229 1 0.211"),
        ("quick SCORER BM25STD.NORM", "2: 2 1.000 1 0.921"),
        ("quick SCORER BM25STD.NORM LIMIT 1 1", "2: 1 0.921"),
        ("quick SCORER BM25STD.TANH", "2: 2 0.057 1 0.053"),
        ("quick SCORER BM25STD.TANH BM25STD_TANH_FACTOR 1", "2: 2 0.225 1 0.208"),
        ("* SCORER DOCSCORE", "2: 1 1.000 2 1.000"),
        ("`quick dog` SCORER DISMAX", "2: 2 3.000 1 2.000"),
        ("quick|dog SCORER DISMAX", "2: 2 2.000 1 1.000"),
        // The words are 4 and 6 positions apart.
        ("`quick dog` SCORER TFIDF", "2: 2 0.375 1 0.333"),
    ] {
        assert_eq!(
            index.run_every_plan(search, &format!("{request} WITHSCORES NOCONTENT")),
            reply,
            "{request}"
        );
    }
    assert_eq!(index.search("quick SCORER HAMMING"), "ERR SCORER HAMMING is not supported by Pontoon");
    let best = "quick ADDSCORES SCORER BM25STD.NORM GROUPBY 0 REDUCE MAX 1 @__score AS best";
    assert_eq!(index.aggregate(best), "1: {best 1}");
}

/// redisvl's tests of word weights depend on this.
#[test]
fn distant_words_are_not_penalized_in_a_knn_query() {
    let mut index = MemoryIndex::new("t TEXT NOSTEM v VECTOR FLAT 6 TYPE INT8 DIM 2 DISTANCE_METRIC L2");
    index.insert(1, "t `quick brown fox jumps dog` v 00");
    for (query, reply) in [("quick dog", "1: 1 0.500"), ("(quick dog)=>[KNN 1 @v $v]", "1: 1 2.000")] {
        let request = format!("`{query}` SCORER TFIDF WITHSCORES NOCONTENT PARAMS 2 v 00 DIALECT 2");
        assert_eq!(index.run_every_plan(search, &request), reply, "{query}");
    }
}

#[test]
fn stored_numbers_and_long_sort_values_stay_exact() {
    let mut index = MemoryIndex::new("n NUMERIC g TAG");
    let long = "x".repeat(500);
    index.insert(1, &format!("n 1735689600.123456 g {long}b"));
    index.insert(2, &format!("n 9007199254740993 g {long}a"));
    assert_eq!(index.search("* SORTBY g RETURN 1 n"), "2: 2 {n 9007199254740993} 1 {n 1735689600.123456}");
}

#[test]
fn dialect_3_shows_arrays_except_for_sortable_scalars() {
    let mut index = MemoryIndex::new("n NUMERIC a TAG SORTABLE b TAG SORTABLE");
    index.insert(1, r#"n 1 n* [1] a x",y a* ["x\",y"] b x b* ["x","y"]"#);
    index.schema.key_type = KeyType::Json;
    assert_eq!(index.search("* RETURN 3 n a b DIALECT 3"), r#"1: 1 {n [1] a x",y b ["x","y"]}"#);
    assert_eq!(index.aggregate("* APPLY @n+1 AS m DIALECT 3"), "1: {n [1] m 2}");
}

#[test]
fn text_is_ranked_by_bm25() {
    let mut index = MemoryIndex::new("t TEXT");
    index.insert(1, "t `foo baz`");
    index.insert(2, "t `foo bar`");
    let mut scores = |query: &str| index.search(&format!("`{query}` WITHSCORES NOCONTENT DIALECT 2"));
    // A word in both documents scores ln 1.2, and a word in one of them ln 2.
    assert_eq!(scores("foo ~bar"), "2: 2 0.875 1 0.182");
    assert_eq!(scores("foo | (bar baz)"), "2: 1 0.182 2 0.182");
    assert_eq!(scores("baz | (bar=>{$weight: 2})"), "2: 2 1.386 1 0.693");
    assert_eq!(MemoryIndex::example().search("hello WITHSCORES NOCONTENT"), "2: 2 0.744 1 0.575");
}

/// Okapi BM25, computed from the documents' words, without fields, lists or stemmers.
#[expect(clippy::disallowed_methods, reason = "scores are compared with a tolerance")]
fn textbook_score(all: &[Vec<&str>], document: &[&str], stem: &str) -> f64 {
    let occurrences = |words: &[&str]| words.iter().filter(|word| word.starts_with(stem)).count() as f64;
    let containing = all.iter().filter(|words| occurrences(words) > 0.0).count() as f64;
    let mean_length = all.iter().map(Vec::len).sum::<usize>() as f64 / all.len() as f64;
    let saturation = 0.3 + 0.9 * document.len() as f64 / mean_length;
    ((all.len() + 1) as f64 / (containing + 0.5)).ln() * 2.2 / (1.0 + saturation / occurrences(document))
}

#[test]
fn a_rare_word_ranks_first_although_old_documents_differ() {
    let mut index = MemoryIndex::new("a TEXT b TEXT c TEXT n NUMERIC");
    for id in 0..5000 {
        let words = match id {
            ..1100 => "a hat b x c x",
            1100..2200 => "a hat b hat c hat",
            _ => "a new b new c new",
        };
        index.insert(id, &format!("{words} n {id}"));
    }
    assert_eq!(index.search("hat|new NOCONTENT LIMIT 0 1"), "5000: 1100");
    // The small sample of a selective query is rough, but doesn't make the word seem ubiquitous.
    let [broad, selective] = ["hat", "`hat @n:[1100 1109]`"].map(|query| {
        let reply = index.search(&format!("{query} WITHSCORES NOCONTENT LIMIT 0 1"));
        reply.rsplit(' ').next().unwrap().parse::<f64>().unwrap()
    });
    assert!(selective > 0.6 * broad, "{selective} and {broad}");
}

#[test]
fn a_word_counts_once_per_remaining_document() {
    for_seeds(0..short_or_long(6, 120), |seed| {
        let rng = &mut Rng::new(seed);
        // The overlap of long lists is estimated.
        let (count, tolerance) = if seed % 6 == 0 { (6000, 0.1) } else { (20 + rng.below(500), 0.001) };
        let mut index = MemoryIndex::new("title TEXT body TEXT category TEXT n NUMERIC");
        let (mut ids, mut documents, mut removed) = (Vec::new(), Vec::new(), Vec::new());
        for id in 0..count {
            let topic = *rng.pick(&[["shoe", "shoe", "shoes"], ["hat", "hats", "new"], ["new", "red", "x"]]);
            let fields = [(); 3].map(|()| Vec::from_iter((0..=rng.below(3)).map(|_| *rng.pick(&topic))));
            let [title, body, category] = fields.each_ref().map(|words| words.join(" "));
            index.insert(id, &format!("title `{title}` body `{body}` category `{category}` n {id}"));
            if rng.one_in(if topic[0] == "hat" { 2 } else { 20 }) {
                removed.push(id);
            } else {
                ids.push(id);
                documents.push(fields.concat());
            }
        }
        index.search("`(shoe|hat|new) @n:[10 19]` NOCONTENT");
        assert!(index.usage.postings < 2_000, "{:?}", index.usage);
        for id in removed {
            index.change(id, None);
        }
        for stem in ["shoe", "hat", "new"] {
            let reply = index.run_every_plan(search, &format!("{stem} WITHSCORES NOCONTENT"));
            let cells = Vec::from_iter(reply.split(' ').skip(1));
            assert_eq!(cells.is_empty(), !documents.iter().flatten().any(|word| word.starts_with(stem)));
            for [id, score] in cells.as_chunks().0 {
                let document = &documents[ids.binary_search(&id.parse().unwrap()).unwrap()];
                let expected = textbook_score(&documents, document, stem);
                assert!((score.parse::<f64>().unwrap() - expected).abs() < tolerance, "{expected}: {reply}");
            }

            // A selective query takes a small sample, however long the lists are.
            let first = rng.below(count);
            let query = format!("`{stem} @n:[{first} {}]` WITHSCORES NOCONTENT", first + 9);
            let reply = index.run_every_plan(search, &query);
            for [id, score] in Vec::from_iter(reply.split(' ').skip(1)).as_chunks().0 {
                let document = &documents[ids.binary_search(&id.parse().unwrap()).unwrap()];
                let expected = textbook_score(&documents, document, stem);
                assert!((score.parse::<f64>().unwrap() / expected - 1.0).abs() < 0.4, "{expected}: {reply}");
            }
        }
    });
}

#[test]
fn every_vector_type_gives_the_same_distances() {
    for component in ["FLOAT32", "FLOAT64", "FLOAT16", "BFLOAT16", "INT8", "UINT8"] {
        let encode = |number: u8| match component {
            "FLOAT32" => f32::from(number).to_le_bytes().to_vec(),
            "FLOAT64" => f64::from(number).to_le_bytes().to_vec(),
            "FLOAT16" => f16::from(number).to_le_bytes().to_vec(),
            "BFLOAT16" => bf16::from(number).to_le_bytes().to_vec(),
            _ => vec![number],
        };
        // Two full blocks of lanes, and a remainder.
        let vector =
            |pair: [u8; 2]| String::from_iter(pair.repeat(18).into_iter().flat_map(encode).map(char::from));
        let cosine = if component == "FLOAT64" { "0.04" } else { "0.0399999991059" };
        for (metric, near, zero) in [("L2", "36", "450"), ("IP", "-431", "1"), ("COSINE", cosine, "nan")] {
            let mut index = MemoryIndex::new(&format!(
                "v VECTOR FLAT 6 TYPE {component} DIM 36 DISTANCE_METRIC {metric}"
            ));
            index.insert(1, &format!("v `{}`", vector([0, 0])));
            index.insert(2, &format!("v `{}`", vector([3, 4])));
            let request =
                format!("`*=>[KNN 2 @v $v AS d]` RETURN 1 d PARAMS 2 v `{}` DIALECT 2", vector([4, 3]));
            assert_eq!(index.search(&request), format!("2: 2 {{d {near}}} 1 {{d {zero}}}"), "{component}");
        }
    }
}

#[test]
fn one_table_serves_both_protocols() {
    let reply = MemoryIndex::example().run(search, "hello WITHPAYLOADS RETURN 1 n").unwrap();
    let Reply::Table(table) = reply.clone() else { panic!("not a table") };
    for protocol in [Protocol::Resp2, Protocol::Resp3] {
        let (mut direct, mut expanded) = (BytesMut::new(), BytesMut::new());
        encode(&reply, protocol, &mut direct);
        encode(&table.clone().into_reply(protocol), protocol, &mut expanded);
        assert_eq!(direct, expanded);
    }
    assert_eq!(
        show(table.into_reply(Protocol::Resp3)),
        "{attributes [] total_results 2: format STRING results [\
         {id 2 payload Nil extra_attributes {n 10} values []} \
         {id 1 payload Nil extra_attributes {n 2.5} values []}] warning []}"
    );
}
