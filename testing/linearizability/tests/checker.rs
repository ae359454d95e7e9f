//! Results and reports of the checker.

use bytes::Bytes;
use pontoon_linearizability::{
    Action, CheckResult, Conflict, Operation, Outcome, Reason, Response, check, check_within,
};

use crate::generator::{Fault, Shape, ambiguous, generate, plant};

fn operation(client: u64, call: u64, action: Action, outcome: Outcome) -> Operation {
    Operation { client, key: "k".into(), call, action, outcome }
}

fn returned(at: u64, response: Response) -> Outcome {
    Outcome::Returned { at, response }
}

fn put(client: u64, call: u64, at: u64, value: &'static str) -> Operation {
    operation(client, call, Action::Put(value.into()), returned(at, Response::Done))
}

fn append(client: u64, call: u64, at: u64, token: &'static str) -> Operation {
    operation(client, call, Action::Append(token.into()), returned(at, Response::Done))
}

fn append_to_length(client: u64, call: u64, at: u64, token: &'static str, length: u64) -> Operation {
    operation(client, call, Action::Append(token.into()), returned(at, Response::Length(length)))
}

fn delete(client: u64, call: u64, at: u64, removed: bool) -> Operation {
    operation(client, call, Action::Delete, returned(at, Response::Removed(removed)))
}

fn get(client: u64, call: u64, at: u64, value: Option<&'static str>) -> Operation {
    operation(client, call, Action::Get, returned(at, Response::Value(value.map(Bytes::from))))
}

fn with_outcome(operation: Operation, outcome: Outcome) -> Operation {
    Operation { outcome, ..operation }
}

pub(crate) fn is_legal(history: &[Operation]) -> bool {
    match check(history) {
        CheckResult::Linearizable => true,
        CheckResult::Violation(_) => false,
        CheckResult::Undecided { steps } => panic!("undecided after {steps} steps"),
    }
}

fn conflict(history: &[Operation]) -> Conflict {
    match check(history) {
        CheckResult::Violation(conflict) => conflict,
        other => panic!("not a violation but {other:?}"),
    }
}

#[test]
fn sequential_operations_are_linearizable() {
    assert!(is_legal(&[]));
    assert!(is_legal(&[
        get(1, 0, 1, None),
        put(1, 2, 3, "p"),
        append_to_length(1, 4, 5, "<1>", 4),
        get(1, 6, 7, Some("p<1>")),
        delete(1, 8, 9, true),
        delete(1, 10, 11, false),
        append_to_length(1, 12, 13, "<2>", 3),
        get(1, 14, 15, Some("<2>")),
    ]));
}

#[test]
fn all_reads_agree_on_the_order_of_concurrent_writes() {
    let appends = [append(1, 0, 10, "<1>"), append(2, 0, 10, "<2>")];
    let both =
        |first, second| [appends.to_vec(), vec![get(3, 11, 12, first), get(4, 11, 12, second)]].concat();
    assert!(is_legal(&both(Some("<1><2>"), Some("<1><2>"))));
    assert!(is_legal(&both(Some("<2><1>"), Some("<2><1>"))));
    assert_eq!(conflict(&both(Some("<2><1>"), Some("<1><2>"))).reason, Reason::Disagreement);
}

#[test]
fn a_read_that_misses_an_earlier_write_is_a_violation() {
    assert!(!is_legal(&[put(1, 0, 1, "new"), get(2, 2, 3, None)]));
    assert!(is_legal(&[put(1, 0, 2, "new"), get(2, 1, 3, None)]));
    assert!(is_legal(&[put(1, 0, 2, "new"), get(2, 2, 3, None)]), "equal times count as concurrent");
    assert!(!is_legal(&[append(1, 0, 1, "<1>"), append(1, 2, 3, "<2>"), get(2, 4, 5, Some("<1>"))]));
}

#[test]
fn a_read_of_a_later_write_is_a_violation() {
    let conflict = conflict(&[get(1, 0, 1, Some("<1>")), append(2, 2, 3, "<1>")]);
    assert_eq!(conflict.operations.len(), 2);
}

