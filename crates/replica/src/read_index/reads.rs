//! Waiting reads, and the rounds that they share.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::RangeInclusive,
    time::Duration,
};

use bytes::Bytes;
use pontoon_kv::{
    ClusterTime, Command, Index, NodeId,
    mutants::{Mutant, planted},
};

use super::{
    deferred_writes::DeferredWrites,
    held_reads::HeldReads,
    pending_writes::{Horizon, KeyHash, key_hashes},
};
use crate::{
    follower_commit::Floor,
    io::{Answer, Read, RoundTime, Ticket},
    requests::{Answers, GiveUp},
};

/// Number of ReadIndex rounds that may start without a pause. Reads that arrive during these rounds
/// share the next one. (etcd has one round at a time. With two, a read that has just missed a round
/// needn't wait until that round ends.)
const UNPACED_ROUNDS_MAX: usize = 2;
/// Maximum number of concurrent rounds. On high-latency links, the rounds are spread across the
/// round-trip time, so a read only waits a fraction of it for the next round.
/// Tested by `replica/tests/reads.rs: additional_rounds_are_paced_and_bounded`.
const ROUNDS_MAX: usize = 16;
/// Minimum interval between paced rounds. On low-latency links, batching matters more than waiting.
const PAUSE_US_MIN: u64 = 1_000;

/// Bounds of the time after which an unanswered round is repeated, in ticks. A round can take three
/// round trips: for the request to the leader, for an earlier round that the leader must finish
/// first, and for the leader's heartbeats.
const ROUND_TIMEOUT_TICKS: RangeInclusive<u64> = 12..=48;

/// A follower waits for a floor until the second tick, which is at least one tick's time. Its wait
/// depends only on its own disk, so the bound needn't grow with the round trip.
const FLOOR_WAIT_TICKS: u64 = 2;

/// Maximum number of other members' read index requests that wait for a round of this leader. If
/// there are more, the leader drops them, and their senders ask again.
const REQUESTS_MAX: usize = 256;

/// How long after the start of a round its read index is good enough for local reads.
const STALENESS_US_MAX: u64 = 1_000_000;

pub(crate) struct ReadIndexRequest {
    pub(crate) from: NodeId,
    /// The name that the asking member has given to its own round.
    pub(crate) round: Bytes,
    /// The pending writes of the keys that the member reads, encoded for the response.
    pub(crate) writes: Bytes,
    /// The cluster clock when the request arrived.
    pub(crate) arrived_at: ClusterTime,
}

/// A read that asks only for its read index.
struct IndexOnly {
    arrived_us: u64,
    time: RoundTime,
}

struct Round {
    name: Bytes,
    asked_at: u64,
    asked_us: u64,
    /// The leader's clock when the round reached it. A new leader may answer much later.
    reached_at: ClusterTime,
    floor: Floor,
    /// The leader's commit index and the tick, once the round is confirmed.
    confirmed: Option<(Index, u64)>,
    reads: Vec<Read>,
    requests: Vec<ReadIndexRequest>,
}

impl Round {
    /// Returns the round's read index, once it's confirmed and its floor is committed.
    fn read_index(&self, committed: Index) -> Option<Index> {
        let (index, _) = self.confirmed?;
        let floor = self.floor.index();
        (floor <= committed).then_some(index.max(floor))
    }
}

