//! The doctor's rules about leaders and elections.

use std::{sync::Arc, time::Duration};

use super::{Problem, ago, home, pontoon_at};
use crate::diagnosis::history::{self, Event, Frame, SILENT_FRAMES};

/// Frequent elections are a past problem after this time without one.
const ELECTIONS_PAST_AFTER: Duration = Duration::from_secs(5 * 60);

pub(super) fn no_leader(own: u64, frames: &[Arc<Frame>], latest: &Frame) -> Option<Problem> {
    if frames.iter().rev().take_while(|frame| frame.leader().is_none()).count() < SILENT_FRAMES {
        return None;
    }
    let silent = latest.members.iter().filter(|(_, sample)| sample.is_none());
    let silent: Vec<String> = silent.map(|(server, _)| server.to_string()).collect();
    let (platform, address) = home(latest.get(own));
    let (sentence, command) = match silent.join(", ") {
        servers if servers.is_empty() => (
            format!("Server {own} finds no leader, although all servers answer: the logs say why."),
            platform.log_command(address),
        ),
        servers => (
            format!(
                "Server {own} finds no leader, and misses server {servers}: requests fail until a majority \
                 is back. Only if that is permanently lost, begin a new cluster with a survivor's data."
            ),
            "pontoon recover --help".to_string(),
        ),
    };
    Some(Problem { cause: "no-leader", server: None, sentence, command, is_past: false })
}

/// Names the latest election. Only frequent ones are a current problem.
pub(super) fn elections(own: u64, frames: &[Arc<Frame>], latest: &Frame) -> Option<Problem> {
    let elections = history::events(frames).into_iter().filter_map(|(at, event)| match event {
        Event::Leads { server, term } => Some((latest.at - at, server, term)),
        _ => None,
    });
    let elections: Vec<_> = elections.collect();
    let (count, &(age, server, term)) = (elections.len(), elections.last()?);
    // A rolling restart needs up to one election for each server.
    if count > latest.members.len().max(3) + 1 {
        let (platform, address) = home(latest.get(own));
        let sentence =
            format!("There were {count} elections, the last one {} ago: the logs say why.", ago(age));
        let (command, is_past) = (platform.log_command(address), age >= ELECTIONS_PAST_AFTER);
        return Some(Problem { cause: "elections", server: None, sentence, command, is_past });
    }
    let others = if count > 1 { format!(", the last of {count} elections") } else { String::new() };
    let sentence = format!(
        "Server {server} was elected {} ago (term {term}{others}): requests wait during an election.",
        ago(age)
    );
    let command = pontoon_at(latest.get(own), "slow --slowest");
    Some(Problem { cause: "elected", server: Some(server), sentence, command, is_past: true })
}
