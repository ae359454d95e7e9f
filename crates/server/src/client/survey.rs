//! Surveys the whole cluster, for `PONTOON DOCTOR`, `PONTOON SLOW` and the console.
//!
//! Each server takes a sample of itself every second, and asks the other members for theirs. So
//! any server can tell the last 15 minutes of all, also without a leader. [`crate::diagnosis`]
//! takes the samples, and judges them.

use std::{collections::BTreeMap, sync::Arc, time::Instant};

use bytes::Bytes;
use pontoon_kv::acl::User;
use pontoon_resp::Reply;
use serde::{Serialize, de::DeserializeOwned};
use tokio::time::{MissedTickBehavior, interval};

use super::{Service, archive, rights};
use crate::{
    core::handle::unix_ms,
    diagnosis::{
        doctor::{self, Problem},
        history::{Frame, SAMPLE_INTERVAL, Sample},
        sampler::{ClientPort, Sampler},
        slow::{self, Report},
    },
};

/// Questions between members. They aren't commands, so no client can ask them.
const SAMPLE: Bytes = Bytes::from_static(b"?sample");
const SLOW: Bytes = Bytes::from_static(b"?slow");

/// Fills the server's history, as long as the server runs.
pub(crate) async fn collect_samples(service: Arc<Service>, mut sampler: Sampler) {
    let mut ticks = interval(SAMPLE_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks.tick().await;
    loop {
        ticks.tick().await;
        let port = ClientPort {
            uptime: service.started.elapsed(),
            clients: service.clients.len(),
            certificate_expiry: service.tls.as_ref().and_then(|tls| tls.expiry()),
        };
        let own = sampler.take(&service.core, &service.settings, &service.history, &port);
        *service.history.own.lock() = Some(own.clone());
        // Until then, the server reads no answers of other members.
        if !service.core.status().accepts_clients {
            continue;
        }
        let (at, asked_ms) = (Instant::now(), unix_ms());
        let records = service.core.members();
        let mut members: BTreeMap<_, _> = records.iter().map(|(node, _)| (node.0, None)).collect();
        let successors =
            records.iter().filter_map(|(node, _)| Some((node.0, records.successor(node)?.0))).collect();
        for (answer, round_trip) in service.members.ask_timed(vec![SAMPLE]).await {
            let Some(mut sample) = decode::<Sample>(&answer) else { continue };
            let answered_ms = asked_ms + round_trip.as_millis() as u64 / 2;
            sample.round_trip_us = round_trip.as_micros() as u64;
            sample.clock_offset_ms = sample.clock_ms.wrapping_sub(answered_ms).cast_signed();
            members.entry(sample.server).and_modify(|known| *known = Some(sample));
        }
        members.insert(own.server, Some(own));
        service.history.add(Frame { at, members, successors });
    }
}

/// The cluster's problems, as far as these frames of this server show them.
pub(crate) fn problems(service: &Service, frames: &[Arc<Frame>]) -> Vec<Problem> {
    let archive_problems = archive::state(service).into_iter().flat_map(|archive| archive.problems());
    archive_problems.chain(doctor::examine(service.settings.node.0, frames, backup_age_s(service))).collect()
}

/// Time since the last backup by the cluster's clock, or `None` if there was none.
pub(crate) fn backup_age_s(service: &Service) -> Option<u64> {
    let context = service.core.read_context();
    let last_backup = Some(service.core.members().cluster.last_backup).filter(|time| *time > 0)?;
    Some((context.clock.unix_ms(context.now) / 1000).saturating_sub(last_backup))
}

/// Asks all members for their slow requests. Only a user who may read all keys gets the arguments:
/// the slow log cuts long words, so nobody can tell whose keys they were.
pub(crate) async fn slow_requests(service: &Service, user: &User) -> Report {
    let mut report = own_slow_requests(service);
    let members: Vec<_> = service.core.members().iter().map(|(node, _)| node).collect();
    let answers = service.members.ask(vec![SLOW]).await;
    report.merge(&members, answers.iter().filter_map(decode));
    if !rights::may_see_arguments(user) {
        report.hide_arguments();
    }
    report
}

fn own_slow_requests(service: &Service) -> Report {
    let (frames, totals) = (service.history.frames(), service.statistics.now(&service.core).requests);
    slow::own(service.settings.node.0, &service.core, &frames, &service.slow_log, totals)
}

/// Answers the question of another member's survey. Returns `None` for any other question.
pub(super) fn answer_member(words: &[Bytes], service: &Service) -> Option<Reply> {
    match words {
        [question] if *question == SAMPLE => {
            let own = service.history.own.lock().clone();
            Some(own.map_or(Reply::Nil, |own| encode(&Sample { clock_ms: unix_ms(), ..own })))
        }
        [question] if *question == SLOW => Some(encode(&own_slow_requests(service))),
        _ => None,
    }
}

pub(super) fn encode(value: &impl Serialize) -> Reply {
    Reply::Bytes(serde_json::to_vec(value).expect("all keys of maps are texts or numbers").into())
}

fn decode<T: DeserializeOwned>(answer: &Reply) -> Option<T> {
    let Reply::Bytes(json) = answer else { return None };
    serde_json::from_slice(json).ok()
}
