//! The cluster clock: the timestamp that the leader writes into each log entry.
//!
//! The clock never goes backward. As long as only a minority of the servers' clocks are wrong, it
//! also never gains on real time after a key's expiry has been set, so a single bad clock can't cut
//! a lock short.
//!
//! Members report their clocks in vote and heartbeat responses. As in NTP (RFC 5905, section 8), a
//! report's error is bounded by its round-trip time. The true time lies within the [`Bounds`]
//! derived from a majority's reports. The cluster clock advances with measured uptime, and is
//! corrected against those bounds:
//!
//! - A new leader jumps to the lower bound, so that keys expire during an outage.
//! - If the upper bound is later than that, the leader can't tell which clock is right. It records
//!   [`ClockMode::Holdover`] in the log, which keeps later leaders from jumping.
//! - If the clock turns out to be behind at any other time, the leader corrects only the Unix time
//!   that clients see ([`ClockState::offset_ms`]). Keys keep their remaining time to live.
//! - A clock that is ahead runs at half speed. Applications rely on `TIME` rising, so the leader
//!   sets the Unix time back only to undo a [`jump`], or if an operator has allowed it
//!   ([`ClockMode::Reset`]). Keys keep their remaining time to live then, too.

mod jump;

use std::{collections::BTreeMap, mem};

use pontoon_kv::{
    ClockMode, ClockState, ClusterTime, Index, NodeId, Term,
    mutants::{Mutant, planted},
};

use self::jump::Jump;
use crate::{Message, MessageKind};

/// Clocks that differ by up to this many milliseconds count as equal.
const TOLERANCE_MS: u64 = 250;

/// A report counts for this many milliseconds.
const REPORT_MS: u64 = 2_000;

#[derive(Debug, Default)]
pub(crate) struct ClusterClock {
    /// On a follower: the last stamp in its log, plus the time since that arrived.
    now_ms: u64,
    /// The leader's clock in the latest read index response, or 0 before the first.
    confirmed: ClusterTime,
    /// This server's own Unix time.
    unix_ms: u64,
    /// `None` until the first update.
    uptime_ms: Option<u64>,
    /// The last report of each other member.
    reports: BTreeMap<NodeId, Report>,
    /// The term and the origin of each other member's latest request for a report.
    origins: BTreeMap<NodeId, (Term, u64)>,
    /// The bounds when this leader last advanced the clock. `None`: it knew no majority's clocks.
    bounds: Option<Bounds>,
    /// The last correction in this leader's log, unless it was applied before the election.
    logged: Option<(Index, ClockState)>,
    /// No applied entry after this one has changed the [`ClockState`].
    steady_since: Index,
    /// On a follower: whether its log ends with a new leader's first entry, which has no stamp.
    awaits_first_stamp: bool,
    /// The latest state that `jump` has taken into account.
    state: Option<ClockState>,
    jump: Jump,
}

/// A member's Unix time, sampled at some point between two local uptimes.
#[derive(Debug, Clone, Copy)]
struct Report {
    unix_ms: u64,
    asked_ms: u64,
    arrived_ms: u64,
}

/// The range of Unix times that a majority of the voters' clocks allows.
#[derive(Debug, Clone, Copy)]
struct Bounds {
    /// The latest time that a majority has reached.
    lower_ms: u64,
    /// The earliest time that a majority hasn't passed.
    upper_ms: u64,
}

impl ClusterClock {
    pub(crate) fn new(now_ms: u64, applied: Index) -> ClusterClock {
        ClusterClock { now_ms, steady_since: applied, ..ClusterClock::default() }
    }

    pub(crate) fn now(&self) -> ClusterTime {
        ClusterTime(self.now_ms)
    }

    /// Returns the leader's clock when it last sent this member a read index.
    pub(crate) fn confirmed(&self) -> ClusterTime {
        self.confirmed
    }