/// All reads without an answer.
///
/// A read passes through four places. It's in `waiting` until a round starts, in `rounds` until the
/// leader has answered and the floor is committed, in `confirmed` until the read index is applied,
/// and in `executing` while the driver executes it in the background. A read that must wait for
/// pending writes is in `held` before it's in `confirmed`.
///
/// Invariant: outside `rounds`, every read index is committed, so any later leader reaches it.
#[derive(Default)]
pub(crate) struct Reads {
    waiting: Vec<Read>,
    requests: Vec<ReadIndexRequest>,
    rounds: VecDeque<Round>,
    /// Twice the duration of the last answered round. Doubles with each round that isn't answered
    /// in time.
    round_timeout_ticks: u64,
    /// The duration of the last answered round.
    round_us: u64,
    uptime_us: u64,
    /// A floor that this follower has waited for in vain, or 0.
    stuck_floor: Index,
    /// The pending writes that the reads in `waiting` and `rounds` must see. Most have none.
    awaited: BTreeMap<Ticket, Horizon>,
    deferred: DeferredWrites,
    held: HeldReads,
    confirmed: BTreeMap<Index, Vec<Read>>,
    /// The start and the read index of the newest answered round.
    newest: Option<(u64, Index)>,
    /// Number of reads that have reused `newest` instead of waiting for a round.
    local_reads: u64,
    /// Deadlines of the reads that the driver executes.
    executing: BTreeMap<Ticket, u64>,
    /// The reads that ask only for their read index, and so never reach the driver.
    index_only: BTreeMap<Ticket, IndexOnly>,
    /// Number of reads in `waiting`, `rounds`, `held` and `confirmed`.
    len: usize,
}

impl Reads {
    pub(crate) fn len(&self) -> usize {
        self.len + self.executing.len()
    }

    pub(crate) fn push(&mut self, read: Read) {
        self.len += 1;
        self.waiting.push(read);
    }

    /// Adds a read that ends in [`take_index_only`](Self::take_index_only).
    pub(crate) fn push_index_only(&mut self, read: Read) {
        let own = IndexOnly { arrived_us: self.uptime_us, time: RoundTime::default() };
        self.index_only.insert(read.ticket, own);
        self.push(read);
    }

    /// Adds a read that also waits for pending writes, including those that the leader reports.
    #[inline]
    pub(super) fn push_behind(&mut self, awaited: Option<Horizon>, read: Read) {
        if let Some(awaited) = awaited {
            self.awaited.insert(read.ticket, awaited);
        }
        self.push(Read { follows_writes: true, ..read });
    }

    /// Makes reads wait for the writes that the log has deferred, even those reads that were only
    /// waiting for the entry with the deferral.
    pub(crate) fn on_deferred_writes(&mut self, writes: &[Command]) {
        self.deferred.replace(writes, self.uptime_us);
        if !self.deferred.is_empty() {
            for (index, reads) in self.confirmed.iter_mut().rev() {
                let followers: Vec<Read> = reads.extract_if(.., |read| read.follows_writes).collect();
                for read in followers.into_iter().rev() {
                    self.held.push_front(read, *index, self.uptime_us);
                }
            }
        }
    }

    /// Takes note that the log has deferred a request of this connection.
    pub(crate) fn on_deferred(&mut self, connection: u32) {
        self.deferred.exempt(connection, self.uptime_us);
    }

    /// Returns the keys whose pending writes matter to the next round.
    pub(super) fn waiting_keys(&self) -> impl Iterator<Item = KeyHash> {
        self.waiting.iter().filter(|read| read.follows_writes).flat_map(|read| key_hashes(&read.command))
    }

    /// Records when a round reached the leader, and makes its reads wait for the writes that the
    /// leader had then.
    pub(super) fn on_reached(&mut self, name: &[u8], at: ClusterTime, writes: &BTreeMap<KeyHash, Index>) {
        let Some(round) = self.rounds.iter_mut().find(|round| round.name == name) else { return };
        round.reached_at = at;
        if writes.is_empty() {
            return;
        }
        for read in round.reads.iter().filter(|read| read.follows_writes) {
            if let Some(index) = key_hashes(&read.command).filter_map(|key| writes.get(&key)).max() {
                let awaited = self.awaited.entry(read.ticket).or_default();
                awaited.applied = awaited.applied.max(*index);
            }
        }
    }

    /// Adds a read that needs no round, and waits only until `index` is applied.
    pub(crate) fn push_at(&mut self, index: Index, read: Read) {
        self.len += 1;
        self.confirmed.entry(index).or_default().push(read);
    }

