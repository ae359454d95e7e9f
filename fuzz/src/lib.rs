//! Adds up the calls that a structured target makes, because libFuzzer counts only its inputs.

use std::cell::RefCell;

use pontoon_swarm::fuzz::Tally;

thread_local! {
    static TOTAL: RefCell<Total> = RefCell::default();
}

/// Adds one input's calls to the total, which is printed for `fuzz/run` when libFuzzer exits.
pub fn record(tally: Tally) {
    TOTAL.with_borrow_mut(|total| total.0 += tally);
}

#[derive(Default)]
struct Total(Tally);

impl Drop for Total {
    fn drop(&mut self) {
        let Tally { attempted, succeeded } = self.0;
        let percent = 100 * succeeded / attempted.max(1);
        eprintln!("Made {attempted} calls, of which {succeeded} ({percent}%) were parsed and succeeded");
    }
}