    /// Updates this server's Unix time and uptime. Returns the milliseconds since the last update.
    pub(crate) fn on_clocks(&mut self, unix_ms: u64, uptime_ms: u64) -> u64 {
        self.unix_ms = unix_ms;
        self.uptime_ms.replace(uptime_ms).map_or(0, |before| uptime_ms.saturating_sub(before))
    }

    /// Asks for a report in a heartbeat or a vote request, or gives one in a response. Adds the
    /// cluster clock to a read index.
    pub(crate) fn fill_in(&self, message: &mut Message) {
        match message.kind {
            MessageKind::Heartbeat | MessageKind::RequestVote => message.origin_ms = self.uptime_ms(),
            MessageKind::HeartbeatResponse | MessageKind::RequestVoteResponse => {
                message.clock = ClusterTime(self.unix_ms);
                message.origin_ms = self.origins.get(&message.to).map_or(0, |(_, origin_ms)| *origin_ms);
            }
            MessageKind::ReadIndexResponse => message.clock = self.now(),
            _ => {}
        }
    }

    /// Takes note of a report, or of a request for one. `own_term` is the term in which this member
    /// campaigns or leads. A report of another term may answer an earlier process of this server,
    /// whose uptime means nothing now.
    pub(crate) fn on_message(&mut self, message: &Message, own_term: Option<Term>) {
        match message.kind {
            MessageKind::Heartbeat | MessageKind::RequestVote => {
                let latest = self.origins.entry(message.from).or_default();
                *latest = (message.term, message.origin_ms).max(*latest);
            }
            MessageKind::HeartbeatResponse | MessageKind::RequestVoteResponse
                if own_term == Some(message.term) && message.clock != ClusterTime(0) =>
            {
                let unix_ms = message.clock.0;
                let asked_ms = message.origin_ms;
                self.reports.insert(message.from, Report { unix_ms, asked_ms, arrived_ms: self.uptime_ms() });
            }
            MessageKind::ReadIndexResponse => self.confirmed = message.clock,
            _ => {}
        }
    }

    pub(crate) fn uptime_ms(&self) -> u64 {
        self.uptime_ms.unwrap_or_default()
    }

    /// On a follower, sets the clock to the stamp of a new log entry. A leader's first stamp shows
    /// how far it has caught up.
    pub(crate) fn on_entry(&mut self, stamp: ClusterTime) {
        let is_first_stamp = mem::replace(&mut self.awaits_first_stamp, stamp == ClusterTime(0));
        if self.awaits_first_stamp {
            return;
        }
        let before = ClusterTime(mem::replace(&mut self.now_ms, stamp.0));
        if is_first_stamp {
            self.on_caught_up(before);
        }
    }

    pub(crate) fn awaits_first_stamp(&self) -> bool {
        self.awaits_first_stamp
    }

    /// Sets the clock to the time of a snapshot, or of a new shard's first entry.
    pub(crate) fn on_stamp(&mut self, clock_ms: u64) {
        self.now_ms = clock_ms;
    }

    /// Takes note of a correction that this member has applied, at or before entry `committed`.
    pub(crate) fn on_corrected(&mut self, state: ClockState, committed: Index) {
        self.steady_since = committed;
        self.on_state(state);
    }

    /// Takes note of the latest state. One that precedes a catch-up in the log must come before it
    /// here too, even if it isn't applied yet, or a reset would seem to undo that later jump.
    pub(crate) fn on_state(&mut self, state: ClockState) {
        if let Some(before) = self.state.replace(state) {
            self.jump.on_moved(before.unix_ms(self.now()), state.unix_ms(self.now()), self.uptime_ms());
        }
    }

    /// Advances a follower's clock, so that it's right if this member becomes the leader.
    pub(crate) fn follow(&mut self, elapsed_ms: u64) {
        self.now_ms += elapsed_ms;
    }

    /// Sets a new leader's clock, before it stamps its first entry.
    pub(crate) fn begin_term(&mut self, own: NodeId, voters: &[NodeId], state: ClockState) {
        self.bounds = self.bounds(own, voters);
        self.on_state(state);
        let before = self.now();
        self.catch_up(state, u64::MAX);
        self.on_caught_up(before);
        self.jump.on_measured(0, self.uptime_ms());
    }

