//! Importing and exporting search indexes.

use pontoon_resp::Reply;

use super::{
    data::run,
    encode::{commands, counted, file, key, string},
    import_files::{expect, import},
    losses::needs_consent,
    modules::disguise,
    pontoon,
    server::{Program, Server},
    start_cluster,
};
use crate::support::{Cluster, array, bulk};

/// Saved by RediSearch 2.10.5 after the commands in `files/redisearch.txt`.
const SAVED: &[u8] = include_bytes!("files/redisearch-2.10.5.rdb");

const ACCEPT: &str = "--accept-loss=indexes,synonyms,modules";

/// Returns the commands that an export prints, sorted.
fn exported(cluster: &Cluster) -> Vec<String> {
    let ended = pontoon(cluster, &["export", "out.rdb", "--for", "redis-8.8"]);
    let mut lines: Vec<_> = ended
        .expect(0, &[])
        .stdout
        .lines()
        .filter(|line| line.starts_with("FT."))
        .map(String::from)
        .collect();
    lines.sort();
    lines
}

#[test]
fn indexes_are_migrated_by_snapshot_scan_and_export() {
    let [imported, other] = [start_cluster(), start_cluster()];
    let report = ["FT.CREATE \"odd\" is skipped", "FILTER", "FT.SYNUPDATE \"syn\" is skipped", "4 indexes"];
    import(&imported, SAVED, &[]).expect(1, &["--accept-loss synonyms,indexes,modules"]);
    import(&imported, SAVED, &["--check", ACCEPT]).expect(0, &report).expect(0, &["the rest fits"]);
    import(&imported, SAVED, &[ACCEPT]).expect(0, &report);
    let queries =
        [("FT.SEARCH full @tags:{Y} NOCONTENT", "1 a:1"), ("FT.SEARCH docs @t:{x\\,y} NOCONTENT", "1 d:1")];
    expect(&imported, &queries);

    for line in include_str!("files/redisearch.txt").lines() {
        other.connect(1).ask(line);
    }
    let definitions = exported(&imported);
    assert_eq!(definitions, exported(&other));
    assert_eq!(definitions[0], "FT.ALIASADD current full");

    run(&mut other.connect(1), "FLUSHALL");
    let source = format!("redis://{}", imported.address(1));
    pontoon(&other, &["import", &source, "--scan"]).expect(0, &[]);
    assert_eq!(definitions, exported(&other));
    expect(&other, &queries);

    pontoon(&other, &["compare", &source]).expect(0, &[]);
    run(
        &mut other.connect(1),
        "FT.DROPINDEX docs; FT.ALTER full SCHEMA ADD more TAG; FT.CREATE own SCHEMA t TAG",
    );
    let differences =
        ["\"docs\": it's missing", "\"full\": the key type, prefixes or fields", "\"own\": it exists only"];
    pontoon(&other, &["compare", &source]).expect(1, &differences);
}