#[test]
fn an_unknown_write_may_happen_late_or_never_but_not_early() {
    let unknown = with_outcome(append(1, 5, 0, "<u>"), Outcome::Unknown);
    assert!(is_legal(&[unknown.clone(), get(2, 90, 91, None)]));
    assert!(is_legal(&[unknown.clone(), get(2, 80, 81, None), get(2, 90, 91, Some("<u>"))]));
    assert!(!is_legal(&[unknown.clone(), get(2, 80, 81, Some("<u>")), get(2, 90, 91, None)]));
    assert!(!is_legal(&[unknown.clone(), get(2, 1, 2, Some("<u>"))]));
    assert!(!is_legal(&[unknown, get(2, 90, 91, Some("<u><u>"))]));
    let delete = with_outcome(delete(1, 5, 5, true), Outcome::Unknown);
    assert!(is_legal(&[put(2, 0, 1, "p"), delete.clone(), get(2, 6, 7, Some("p")), get(2, 8, 9, None)]));
    assert!(!is_legal(&[put(2, 0, 1, "p"), delete, get(2, 2, 3, None)]));
}

#[test]
fn an_unseen_append_still_counts_for_lengths_and_presence() {
    let unknown = with_outcome(append(1, 0, 0, "<u>"), Outcome::Unknown);
    let overwrite = put(2, 8, 9, "p");
    assert!(is_legal(&[unknown.clone(), append_to_length(2, 1, 2, "<1>", 6), overwrite.clone()]));
    assert!(!is_legal(&[append_to_length(2, 1, 2, "<1>", 6), overwrite.clone()]));
    assert!(is_legal(&[unknown.clone(), delete(2, 1, 2, true), overwrite.clone()]));
    assert!(!is_legal(&[unknown, delete(2, 1, 2, true), delete(2, 3, 4, true), overwrite]));
}

#[test]
fn no_read_shows_a_write_that_was_not_executed() {
    let failed = with_outcome(append(1, 0, 0, "<f>"), Outcome::NotExecuted);
    assert!(is_legal(&[failed.clone(), get(2, 1, 2, None)]));
    let conflict =
        conflict(&[failed.clone(), put(2, 1, 2, "p"), append(2, 3, 4, "<1>"), get(2, 5, 6, Some("p<f><1>"))]);
    assert_eq!(conflict.reason, Reason::NotExecuted);
    assert!(conflict.operations.contains(&failed));
    let failed = with_outcome(put(1, 0, 0, "f"), Outcome::NotExecuted);
    assert_eq!(self::conflict(&[failed, get(2, 1, 2, Some("f"))]).reason, Reason::NotExecuted);
}

#[test]
fn no_response_contradicts_the_writes() {
    assert_eq!(
        conflict(&[append(1, 0, 1, "<1>"), get(2, 2, 3, Some("<1><2>"))]).reason,
        Reason::NeverWritten
    );
    let lengthy = [append_to_length(1, 0, 1, "<1>", 6), append(1, 0, 1, "<2>"), get(2, 4, 5, Some("<1><2>"))];
    assert_eq!(conflict(&lengthy).reason, Reason::WrongLength);
    let foreign = operation(1, 0, Action::Get, returned(1, Response::Length(1)));
    assert_eq!(conflict(&[foreign]).reason, Reason::ForeignResponse);
}

#[test]
fn a_lock_has_one_holder_at_a_time() {
    let take = |client, call, at, token: &'static str, added| {
        operation(client, call, Action::PutNew(token.into()), returned(at, Response::Added(added)))
    };
    let release = |client, call, at, token: &'static str, removed| {
        operation(client, call, Action::DeleteIf(token.into()), returned(at, Response::Removed(removed)))
    };
    assert!(is_legal(&[take(1, 0, 1, "a", true), take(2, 2, 3, "b", false), release(1, 4, 5, "a", true)]));
    assert!(!is_legal(&[take(1, 0, 1, "a", true), take(2, 2, 3, "b", true)]));
    assert!(!is_legal(&[take(1, 0, 1, "a", true), release(2, 2, 3, "b", true)]));
    assert!(!is_legal(&[take(1, 0, 1, "a", true), release(1, 2, 3, "a", false)]));
    assert!(is_legal(&[take(1, 0, 1, "a", true), release(1, 2, 3, "a", true), take(2, 4, 5, "b", true)]));
}

