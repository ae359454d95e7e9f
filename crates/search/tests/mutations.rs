//! The fuzz target of this crate, on schemas, rows, queries and expressions changed at random.

mod target;

use bytes::Bytes;
use pontoon_fuzz_support::Target;
use pontoon_search::{Row, Schema, Unmetered, Value};

/// A schema, a document and a request.
const EXAMPLES: [(&str, &str, &str); 9] = [
    (
        "SCHEMA t TEXT",
        "Dogs ran\\-by the café",
        "@t:dog café|\"ran\\-by café\" -cat* ~%dig%\tSLOP\t1\tWITHSCORES",
    ),
    ("SCHEMA t TEXT", "x y zoo", "(x (y|*oo) w'z?*')=>{$slop:1;$inorder:true;$weight:2} | 'y x'\tDIALECT\t2"),
    (
        "SCHEMA g TAG m TAG INDEXMISSING",
        "a b,C",
        "@g:{a b|$p|*c*} ismissing(@m)\tPARAMS\t2\tp\tc\tDIALECT\t3",
    ),
    ("SCHEMA n NUMERIC p GEO", "2\t1,2", "@n:[(-1.5 +inf] @n!=3 @p:[1 2 3 km]\tSORTBY\tn\tDIALECT\t2"),
    (
        "SCHEMA v VECTOR HNSW 8 TYPE FLOAT16 DIM 2 DISTANCE_METRIC COSINE M 4",
        "abcd",
        "@v:[VECTOR_RANGE 1 $b]=>{$yield_distance_as:r}=>[KNN 3 @v $b AS d]\tPARAMS\t2\tb\tdcba\tDIALECT\t2",
    ),
    (
        "ON JSON PREFIX 1 k LANGUAGE greek SCORE 0.5 STOPWORDS 1 x SCHEMA $.t AS t TEXT WEIGHT 2 SORTABLE",
        "ΑΓΑΠΟΎΣΑΜΕ x παιδιά",
        "παιδί",
    ),
    (
        "SCHEMA n NUMERIC",
        "7",
        "*\tAPPLY\t-(@n+1.5e3)*2^3%floor(log(@n))/year(99999)\tAS\tx\tFILTER\t!(@x<0&&@n!=1)||exists(@x)",
    ),
    (
        "SCHEMA g TAG",
        "ab",
        "*\tAPPLY\tsplit(format(\"%s,%%%s\",upper(@g),substr('é\\'xy',1,-1)))\tAS\tx\tSORTBY\t2\t@x\tDESC",
    ),
    (
        "SCHEMA n NUMERIC",
        "7",
        "*\tGROUPBY\t1\t@n\tREDUCE\tQUANTILE\t2\t@n\t0.5\tREDUCE\tTOLIST\t1\t@n\tLIMIT\t0\t5",
    ),
];

#[test]
fn schemas_rows_queries_and_expressions() {
    let mut examples = Vec::new();
    for (schema, document, request) in EXAMPLES {
        examples.push([&schema.replace(' ', "\t"), document, request].join("\n").into_bytes());
    }
    let schema = Schema::parse(&["SCHEMA", "t", "TEXT", "n", "NUMERIC"].map(Bytes::from)).unwrap();
    let values = [Value::String(b"dogs chase dogs".into()), Value::Number(1.0)];
    examples.push(Row::build(&schema, b"key", &values, None, &mut Unmetered).unwrap().row.encoded().to_vec());
    Target { name: "search", check: target::check, held_bytes_max: 4 << 20 }.run(&examples);
}

#[test]
fn the_deepest_tree_runs_in_half_a_thread_stack() {
    let input = format!("SCHEMA\tt\tTEXT\nx\n{}x{}\tDIALECT\t2", "(y|x ".repeat(64), ")".repeat(64));
    let thread = std::thread::Builder::new().stack_size(1 << 20);
    thread.spawn(move || target::check(input.as_bytes())).unwrap().join().unwrap();
}