    /// Adds a read that reuses the newest read index, or waits for a round if that is too old.
    ///
    /// The read also waits for `committed`, because an earlier read or a published message may have
    /// revealed an entry that the state machine hasn't reported as applied yet.
    pub(crate) fn push_recent(&mut self, committed: Index, read: Read) {
        match self.newest {
            Some((asked_us, index)) if self.uptime_us < asked_us + STALENESS_US_MAX => {
                self.local_reads += 1;
                self.push_at(index.max(committed), read);
            }
            _ => self.push(read),
        }
    }

    pub(crate) fn local_reads(&self) -> u64 {
        self.local_reads
    }

    pub(crate) fn push_request(&mut self, request: ReadIndexRequest) {
        if self.requests.len() < REQUESTS_MAX {
            self.requests.push(request);
        }
    }

    pub(crate) fn clear_requests(&mut self) {
        self.requests.clear();
    }

    pub(crate) fn on_clock(&mut self, uptime_us: u64) {
        self.uptime_us = uptime_us;
    }

    pub(crate) fn wants_round(&self) -> bool {
        !(self.waiting.is_empty() && self.requests.is_empty()) && self.has_room_for_round()
    }

    fn has_room_for_round(&self) -> bool {
        let pause_us = (self.round_us / ROUNDS_MAX as u64).max(PAUSE_US_MIN);
        match self.rounds.len() {
            // The leader takes longer over such a round, so the next one could overtake it.
            rounds if self.stuck_floor > Index(0) => rounds == 0,
            ..UNPACED_ROUNDS_MAX => true,
            ROUNDS_MAX.. => false,
            rounds => self.rounds[rounds - 1].asked_us + pause_us <= self.uptime_us,
        }
    }

    /// Whether the next round would be for a single read or request, with no other round in flight.
    pub(crate) fn is_single(&self) -> bool {
        self.rounds.is_empty() && self.waiting.len() + self.requests.len() == 1
    }

    /// Moves all waiting reads and requests into a round. `clock` counts only on a leader.
    pub(crate) fn start_round(&mut self, name: Bytes, clock: ClusterTime, floor: Floor, now: u64) {
        self.rounds.push_back(Round {
            name,
            asked_at: now,
            asked_us: self.uptime_us,
            reached_at: clock,
            floor,
            confirmed: None,
            reads: std::mem::take(&mut self.waiting),
            requests: std::mem::take(&mut self.requests),
        });
    }

    pub(super) fn floor_of(&mut self, name: &[u8]) -> Option<&mut Floor> {
        self.rounds.iter_mut().find(|round| round.name == name).map(|round| &mut round.floor)
    }

    pub(crate) fn stuck_floor(&self) -> Index {
        self.stuck_floor
    }

    pub(crate) fn on_confirmed(&mut self, name: &[u8], index: Index, now: u64) {
        if let Some(round) = self.rounds.iter_mut().find(|round| round.name == name) {
            round.confirmed.get_or_insert((index, now));
        }
    }

    /// Ends the confirmed rounds whose floor is committed. Returns the other members' requests that
    /// shared them, each with its read index.
    #[inline]
    pub(crate) fn end_rounds(&mut self, committed: Index, now: u64) -> Vec<(ReadIndexRequest, Index)> {
        let mut requests = Vec::new();
        while let Some(index) = self.rounds.iter().find_map(|round| round.read_index(committed)) {
            // A round's read index also serves the earlier rounds that are still waiting for their
            // floors. A lowered floor must not let its reads overtake theirs.
            let first = self.rounds.iter().position(|round| round.confirmed.is_some());
            let round = first.and_then(|at| self.rounds.remove(at)).expect("a round is confirmed");
            let index = self.newest.map_or(index, |(_, newest)| index.max(newest));
            requests.extend(self.end_round(round, index, now).into_iter().map(|request| (request, index)));
        }
        if self.stuck_floor <= committed && self.rounds.is_empty() {
            self.stuck_floor = Index(0);
        }
        requests
    }

