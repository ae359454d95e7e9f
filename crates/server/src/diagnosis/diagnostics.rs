//! Cluster-wide diagnostics for `PONTOON HEALTH`, `DOCTOR`, `SLOW` and the console.
//!
//! Every second, each server samples its own metrics and fetches the other members' samples. Any
//! server can therefore report on the whole cluster's last 15 minutes, even without a leader.

use std::{collections::BTreeMap, sync::Arc, time::Instant};

use bytes::Bytes;
use pontoon_admin::{Diagnosis, Health, SlowReport, from_reply, to_reply};
use pontoon_kv::acl::User;
use pontoon_resp::Reply;
use serde::{Deserialize, Serialize};
use tokio::time::{MissedTickBehavior, interval};

use super::{
    archive::ArchiveWatch,
    doctor::Case,
    health::{self, VoterSet},
    history::{Frame, History, SAMPLE_INTERVAL, Sample},
    sampler::{ClientPort, Sampler},
    status,
};
use crate::{
    core::{CoreHandle, handle::unix_ms, member_queries::MemberQueries},
    settings::Settings,
};

/// Internal queries between members. They aren't commands, so clients can't send them.
const SAMPLE: Bytes = Bytes::from_static(b"?sample");
const HEALTH: Bytes = Bytes::from_static(b"?health");
const SLOW: Bytes = Bytes::from_static(b"?slow");

/// One server's view of the whole cluster.
pub(crate) struct Diagnostics {
    core: CoreHandle,
    settings: Settings,
    members: Arc<MemberQueries>,
    pub(crate) history: History,
    pub(crate) archive: Arc<ArchiveWatch>,
}

/// A member's answer to the question [`HEALTH`].
#[derive(Serialize, Deserialize)]
enum View {
    Leader(Health),
    Other(VoterSet),
}

impl Diagnostics {
    pub(crate) fn new(core: CoreHandle, settings: Settings, members: Arc<MemberQueries>) -> Diagnostics {
        let archive = Arc::new(ArchiveWatch::new(core.clone()));
        Diagnostics { core, settings, members, history: History::default(), archive }
    }

