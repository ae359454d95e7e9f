//! A client that sends the random commands of [`pontoon_swarm`], one at a time and through the
//! Clerk.
//!
//! No other client uses its keys, so each reply must match a single state machine that executes
//! each command once, whatever fails in the cluster meanwhile.

use pontoon_kv::{ClusterMode, Command, Limits, Reply};
use pontoon_swarm::{Run, Shape, Target, exceeds_limit};

use super::{World, faults::LOW_VALUE_LIMITS};
use crate::{
    check::{Violation, ensure},
    client::as_received,
    cluster::ClientId,
    command::{parse, transaction},
    history::Outcome,
    time::SECOND,
    workload::Workload,
};

/// The beginnings of the commands and options whose results feature level 5 has corrected.
const CORRECTED: [&str; 6] = ["ZINTER", "ACKED", "CLAIM", "XSETID", "ENTRIESREAD", "GEO"];

#[derive(Debug)]
pub(super) struct SwarmClient {
    /// The reference state machine.
    reference: Run,
    /// The request in flight, and whether it's well-formed. `None` for a change to an index, which
    /// only the final `verify` and state hashes check.
    pending: Option<(Command, bool)>,
    /// Whether the reference has executed the same commands as the cluster.
    is_in_step: bool,
    /// Whether the request in flight may run at feature level 1, unlike in the reference.
    may_run_at_level_1: bool,
    /// Whether the cluster's level may lack commands of the request in flight.
    may_lack_commands: bool,
    /// Whether the cluster's level may shorten a read of pending entries, unlike the reference.
    may_shorten_rereads: bool,
    /// Whether one of the [`CORRECTED`] commands may have run at an earlier level than in the
    /// reference.
    may_lack_corrections: bool,
}

impl World {
    /// Adds a client that sends random commands of all types, with the pauses of a workload.
    pub fn add_swarm_client(&mut self, workload: &Workload) {
        let id = self.add_clerk_with(Some(Workload { in_flight: 1, ..workload.clone() }), 60 * SECOND);
        let mut shape = Shape::draw(self.setup.seed, Target::Simulator);
        if self.setup.config.limits.cluster_mode == ClusterMode::Strict && self.pins().get(0).is_none() {
            shape.key_prefix = format!("{{{}}}", self.setup.seed);
        }
        let reference = Run::new(shape);
        self.clients[id].swarm = Some(SwarmClient {
            reference,
            pending: None,
            is_in_step: true,
            may_run_at_level_1: true,
            may_lack_commands: false,
            may_shorten_rereads: false,
            may_lack_corrections: false,
        });
    }

    pub(super) fn send_swarm_request(&mut self, id: ClientId) {
        let has_search = self.groups.iter().all(|group| group.members.limits.level.rules().search);
        let has_bloom = self.groups.iter().all(|group| group.members.limits.level.rules().bloom_filters);
        let rereads_all =
            self.groups.iter().all(|group| group.members.limits.level.rules().rereads_all_pending);
        let is_corrected =
            self.groups.iter().all(|group| group.members.limits.level.rules().checks_geohashes);
        let Some(swarm) = self.clients[id].swarm.as_mut().filter(|swarm| !swarm.reference.is_over()) else {
            return;
        };
        let generator = &mut swarm.reference.generator;
        if has_search
            && generator.shape.has_indexes()
            && generator.shape.key_prefix.is_empty()
            && generator.rng.chance(0.1)
        {
            let (words, op) = (transaction([generator.index_command()]), self.history.call_unchecked());
            self.count("index commands");
            return self.start_request(id, op, words);
        }
        let (words, is_well_formed) = swarm.reference.generator.request();
        // In a transaction, an error is a part of the reply, which the Clerk passes on as it is.
        // If a limit undoes the whole transaction, the reference skips it.
        let words = if words[0] == "BATCH" { words } else { transaction([words]) };
        swarm.may_run_at_level_1 = !has_search;
        swarm.may_lack_commands = !has_bloom && swarm.reference.generator.shape.has_bloom_filters();
        swarm.may_shorten_rereads =
            !rereads_all && words.iter().any(|word| word.eq_ignore_ascii_case(b"XREADGROUP"));
        swarm.may_lack_corrections |= !is_corrected
            && words
                .iter()
                .any(|word| CORRECTED.iter().any(|it| word.to_ascii_uppercase().starts_with(it.as_bytes())));
        swarm.pending = Some((parse(&words), is_well_formed));
        let op = self.history.call_unchecked();
        self.start_request(id, op, words);
    }
}

impl SwarmClient {
    /// Checks the outcome of the request in flight. Returns whether a reply was compared.
    /// `lowered`: the cluster's usual limits, if a fault may have lowered them.
    pub(super) fn check(&mut self, outcome: &Outcome, lowered: Option<Limits>) -> Result<bool, Violation> {
        let Some((command, is_well_formed)) = self.pending.take() else { return Ok(false) };
        let reply: &Reply = match outcome {
            Outcome::NotExecuted => return Ok(false),
            // Only the cluster's limits can have been lowered.
            Outcome::Reply(reply) if self.is_in_step && !exceeds_limit(reply) => reply,
            // The commands continue, because all replicas must still have the same valid state.
            Outcome::Reply(_) | Outcome::Unknown => {
                self.is_in_step = false;
                self.reference.execute(&command, is_well_formed);
                return Ok(false);
            }
        };
        let expected = as_received(self.reference.execute(&command, is_well_formed));
        // At level 1, a transaction continues after a command has exceeded a limit.
        if self.may_run_at_level_1
            && matches!((reply, &expected), (Reply::Array(parts), Reply::Error(_)) if parts.contains(&expected))
        {
            self.is_in_step = false;
            return Ok(true);
        }
        // The server refuses a command that its level lacks, but in a script it only fails.
        if *reply != expected && (self.may_lack_commands || self.may_lack_corrections) {
            self.is_in_step = false;
            return Ok(false);
        }
        if *reply != expected && self.may_shorten_rereads && (lowered.is_some() || exceeds_limit(&expected)) {
            self.is_in_step = false;
            return Ok(false);
        }
        // A stream read returns only the entries that fit into a reply.
        if *reply != expected && lowered.is_some_and(|usual| self.is_due_to_limits(reply, usual)) {
            self.is_in_step = false;
            return Ok(true);
        }
        ensure!(
            *reply == expected,
            "a cluster replies like one server",
            "{command:?}: {reply:?}, not {expected:?}"
        );
        Ok(true)
    }

    /// Whether the reference gives this reply to the last request under one of the lower limits.
    fn is_due_to_limits(&self, reply: &Reply, Limits { reply_bytes_max, .. }: Limits) -> bool {
        LOW_VALUE_LIMITS.into_iter().any(|value_bytes_max| {
            let limits = Limits { value_bytes_max, reply_bytes_max, ..self.reference.generator.shape.limits };
            *reply == as_received(self.reference.last_reply_with(limits))
        })
    }
}