#[test]
fn index_changes_are_replicated() {
    let cluster = start_cluster();
    let bytes = commands(
        "FT._CREATEIFNX a SCHEMA old TAG; FLUSHALL; FT._CREATEIFNX a SCHEMA t TAG; HSET key t x u y; \
         _FT._ALTERIFNX a SCHEMA ADD u TAG; FT._CREATEIFNX b SCHEMA t TEXT; FT._ALIASADDIFNX c b; \
         _FT.ALIASUPDATE c a; FT._ALIASADDIFNX d a; FT._ALIASDELIFX d; FT._DROPINDEXIFX b _FORCEKEEPDOCS; \
         FT._CREATEIFNX shapes SCHEMA s GEOSHAPE; FT._ALIASADDIFNX it's a",
    );
    import(&cluster, &bytes, &["--check", ACCEPT]).expect(0, &["GEOSHAPE", " 1 warnings"]);
    import(&cluster, &bytes, &[ACCEPT]).expect(0, &["were skipped: 1."]);
    expect(&cluster, &[("FT._LIST", "a"), ("FT.SEARCH c @u:{y} NOCONTENT", "1 key")]);
    assert_eq!(exported(&cluster)[..2], [r#"FT.ALIASADD "it\'s" a"#, "FT.ALIASADD c a"]);
}

#[test]
fn indexes_in_an_unknown_encoding_are_reported() {
    let cluster = start_cluster();
    let mut records = SAVED[9..SAVED.len() - 9].to_vec();
    // The version is the last byte of the module type's id, which begins with "ft_i".
    let version = records.windows(5).position(|bytes| bytes == b"\xf7\x81\x7e\xdf\xe2").unwrap() + 9;
    // Version 24 is known, but has a different layout.
    for other in [24, 99] {
        records[version] = other;
        let bytes = file("REDIS0014", std::slice::from_ref(&records));
        import(&cluster, &bytes, &["--check", ACCEPT])
            .expect(0, &["unknown encoding", "the rest fits: 2 keys"]);
    }
}

#[test]
fn a_document_with_too_many_terms_is_reported_and_imported() {
    let cluster = start_cluster();
    let terms: String = (0..66_000).map(|number| format!("{number},")).collect();
    let hash = |name, field| key(4, name, &counted(1, |_| [string(field), string(&terms)].concat()));
    let records = [SAVED[9..SAVED.len() - 9].to_vec(), hash("large", "t"), hash("harmless", "other")];
    let snapshot = file("REDIS0012", &records);
    let log = commands(&format!(
        "FT._CREATEIFNX plain SCHEMA t TAG; HSET large t {terms}; HSET harmless u {terms}"
    ));
    let report =
        ["\"large\" will be stored, but left out of index \"plain\": More than 65536", "the rest fits"];
    for bytes in [&snapshot, &log] {
        let ended = import(&cluster, bytes, &["--check", ACCEPT]);
        assert!(!ended.expect(0, &report).text().contains("harmless"));
    }
    import(&cluster, &log, &[ACCEPT]).expect(0, &[report[0], "the index will refuse queries"]);
    expect(&cluster, &[("HINCRBY large views 1", "1")]);
    assert!(cluster.connect(1).error_of("FT.SEARCH plain *").contains("'large' is too large"));
    expect(&cluster, &[("DEL large", "1"), ("FT.SEARCH plain * NOCONTENT", "1 harmless")]);
}

#[test]
fn a_document_that_is_too_large_to_check_is_a_loss() {
    let cluster = start_cluster();
    run(&mut cluster.connect(1), "CONFIG SET value-bytes-max 100mb");
    let log = commands(&format!("FT._CREATEIFNX plain SCHEMA t TAG; HSET huge t {}", "x".repeat(65 << 20)));
    import(&cluster, &log, &["--check"]).expect(1, &["may be too large", "--accept-loss indexes"]);
}

/// Returns the URL of a server that seems to have RediSearch, with one index whose name lists its
/// traits. The errors for unknown commands show which reply is due.
fn with_index(server: &Server, name: &'static str) -> String {
    let info = move || {
        let attribute = array(&["identifier", "t", "attribute", "t", "type", "TEXT", "WEIGHT", "1"]);
        let mut parts = vec![
            ("index_options", array(&[])),
            ("index_definition", array(&["key_type", "HASH"])),
            ("attributes", Reply::Array(vec![attribute])),
        ];
        if !name.contains("temporary") {
            parts.push(("gc_stats", array(&["bytes_collected", "0"])));
        }
        Reply::Array(parts.into_iter().flat_map(|(name, value)| [bulk(name), value]).collect())
    };
    let port = disguise(server.port, move |reply| {
        let Reply::Error(error) = &reply else { return reply };
        match error.split('\'').nth(1).unwrap_or_default() {
            "FT._LIST" => array(&[name]),
            "FT.INFO" if name.contains("foreign") => array(&["index_name", name]),
            "FT.INFO" => info(),
            "FT.SYNDUMP" => array(&[]),
            "FT.ALIASLIST" if !name.contains("old") => array(&["current"]),
            "FT.EXPLAIN" if name.contains("restricted") => Reply::Error("NOPERM no permissions".into()),
            "FT.EXPLAIN" if name.contains("phonetic") => bulk("UNION {\n  pontoon\n  <PNTN(expanded)\n}\n"),
            "FT.EXPLAIN" => bulk("UNION {\n  pontoon\n  +pontoon(expanded)\n}\n"),
            _ => reply,
        }
    });
    format!("redis://127.0.0.1:{port}")
}

#[test]
fn a_scan_copies_the_aliases_that_redisearch_lists() {
    let Some(redis) = Program::Redis88.start(None) else { return };
    run(&mut redis.connect(), "HSET doc t hello");
    let cluster = start_cluster();
    pontoon(&cluster, &["import", &with_index(&redis, "plain"), "--scan"]).expect(0, &[]);
    expect(&cluster, &[("FT.SEARCH current hello NOCONTENT", "1 doc")]);
}

#[test]
fn a_scan_stops_at_index_features_that_it_cannot_copy_or_see() {
    let Some(redis) = Program::Redis88.start(None) else { return };
    for (name, kind, warning) in [
        ("old", "aliases", "may have aliases"),
        ("phonetic", "index-options", "has a PHONETIC field"),
        ("restricted", "index-options", "+ft.explain"),
        ("temporary", "index-options", "is TEMPORARY"),
    ] {
        let (cluster, import) = (start_cluster(), ["import", &with_index(&redis, name), "--scan"]);
        pontoon(&cluster, &[&import[..], &["--accept-loss=indexes"]].concat()).expect(1, &[warning]);
        expect(&cluster, &[("FT._LIST", "")]);
        needs_consent(&cluster, &import, kind);
        expect(&cluster, &[("FT._LIST", name)]);
    }
    let import = ["import", &with_index(&redis, "foreign"), "--scan", "--accept-loss=aliases,index-options"];
    pontoon(&start_cluster(), &import).expect(1, &["--accept-loss indexes,"]);
}

#[test]
fn a_scan_looks_for_indexes_in_every_database_of_valkey() {
    let Some(valkey) = Program::Valkey9.start(None) else { return };
    run(&mut valkey.connect(), "SELECT 3; SET k 1");
    let cluster = start_cluster();
    let scan =
        |name| pontoon(&cluster, &["import", &with_index(&valkey, name), "--scan", "--databases", "3"]);
    scan("foreign").expect(1, &["--accept-loss indexes"]);
    // An index of RediSearch belongs to database 0.
    scan("plain").expect(0, &[]);
    expect(&cluster, &[("SELECT 3", "OK"), ("FT._LIST", "")]);
}
