//! Membership changes: servers join and leave, lose their disks, and move to other addresses.

use std::collections::BTreeSet;

use pontoon_kv::{
    Addresses, Change, ConfState, DirectoryId, Levels, Member, MemberPurpose, NodeId, Split,
    mutants::{Mutant, planted},
};
use pontoon_replica::{
    Input, Request, Role, Status,
    health::StandbyHealth,
    reconciler::{Activity, next_step},
};
use pontoon_swarm::Rng;

use super::{
    Disk, Event, World,
    groups::{Group, GroupNumber},
    label,
    routes::address,
};
use crate::{
    check::{Violation, ensure},
    cluster::{Cluster, Server},
    deadline::Deadline,
    time::{MS, SECOND},
    trace::trace,
};

/// Interval at which a new server asks to join the cluster, in microseconds.
const JOIN_EVERY_US: u64 = 300 * MS;

/// Maximum number of members, so that a run doesn't take long.
const MEMBERS_MAX: usize = 9;

/// How long a leader takes to notice that a member is gone, in microseconds.
const NOTICED_WITHIN_US: u64 = 2 * SECOND;

/// How long late proposals may take to reach the leader after the faults, in microseconds.
const LATEST_US: u64 = 4 * SECOND;

/// Time limit for the membership to agree with the member records after the faults, in
/// microseconds.
const SETTLES_WITHIN_US: u64 = 120 * SECOND;

/// A new server that wants to join and isn't a member yet.
#[derive(Debug, Clone)]
pub(crate) struct Joiner {
    pub(super) group: GroupNumber,
    pub(super) addresses: Addresses,
    pub(super) purpose: MemberPurpose,
}

impl World {
    /// A group's servers that can run: they have started before, weren't removed, and still have
    /// their disks.
    pub(super) fn living(&self, group: GroupNumber) -> Vec<Server> {
        let lives = |server: &Server| {
            let node = &self.nodes[*server];
            let is_member = node.group == group && !self.groups[group].members.has_removed(node.id);
            is_member && node.directory != DirectoryId(0) && !node.is_lost
        };
        self.servers().filter(lives).collect()
    }

    /// A group's surviving servers that are neither down nor paused.
    pub(super) fn running(&self, group: GroupNumber) -> Vec<Server> {
        self.living(group).into_iter().filter(|server| self.is_running(*server)).collect()
    }

    /// Starts a new server, which joins the first group.
    pub fn join(&mut self) {
        self.join_as(0, MemberPurpose::Voter);
    }

    /// Starts a new server, which joins the first group as a standby.
    pub fn join_standby(&mut self) {
        self.join_as(0, MemberPurpose::Standby);
    }

    /// Starts a new server for a fault. In a quarter of the runs, every other one is a standby.
    pub(super) fn join_group(&mut self, group: GroupNumber) {
        let is_standby = Rng::new(self.setup.seed ^ 0x57a7_db00).chance(0.25) && self.machines % 2 == 1;
        self.join_as(group, if is_standby { MemberPurpose::Standby } else { MemberPurpose::Voter });
    }

    fn join_as(&mut self, group: GroupNumber, purpose: MemberPurpose) {
        if self.has_room(group) {
            if purpose == MemberPurpose::Standby {
                self.counts.add("standbys", 1);
            }
            let addresses = self.new_machine();
            self.begin_join(Joiner { group, addresses, purpose });
        }
    }

    /// The standbys as a running server sees them. Empty unless that server leads.
    pub fn standbys(&self, leader: Server) -> Vec<StandbyHealth> {
        self.nodes[leader].running().replica.health().map(|health| health.standbys).unwrap_or_default()
    }

    /// Checks that a server counts no standby as a voter or leader, and doesn't campaign if it's a
    /// standby itself.
    pub(super) fn check_standbys(&self, server: Server, status: &Status) -> Result<(), Violation> {
        let node = &self.nodes[server];
        let members = &self.groups[node.disk.group].members;
        let own = (status.role != Role::Learner).then_some(node.id);
        let voters = status.membership.voters.iter().chain(&status.leader).chain(&own);
        let standby = voters.copied().find(|voter| members.is_standby(*voter));
        ensure!(standby.is_none(), "a standby never votes or leads", "{standby:?} does, in {status:?}");
        Ok(())
    }

