//! Expiry as the checkers see it: one more operation for each value that expires.
//!
//! A deadline is exact in cluster time, but clients don't know that time. The history numbers the
//! changes of the cluster clock in one sequence with the calls and ends of requests. A request is
//! executed at some moment between its call and its end. So the deadline that the request sets has
//! an earliest and a latest place in this sequence. The servers' own clocks make no difference.

use std::collections::BTreeMap;

use bytes::Bytes;
use pontoon_resp::cluster::{ShardId, Slot};

use crate::linearizability::{Action, Operation, Outcome, Response};

/// A request that changes when a value expires.
#[derive(Debug)]
pub(super) struct Deadline {
    /// Index of the request's operation.
    pub(super) operation: usize,
    pub(super) value: Bytes,
    /// Remaining time in milliseconds. `None` means that the value never expires.
    pub(super) after_ms: Option<u64>,
}

/// Changes of the cluster clock: the event number of each change, and the new time in milliseconds.
#[derive(Debug, Clone, Default)]
pub(super) struct Time(Vec<(u64, u64)>);

/// The cluster clock of each shard.
#[derive(Debug, Default)]
pub(super) struct Clocks {
    times: BTreeMap<ShardId, Time>,
    pub(super) pin: Option<Slot>,
}

impl Clocks {
    /// Returns a shard's time. A new shard continues the time that its slots have had so far.
    pub(super) fn of_shard(&mut self, shard: ShardId) -> &mut Time {
        if !self.times.contains_key(&shard) {
            self.times.insert(shard, self.of_slot(shard.0).cloned().unwrap_or_default());
        }
        self.times.get_mut(&shard).expect("the shard was just added")
    }

    fn of_slot(&self, slot: Slot) -> Option<&Time> {
        self.times.range(..=ShardId(slot)).next_back().map(|(_, time)| time)
    }
}

impl Time {
    pub(super) fn is_before(&self, now_ms: u64) -> bool {
        self.0.last().is_none_or(|(_, latest)| *latest < now_ms)
    }

    pub(super) fn change(&mut self, number: u64, now_ms: u64) {
        self.0.push((number, now_ms));
    }

    /// Cluster time at the event with this number.
    fn at(&self, number: u64) -> u64 {
        let changes = self.0.partition_point(|(change, _)| *change <= number);
        changes.checked_sub(1).map_or(0, |last| self.0[last].1)
    }

    /// Number of the first clock change to `ms` or a later time.
    fn first_at(&self, ms: u64) -> Option<u64> {
        self.0.get(self.0.partition_point(|(_, now)| *now < ms)).map(|(number, _)| *number)
    }
}

/// A deadline whose request may have been executed.
#[derive(Clone, Copy)]
struct Setter<'a> {
    operation: &'a Operation,
    returned: Option<u64>,
    after_ms: Option<u64>,
}

/// The expiries of all values, as conditional deletes.
pub(super) fn expiries(operations: &[Operation], deadlines: &[Deadline], clocks: &Clocks) -> Vec<Operation> {
    let mut setters: BTreeMap<&Bytes, Vec<Setter<'_>>> = BTreeMap::new();
    for Deadline { operation, value, after_ms } in deadlines {
        let operation = &operations[*operation];
        let returned = match &operation.outcome {
            Outcome::NotExecuted => continue,
            Outcome::Returned { response: Response::Added(false) | Response::Removed(false), .. } => continue,
            Outcome::Returned { at, .. } => Some(*at),
            Outcome::Unknown => None,
        };
        setters.entry(value).or_default().push(Setter { operation, returned, after_ms: *after_ms });
    }
    setters.into_iter().filter_map(|(value, setters)| expiry(value, &setters, clocks)).collect()
}

fn expiry(value: &Bytes, setters: &[Setter<'_>], clocks: &Clocks) -> Option<Operation> {
    let writer = setters.iter().find(|setter| setter.operation.action.written() == Some(value))?;
    let time = clocks.of_slot(clocks.pin.unwrap_or_else(|| Slot::of(&writer.operation.key)))?;
    // A request may have set the final deadline, unless another request was certainly executed
    // after it.
    let is_last = |setter: &&Setter<'_>| {
        let follows = |other: &Setter<'_>| {
            other.returned.is_some() && setter.returned.is_some_and(|at| at < other.operation.call)
        };
        !setters.iter().any(follows)
    };
    let earliest = |setter: &Setter<'_>| time.first_at(time.at(setter.operation.call) + setter.after_ms?);
    let latest = |setter: &Setter<'_>| time.first_at(time.at(setter.returned?) + setter.after_ms?);
    let last = || setters.iter().filter(is_last);
    let call = last().filter_map(earliest).min()?;
    let by = last().map(latest).collect::<Option<Vec<u64>>>().and_then(|by| by.into_iter().max());
    let outcome = by.map_or(Outcome::Unknown, |at| Outcome::Returned { at, response: Response::Done });
    let Operation { client, key, .. } = writer.operation;
    Some(Operation {
        client: *client,
        key: key.clone(),
        call,
        action: Action::DeleteIf(value.clone()),
        outcome,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn operation(action: Action, call: u64, outcome: Outcome) -> Operation {
        Operation { client: 1, key: "k".into(), call, action, outcome }
    }

    /// Returns the expiry of the value `v` after these extensions. The value was written between
    /// the events 2 and 4. The clock shows ten times the number of each event.
    fn expiry_after(extensions: &[(u64, Option<u64>, Option<u64>)]) -> Option<(u64, Outcome)> {
        let returned = |at, response| Outcome::Returned { at, response };
        let mut operations = vec![operation(Action::Put("v".into()), 2, returned(4, Response::Done))];
        let mut deadlines = vec![Deadline { operation: 0, value: "v".into(), after_ms: Some(100) }];
        for (call, at, after_ms) in extensions {
            deadlines.push(Deadline { operation: operations.len(), value: "v".into(), after_ms: *after_ms });
            let outcome = at.map_or(Outcome::Unknown, |at| returned(at, Response::Value(Some("v".into()))));
            operations.push(operation(Action::Get, *call, outcome));
        }
        let mut clocks = Clocks::default();
        (1..100).for_each(|number| clocks.of_shard(ShardId::default()).change(number, 10 * number));
        let found = expiries(&operations, &deadlines, &clocks);
        found.into_iter().next().map(|expiry| (expiry.call, expiry.outcome))
    }

    #[test]
    fn a_value_expires_after_its_ttl_in_cluster_time() {
        let by = |at| Outcome::Returned { at, response: Response::Done };
        assert_eq!(expiry_after(&[]), Some((12, by(14))));
        assert_eq!(expiry_after(&[(5, Some(6), Some(200))]), Some((25, by(26))), "it was extended");
        assert_eq!(expiry_after(&[(5, Some(6), None)]), None, "it never expires");
        assert_eq!(expiry_after(&[(3, Some(6), Some(200))]), Some((12, by(26))), "either came last");
        assert_eq!(expiry_after(&[(5, None, Some(200))]), Some((12, Outcome::Unknown)), "perhaps extended");
    }
}
