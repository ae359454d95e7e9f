//! Bootstraps a new cluster from an old cluster's state, taken from a backup or a surviving member.

use std::sync::Arc;

use pontoon_resp::cluster::{Pins, SlotRange};

use super::{AdminState, Machine};
use crate::{
    Applied, ClusterId, ClusterRecord, ConfState, Entry, Generation, Index, Levels, Members, NodeId, Reader,
    Store, StoreError,
    codec::Encoding,
    data::{metadata::USERS, overlay::Overlay, reaper, slots::Placement, subscriptions::SubscribingServers},
    exec::acl::Users,
    store::layout::APPLIED_KEY,
};

/// Log indexes skipped by a shard that is restored into its old cluster, since its lost servers may
/// have used them. The jump makes other shards prefer its new members, shows an archiver a gap
/// instead of a divergent history, and keeps revisions unique.
const SKIPPED_INDEXES: u64 = 1 << 28;

/// Additional indexes skipped per millisecond of the state's age, enough for a busy shard. A second
/// recovery from the same state thus starts after all entries of the first.
const SKIPPED_INDEXES_PER_MS: u64 = 16;

/// Two years. Even with a wrong clock, a recovery takes only a quarter of the 2^42 indexes.
const AGE_MS_MAX: u64 = 1 << 36;

/// When a recovery or a restore takes place.
#[derive(Debug, Clone, Copy, Default)]
pub struct RecoveryTime {
    /// Milliseconds since the state's last entry.
    pub age_ms: u64,
    /// The new generation, unless the state's own is that late already.
    pub generation: Generation,
    /// A log index that an earlier recovery has reached. A shard that rejoins skips past it.
    pub reached: Index,
}

impl<S: Store> Machine<S> {
    /// Bootstraps a new single-member cluster from this state, keeping its data. Returns
    /// the member's id, which no server of the old cluster has had.
    ///
    /// `id` replaces the old cluster's id. It must be random, so that two clusters which begin with
    /// the same state differ. Only one of several shards may keep the id, to rejoin the others.
    ///
    /// `slots` are the shard's, or fewer after a missed split: see [`Members::can_keep`].
    /// `pins` may differ from the state's only if the state has never split.
    ///
    /// The change takes the next log index and the next term, so ids that are derived from the
    /// index stay unique. All sessions end, because their clients can't know which of their
    /// requests the state contains.
    ///
    /// # Errors
    ///
    /// Returns an error if the store fails or is corrupt. Discard the machine.
    pub fn begin_cluster(
        &mut self,
        id: ClusterId,
        slots: SlotRange,
        pins: Pins,
        time: RecoveryTime,
    ) -> Result<NodeId, StoreError> {
        self.begin(id, slots, pins, time, self.members.cluster.id == Some(id))
    }

    /// Like [`Machine::begin_cluster`], for one shard of the running cluster `id`. The state may be
    /// from before that cluster got its id.
    ///
    /// # Errors
    ///
    /// Returns an error if the store fails or is corrupt. Discard the machine.
    pub fn rejoin_cluster(
        &mut self,
        id: ClusterId,
        slots: SlotRange,
        pins: Pins,
        time: RecoveryTime,
    ) -> Result<NodeId, StoreError> {
        self.begin(id, slots, pins, time, true)
    }

    /// Replaces all users before [`Machine::begin_cluster`]. The change takes the next log index.
    /// Returns the reason, and changes nothing, if this state can't have these users.
    ///
    /// # Errors
    ///
    /// Returns an error if the store fails or is corrupt. Discard the machine.
    pub fn replace_users(&mut self, users: &Users) -> Result<Result<(), &'static str>, StoreError> {
        if users.iter().any(|user| user.check_level(self.members.limits.level).is_err()) {
            return Ok(Err("their rules need a higher feature level than the restored data has"));
        }
        let mut applied = self.applied.clone();
        applied.index.0 += 1;
        let mut state = Overlay::new(&self.store, self.applied.index, self.databases, &mut self.arena);
        state.begin(applied.index, applied.clock);
        for (key, record) in users.records_replacing(&self.users) {
            state.put(key, record);
        }
        if self.members.has_shards() && USERS.used_bytes(&state)?.is_none() {
            return Ok(Err("they are too large for a sharded cluster"));
        }
        state.put(APPLIED_KEY.into(), Some(applied.encode()));
        let (batch, _) = state.finish();
        self.store.write(applied.index, batch)?;
        self.applied = applied;
        self.users = Arc::new(users.clone());
        Ok(Ok(()))
    }

    /// `rejoins` is true if the shard returns to a running cluster.
    fn begin(
        &mut self,
        id: ClusterId,
        slots: SlotRange,
        pins: Pins,
        time: RecoveryTime,
        rejoins: bool,
    ) -> Result<NodeId, StoreError> {
        let mut state = Overlay::new(&self.store, self.applied.index, self.databases, &mut self.arena);
        let skipped = SKIPPED_INDEXES + SKIPPED_INDEXES_PER_MS * time.age_ms.min(AGE_MS_MAX);
        self.applied.index.0 = match rejoins {
            true => self.applied.index.max(time.reached).0 + skipped,
            false => self.applied.index.0 + 1,
        };
        self.applied.term.0 += 1;
        state.begin(self.applied.index, self.applied.clock);
        let sessions: Vec<_> = self.sessions.iter().collect();
        for (session, kind, _) in sessions {
            self.sessions.close(session, kind, &mut state);
        }
        SubscribingServers::clear(&mut state)?;
        let members = Arc::make_mut(&mut self.members);
        members.set_pins(pins, &mut state);
        let initial_member = members.begin_cluster(slots, &mut state);
        if slots != SlotRange::ALL {
            if members.cluster.id != Some(id) {
                members.reset_version();
            }
            members.metadata.is_rejoining = rejoins;
            members.save_metadata(&mut state)?;
        }
        members.begin_generation(time.generation, &mut state);
        members.cluster.renew_id(id, &mut state);
        self.applied.conf_state = ConfState::of_voters([initial_member]);
        self.reaper.run(reaper::share(0, &self.members.limits), &mut state)?;
        state.put(APPLIED_KEY.into(), Some(self.applied.encode()));
        self.databases = state.databases;
        let (batch, _) = state.finish();
        self.store.write(self.applied.index, batch)?;
        Ok(initial_member)
    }
}