    /// Makes a round's reads wait until `index` is applied, and returns its requests.
    fn end_round(&mut self, mut round: Round, index: Index, now: u64) -> Vec<ReadIndexRequest> {
        self.round_timeout_ticks = 2 * (now - round.asked_at);
        self.round_us = self.uptime_us.saturating_sub(round.asked_us);
        self.newest = self.newest.max(Some((round.asked_us, index)));
        if !self.index_only.is_empty() {
            for read in &round.reads {
                if let Some(own) = self.index_only.get_mut(&read.ticket) {
                    let delay = Duration::from_micros(round.asked_us.saturating_sub(own.arrived_us));
                    own.time = RoundTime { clock: round.reached_at, delay };
                }
            }
        }
        if !self.awaited.is_empty() || !self.held.is_empty() || !self.deferred.is_empty() {
            round.reads = self.hold(round.reads, index);
        }
        if !round.reads.is_empty() {
            append(self.confirmed.entry(index).or_default(), round.reads);
        }
        round.requests
    }

    /// Holds the reads that must wait for a write, or for a held read. Returns the others.
    fn hold(&mut self, reads: Vec<Read>, index: Index) -> Vec<Read> {
        let mut others = Vec::with_capacity(reads.len());
        for read in reads {
            match self.awaited.remove(&read.ticket) {
                None if !self.held.blocks(&read) && !self.deferred.blocks(&read) => others.push(read),
                awaited => self.held.push(read, index, awaited.unwrap_or_default(), self.uptime_us),
            }
        }
        others
    }

    /// Passes the held reads whose wait is over on to [`take_ready`](Self::take_ready).
    pub(super) fn release_held(&mut self, reached: Horizon, committed: Index) {
        self.deferred.on_clock(self.uptime_us);
        if !self.held.is_empty() {
            let ready = self.held.take_ready(reached, committed, &self.deferred, self.uptime_us);
            append(self.confirmed.entry(reached.applied).or_default(), ready);
        }
    }

    /// Removes the index-only reads whose read index is applied, and returns each with its index.
    pub(crate) fn take_index_only(&mut self, applied: Index) -> Vec<(Ticket, Index, RoundTime)> {
        let mut ready = Vec::new();
        if !self.index_only.is_empty() {
            for (index, reads) in self.confirmed.range_mut(..=applied) {
                reads.retain(|read| {
                    let Some(own) = self.index_only.remove(&read.ticket) else { return true };
                    ready.push((read.ticket, *index, own.time));
                    false
                });
            }
            self.len -= ready.len();
        }
        ready
    }

    /// Removes and returns the remaining reads whose read index is applied.
    pub(crate) fn take_ready(&mut self, applied: Index) -> Vec<Read> {
        let mut ready = Vec::new();
        while let Some(entry) = self.confirmed.first_entry().filter(|entry| *entry.key() <= applied) {
            append(&mut ready, entry.remove());
        }
        self.len -= ready.len();
        ready
    }

    /// Adds reads that the driver executes in the background.
    pub(crate) fn begin(&mut self, reads: Vec<(Ticket, u64)>) {
        self.executing.extend(reads);
    }

    /// The driver has executed these reads. Returns the answers for clients that still wait.
    pub(crate) fn finish(&mut self, mut answers: Vec<(Ticket, Answer)>) -> Vec<(Ticket, Answer)> {
        answers.retain(|(ticket, _)| self.executing.remove(ticket).is_some());
        answers
    }

    /// Removes a read that the driver executes. Returns its deadline, or `None` if the client has
    /// already got an answer.
    pub(crate) fn take_executing(&mut self, ticket: Ticket) -> Option<u64> {
        self.executing.remove(&ticket)
    }

    /// Gives up the rounds that weren't answered in time.
    pub(crate) fn on_tick(&mut self, now: u64) {
        let timeout =
            self.round_timeout_ticks.clamp(*ROUND_TIMEOUT_TICKS.start(), *ROUND_TIMEOUT_TICKS.end());
        if self.rounds.front().is_some_and(|round| round.asked_at + timeout <= now) {
            self.round_timeout_ticks = 2 * timeout;
            self.ask_again(now - timeout);
        }
    }

