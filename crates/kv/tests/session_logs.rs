//! Random session logs: the machine behaves like a naive model, wherever batches end and restarts
//! happen.

use pontoon_kv::{
    Entry, Machine, MemStore, Outcome, Reply, Store, WaitKey,
    fuzz::{self, SessionLog},
    state_hash, verify,
};

use crate::common::*;

/// This yields about 150 entries.
const LOG_BYTES: usize = 5000;

fn log(seed: u64) -> Vec<Entry> {
    SessionLog::new(&Rng::new(seed).bytes(LOG_BYTES)).map(|step| step.entry).collect()
}

/// Applies all entries, letting the machine split them into batches.
fn apply_all(machine: &mut Machine<MemStore>, entries: &[Entry]) -> Vec<(WaitKey, Outcome)> {
    let mut outcomes = Vec::new();
    while let Some(at) = entries.iter().position(|entry| entry.index > machine.applied().index) {
        outcomes.extend(machine.apply(&entries[at..]).unwrap());
    }
    outcomes
}

#[test]
fn a_random_log_produces_the_same_results_as_the_model() {
    for_seeds(0..150, |seed| fuzz::machine(&Rng::new(seed).bytes(LOG_BYTES)));
}

#[test]
fn batch_boundaries_and_restarts_do_not_affect_the_results() {
    for_seeds(0..100, |seed| {
        let entries = log(seed);
        let mut steady = open(MemStore::new());
        let mut unsteady = open(MemStore::new());
        let mut random = Rng::new(seed + 1000);
        let mut rest = &entries[..];
        while !rest.is_empty() {
            let (batch, later) = rest.split_at(random.within((1, 19)).min(rest.len() as u64) as usize);
            rest = later;
            let expected: Vec<_> =
                batch.iter().flat_map(|entry| steady.apply(std::slice::from_ref(entry)).unwrap()).collect();
            assert_eq!(apply_all(&mut unsteady, batch), expected);
            let hashes = [&steady, &unsteady].map(|machine| state_hash(&machine.view()).unwrap());
            assert_eq!(hashes[0], hashes[1], "after entry {}", steady.applied().index);
            if random.one_in(3) {
                unsteady = open(unsteady.store().clone());
                assert_eq!(unsteady.applied(), steady.applied());
            }
            verify(&unsteady.store().view()).unwrap();
        }
    });
}

/// The random logs are useful only if they exercise the rules.
#[test]
fn the_random_logs_exercise_every_rule() {
    let mut seen = String::new();
    for seed in 0..100 {
        let mut machine = open(MemStore::new());
        for entry in log(seed) {
            for (_, outcome) in machine.apply(&[entry]).unwrap() {
                if !matches!(outcome, Outcome::Reply(Reply::Bytes(_) | Reply::Array(_))) {
                    seen += &format!("{outcome:?}\n");
                }
            }
        }
    }
    for rule in [
        "Stale",
        "OutsideWindow",
        "IdRefused(Stale)",
        "IdRefused(OutsideWindow)",
        "IdRefused(SessionUnknown)",
        "Gap",
        "reply exceeds",
        "TooManySessions",
        "SessionUnknown",
        "Done",
        "value-bytes-max",
        "Refused(Setting)",
    ] {
        assert!(seen.contains(rule), "no random log comes to {rule}");
    }
}
