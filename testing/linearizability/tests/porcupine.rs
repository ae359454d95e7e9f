//! Results must match `porcupine-rs`, a checker that shares no code with ours.

use std::collections::BTreeMap;

use pontoon_linearizability::{Action, Operation, Outcome, Response};
use porcupine_rs::Model;

use crate::{
    checker::is_legal,
    generator::{Fault, Shape, ambiguous, generate, plant},
};

/// The model of one key. Each operation comes with its response, or `None` if it never returned.
#[derive(Clone)]
struct Register;

impl Model for Register {
    type State = Option<Vec<u8>>;
    type Op = (Action, Option<Response>);
    type Metadata = ();

    fn init() -> Self::State {
        None
    }

    fn step(state: &Self::State, (action, response): &Self::Op) -> (bool, Self::State) {
        let mut next = state.clone();
        let expected = match action {
            Action::Get => Response::Value(state.clone().map(Into::into)),
            Action::Put(value) => {
                next = Some(value.to_vec());
                Response::Done
            }
            Action::Append(token) => {
                let value = next.get_or_insert_default();
                value.extend_from_slice(token);
                Response::Length(value.len() as u64)
            }
            Action::Delete => Response::Removed(next.take().is_some()),
            Action::PutNew(value) => {
                next.get_or_insert_with(|| value.to_vec());
                Response::Added(state.is_none())
            }
            Action::DeleteIf(value) => {
                Response::Removed(next.take_if(|present| *present == value[..]).is_some())
            }
        };
        let fits = response.as_ref().is_none_or(|found| *found == Response::Done || *found == expected);
        (fits, next)
    }
}

/// The other checker's result. An operation of unknown outcome returns after all others, because
/// taking effect last is equivalent to never taking effect.
fn porcupine_accepts(history: &[Operation]) -> bool {
    let mut by_key: BTreeMap<_, Vec<porcupine_rs::Operation<Register>>> = BTreeMap::new();
    for operation in history {
        let (return_time, response) = match &operation.outcome {
            Outcome::NotExecuted => continue,
            Outcome::Unknown => (i64::MAX, None),
            Outcome::Returned { at, response } => (*at as i64, Some(response.clone())),
        };
        by_key.entry(operation.key.clone()).or_default().push(porcupine_rs::Operation {
            client_id: Some(operation.client as u32),
            call_time: operation.call as i64,
            return_time,
            op: (operation.action.clone(), response),
            metadata: None,
        });
    }
    by_key.values().all(|operations| porcupine_rs::check_operations(operations))
}

#[test]
fn results_on_small_histories_match_porcupine() {
    const COUNT: u64 = 3000;
    let mut legal = 0;
    for seed in 0..COUNT {
        let mut history = ambiguous(1_000_000 + seed, 1 + (seed % 2) as usize);
        if seed % 3 == 0 {
            // With a coarse clock, many calls and returns share a time.
            for operation in &mut history {
                operation.call /= 4;
                if let Outcome::Returned { at, .. } = &mut operation.outcome {
                    *at /= 4;
                }
            }
        }
        let expected = porcupine_accepts(&history);
        legal += u64::from(expected);
        assert_eq!(is_legal(&history), expected, "seed {seed}: {history:#?}");
    }
    assert!((COUNT / 3..=COUNT * 2 / 3).contains(&legal), "{legal} of {COUNT} are legal");
}

#[test]
fn results_on_histories_with_planted_faults_match_porcupine() {
    let mut planted = 0;
    for seed in 0..200 {
        let mut history = generate(Shape { put_percent: 15, ..Shape::lab(3, 40, 1) }, seed);
        assert!(porcupine_accepts(&history) && is_legal(&history), "seed {seed}");
        if plant(&mut history, Fault::ALL[seed as usize % 4], seed) {
            planted += 1;
            assert!(!porcupine_accepts(&history) && !is_legal(&history), "seed {seed}: {history:#?}");
        }
    }
    assert!(planted > 100, "only {planted} histories had a place for a fault");
}
