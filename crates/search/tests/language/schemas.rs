//! Index definitions.

use pontoon_search::Schema;

use super::{arguments, schema};

#[test]
fn canonical_arguments_keep_every_option() {
    for definition in [
        "ON HASH PREFIX 2 a: b: LANGUAGE german SCORE 0.5 NOFREQS STOPWORDS 2 x y SKIPINITIALSCAN SCHEMA n GEO",
        "ON HASH STOPWORDS 0 SCHEMA t AS u TEXT WEIGHT 2.5 NOSTEM WITHSUFFIXTRIE SORTABLE UNF NOINDEX",
        "ON JSON SCHEMA $.a TAG SEPARATOR , CASESENSITIVE INDEXEMPTY INDEXMISSING $.b TAG",
        "ON HASH SCHEMA v VECTOR HNSW 10 TYPE FLOAT16 DIM 3 DISTANCE_METRIC IP EPSILON 0.1 M 4 INDEXMISSING",
        "ON HASH SCHEMA v VECTOR SVS-VAMANA 8 TYPE FLOAT32 DIM 3 DISTANCE_METRIC L2 COMPRESSION LVQ4x8",
    ] {
        assert_eq!(schema(definition).arguments(), arguments(definition));
    }
    assert_eq!(schema("prefix 0 score 1.0 schema t as t text weight 1"), schema("SCHEMA t TEXT"));
}

#[test]
fn a_bad_definition_is_refused_with_its_reason() {
    let many: String = (0..1025).map(|field| format!(" f{field} TAG")).collect();
    for (definition, reason) in [
        ("ON HASH", "No schema found"),
        ("x SCHEMA t TAG", "Unknown argument `x`"),
        ("SCHEMA", "Fields arguments are missing"),
        ("PREFIX 9 SCHEMA t TAG", "Bad arguments for PREFIX"),
        ("SCORE 2 SCHEMA t TAG", "Invalid score"),
        ("SCHEMA t TAG t TEXT", "Duplicate field in schema - t"),
        ("SCHEMA t NUMERIC INDEXEMPTY", "Field `INDEXEMPTY` does not have a type"),
        ("SCHEMA t TEXT WEIGHT inf", "Bad arguments for weight"),
        ("SCHEMA t TAG SEPARATOR ab", "single character"),
        ("SCHEMA v VECTOR FLAT 2 DIM 2", "without specifying TYPE"),
        ("SCHEMA v VECTOR FLAT 2 DIM 32769", "1 to 32768 dimensions"),
        ("SCHEMA v VECTOR FLAT 2 M 2", "Bad arguments for algorithm FLAT: M"),
        ("FILTER x SCHEMA t TAG", "FILTER in FT.CREATE is not supported"),
        ("LANGUAGE chinese SCHEMA t TEXT", "LANGUAGE chinese is not supported"),
        ("SCHEMA t TEXT PHONETIC dm:en", "PHONETIC is not supported"),
        ("SCHEMA t GEOSHAPE", "GEOSHAPE is not supported"),
        (&format!("SCHEMA {many}"), "1024 fields"),
        (&format!("PREFIX 257 {} SCHEMA t TAG", "a ".repeat(257)), "256 prefixes"),
        (&format!("SCHEMA {} TAG", "a".repeat(65_520)), "65536 bytes"),
    ] {
        let error = Schema::parse(&arguments(definition)).unwrap_err().to_string();
        assert!(error.contains(reason), "{reason}: {error}");
    }
}

#[test]
fn an_added_field_never_becomes_an_option() {
    let old = schema("SCHEMA t TEXT");
    let new = old.alter(&arguments("SCHEMA ADD weight NUMERIC")).unwrap();
    assert_eq!(Schema::parse(&new.arguments()).unwrap().field(b"weight"), Some(1));
    assert!(old.alter(&arguments("SCHEMA ADD noindex TAG")).is_err());
    assert!(old.alter(&arguments("SCHEMA ADD t TAG")).is_err());
}

#[test]
fn only_sortable_hash_fields_sort_in_lowercase() {
    let hash = schema("SCHEMA a TAG SORTABLE b TAG c TEXT SORTABLE UNF d TAG CASESENSITIVE SORTABLE");
    let json = schema("ON JSON SCHEMA $.a TAG SORTABLE");
    let fields = hash.fields.iter().chain(&json.fields);
    assert!(fields.map(|field| field.sorts_in_lowercase()).eq([true, false, false, false, false]));
}
