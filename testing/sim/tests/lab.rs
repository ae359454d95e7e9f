//! The lab suite in the simulator.

use pontoon_sim::{
    lab::{ROWS, Row},
    trace::Trace,
};
use pontoon_swarm::{in_parallel, short_or_long};

/// Runs these rows with seeds starting at 1.
fn pass(rows: impl Fn(&Row) -> bool, seeds: u64) {
    let rows: Vec<Row> = ROWS.into_iter().filter(rows).collect();
    let runs = rows.into_iter().flat_map(|row| (1..=seeds).map(move |seed| (row, seed)));
    in_parallel(runs, |(row, seed)| {
        let result = row.simulate(seed, Trace::Off);
        assert!(result.is_ok(), "{}, seed {seed}: {}", row.name, result.unwrap_err());
    });
}

fn is_in(row: &Row, package: &str) -> bool {
    row.name.starts_with(package)
}

#[test]
fn every_row_of_kvraft_passes() {
    pass(|row| !is_in(row, "Rsm") && !is_in(row, "Memory"), short_or_long(1, 2));
}

#[test]
fn every_row_of_rsm_passes() {
    pass(|row| is_in(row, "Rsm"), short_or_long(2, 10));
}

#[test]
fn every_row_for_memory_passes() {
    pass(|row| is_in(row, "Memory"), 1);
}
