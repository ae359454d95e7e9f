//! Shrinks a failing scenario: fewer kinds of faults, fewer clients, less time.

use crate::{scenario::Scenario, time::SECOND};

const RUNS_MAX: u32 = 100;

/// Returns the smallest scenario found that still fails, though not necessarily for the same
/// reason.
pub fn shrink(failing: &Scenario, mut fails: impl FnMut(&Scenario) -> bool) -> Scenario {
    let mut best = failing.clone();
    let mut runs = 0;
    loop {
        let smaller = smaller(&best).into_iter().find(|scenario| {
            runs += 1;
            runs <= RUNS_MAX && fails(scenario)
        });
        match smaller {
            Some(scenario) => best = scenario,
            None => return best,
        }
    }
}

fn smaller(scenario: &Scenario) -> Vec<Scenario> {
    let mut all = Vec::new();
    let mut add = |change: &dyn Fn(&mut Scenario)| {
        let mut next = scenario.clone();
        change(&mut next);
        all.push(next);
    };
    for kind in 0..scenario.faults.kinds.len() {
        add(&|next| {
            next.faults.kinds.remove(kind);
        });
    }
    if scenario.clerks > 1 {
        add(&|next| next.clerks /= 2);
        add(&|next| next.clerks -= 1);
    }
    if scenario.plain_clients > 0 {
        add(&|next| next.plain_clients /= 2);
        add(&|next| next.plain_clients -= 1);
    }
    if scenario.swarm {
        add(&|next| next.swarm = false);
    }
    if scenario.faults_for_us > SECOND {
        add(&|next| next.faults_for_us /= 2);
    }
    all
}

#[cfg(test)]
mod tests {
    use clap::ValueEnum;

    use super::*;
    use crate::world::FaultKind;

    #[test]
    fn a_shrunk_scenario_has_only_what_the_failure_needs() {
        let mut scenario = Scenario::from_seed(1);
        scenario.faults.kinds = FaultKind::value_variants().to_vec();
        (scenario.clerks, scenario.plain_clients) = (5, 3);
        scenario.faults_for_us = 10 * SECOND;
        let fails =
            |scenario: &Scenario| scenario.faults.kinds.contains(&FaultKind::Pause) && scenario.clerks >= 2;
        let shrunk = shrink(&scenario, fails);
        assert_eq!(shrunk.faults.kinds, [FaultKind::Pause]);
        assert_eq!((shrunk.clerks, shrunk.plain_clients), (2, 0));
        assert!(shrunk.faults_for_us <= SECOND + SECOND / 2);
    }

    #[test]
    fn a_scenario_is_kept_if_no_smaller_one_fails() {
        let scenario = Scenario::from_seed(1);
        let shrunk = shrink(&scenario, |_| false);
        assert_eq!(shrunk.clerks, scenario.clerks);
        assert_eq!(shrunk.faults.kinds, scenario.faults.kinds);
    }
}