#[test]
fn a_value_expires_once_between_its_bounds() {
    let expiry = |from, by| operation(0, from, Action::DeleteIf("v".into()), returned(by, Response::Done));
    let history = |reads: &[Operation]| [&[put(1, 0, 1, "v"), expiry(10, 20)], reads].concat();
    assert!(is_legal(&history(&[get(2, 15, 16, Some("v")), get(2, 17, 18, None)])));
    assert!(!is_legal(&history(&[get(2, 15, 16, None), get(2, 17, 18, Some("v"))])), "it came back");
    assert!(!is_legal(&history(&[get(2, 5, 6, None)])), "too early");
    assert!(!is_legal(&history(&[get(2, 25, 26, Some("v"))])), "too late");
    assert!(!is_legal(&history(&[put(2, 3, 4, "w"), get(2, 25, 26, None)])), "the new value stays");
}

#[test]
fn tokens_need_not_be_unique() {
    assert!(is_legal(&[append(1, 0, 1, "a"), append(1, 2, 3, "a"), get(2, 4, 5, Some("aa"))]));
    assert!(!is_legal(&[append(1, 0, 1, "a"), append(1, 2, 3, "a"), get(2, 4, 5, Some("a"))]));
    assert!(is_legal(&[append(1, 0, 1, "a"), append(1, 2, 3, "ab"), get(2, 4, 5, Some("aab"))]));
    assert!(!is_legal(&[append(1, 0, 1, "a"), append(1, 2, 3, "ab"), get(2, 4, 5, Some("aba"))]));
    assert!(is_legal(&[append(1, 0, 1, ""), get(2, 4, 5, Some(""))]));
    assert!(!is_legal(&[append(1, 0, 1, ""), get(2, 4, 5, None)]));
    let put_or_appended =
        [put(1, 0, 1, "a"), delete(1, 2, 3, true), append(1, 4, 5, "a"), get(2, 6, 7, Some("a"))];
    assert!(is_legal(&put_or_appended));
}

#[test]
fn keys_are_independent() {
    let other = Operation { key: "other".into(), ..get(2, 2, 3, None) };
    assert!(is_legal(&[put(1, 0, 1, "p"), other.clone()]));
    let conflict = conflict(&[put(1, 0, 1, "p"), other, get(2, 2, 3, None)]);
    assert_eq!((conflict.key.as_ref(), conflict.operations.len()), (&b"k"[..], 2));
}

#[test]
fn too_few_steps_leave_a_history_undecided() {
    let history = generate(Shape::lab(4, 200, 1), 1);
    assert!(matches!(check_within(&history, 10), CheckResult::Undecided { steps: 10 }));
}

#[test]
fn a_conflict_is_drawn_with_one_bar_per_operation() {
    let unknown = with_outcome(append(3, 1, 0, "<2>"), Outcome::Unknown);
    let history = [put(1, 0, 2, "new"), unknown, get(2, 4, 6, None), get(4, 5, 9, Some("new<2>"))];
    let expected = "\
key \"k\": no order of the operations agrees with their times and results
  client 1  put \"new\" -> done  ├───┤              [0, 2]
  client 2  get -> nothing             ├───┤      [4, 6]
  2 more operations on this key can't resolve this, whenever they took effect
";
    assert_eq!(conflict(&history).to_string(), expected);
}

/// Tries every order of every subset of operations, which is obviously correct but hopelessly slow.
fn brute_force(operations: &[Operation]) -> bool {
    fn apply(state: &Option<Vec<u8>>, operation: &Operation) -> Option<Option<Vec<u8>>> {
        let (next, expected) = match &operation.action {
            Action::Get => (state.clone(), Response::Value(state.clone().map(Bytes::from))),
            Action::Put(value) => (Some(value.to_vec()), Response::Done),
            Action::Append(token) => {
                let value = [state.as_deref().unwrap_or_default(), token].concat();
                (Some(value.clone()), Response::Length(value.len() as u64))
            }
            Action::Delete => (None, Response::Removed(state.is_some())),
            Action::PutNew(value) => {
                (state.clone().or(Some(value.to_vec())), Response::Added(state.is_none()))
            }
            Action::DeleteIf(value) => {
                let fits = state.as_deref() == Some(value);
                (state.clone().filter(|_| !fits), Response::Removed(fits))
            }
        };
        match &operation.outcome {
            Outcome::Returned { response, .. } if *response != Response::Done && *response != expected => {
                None
            }
            _ => Some(next),
        }
    }
    fn extend(left: &[Operation], state: &Option<Vec<u8>>) -> bool {
        let return_of = |operation: &Operation| match operation.outcome {
            Outcome::Returned { at, .. } => at,
            _ => u64::MAX,
        };
        if left.iter().all(|operation| return_of(operation) == u64::MAX) {
            return true;
        }
        (0..left.len()).any(|chosen| {
            let is_next = left.iter().all(|other| left[chosen].call <= return_of(other));
            let Some(next) = apply(state, &left[chosen]).filter(|_| is_next) else { return false };
            let rest = [&left[..chosen], &left[chosen + 1..]].concat();
            extend(&rest, &next)
        })
    }
    let executed: Vec<Operation> =
        operations.iter().filter(|operation| operation.outcome != Outcome::NotExecuted).cloned().collect();
    extend(&executed, &None)
}

