//! Each product's data is imported by every method, exported, and loaded back into that product.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Duration,
};

use pontoon_swarm::Rng;

use super::{
    data::{run, write_large, write_random},
    import_link::Importer,
    pontoon,
    server::{Program, Server},
    start_cluster,
};
use crate::support::{Cluster, Ended};

/// Number of random sequences to run before the import, as it starts, and while it's replicating.
/// `PONTOON_SEEDS` changes it.
const SEQUENCES: u64 = 40;

#[test]
fn redis_7_0_data_round_trips_unchanged() {
    round_trip(Program::Redis70);
}

#[test]
fn redis_8_8_data_round_trips_unchanged() {
    round_trip(Program::Redis88);
}

#[test]
fn valkey_9_data_round_trips_unchanged() {
    round_trip(Program::Valkey9);
}

#[test]
fn a_short_lived_key_is_not_reported_as_a_difference() {
    let Some(source) = Program::Redis88.start(None) else { return };
    let cluster = start_cluster();
    let _importer = Importer::following(&cluster, &source.url(), &[]);
    let has_ended = AtomicBool::new(false);
    let ended = thread::scope(|scope| {
        scope.spawn(|| {
            let (mut connection, mut rng) = (source.connect(), Rng::new(1));
            while !has_ended.load(Ordering::Relaxed) {
                let flag = rng.below(100);
                run(
                    &mut connection,
                    &if rng.chance(0.5) { format!("SET {flag} on") } else { format!("DEL {flag}") },
                );
                // An import must be able to keep up.
                thread::sleep(Duration::from_millis(1));
            }
        });
        let ended = [(); 3].map(|()| pontoon(&cluster, &["compare", &source.url()]));
        has_ended.store(true, Ordering::Relaxed);
        ended
    });
    for ended in ended {
        assert!(matches!(ended.code, 0 | 3), "{}", ended.text());
    }
}

fn round_trip(program: Program) {
    let Some(source) = program.start(None) else { return };
    let by_link = import_by_link(&source, program);

    let cluster = start_cluster();
    pontoon(&cluster, &["import", source.save().to_str().unwrap()]).expect(0, &[]);
    let by_file = differences(&cluster, &source);
    pontoon(&cluster, &["export", "dump.rdb", "--for", program.name()]).expect(0, &[]);
    let loaded = program.start(Some(&cluster.path("dump.rdb"))).unwrap();
    let by_export = differences(&cluster, &loaded);

    let scan = || {
        run(&mut cluster.connect(1), "FLUSHALL; FUNCTION FLUSH");
        pontoon(&cluster, &["import", &source.url(), "--scan", "--accept-loss=ids", "--restart"])
            .expect(0, &[]);
        differences(&cluster, &source)
    };
    let by_scan = scan();
    // Then all keys are read in pages, as from Kvrocks.
    run(&mut source.connect(), "ACL SETUSER default -dump");
    let by_pages = scan();

    let results = [by_file, by_link, by_scan, by_pages, by_export];
    let counts = results.each_ref().map(|(count, _)| *count);
    eprintln!(
        "| source | file | link under writes | scan | scan without DUMP | export |\n| {} | {} |",
        program.name(),
        counts.map(|count| count.to_string()).join(" | ")
    );
    assert_eq!(counts, [0; 5], "{}", results.map(|(_, text)| text).join("\n"));
}

/// Fills the source, and keeps writing while a new cluster imports it.
fn import_by_link(source: &Server, program: Program) -> (u64, String) {
    let count = pontoon_swarm::seeds(SEQUENCES).count() as u64;
    write_random(source.port, 0..count);
    write_large(source.port, program);
    let cluster = start_cluster();
    let importer = Importer::start(&cluster, &source.url(), &[]);
    write_random(source.port, count..2 * count);
    cluster.watchdog.reset();
    importer.await_following();
    write_random(source.port, 2 * count..3 * count);
    // This waits for the import, which is behind.
    let before = pontoon(&cluster, &["compare", &source.url()]);
    assert!(!importer.text().contains("pontoon: "), "{}", importer.text());
    pontoon(&cluster, &["export", "dump.rdb", "--for", program.name()]).expect(1, &["an import is open"]);
    importer.finish(&cluster);
    count_differences(before).max(differences(&cluster, source))
}

/// Returns the number of differences, and the output of `pontoon compare`.
fn differences(cluster: &Cluster, server: &Server) -> (u64, String) {
    count_differences(pontoon(cluster, &["compare", &server.url()]))
}

fn count_differences(ended: Ended) -> (u64, String) {
    let count = ended.text().split("differences: ").nth(1).and_then(|rest| rest.lines().next()?.parse().ok());
    let count = count.unwrap_or_else(|| panic!("{}", ended.text()));
    ended.expect(i32::from(count > 0), &[]);
    (count, ended.text())
}