    /// On a follower, gives up all rounds if one has waited too long for its floor. Until that
    /// floor is committed, the follower asks for read indexes without one.
    pub(super) fn abandon_stuck_rounds(&mut self, now: u64) {
        let is_stuck = |round: &&Round| round.confirmed.is_some_and(|(_, at)| at + FLOOR_WAIT_TICKS <= now);
        if let Some(round) = self.rounds.iter().find(is_stuck) {
            self.stuck_floor = round.floor.index();
            self.ask_again(now);
        }
    }

    /// Gives up all rounds, because the new leader's log may end before their floors.
    pub(super) fn on_leader_changed(&mut self, now: u64) {
        self.stuck_floor = Index(0);
        self.ask_again(now);
    }

    /// Gives up the rounds that started at tick `since` or before. Their reads wait for the next
    /// round.
    fn ask_again(&mut self, since: u64) {
        let mut again = Vec::new();
        while self.rounds.front().is_some_and(|round| round.asked_at <= since) {
            again.extend(self.rounds.pop_front().expect("there is a front").reads);
        }
        if !again.is_empty() {
            again.append(&mut self.waiting);
            self.waiting = again;
        }
    }

    /// Makes all reads that the driver doesn't execute yet wait for the next round, because this
    /// member has moved to another log.
    pub(crate) fn start_over(&mut self) {
        self.on_leader_changed(u64::MAX);
        self.newest = None;
        self.waiting.extend(std::mem::take(&mut self.confirmed).into_values().flatten());
        for (read, awaited) in self.held.take_all() {
            self.awaited.insert(read.ticket, awaited);
            self.waiting.push(read);
        }
        // This member's own writes move along, but the indexes are those of the old log.
        self.awaited.values_mut().for_each(|awaited| awaited.applied = Index(0));
    }

    /// Answers the clients that can't wait any longer. A read changes nothing, so it counts as not
    /// executed even if the driver is executing it.
    pub(crate) fn give_up(&mut self, why: GiveUp, answers: &mut Answers) {
        let before = answers.len();
        let rounds = self.rounds.iter_mut().map(|round| &mut round.reads);
        for reads in rounds.chain(self.confirmed.values_mut()).chain([&mut self.waiting]) {
            let ended = reads.extract_if(.., |read| why.ends(read.deadline));
            answers.extend(ended.map(|read| (read.ticket, why.not_executed())));
        }
        let ended = self.held.take_if(|read| why.ends(read.deadline));
        answers.extend(ended.into_iter().map(|read| (read.ticket, why.not_executed())));
        for (ticket, _) in &answers[before..] {
            self.index_only.remove(ticket);
            self.awaited.remove(ticket);
        }
        if !planted(Mutant::WaitersLeak) {
            self.len -= answers.len() - before;
        }
        let ended = self.executing.extract_if(.., |_, deadline| why.ends(*deadline));
        answers.extend(ended.map(|(ticket, _)| (ticket, why.not_executed())));
    }
}

/// Appends reads to a list. An empty list takes them without a copy.
fn append(list: &mut Vec<Read>, reads: Vec<Read>) {
    if list.is_empty() { *list = reads } else { list.extend(reads) }
}

#[cfg(test)]
mod tests {
    use pontoon_kv::Command;

    use super::*;
    use crate::NotExecuted;

    fn read(reads: &mut Reads, ticket: u64) {
        reads.push(Read::new(Ticket(ticket), Command::get("k"), 100));
    }

    fn request(round: &'static str) -> ReadIndexRequest {
        ReadIndexRequest {
            from: NodeId(2),
            round: round.into(),
            writes: Bytes::new(),
            arrived_at: ClusterTime(0),
        }
    }

    fn confirm(reads: &mut Reads, name: &[u8], index: Index, now: u64) -> Vec<(ReadIndexRequest, Index)> {
        reads.on_confirmed(name, index, now);
        reads.end_rounds(index, now)
    }