    /// Counts the time that a new leader has added as a jump.
    fn on_caught_up(&mut self, before: ClusterTime) {
        if before < self.now()
            && let Some(state) = self.state
        {
            self.jump.on_moved(state.unix_ms(before), state.unix_ms(self.now()), self.uptime_ms());
        }
    }

    /// Advances a leader's clock.
    pub(crate) fn advance(&mut self, own: NodeId, voters: &[NodeId], state: ClockState, elapsed_ms: u64) {
        self.bounds = self.bounds(own, voters);
        let next_ms = state.unix_ms(ClusterTime(self.now_ms + elapsed_ms));
        let ahead_ms = self.bounds.map_or(0, |bounds| next_ms.saturating_sub(bounds.upper_ms));
        // Halving the uptimes instead of their difference avoids accumulating rounding errors.
        let half_ms = self.uptime_ms() / 2 - (self.uptime_ms() - elapsed_ms) / 2;
        // Being a millisecond ahead must not cost half of a long step, such as a suspend.
        self.now_ms += half_ms.max(elapsed_ms.saturating_sub(ahead_ms));
        self.catch_up(state, if planted(Mutant::ClockCatchesUp) { u64::MAX } else { TOLERANCE_MS });
        self.jump.on_measured(self.ahead_ms(state), self.uptime_ms());
    }

    /// Jumps to the lower bound, if that's at most `jump_ms_max` ahead.
    fn catch_up(&mut self, state: ClockState, jump_ms_max: u64) {
        let Some(bounds) = self.bounds.filter(|_| state.mode == ClockMode::Synced) else { return };
        let behind_ms = state.cluster_time(bounds.lower_ms).0.saturating_sub(self.now_ms);
        if behind_ms <= jump_ms_max {
            self.now_ms += behind_ms;
        }
    }

    fn bounds(&self, own: NodeId, voters: &[NodeId]) -> Option<Bounds> {
        let since = |uptime_ms| self.uptime_ms().saturating_sub(uptime_ms);
        let clock = |voter: &NodeId| {
            if *voter == own {
                return Some((self.unix_ms, self.unix_ms));
            }
            let report = self.reports.get(voter).filter(|report| since(report.arrived_ms) <= REPORT_MS)?;
            let aged = |uptime_ms| report.unix_ms.saturating_add(since(uptime_ms));
            Some((aged(report.arrived_ms), aged(report.asked_ms)))
        };
        let (mut earliest, mut latest): (Vec<u64>, Vec<u64>) = voters.iter().filter_map(clock).unzip();
        earliest.sort_unstable();
        latest.sort_unstable();
        let majority = voters.len() / 2 + 1;
        let lower_ms = earliest[earliest.len().checked_sub(majority)?];
        Some(Bounds { lower_ms, upper_ms: latest[majority - 1] })
    }

    /// Returns the state that a leader must append to its log before any other proposal, or `None`
    /// if `state` is still right.
    pub(crate) fn correction(&self, state: ClockState) -> Option<ClockState> {
        let shown_ms = state.unix_ms(self.now());
        let corrected = match self.bounds {
            None if state.mode == ClockMode::Synced => ClockState { mode: ClockMode::Holdover, ..state },
            None => state,
            Some(Bounds { lower_ms, upper_ms }) => {
                let is_behind = lower_ms > shown_ms + TOLERANCE_MS;
                let unix_ms = match state.mode {
                    _ if is_behind => Some(lower_ms),
                    ClockMode::Reset => (self.ahead_ms(state) > TOLERANCE_MS).then_some(upper_ms),
                    ClockMode::Synced | ClockMode::Holdover => {
                        self.jump.undo(shown_ms, upper_ms, self.uptime_ms())
                    }
                };
                let is_certain = upper_ms.saturating_sub(unix_ms.unwrap_or(shown_ms)) <= TOLERANCE_MS;
                ClockState {
                    offset_ms: unix_ms
                        .map_or(state.offset_ms, |ms| self.now_ms.wrapping_sub(ms).cast_signed()),
                    mode: if is_certain { ClockMode::Synced } else { ClockMode::Holdover },
                }
            }
        };
        if planted(Mutant::ClockCatchesUp) && state.mode != ClockMode::Reset {
            return None;
        }
        (corrected != state).then_some(corrected)
    }

