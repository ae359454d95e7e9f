//! Finds a user whose writes keep the apply thread busy.
//!
//! Every server applies every write, one at a time, so the apply times that the servers report for
//! their own clients add up to the load on each apply thread.

use std::{collections::BTreeMap, sync::Arc, time::Instant};

use pontoon_admin::{Cause, Problem};

use super::{Case, PAST_AFTER, STREAK, last_seen};
use crate::diagnosis::{history::Frame, load::UserSample};

/// Number of samples over which a share is measured. A script is charged only when it ends, so a
/// shorter period would make one long script look like lasting load.
const SAMPLES: usize = 2 * STREAK;
const PERCENT_MIN: u64 = 50;
/// Number of other users' delayed requests that make a heavy user a problem. A user who has the
/// cluster to itself may use all of it.
const DELAYED_MIN: u64 = 5;

/// The user who has kept the apply thread busy for most of a period.
struct HeavyUser<'a> {
    /// The user's sample with the most apply time.
    busiest: &'a UserSample,
    percent: u64,
    others_delayed: u64,
}

/// Reports the latest period in which other users have waited behind a heavy user.
pub(super) fn problem(case: &Case) -> Option<Problem> {
    let (at, heavy) = case.frames.windows(SAMPLES).rev().find_map(|period| {
        let heavy = HeavyUser::of(period).filter(|heavy| heavy.others_delayed >= DELAYED_MIN)?;
        Some((period[SAMPLES - 1].at, heavy))
    })?;
    let sentence = format!(
        "Other users' requests are waiting, because {}. Make that user's writes and scripts cheaper or less \
         frequent.",
        heavy.describe(case)
    );
    let problem = Problem::new(Cause::HeavyUser, sentence, case.pontoon("slow"));
    let age = case.now.saturating_duration_since(at);
    Some(if age < PAST_AFTER { problem } else { last_seen(problem, age) })
}

/// Describes the user who was taking most of the apply thread's time until `end`, if there was one.
pub(super) fn until(case: &Case, end: Instant) -> Option<String> {
    let earlier = &case.frames[..case.frames.partition_point(|frame| frame.at <= end)];
    Some(HeavyUser::of(&earlier[earlier.len().saturating_sub(SAMPLES)..])?.describe(case))
}

impl HeavyUser<'_> {
    fn of(period: &[Arc<Frame>]) -> Option<HeavyUser<'_>> {
        let loads = || period.iter().flat_map(|frame| frame.samples()).map(|sample| &sample.load);
        let users = || loads().flat_map(|load| &load.users);
        let mut apply_us = BTreeMap::<&str, u64>::new();
        for user in users() {
            let sum = apply_us.entry(&user.name).or_default();
            *sum = sum.saturating_add(user.apply_us);
        }
        let (name, apply_us) = apply_us.into_iter().max_by_key(|(_, us)| *us)?;
        let percent =
            Some(apply_us / (10_000 * period.len() as u64)).filter(|percent| *percent > PERCENT_MIN)?;
        let own = || users().filter(|user| user.name == name);
        let all_delayed = loads().map(|load| load.delayed).fold(0, u64::saturating_add);
        Some(HeavyUser {
            busiest: own().max_by_key(|user| user.apply_us)?,
            percent: percent.min(100),
            others_delayed: own().map(|user| user.delayed).fold(all_delayed, u64::saturating_sub),
        })
    }

    fn describe(&self, case: &Case) -> String {
        let UserSample { name, database, .. } = self.busiest;
        let user = match case.only_user {
            Some(visible) if visible != name => "a user whose name you may not see".to_owned(),
            _ => format!("user {name}"),
        };
        format!(
            "{user} is taking {}% of the apply thread's time, mostly in database {database}",
            self.percent
        )
    }
}