    #[test]
    fn read_index_requests_share_a_round_with_the_leaders_reads() {
        let mut reads = Reads::default();
        read(&mut reads, 1);
        reads.push_request(request("asked before"));
        reads.start_round("first".into(), ClusterTime(0), Floor::default(), 0);
        reads.push_request(request("asked after"));
        let answered = confirm(&mut reads, b"first", Index(7), 0);
        let names: Vec<_> = answered.iter().map(|(request, _)| &request.round[..]).collect();
        assert_eq!(names, [b"asked before"], "a round proves nothing for later requests");
        assert_eq!(reads.take_ready(Index(7)).len(), 1);
        assert!(reads.wants_round(), "the other request waits for the next round");
    }

    #[test]
    fn local_reads_reuse_a_read_index_for_a_second() {
        let recent = |reads: &mut Reads, committed| {
            reads.push_recent(Index(committed), Read::new(Ticket(1), Command::get("k"), 100));
        };
        let mut reads = Reads::default();
        recent(&mut reads, 5);
        assert!(reads.wants_round(), "a restarted server may be behind its earlier replies");
        reads.start_round("round".into(), ClusterTime(0), Floor::default(), 0);
        reads.on_clock(999_999);
        confirm(&mut reads, b"round", Index(7), 0);
        recent(&mut reads, 5);
        recent(&mut reads, 8);
        assert!(!reads.wants_round());
        assert_eq!([6, 7, 8].map(|applied| reads.take_ready(Index(applied)).len()), [0, 2, 1]);
        reads.on_clock(1_000_000);
        recent(&mut reads, 8);
        assert!(reads.wants_round(), "the second counts from the start of the round");
        assert_eq!(reads.local_reads(), 2);
    }

    #[test]
    fn pending_read_index_requests_are_bounded() {
        let mut reads = Reads::default();
        (0..1_000).for_each(|_| reads.push_request(request("again")));
        reads.start_round("round".into(), ClusterTime(0), Floor::default(), 0);
        assert_eq!(confirm(&mut reads, b"round", Index(1), 0).len(), 256);
    }

    #[test]
    fn a_read_that_hangs_in_the_driver_ends_at_its_deadline() {
        let mut reads = Reads::default();
        reads.begin(vec![(Ticket(1), 100), (Ticket(2), 101)]);
        let mut answers = Vec::new();
        reads.give_up(GiveUp::TimedOut { now: 99 }, &mut answers);
        assert_eq!(answers, []);
        reads.give_up(GiveUp::TimedOut { now: 100 }, &mut answers);
        assert_eq!(answers, [(Ticket(1), Answer::NotExecuted(NotExecuted::NoMajority))]);
        let late = [1, 2].map(|ticket| (Ticket(ticket), Answer::Done));
        assert_eq!(reads.finish(late.to_vec()), [(Ticket(2), Answer::Done)]);
        assert_eq!(reads.len(), 0);
    }

    /// With a fixed timeout and a round trip of 350 ms, every round would be abandoned before its
    /// answer arrives.
    #[test]
    fn a_slow_network_gets_longer_rounds() {
        let mut reads = Reads::default();
        read(&mut reads, 1);
        let mut started = 0;
        let mut rounds = 0;
        for now in 0..100 {
            reads.on_tick(now);
            if rounds > 0 && now - started == 14 {
                confirm(&mut reads, &[rounds], Index(1), now);
            }
            if reads.wants_round() {
                started = now;
                rounds += 1;
                reads.start_round(vec![rounds].into(), ClusterTime(0), Floor::default(), now);
            }
        }
        assert_eq!(rounds, 2);
        assert_eq!(reads.take_ready(Index(1)).len(), 1);
    }

    #[test]
    fn with_two_rounds_in_flight_new_reads_share_the_next() {
        let mut reads = Reads::default();
        for name in ["first", "second"] {
            read(&mut reads, 1);
            assert!(reads.wants_round());
            reads.start_round(name.into(), ClusterTime(0), Floor::default(), 0);
        }
        read(&mut reads, 3);
        read(&mut reads, 4);
        assert!(!reads.wants_round());
        confirm(&mut reads, b"first", Index(1), 0);
        reads.start_round("third".into(), ClusterTime(0), Floor::default(), 0);
        confirm(&mut reads, b"third", Index(1), 0);
        assert_eq!(reads.take_ready(Index(1)).len(), 3);
    }
}