    pub(super) fn new_machine(&mut self) -> Addresses {
        self.machines += 1;
        address(self.machines - 1)
    }

    fn has_room(&self, group: GroupNumber) -> bool {
        let joiners = self.joiners.values().filter(|joiner| joiner.group == group);
        self.groups[group].members.len() + joiners.count() < MEMBERS_MAX
    }

    pub(super) fn begin_join(&mut self, joiner: Joiner) {
        let directory = DirectoryId(self.rng.next().into());
        trace!(self, "a new server at {} wants to join", joiner.addresses.peer);
        self.joiners.insert(directory, joiner);
        self.schedule(0, Event::Join(directory));
    }

    /// Has a new server ask a member to add it to the cluster. Starts the server if it has been
    /// added.
    pub(super) fn on_join(&mut self, directory: DirectoryId) {
        let Some(Joiner { group, addresses, purpose }) = self.joiners.get(&directory).cloned() else {
            return;
        };
        // As with `--shard`, a server that comes too late for its split joins the new shard.
        if let MemberPurpose::Split { at: Some(at) } = purpose
            && let Some(child) = self.groups.iter().position(|child| child.slots.first == at)
            && self.groups[group].members.iter().all(|(_, member)| member.directory != directory)
        {
            self.joiners.insert(directory, Joiner { group: child, addresses, purpose: MemberPurpose::Voter });
            return self.schedule(0, Event::Join(directory));
        }
        let contacts = self.running(group);
        if contacts.is_empty() {
            return self.schedule(JOIN_EVERY_US, Event::Join(directory));
        }
        let contact = *self.rng.pick(&contacts);
        let members = &self.nodes[contact].running().members;
        let place = members.iter().find(|(_, member)| member.directory == directory).map(|(node, _)| node);
        if members.has_removed_directory(directory) {
            // The operator deletes the data directory of the removed server, and starts the server
            // again.
            self.joiners.remove(&directory);
            return self.begin_join(Joiner { group, addresses, purpose });
        }
        let Some(place) = place else {
            self.input(
                contact,
                Input::Propose(Change::Join { directory, addresses, levels: Levels::KNOWN, purpose }),
            );
            return self.schedule(JOIN_EVERY_US, Event::Join(directory));
        };
        let server = self.groups[group].servers[&place];
        trace!(self, "the new server at {} is n{}, with the id {place}", addresses.peer, label(server));
        self.joiners.remove(&directory);
        let node = &mut self.nodes[server];
        (node.directory, node.addresses) = (directory, addresses);
        if purpose.is_split() {
            self.set_clock_of_new_server(server);
        }
        self.boot(server);
    }

    /// Whether a server may be removed: another member with a disk must stay. Until the leader has
    /// noticed the loss of a disk, a removal could cost the majority.
    pub(super) fn can_leave(&self, server: Server) -> bool {
        let group = self.group_of(server);
        if group.lost_disk_at.is_some_and(|at| self.now < at + NOTICED_WITHIN_US) {
            return false;
        }
        let stays = |other: &Server| {
            let record = group.members.get(self.node_id(*other));
            !self.nodes[*other].is_removed && record.is_some_and(Member::may_vote)
        };
        self.living(self.nodes[server].group).iter().any(|other| *other != server && stays(other))
    }

    /// Removes a member, as an operator does.
    pub fn remove(&mut self, server: Server) {
        let living = self.running(self.nodes[server].group);
        if !living.is_empty() {
            let contact = *self.rng.pick(&living);
            trace!(self, "an operator removes n{} through n{}", label(server), label(contact));
            self.nodes[server].is_removed = true;
            self.request_directly(contact, Request::Change(Change::Remove { node: self.node_id(server) }));
        }
    }

    /// Removes a server's disk. Its machine comes back with an empty disk.
    pub fn lose_disk(&mut self, server: Server) {
        trace!(self, "n{} loses its disk", label(server));
        self.kill(server);
        if planted(Mutant::EmptyDiskAccepted) {
            self.nodes[server].disk = Disk::new(self.nodes[server].group);
            return self.boot(server);
        }
        self.nodes[server].is_lost = true;
        let (group, addresses) = (self.nodes[server].group, self.nodes[server].addresses.clone());
        self.groups[group].lost_disk_at = Some(self.now);
        let purpose =
            self.groups[group].members.get(self.node_id(server)).map(|own| own.purpose).unwrap_or_default();
        self.begin_join(Joiner { group, addresses, purpose });
    }

