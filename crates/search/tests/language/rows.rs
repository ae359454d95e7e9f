//! Turning documents into rows and postings.

use bytes::Bytes;
use pontoon_search::{Change, Error, Posting, Row, SortValue, TERMS_MAX, Unmetered, Value, list};

use super::{Budget, arguments, build, schema, string};

const VECTOR: &str = "VECTOR FLAT 6 TYPE UINT8 DIM 2 DISTANCE_METRIC L2";

#[test]
fn values_are_split_into_terms() {
    for (key_type, field, value, expected) in [
        ("HASH", "TAG", string(" A , b c,,a"), "a|b c"),
        ("HASH", "TAG SEPARATOR ; CASESENSITIVE INDEXEMPTY", string("A,b;"), "|A,b"),
        ("JSON", "TAG", string(" a,B "), " a,b "),
        ("JSON", "TAG SEPARATOR ,", string(" a,B "), "a|b"),
        ("JSON", "TAG", Value::Bool(true), "true"),
        ("JSON", "TAG", Value::Array(vec![string("b"), Value::Null, string("a")]), "a|b"),
        ("HASH", "TEXT", string("The Ä\nx-y q\\-r s_t\\"), "q-r|s_t|x|y|ä"),
        ("HASH", "TEXT", string("runs running its"), "its|running|runs|run"),
        ("HASH", "TEXT NOSTEM", string("runs"), "runs"),
        ("HASH", "TEXT NOINDEX", string("runs"), ""),
    ] {
        let row = build(&schema(&format!("ON {key_type} SCHEMA f {field}")), &[value]).unwrap();
        let terms: Vec<_> = row.postings().map(|posting| row.term(&posting.list).unwrap()).collect();
        assert_eq!(String::from_utf8(terms.join(&b'|')).unwrap(), expected);
    }
}

#[test]
fn one_bad_value_makes_the_document_unindexable() {
    for (key_type, field, value, reason) in [
        ("HASH", "NUMERIC", string("nan"), "Invalid numeric value: 'nan' (field `f`)"),
        ("HASH", "GEO", string("1,89"), "Invalid geo string"),
        ("HASH", VECTOR, string("abc"), "blob size 3 (expected size 2)"),
        ("JSON", "NUMERIC", string("5"), "Invalid JSON type"),
        ("JSON", "TAG", Value::Number(5.0), "Invalid JSON type"),
        ("JSON", "TEXT", Value::Array(vec![string("x"), Value::Object]), "Invalid JSON type"),
        ("JSON", VECTOR, string("ab"), "one array of 2 numbers"),
        ("JSON", VECTOR, Value::Array(vec![Value::Number(256.0); 2]), "out of range"),
    ] {
        let result = build(&schema(&format!("ON {key_type} SCHEMA f {field}")), &[value]);
        assert!(matches!(&result, Err(Error::Unindexable(text)) if text.contains(reason)), "{result:?}");
    }
}

#[test]
fn only_indexed_content_counts_toward_the_limits_of_a_row() {
    let distinct: String = (0..=TERMS_MAX).map(|number| format!("{number:05},")).collect();
    for (field, text, reason) in [
        ("TAG", distinct, "65536 distinct terms"),
        ("TAG INDEXEMPTY", ",".repeat(1 << 17), "131072 terms"),
        ("TEXT", " ".repeat((1 << 20) + 1), "1048576 bytes"),
    ] {
        let result = build(&schema(&format!("SCHEMA f {field}")), &[string(&text)]);
        assert!(matches!(&result, Err(Error::TooLarge(text)) if text.contains(reason)), "{result:?}");
        build(&schema(&format!("SCHEMA f {field} NOINDEX")), &[string(&text)]).unwrap();
    }
}

#[test]
fn the_encoding_is_frozen() {
    let schema = schema("SCHEMA t TEXT n NUMERIC m TAG INDEXMISSING");
    let row = build(&schema, &[string("Cats"), string("2"), Value::Missing]).unwrap();
    let expected = b"\x03key\
        \x1a\x05\x04Cats\0\x01\x01\x06\0\0cats\x01\x01\x05\0\x01cat\x01\x01\
        \x12\x02\x042\0\0\0\x0a\0\x0a\xc0\0\0\0\0\0\0\0\0\
        \x09\x01\0\0\0\0\x02\0\x13\0";
    assert_eq!(Row::decode(Bytes::from_static(expected)).as_ref(), Ok(&row));
    assert_eq!(Row::decode(row.encoded().slice(..20)), Err(Error::Corrupt));
    let values =
        [0, 1, 2].map(|field| row.sort_value(&schema, field, &mut pontoon_search::Unmetered).unwrap());
    assert_eq!(values, [SortValue::Text(b"Cats"), SortValue::Number(2.0), SortValue::Missing]);
}