/// Reads the cluster's id and the shard's slots from a state.
///
/// # Errors
///
/// Returns an error if the state can't be read.
pub fn shard_of(state: &dyn Reader) -> Result<(Option<ClusterId>, SlotRange), StoreError> {
    Ok((ClusterRecord::load(state)?.id, Placement::load(state)?.slots))
}

/// Computes the Raft configuration and the member records that `entries` would lead to. The first
/// entry must be the one after `applied`. All other effects of the entries are left out, so this is
/// quick. `known` has the feature levels that the caller supports.
///
/// # Errors
///
/// Returns an error if the state can't be read, or [`Machine::open`] or [`Machine::apply`] fails.
pub fn members_after(
    known: Levels,
    state: &dyn Reader,
    applied: &Applied,
    entries: &[Entry],
) -> Result<(ConfState, Arc<Members>), StoreError> {
    let mut admin_state = AdminState::open(known, state, applied)?;
    admin_state.apply(entries)?;
    let machine = admin_state.machine();
    Ok((machine.applied.conf_state.clone(), machine.members.clone()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        Addresses, CallId, Change, Command, DirectoryId, MemStore, Outcome, Proposal, Proposals, Seq,
        SessionKind, Term, WriteId, WriteKind, verify,
    };

    const CALL: CallId = CallId { node: NodeId(1), nonce: 1 };

    fn apply(machine: &mut Machine<MemStore>, proposal: Proposal) -> Outcome {
        let Applied { index, term, clock, .. } = *machine.applied();
        let entry = Entry { index: Index(index.0 + 1), term, clock, data: Proposals::encode(&[proposal]) };
        machine.apply(&[entry]).unwrap().remove(0).1
    }

    #[test]
    fn a_new_cluster_has_the_old_data_and_nothing_else() {
        let initial_members = [1, 2, 3].map(NodeId);
        let mut machine = Machine::open(MemStore::new(), Applied::initial(initial_members)).unwrap();
        let change = Change::Join {
            directory: DirectoryId(9),
            addresses: Addresses::default(),
            levels: Levels::default(),
            purpose: crate::MemberPurpose::Voter,
        };
        apply(&mut machine, Proposal::Admin { call: CALL, change });
        let change = Change::Initialize { id: ClusterId(1), settings: Vec::new() };
        apply(&mut machine, Proposal::Admin { call: CALL, change });
        let open = Proposal::Open { call: CALL, kind: SessionKind::Client(Default::default()), random: 5 };
        let Outcome::Opened(session) = apply(&mut machine, open.clone()) else { panic!("no session") };
        let open_server = Proposal::Open { call: CALL, kind: SessionKind::Server, random: 5 };
        let Outcome::Opened(server) = apply(&mut machine, open_server) else { panic!("no session") };
        let once = |seq, command| {
            let seq = Seq(seq);
            let ack = Seq(1);
            let write_id =
                Some(WriteId { session, seq, ack, kind: WriteKind::Unordered, sender: Default::default() });
            Proposal::Server {
                session: server,
                seq,
                ack,
                attempt: 0,
                guard: crate::Guard::None,
                step_limit: None,
                write_id,
                command,
            }
        };
        apply(&mut machine, once(1, Command::set("k", vec![b'v'; 10_000])));
        // The session stores this long reply in chunks.
        apply(&mut machine, once(2, Command::get("k")));
        let before = machine.applied().clone();

        assert_eq!(
            machine
                .begin_cluster(ClusterId(2), SlotRange::ALL, Pins::default(), RecoveryTime::default())
                .unwrap(),
            NodeId(5),
            "4 has joined before"
        );
        assert_eq!(machine.members.cluster.id, Some(ClusterId(2)));
        let Applied { index, term, ref conf_state, .. } = *machine.applied();
        assert_eq!((index, term), (Index(before.index.0 + 1), Term(before.term.0 + 1)));
        assert_eq!(*conf_state, ConfState::of_voters([NodeId(5)]));
        verify(machine.store()).unwrap();
        let reopened = Machine::open(machine.store().clone(), Applied::default()).unwrap();
        assert_eq!(machine.applied, reopened.applied);
        assert_eq!(machine.members, reopened.members);
        assert_eq!(machine.members.iter().map(|(node, _)| node).collect::<Vec<_>>(), [NodeId(5)]);
        assert!(initial_members.into_iter().all(|node| machine.members.has_removed(node)));
        assert_eq!((machine.sessions(), reopened.sessions()), (0, 0));
        assert_eq!(machine.reaper, reopened.reaper);
        let length = machine.read(&Command::get("k")).unwrap().value_bytes();
        assert_eq!(length, 10_000);
        assert!(matches!(apply(&mut machine, once(3, Command::get("k"))), Outcome::Refused(_)));
        assert!(matches!(apply(&mut machine, open), Outcome::Opened(_)));
    }
}