    /// Starts a server with a disk that was believed to be lost, at another address.
    pub(super) fn return_disk(&mut self) {
        let may_return = |server: &Server| {
            let node = &self.nodes[*server];
            node.is_lost && node.disk.corruption.is_none() && self.has_room(node.group)
        };
        if let Some(server) = self.servers().find(may_return) {
            trace!(self, "n{}'s disk returns", label(server));
            self.nodes[server].is_lost = false;
            self.start_elsewhere(server);
        }
    }

    pub(super) fn move_server(&mut self, server: Server) {
        if !self.nodes[server].is_lost {
            trace!(self, "n{} moves to another address", label(server));
            self.kill(server);
            self.start_elsewhere(server);
        }
    }

    fn start_elsewhere(&mut self, server: Server) {
        self.nodes[server].addresses = self.new_machine();
        self.boot(server);
    }

    /// The memberships that a server may use for elections, now or after a restart. The last one is
    /// the newest in the server's log.
    pub fn memberships(&self, server: Server) -> Vec<ConfState> {
        let (node, group) = (&self.nodes[server], self.group_of(server));
        let initial = ConfState::of_voters(group.initial_members.iter().copied());
        if node.disk.group != node.group {
            return vec![initial];
        }
        let applied = node.disk.applied();
        let last = applied.index.max(group.cut);
        let is_in_parent = node.group > 0 && applied.index <= group.cut && applied.index.0 > 0;
        let mut memberships = vec![if is_in_parent { initial } else { applied.conf_state }];
        for entry in node.log_with(&[]).entries.iter().filter(|entry| entry.index > last) {
            if let Some(Ok(membership)) = entry.membership() {
                if entry.index <= node.disk.log.hard_state.commit {
                    memberships.clear();
                }
                memberships.push(membership);
            }
        }
        memberships
    }

    /// Whether the cluster survives the loss of this server's disk. A majority must remain in each
    /// membership that a living member may use for elections, now or after a restart. That must be
    /// true with and without the members that are leaving.
    pub(super) fn can_lose(&self, server: Server) -> bool {
        let group = self.group_of(server);
        let is_gone = |voter: &NodeId| {
            let node = &self.nodes[group.servers[voter]];
            group.servers[voter] == server || node.is_lost || node.disk.corruption.is_some()
        };
        let leaves = |voter: &NodeId| {
            self.nodes[group.servers[voter]].is_removed
                || group.members.get(*voter).is_none_or(|member| member.leaving)
        };
        let has_majority = |voters: &[NodeId]| {
            voters.is_empty() || voters.iter().filter(|voter| !is_gone(voter)).count() * 2 > voters.len()
        };
        let remains = |voters: &[NodeId]| {
            let without = |leaver: &dyn Fn(&NodeId) -> bool| -> Vec<NodeId> {
                voters.iter().copied().filter(|voter| !leaver(voter)).collect()
            };
            // Members leave one by one. Members that still have a disk may leave before members
            // that have lost theirs.
            has_majority(voters)
                && has_majority(&without(&leaves))
                && has_majority(&without(&|voter| leaves(voter) && !is_gone(voter)))
        };
        let survives =
            |membership: &ConfState| remains(&membership.voters) && remains(&membership.voters_outgoing);
        let living = self.living(self.nodes[server].group);
        // A split can't be committed without a new server that hasn't reached its cut.
        let may_have_stopped = |split: &&Split| {
            let disk = &self.nodes[server].disk;
            let last = disk.log.last().max(disk.state_index());
            split.servers.contains(&self.node_id(server)) && split.cut.is_some_and(|cut| cut <= last)
        };
        !self.nodes[server].is_lost
            && group
                .members
                .split
                .as_ref()
                .filter(may_have_stopped)
                .is_none_or(|split| has_majority(&split.servers))
            && living.iter().any(|other| *other != server)
            && living.iter().all(|member| self.memberships(*member).iter().all(survives))
    }

