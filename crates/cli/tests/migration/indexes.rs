//! Importing and exporting search indexes.

use super::{
    data::run,
    encode::{commands, counted, file, key, string},
    import_files::{expect, import},
    pontoon, start_cluster,
};
use crate::support::Cluster;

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
    import(&cluster, &log, &[ACCEPT]).expect(0, &report[..1]);
    expect(&cluster, &[("HINCRBY large views 1", "1"), ("FT.SEARCH plain * NOCONTENT", "1 harmless")]);
}
