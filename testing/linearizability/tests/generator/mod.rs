//! Histories for the checker, generated from a seed: legal ones, and the same with planted faults.

use std::collections::BTreeMap;

use bytes::Bytes;

use pontoon_linearizability::{Action, Operation, Outcome, Response};
pub(crate) use pontoon_random::Rng;

/// The mix of a generated history. Percentages are of all operations; the rest are appends.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Shape {
    /// Clients, each with one operation at a time.
    pub(crate) clients: usize,
    /// Total number of operations.
    pub(crate) operations: usize,
    /// Number of keys, chosen uniformly.
    pub(crate) keys: usize,
    /// Reads.
    pub(crate) get_percent: u64,
    /// Overwrites.
    pub(crate) put_percent: u64,
    /// Deletes.
    pub(crate) delete_percent: u64,
    /// Conditional writes.
    pub(crate) conditional_percent: u64,
    /// Operations of unknown outcome.
    pub(crate) unknown_percent: u64,
    /// Operations that are not executed.
    pub(crate) not_executed_percent: u64,
    /// Number of different tokens and values; `None` makes each unique.
    pub(crate) alphabet: Option<u64>,
    /// Whether appends return the length, and deletes whether the key was there.
    pub(crate) responses: bool,
}

impl Shape {
    /// The mix of the lab suite in `pontoon-sim`: half appends, 5% puts, some unknown outcomes,
    /// unique tokens.
    pub(crate) fn lab(clients: usize, operations: usize, keys: usize) -> Shape {
        Shape {
            clients,
            operations,
            keys,
            get_percent: 45,
            put_percent: 5,
            delete_percent: 0,
            conditional_percent: 0,
            unknown_percent: 2,
            not_executed_percent: 1,
            alphabet: None,
            responses: true,
        }
    }
}