    /// Tells the clients about the current members of the first group.
    pub(super) fn tell_clients(&mut self) {
        let Group { members, servers, .. } = &self.groups[0];
        let serving = members.iter().filter(|(_, member)| member.may_vote());
        let members: Vec<Server> = serving.map(|(node, _)| servers[&node]).collect();
        if members != self.known_to_clients && !members.is_empty() {
            self.known_to_clients = members.clone();
            for client in 0..self.clients.len() {
                if self.clients[client].follows_members {
                    self.clients[client].client.set_servers(self.now, members.clone());
                    self.perform_effects(client);
                }
            }
        }
    }

    /// Waits until the membership agrees with the member records, and each member is running.
    pub(super) fn await_members(&mut self) -> Result<Vec<Server>, Violation> {
        let mut deadline = Deadline::new(self, SETTLES_WITHIN_US);
        let mut settled_since = self.now;
        while self.now < settled_since + LATEST_US {
            let Some(reason) = (0..self.groups.len()).find_map(|group| self.unsettled_member(group)) else {
                self.run_for(300 * MS)?;
                continue;
            };
            settled_since = self.now;
            ensure!(!deadline.has_passed(self), "the membership settles", "{reason}");
            (0..self.groups.len()).for_each(|group| self.remove_lost_member(group));
            self.run_for(300 * MS)?;
        }
        Ok(self.groups.iter().flat_map(Group::recorded).collect())
    }

    /// Removes a member whose disk is lost. A joining server replaces the member with the same
    /// address. But if a machine has moved, the record of its lost disk stays.
    pub(super) fn remove_lost_member(&mut self, group: GroupNumber) {
        let Group { members, servers, .. } = &self.groups[group];
        let staying = members.iter().filter(|(_, member)| !member.leaving);
        let lost = staying.map(|(node, _)| servers[&node]).find(|server| self.nodes[*server].is_lost);
        if let Some(lost) = lost {
            self.remove(lost);
        }
    }

    /// Returns the reason why the membership may still change, if any.
    fn unsettled_member(&self, group: GroupNumber) -> Option<String> {
        let leads = |server: &Server| {
            let status = self.status(*server).filter(|_| self.nodes[*server].disk.group == group)?;
            (status.role == Role::Leader).then_some((status.term, *server, status))
        };
        let leaders = self.servers().filter_map(|server| leads(&server));
        let Some((_, leader, status)) = leaders.max_by_key(|(term, ..)| *term) else {
            return Some(format!("group {group} has no leader"));
        };
        if !self.joiners.is_empty() {
            return Some(format!("{:?} have no place yet", self.joiners));
        }
        let members = &self.nodes[leader].running().members;
        if let Some(split) = &members.split {
            return Some(format!("group {group} doesn't end {split:?}"));
        }
        for (node, member) in members.iter() {
            let server = &self.nodes[self.peer_of(leader, node)];
            if member.leaving || server.process.is_none() || server.disk.group != group {
                return Some(format!("n{node} is leaving or down: {member:?}"));
            }
            if (member.directory, &member.addresses) != (server.directory, &server.addresses) {
                return Some(format!("the record of n{node} is out of date: {member:?}"));
            }
        }
        let standbys = self.standbys(leader);
        if let Some(late) =
            standbys.iter().find(|standby| standby.lag_ms.is_none_or(|ms| ms * MS > LATEST_US))
        {
            return Some(format!("a standby doesn't catch up: {late:?}"));
        }
        if let Some((node, _)) = members.iter().find(|(_, member)| member.replacement.spare.is_some()) {
            return Some(format!("n{node} doesn't get its vote back"));
        }
        let all: BTreeSet<NodeId> = members.iter().map(|(node, _)| node).collect();
        let health = Activity {
            storing: all.clone(),
            responsive: all.clone(),
            silent: BTreeSet::new(),
            steady_checks: all.iter().map(|node| (*node, u32::MAX)).collect(),
            healthy: all.clone(),
            caught_up: all,
        };
        let step = next_step(self.node_id(leader), &status.membership, members, &health);
        step.map(|step| format!("the next step is {step:?}"))
    }
}