#[test]
fn the_result_matches_a_brute_force_search() {
    let mut illegal = 0;
    let count = 12_000;
    for seed in 0..count {
        let history = ambiguous(seed, 1);
        let expected = brute_force(&history);
        illegal += u64::from(!expected);
        assert_eq!(is_legal(&history), expected, "seed {seed}: {history:#?}");
    }
    assert!(illegal > count / 5 && illegal < count * 4 / 5, "{illegal} of {count} are illegal");
}

#[test]
fn operations_outside_of_a_conflict_cannot_resolve_it() {
    for seed in 0..2000 {
        let history = ambiguous(seed, 1);
        let CheckResult::Violation(conflict) = check(&history) else { continue };
        let relaxed: Vec<Operation> = history
            .iter()
            .filter_map(|operation| match (conflict.operations.contains(operation), &operation.action) {
                (true, _) => Some(operation.clone()),
                (false, Action::Get) => None,
                (false, _) if operation.outcome == Outcome::NotExecuted => None,
                (false, _) => Some(Operation { call: 0, outcome: Outcome::Unknown, ..operation.clone() }),
            })
            .collect();
        assert!(!brute_force(&relaxed), "seed {seed}: {}", conflict);
    }
}

#[test]
fn planted_faults_are_reduced_to_a_few_operations() {
    let lab = Shape::lab(5, 400, 2);
    for shape in [lab, Shape { responses: false, unknown_percent: 8, ..lab }, Shape { clients: 20, ..lab }] {
        for (seed, fault) in (0..8).flat_map(|seed| Fault::ALL.map(|fault| (seed, fault))) {
            let mut history = generate(shape, seed);
            assert!(is_legal(&history), "seed {seed}");
            if plant(&mut history, fault, seed) {
                let conflict = conflict(&history);
                assert!(conflict.operations.len() <= 6, "{fault:?}, seed {seed}:\n{}", conflict);
            } else {
                assert_eq!(fault, Fault::SwappedOrder, "no place for {fault:?}, seed {seed}");
            }
        }
    }
}

#[test]
fn deletes_and_unknown_outcomes_keep_the_search_short() {
    for seed in 0..20 {
        let shape = Shape { delete_percent: 5, unknown_percent: 10, ..Shape::lab(8, 2000, 1) };
        let history = generate(shape, seed);
        assert!(is_legal(&history), "seed {seed}");
    }
}

#[test]
fn conditional_writes_keep_the_search_short() {
    for seed in 0..20 {
        let shape = Shape {
            get_percent: 30,
            put_percent: 15,
            delete_percent: 5,
            conditional_percent: 50,
            ..Shape::lab(8, 2000, 1)
        };
        let result = check_within(&generate(shape, seed), 40_000);
        assert!(matches!(result, CheckResult::Linearizable), "seed {seed}: {result:?}");
    }
}

#[test]
fn unique_values_need_at_most_two_steps_per_operation() {
    const OPERATIONS: usize = 10_000;
    const STEPS_MAX: u64 = 2 * OPERATIONS as u64;
    let lab = Shape::lab(10, OPERATIONS, 1);
    for shape in
        [lab, Shape { put_percent: 0, ..lab }, Shape { delete_percent: 5, unknown_percent: 5, ..lab }]
    {
        let result = check_within(&generate(shape, 8), STEPS_MAX);
        assert!(matches!(result, CheckResult::Linearizable), "{shape:?}: {result:?}");
    }
    for fault in Fault::ALL {
        let mut history = generate(lab, 9);
        assert!(plant(&mut history, fault, 9));
        let result = check_within(&history, STEPS_MAX);
        let CheckResult::Violation(conflict) = result else { panic!("{fault:?}: {result:?}") };
        assert!(conflict.operations.len() <= 6, "{conflict}");
    }
}