/// Generates a legal history: a client calls, a single register executes the operation some time
/// later, and the client gets the response later still. An operation of unknown outcome may be
/// executed long after its client has moved on, or never.
pub(crate) fn generate(shape: Shape, seed: u64) -> Vec<Operation> {
    let mut run = Run {
        shape,
        rng: Rng::new(seed),
        now: 0,
        register: BTreeMap::new(),
        history: Vec::with_capacity(shape.operations),
        clients: vec![Phase::Idle; shape.clients],
        late: Vec::new(),
    };
    while run.history.len() < shape.operations || run.clients.iter().any(|phase| *phase != Phase::Idle) {
        run.step();
    }
    run.history
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Phase {
    Idle,
    /// The operation with this index waits for its execution.
    Called(usize),
    /// The response is on its way.
    Executed(usize, Response),
}

struct Run {
    shape: Shape,
    rng: Rng,
    now: u64,
    register: BTreeMap<Bytes, Vec<u8>>,
    history: Vec<Operation>,
    clients: Vec<Phase>,
    /// Operations of unknown outcome that will still be executed.
    late: Vec<usize>,
}

impl Run {
    fn step(&mut self) {
        self.now += 1;
        if !self.late.is_empty() && self.rng.chance(0.02) {
            let chosen = self.rng.index(self.late.len());
            let index = self.late.swap_remove(chosen);
            self.execute(index);
        }
        let client = self.rng.index(self.clients.len());
        self.clients[client] = match self.clients[client].clone() {
            Phase::Idle if self.history.len() == self.shape.operations => Phase::Idle,
            Phase::Idle => self.call(client as u64),
            Phase::Called(number) if self.rng.below(100) < self.shape.not_executed_percent => {
                self.history[number].outcome = Outcome::NotExecuted;
                Phase::Idle
            }
            Phase::Called(number) if self.rng.below(100) < self.shape.unknown_percent => {
                if self.rng.chance(0.6) {
                    self.late.push(number);
                }
                Phase::Idle
            }
            Phase::Called(number) => Phase::Executed(number, self.execute(number)),
            Phase::Executed(number, result) => {
                self.history[number].outcome = Outcome::Returned { at: self.now, response: result };
                Phase::Idle
            }
        };
    }

    fn call(&mut self, client: u64) -> Phase {
        let number = self.history.len();
        let key = Bytes::from(format!("key-{}", self.rng.index(self.shape.keys)));
        let bytes = Bytes::from(match self.shape.alphabet {
            None => format!("x {client} {number} y"),
            Some(size) => ["a", "b", "ab", "ba", "c", ""][self.rng.below(size) as usize % 6].to_string(),
        });
        let dice = self.rng.below(100);
        let Shape { get_percent, put_percent, delete_percent, conditional_percent, .. } = self.shape;
        let conditional_end = get_percent + put_percent + delete_percent + conditional_percent;
        let action = match dice {
            _ if dice < get_percent => Action::Get,
            _ if dice < get_percent + put_percent => Action::Put(bytes),
            _ if dice < get_percent + put_percent + delete_percent => Action::Delete,
            _ if dice < conditional_end && self.rng.chance(0.5) => Action::PutNew(bytes),
            _ if dice < conditional_end => Action::DeleteIf(self.written_to(&key).unwrap_or(bytes)),
            _ => Action::Append(bytes),
        };
        self.history.push(Operation { client, key, call: self.now, action, outcome: Outcome::Unknown });
        Phase::Called(number)
    }

    /// Draws one of the last four values that were written to a key.
    fn written_to(&mut self, key: &Bytes) -> Option<Bytes> {
        let latest = self.history.iter().rev().filter(|operation| operation.key == *key);
        let mut written = latest.filter_map(|operation| operation.action.written());
        written.nth(self.rng.index(4)).cloned()
    }

    fn execute(&mut self, number: usize) -> Response {
        let Operation { key, action, .. } = &self.history[number];
        let result = match action {
            Action::Get => Response::Value(self.register.get(key).map(|value| Bytes::copy_from_slice(value))),
            Action::Put(value) => {
                self.register.insert(key.clone(), value.to_vec());
                Response::Done
            }
            Action::Append(token) => {
                let value = self.register.entry(key.clone()).or_default();
                value.extend_from_slice(token);
                Response::Length(value.len() as u64)
            }
            Action::Delete => Response::Removed(self.register.remove(key).is_some()),
            Action::PutNew(value) => {
                let is_absent = !self.register.contains_key(key);
                self.register.entry(key.clone()).or_insert_with(|| value.to_vec());
                Response::Added(is_absent)
            }
            Action::DeleteIf(value) => {
                let fits = self.register.get(key).is_some_and(|present| present == value);
                self.register.retain(|other, _| !fits || other != key);
                Response::Removed(fits)
            }
        };
        match result {
            Response::Length(_) | Response::Removed(_) | Response::Added(_) if !self.shape.responses => {
                Response::Done
            }
            result => result,
        }
    }
}

/// Generates a small history that may or may not be legal, with few tokens, all kinds of outcomes,
/// and some changed responses.
pub(crate) fn ambiguous(seed: u64, keys: usize) -> Vec<Operation> {
    let mut rng = Rng::new(seed);
    let (put_percent, delete_percent) = (10 + rng.below(20), rng.below(20));
    let rest = 60 - put_percent - delete_percent;
    let shape = Shape {
        clients: 2 + rng.index(3),
        operations: 5 + rng.index(4),
        keys,
        get_percent: 40,
        put_percent,
        delete_percent,
        conditional_percent: [0, rest / 2, rest][rng.index(3)],
        unknown_percent: 20,
        not_executed_percent: 8,
        alphabet: if rng.chance(0.5) { None } else { Some(1 + rng.below(6)) },
        responses: rng.chance(0.7),
    };
    let mut history = generate(shape, seed);
    let results = history.iter().filter_map(|operation| match &operation.outcome {
        Outcome::Returned { response: result, .. } => Some(result.clone()),
        Outcome::Unknown | Outcome::NotExecuted => None,
    });
    let results: Vec<Response> = results.collect();
    if rng.chance(0.2) {
        return history;
    }
    for operation in &mut history {
        if let Outcome::Returned { response: result, .. } = &mut operation.outcome
            && rng.chance(0.6)
        {
            *result = changed(result, &results[rng.index(results.len())], &mut rng);
        }
    }
    history
}

/// Returns a response of the same kind, usually a different one.
fn changed(result: &Response, other: &Response, rng: &mut Rng) -> Response {
    match (result, other) {
        (Response::Done, _) => Response::Done,
        (Response::Length(length), _) => Response::Length((length + 2).saturating_sub(rng.below(5))),
        (Response::Removed(removed), _) => Response::Removed(!removed),
        (Response::Added(added), _) => Response::Added(!added),
        (Response::Value(Some(value)), _) if rng.chance(0.3) => {
            Response::Value(Some(value.slice(..rng.index(value.len() + 1))))
        }
        (Response::Value(_), Response::Value(_)) => other.clone(),
        (Response::Value(_), _) => Response::Value(None),
    }
}

/// A fault to plant into a history of unique tokens.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    /// A read misses an append that had returned before the read's call.
    StaleRead,
    /// All later reads miss an append that had returned.
    LostAppend,
    /// All later reads show an append twice.
    DuplicateAppend,
    /// A read shows two successive appends in reverse order.
    SwappedOrder,
}

