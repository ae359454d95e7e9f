//! Sends and receives [reports](crate::report).

use pontoon_kv::{Change, Member, Members, Shard};

use super::Replica;
use crate::{
    Directory, Report,
    io::{Output, Recipient},
    split::{Decision, NewServer, Stage},
};

impl Replica {
    /// The answer to another server's [`Output::Report`].
    pub fn report(&self) -> Box<Report> {
        Box::new(Report {
            cluster: self.members.cluster.id,
            from: self.config.node,
            shard: self.members.own_shard(self.applied),
            leader: self.leader(),
            cut: self.members.cut(),
            readiness: self.readiness(),
            others: self.members.shards().cloned().collect(),
        })
    }

    /// The other shards and their masters.
    pub fn directory(&self) -> Directory {
        Directory { members: self.members.clone(), masters: self.gossip.masters().clone() }
    }

    pub(super) fn on_report(&mut self, report: &Report) {
        if report.cluster.is_none() || report.cluster != self.members.cluster.id {
            return;
        }
        let own = self.members.slots.shard();
        if report.shard.id == own {
            self.coordinator.on_report(report, self.now);
        }
        if let Some(split) = NewServer::split_of(self.config.node, &self.members) {
            if report.shard.id == own && split.servers.contains(&report.from) {
                self.new_server.heard_at.insert(report.from, self.now);
            }
            if let Stage::Stopped { .. } = self.new_server.stage
                && let Some(decision) = Decision::of(report, own, split)
            {
                self.on_decision(decision);
            }
            // The parent's other members keep its records current.
            return;
        }
        for shard in self.gossip.on_report(report, &self.members) {
            self.propose_record(shard);
        }
    }

    /// Proposes a shard's record, in place of an older proposal that has no outcome yet.
    fn propose_record(&mut self, shard: &Shard) {
        if self.leader().is_some() && !self.stopping {
            self.calls
                .withdraw_changes(|older| matches!(older, Change::RecordShard(old) if old.id == shard.id));
            self.propose_change(Change::RecordShard(Box::new(shard.clone())));
        }
    }

    pub(super) fn gossip_if_due(&mut self) {
        let addresses = self.gossip.due(&self.members, &self.config, self.now);
        self.send_report(addresses.into_iter().map(Recipient::Address).collect());
        // A stopped server needs the decision even if all members that it knows are gone.
        if self.leads() && self.now.is_multiple_of(self.config.member_check_ticks.max(1)) {
            self.report_to_members(|member| member.for_split.is_some());
        }
    }

    /// Tells the servers of a split's child about `Commit` at once, because clients wait for them.
    pub(super) fn greet_child(&mut self, before: &Members) {
        if before.split.is_some() && before.slots.last != self.members.slots.last {
            self.report_to_members(|member| member.for_split.is_some());
        }
    }

    pub(super) fn report_to_members(&mut self, is_chosen: impl Fn(&Member) -> bool) {
        let others =
            self.members.iter().filter(|(node, member)| *node != self.config.node && is_chosen(member));
        self.send_report(others.map(|(node, _)| Recipient::Member(node)).collect());
    }

    fn send_report(&mut self, to: Vec<Recipient>) {
        if !to.is_empty() {
            self.outputs.push(Output::Report { to, report: self.report() });
        }
    }
}