#[test]
fn the_values_of_postings_are_frozen() {
    let numbers = Value::Array(vec![Value::Null, Value::Number(2.0), Value::Number(1.0), Value::Number(3.0)]);
    for (field, value, expected) in [
        ("TEXT", string("x y y"), &[0x003, 0x103][..]),
        ("TEXT", string(&"x ".repeat(100)), &[99 << 8 | 22]),
        ("TEXT INDEXEMPTY", string(""), &[0]),
        ("TAG", string("AbCd"), &[0b01011]),
        ("TAG", string(&"X".repeat(63)), &[u64::MAX]),
        ("TAG", string(&"x".repeat(64)), &[0]),
        ("TAG SEPARATOR ,", string("a,b"), &[0, 0]),
        ("TAG", Value::Array(vec![string("a")]), &[0]),
        ("TAG", Value::Bool(true), &[0]),
        ("NUMERIC", numbers, &[1, 0, 1]),
    ] {
        let row = build(&schema(&format!("ON JSON SCHEMA f {field}")), &[value]).unwrap();
        assert_eq!(Vec::from_iter(row.postings().map(|posting| posting.value)), expected, "{field}");
    }
}

#[test]
fn a_diff_contains_only_the_changed_postings() {
    let schema = schema("SCHEMA t TEXT");
    let [old, new] =
        ["w w w w w w x y", "y y z w w w w w w"].map(|text| build(&schema, &[string(text)]).unwrap());
    let posting = |term, value| Posting { list: vec![0, 0, term].into(), order: 0, value };
    assert_eq!(
        Row::difference(Some(&old), &new).collect::<Vec<_>>(),
        [
            Change::Remove(posting(b'x', 0x008)),
            Change::Update(posting(b'y', 0x108)),
            Change::Insert(posting(b'z', 0x008))
        ]
    );
}

#[test]
fn an_unchanged_field_is_not_analyzed_again() {
    let text = "many words ".repeat(500);
    let before = schema("SCHEMA t TEXT");
    let old = build(&before, &[string(&text)]).unwrap();
    let after = before.alter(&arguments("SCHEMA ADD g TAG")).unwrap();
    let rebuild = |values: &[Value]| Row::build(&after, b"key", values, Some(&old), &mut Budget(2000));
    let values = [string(&text), string("x")];
    assert_eq!(rebuild(&values).unwrap().row, build(&after, &values).unwrap());
    assert_eq!(rebuild(&[string(&format!("{text}!")), string("x")]), Err(Error::Interrupted));
}

#[test]
fn only_changed_vectors_are_returned() {
    let schema = schema(&format!("ON JSON SCHEMA $.v {VECTOR}"));
    let vector = |last| Value::Array(vec![Value::Number(1.0), Value::Number(last)]);
    let old = build(&schema, &[vector(2.0)]).unwrap();
    let changes = |value, old| Row::build(&schema, b"key", &[value], old, &mut Unmetered).unwrap().vectors;
    assert_eq!(changes(vector(2.0), Some(&old)), []);
    assert_eq!(changes(vector(3.0), Some(&old)), [(0, Some(vec![1, 3].into()))]);
    assert_eq!(changes(Value::Null, Some(&old)), [(0, None)]);
    assert_eq!(changes(Value::Missing, None), []);
}

#[test]
fn long_terms_get_distinct_short_names() {
    let tags = [245, 246, 247, 5000].map(|length| "x".repeat(length));
    let row = build(&schema("SCHEMA g TAG"), &[string(&tags.join(","))]).unwrap();
    assert_eq!(row.postings().count(), tags.len());
    for (posting, tag) in row.postings().zip(&tags) {
        assert!(posting.list.len() <= list::NAME_BYTES_MAX);
        assert_eq!(list::term(&posting.list).is_some(), tag.len() == 245);
        assert_eq!(row.term(&posting.list), Some(tag.as_bytes()));
    }
}