impl Fault {
    pub(crate) const ALL: [Fault; 4] =
        [Fault::StaleRead, Fault::LostAppend, Fault::DuplicateAppend, Fault::SwappedOrder];
}

/// Plants a fault into a legal history of unique tokens without deletes. Returns `false` if the
/// history has no place for it.
pub(crate) fn plant(history: &mut [Operation], fault: Fault, seed: u64) -> bool {
    let mut rng = Rng::new(seed);
    let reads: Vec<usize> =
        (0..history.len()).filter(|&number| value_of(&history[number]).is_some()).collect();
    if reads.is_empty() {
        return false;
    }
    // Many reads show fewer than two appends, and have no place for a fault.
    (0..1000).any(|_| {
        let read = reads[rng.index(reads.len())];
        plant_at(history, fault, read, &mut rng).is_some()
    })
}

/// Plants the fault into the response of the operation `read`, if possible.
fn plant_at(history: &mut [Operation], fault: Fault, read: usize, rng: &mut Rng) -> Option<()> {
    let value = value_of(&history[read])?.clone();
    let (key, call) = (history[read].key.clone(), history[read].call);
    let mut shown: Vec<(usize, usize)> = Vec::new();
    for (number, operation) in history.iter().enumerate() {
        if let (Action::Append(token), Outcome::Returned { at, .. }) = (&operation.action, &operation.outcome)
            && operation.key == key
            && *at < call
            && let Some(position) = find(&value, token)
        {
            shown.push((position, number));
        }
    }
    shown.sort_unstable();
    // The first token must stay: an empty value can recur.
    shown.retain(|(position, _)| *position > 0);
    let chosen = rng.index(shown.len().max(1));
    let &(position, append) = shown.get(chosen)?;
    let token = history[append].action.written()?.clone();
    let Outcome::Returned { at: appended_at, .. } = history[append].outcome else { return None };
    if matches!(fault, Fault::StaleRead | Fault::LostAppend) {
        // An earlier append in the value proves that no overwrite came after this one.
        let &(_, earlier) = shown.get(chosen.checked_sub(1)?)?;
        let Outcome::Returned { at, .. } = history[earlier].outcome else { return None };
        if at >= history[append].call {
            return None;
        }
    }
    match fault {
        Fault::StaleRead => set_value(&mut history[read], value[..position].to_vec()),
        Fault::LostAppend | Fault::DuplicateAppend => {
            let instead =
                if fault == Fault::LostAppend { Vec::new() } else { [&token[..], &token[..]].concat() };
            for operation in
                history.iter_mut().filter(|operation| operation.key == key && operation.call > appended_at)
            {
                replace(operation, &token, &instead);
            }
        }
        Fault::SwappedOrder => {
            let behind = position + token.len();
            let follower = shown.iter().find(|(position, _)| *position == behind)?.1;
            if history[follower].call <= appended_at {
                return None;
            }
            let second = history[follower].action.written()?.clone();
            let rest = &value[behind + second.len()..];
            set_value(&mut history[read], [&value[..position], &second, &token, rest].concat());
        }
    }
    Some(())
}

fn replace(operation: &mut Operation, token: &[u8], instead: &[u8]) {
    let Some(value) = value_of(operation) else { return };
    let Some(position) = find(value, token) else { return };
    let changed = [&value[..position], instead, &value[position + token.len()..]].concat();
    set_value(operation, changed);
}

fn value_of(operation: &Operation) -> Option<&Bytes> {
    match &operation.outcome {
        Outcome::Returned { response: Response::Value(value), .. } => value.as_ref(),
        _ => None,
    }
}

fn set_value(operation: &mut Operation, shown: Vec<u8>) {
    if let Outcome::Returned { response: Response::Value(value), .. } = &mut operation.outcome {
        *value = Some(Bytes::from(shown));
    }
}

fn find(value: &[u8], token: &[u8]) -> Option<usize> {
    value.windows(token.len()).position(|window| window == token)
}