    /// Fills the server's history, until the server stops.
    pub(crate) async fn collect_samples(
        self: Arc<Diagnostics>,
        mut sampler: Sampler,
        port: impl Fn() -> ClientPort,
    ) {
        let mut ticks = interval(SAMPLE_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        ticks.tick().await;
        loop {
            ticks.tick().await;
            let own = sampler.take(&self.core, &self.settings, &self.history, &port());
            *self.history.own.lock() = Some(own.clone());
            // Until then, the server reads no answers of other members.
            if !self.core.status().accepts_clients {
                continue;
            }
            let at = Instant::now();
            let asked_ms = unix_ms();
            let records = self.core.members();
            let mut members: BTreeMap<_, _> = records.iter().map(|(node, _)| (node.0, None)).collect();
            for (answer, round_trip) in self.members.ask_timed(vec![SAMPLE]).await {
                let Ok(mut sample) = from_reply::<Sample>(&answer) else { continue };
                let answered_ms = asked_ms + round_trip.as_millis() as u64 / 2;
                sample.round_trip_us = round_trip.as_micros() as u64;
                sample.clock_offset_ms = sample.clock_ms.wrapping_sub(answered_ms).cast_signed();
                members.entry(sample.server).and_modify(|known| *known = Some(sample));
            }
            members.insert(own.server, Some(own));
            self.history.add(Frame { at, members });
        }
    }

    /// Returns the leader's current verdict. Without its answer, the cluster is unhealthy.
    pub(crate) async fn health(&self) -> Health {
        if self.core.is_superseded() {
            return Health::without_leader("a later recovery or restore has superseded these servers");
        }
        if let Some(health) = health::of_leader(&self.core, &self.settings) {
            return health;
        }
        // The leader is asked alone first, so that a hanging follower causes no delay.
        let leader = self.core.status().replica.leader.filter(|leader| *leader != self.settings.node);
        if let [(answer, _)] = &self.members.ask_some(leader.as_slice(), vec![HEALTH]).await[..]
            && let Ok(View::Leader(health)) = from_reply(answer)
        {
            return health;
        }
        let mut verdicts = Vec::new();
        let mut voter_sets = Vec::new();
        let answers = self.members.ask(vec![HEALTH]).await;
        for view in answers.iter().flat_map(from_reply).chain([self.view()]) {
            match view {
                View::Leader(health) => verdicts.push(health),
                View::Other(voter_set) => voter_sets.push(voter_set),
            }
        }
        verdicts.into_iter().max_by_key(Health::authority).unwrap_or_else(|| {
            let cause = VoterSet::explain(self.settings.node.0, &voter_sets).map(|text| format!(": {text}"));
            Health::without_leader(format!("no leader is reachable{}", cause.unwrap_or_default()))
        })
    }

    fn view(&self) -> View {
        match health::of_leader(&self.core, &self.settings) {
            Some(health) => View::Leader(health),
            None => View::Other(VoterSet::of(self.settings.node.0, &self.core.status().replica)),
        }
    }

    /// Returns the cluster's health, and the problems that it and this server's history show.
    /// Indexes that `user` may not see are left out, and so are users other than `only_user`.
    pub(crate) async fn diagnose(&self, user: &User, only_user: Option<&str>) -> Diagnosis {
        let health = self.health().await;
        let server = self.settings.node.0;
        let frames = self.history.frames();
        let members = status::members(&self.core);
        let archive = self.archive.state();
        let consistency = status::consistency(&self.core);
        let store_bytes = self.settings.store_bytes_within(pontoon_os::usable_memory_bytes());
        let case = Case {
            own: server,
            now: Instant::now(),
            health: &health,
            members: &members,
            frames: &frames,
            databases: &status::databases(&self.core),
            indexes: &self.core.status().indexes_of(user),
            only_user,
            vector_cache_bytes: pontoon_storage::StateOptions::for_memory(store_bytes).vector_cache_bytes(),
            backup_age_s: self.backup_age_s(),
            archive: archive.as_ref(),
            consistency: consistency.as_ref(),
        };
        let problems = if self.core.is_superseded() { vec![case.superseded()] } else { case.examine() };
        let seconds = frames.first().map_or(0, |first| first.at.elapsed().as_secs());
        let cluster_id = self.core.members().cluster.id.map(|id| id.to_string());
        Diagnosis { cluster_id, server, seconds, health, members, consistency, problems }
    }

    /// Time since the last backup by the cluster's clock, or `None` if there was none.
    pub(crate) fn backup_age_s(&self) -> Option<u64> {
        let context = self.core.read_context();
        let last_backup = Some(self.core.members().cluster.last_backup).filter(|time| *time > 0)?;
        Some((context.clock.unix_ms(context.now) / 1000).saturating_sub(last_backup))
    }

    /// Adds the slow requests of the other members to this server's own report.
    pub(crate) async fn slow_requests(&self, mut report: SlowReport) -> SlowReport {
        let records = self.core.members();
        let asked = records.iter().filter(|(node, _)| !records.is_standby(*node));
        let members: Vec<_> = asked.map(|(node, _)| node.0).collect();
        let answers = self.members.ask(vec![SLOW]).await;
        report.merge(&members, answers.iter().flat_map(from_reply));
        report
    }

    /// Answers the question of another member's diagnostics. Returns `None` for any other question.
    pub(crate) fn answer(
        &self,
        words: &[Bytes],
        slow_requests: impl FnOnce() -> SlowReport,
    ) -> Option<Reply> {
        match words {
            [question] if *question == SAMPLE => {
                let own = self.history.own.lock().clone();
                Some(own.map_or(Reply::Nil, |own| to_reply(&Sample { clock_ms: unix_ms(), ..own })))
            }
            [question] if *question == HEALTH => Some(to_reply(&self.view())),
            [question] if *question == SLOW => Some(to_reply(&slow_requests())),
            _ => None,
        }
    }
}
