//! Scripted runs, each on a few seeds.

use clap::ValueEnum;
use pontoon_sim::{scripts::Script, trace::Trace};
use pontoon_swarm::short_or_long;

#[test]
fn every_script_passes() {
    for script in Script::value_variants() {
        for seed in 1..=short_or_long(2, 5) {
            let result = script.run(seed, Trace::Off);
            assert_eq!(result, Ok(()), "{script:?}, seed {seed}");
        }
    }
}