    /// Records the last unapplied correction in this leader's log.
    pub(crate) fn set_logged(&mut self, correction: Option<(Index, ClockState)>) {
        self.logged = correction;
    }

    /// Returns the last correction in this leader's log if it hasn't been applied yet.
    pub(crate) fn unapplied(&self, applied: Index) -> Option<ClockState> {
        self.logged.filter(|(index, _)| *index > applied).map(|(_, state)| state)
    }

    /// Whether this leader knows that its log has no correction after this entry.
    pub(crate) fn is_steady_since(&self, index: Index) -> bool {
        self.steady_since <= index && self.logged.is_none_or(|(corrected, _)| corrected <= index)
    }

    /// Returns how far the cluster's Unix time is ahead of a majority's clocks. Only valid on a
    /// leader.
    pub(crate) fn ahead_ms(&self, state: ClockState) -> u64 {
        self.bounds.map_or(0, |bounds| state.unix_ms(self.now()).saturating_sub(bounds.upper_ms))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VOTERS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
    const START_MS: u64 = 1_000_000;
    const TERM: Term = Term(2);

    /// Each voter's clock error, starting with the leader's. `None` means that the voter is down.
    type Errors = [Option<i64>; 3];

    struct Leader {
        clock: ClusterClock,
        state: ClockState,
        real_ms: u64,
    }

    impl Leader {
        /// Elects a leader whose log ends with this stamp and this state.
        fn new(stamp_ms: u64, state: ClockState, errors: Errors) -> Leader {
            let mut leader =
                Leader { clock: ClusterClock::new(stamp_ms, Index(0)), state, real_ms: START_MS };
            leader.report(errors);
            leader.clock.begin_term(VOTERS[0], &VOTERS, state);
            leader.correct();
            leader
        }

        fn report(&mut self, errors: Errors) {
            let clocks = errors.map(|error| error.map(|error| self.real_ms.saturating_add_signed(error)));
            self.clock.on_clocks(clocks[0].expect("a leader knows its clock"), self.real_ms);
            for (member, clock) in VOTERS.into_iter().zip(clocks).skip(1) {
                let report = clock.map(|clock| report(member, clock, self.real_ms));
                report.iter().for_each(|report| self.clock.on_message(report, Some(TERM)));
            }
        }

        fn correct(&mut self) {
            self.state = self.clock.correction(self.state).unwrap_or(self.state);
            assert_eq!(self.clock.correction(self.state), None, "one correction is enough");
        }

        /// Advances time by ten seconds, and returns how far the cluster clock has moved.
        fn run(&mut self, errors: Errors) -> u64 {
            let before = self.clock.now_ms;
            for _ in 0..400 {
                self.real_ms += 25;
                self.report(errors);
                self.clock.advance(VOTERS[0], &VOTERS, self.state, 25);
                self.correct();
            }
            self.clock.now_ms - before
        }

        fn error_ms(&self) -> i64 {
            self.state.unix_ms(self.clock.now()).cast_signed() - self.real_ms.cast_signed()
        }
    }

    fn report(from: NodeId, unix_ms: u64, origin_ms: u64) -> Message {
        let response = Message::new(MessageKind::HeartbeatResponse, from, VOTERS[0]);
        Message { term: TERM, clock: ClusterTime(unix_ms), origin_ms, ..response }
    }

    const RIGHT: Errors = [Some(0); 3];

    #[test]
    fn the_clock_advances_by_the_length_of_an_outage() {
        for errors in [RIGHT, [Some(0), Some(0), None], [Some(60_000), Some(0), Some(0)]] {
            let leader = Leader::new(500, ClockState::default(), errors);
            assert_eq!((leader.clock.now_ms, leader.state), (START_MS, ClockState::default()));
        }
    }

    #[test]
    fn one_wrong_clock_never_makes_the_cluster_clock_run_fast() {
        for error in [-60_000, -5_000, 5_000, 60_000] {
            for outage_ms in [0, 12_000] {
                for errors in [[Some(error), Some(0), None], [Some(0), Some(error), None]] {
                    let mut leader = Leader::new(START_MS - outage_ms, ClockState::default(), errors);
                    assert!(leader.error_ms() <= 0, "{errors:?}");
                    let all = errors.map(|error| error.or(Some(0)));
                    let next = Leader::new(leader.clock.now_ms, leader.state, all);
                    assert_eq!((next.clock.now_ms, next.error_ms()), (leader.clock.now_ms, 0), "{errors:?}");
                    assert_eq!((leader.run(errors), leader.run(all)), (10_000, 10_000), "{errors:?}");
                    assert_eq!((leader.error_ms(), leader.state.mode), (0, ClockMode::Synced));
                }
            }
        }
    }

    #[test]
    fn a_late_report_is_not_mistaken_for_a_second_slow_clock() {
        for (outage_ms, late_ms) in [(1_000, 900), (12_000, 5_000), (12_000, 12_000)] {
            let errors = [Some(-60_000), Some(0), None];
            let mut leader = Leader::new(START_MS - outage_ms, ClockState::default(), errors);
            let sent_ms = START_MS - late_ms;
            leader.clock.on_message(&report(VOTERS[2], sent_ms, sent_ms), Some(TERM));
            leader.clock.advance(VOTERS[0], &VOTERS, leader.state, 0);
            leader.correct();
            let next = Leader::new(leader.clock.now_ms, leader.state, RIGHT);
            assert_eq!((next.clock.now_ms, next.error_ms()), (leader.clock.now_ms, 0), "{late_ms}");
        }
    }

    #[test]
    fn a_report_for_an_earlier_process_does_not_count() {
        let mut clock = ClusterClock::new(0, Index(0));
        clock.on_clocks(START_MS, 10);
        for own_term in [None, Some(Term(TERM.0 + 1))] {
            clock.on_message(&report(VOTERS[1], START_MS - 900, 10), own_term);
        }
        assert!(clock.bounds(VOTERS[0], &VOTERS).is_none());
    }

    #[test]
    fn a_report_echoes_the_origin_of_the_latest_request() {
        let mut clock = ClusterClock::new(0, Index(0));
        for (from, term, origin_ms) in [(2, 5, 70), (2, 5, 60), (2, 4, 9_000), (3, 6, 8_000)] {
            let heartbeat = Message::new(MessageKind::Heartbeat, NodeId(from), VOTERS[0]);
            clock.on_message(&Message { term: Term(term), origin_ms, ..heartbeat }, None);
        }
        let mut response = Message::new(MessageKind::HeartbeatResponse, VOTERS[0], NodeId(2));
        clock.fill_in(&mut response);
        assert_eq!(response.origin_ms, 70);
    }

    #[test]
    fn a_clock_that_is_ahead_runs_at_half_speed_until_a_reset() {
        let mut leader = Leader::new(START_MS + 100_000, ClockState::default(), RIGHT);
        assert_eq!(leader.run(RIGHT), 5_000);
        assert!(leader.clock.ahead_ms(leader.state) > 90_000);
        leader.state.mode = ClockMode::Reset;
        leader.correct();
        assert_eq!((leader.run(RIGHT), leader.error_ms()), (10_000, 0));
    }

    #[test]
    fn a_clock_that_is_slightly_ahead_counts_a_whole_suspend() {
        let mut clock = ClusterClock::new(START_MS + 1, Index(0));
        clock.on_clocks(START_MS, 0);
        let elapsed_ms = clock.on_clocks(START_MS + 3_600_000, 3_600_000);
        clock.advance(VOTERS[0], &VOTERS[..1], ClockState::default(), elapsed_ms);
        assert_eq!(clock.now_ms, START_MS + 3_600_000);
    }

    #[test]
    fn a_reset_never_trusts_one_slow_clock() {
        let state = ClockState { mode: ClockMode::Reset, ..ClockState::default() };
        assert_eq!(Leader::new(2 * START_MS, state, [Some(-60_000), Some(0), None]).error_ms(), 0);
    }

    #[test]
    fn a_catch_up_is_undone_but_not_beyond_the_last_logged_time() {
        for (stamp_ms, error, expected) in [
            // A new cluster, and a restarted one.
            (0, 0, 0),
            (START_MS - 60_000, 0, 0),
            // The majority has returned too far.
            (START_MS - 60_000, -600_000, -60_000),
        ] {
            let mut leader = Leader::new(stamp_ms, ClockState::default(), [Some(3_600_000); 3]);
            leader.run([Some(3_600_000), Some(3_600_000), Some(error)]);
            assert_eq!(leader.error_ms(), 3_600_000);
            leader.run([Some(error); 3]);
            assert!(leader.error_ms() > 3_500_000, "the majority must agree for ten seconds");
            leader.real_ms += 25;
            leader.report([Some(error); 3]);
            leader.clock.advance(VOTERS[0], &VOTERS, leader.state, 25);
            let state = leader.clock.correction(leader.state).expect("the jump is undone");
            assert_eq!(state.unix_ms(leader.clock.now()), leader.real_ms.saturating_add_signed(expected));
        }
    }

    /// Elects a follower that has just received entries with these stamps. 0 begins a term.
    fn elect_after(stamps_ms: &[u64], errors: Errors) -> Leader {
        let state = ClockState::default();
        let mut leader = Leader { clock: ClusterClock::new(1, Index(0)), state, real_ms: START_MS };
        leader.report(errors);
        leader.clock.on_state(state);
        stamps_ms.iter().for_each(|ms| leader.clock.on_entry(ClusterTime(*ms)));
        leader.clock.begin_term(VOTERS[0], &VOTERS, state);
        leader
    }

    #[test]
    fn a_follower_remembers_the_catch_up_of_an_earlier_leader() {
        let mut leader = elect_after(&[START_MS - 5_000, 0, START_MS + 3_600_000], RIGHT);
        leader.run(RIGHT);
        leader.run(RIGHT);
        assert_eq!(leader.error_ms(), 0);
    }

    #[test]
    fn a_reset_from_before_a_catch_up_does_not_cancel_it() {
        let reset = ClockState { offset_ms: 3_600_000, ..ClockState::default() };
        let clock = ClusterClock::new(START_MS + 3_600_000, Index(0));
        let mut leader = Leader { clock, state: reset, real_ms: START_MS };
        leader.report([Some(3_600_000); 3]);
        leader.clock.on_state(ClockState::default());
        leader.clock.begin_term(VOTERS[0], &VOTERS, reset);
        leader.clock.on_corrected(reset, Index(1));
        leader.run(RIGHT);
        leader.run(RIGHT);
        assert_eq!(leader.error_ms(), 0);
    }

    #[test]
    fn the_time_that_a_follower_has_missed_is_no_jump() {
        let slow = [Some(-600_000); 3];
        for stamps_ms in [&[1_000, START_MS][..], &[1_000, 0, 6_000, START_MS]] {
            let mut leader = elect_after(stamps_ms, slow);
            leader.run(slow);
            leader.run(slow);
            assert_eq!(leader.error_ms(), -10_000, "{stamps_ms:?}");
        }
    }

    #[test]
    fn a_jump_of_all_clocks_expires_no_keys() {
        let mut leader = Leader::new(START_MS, ClockState::default(), RIGHT);
        assert_eq!((leader.run([Some(60_000); 3]), leader.error_ms()), (10_000, 60_000));
    }
}
