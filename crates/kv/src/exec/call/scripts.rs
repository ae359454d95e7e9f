//! Support for commands that run scripts.

use bytes::Bytes;
use pontoon_resp::cluster::{ShardId, SlotRange};

use super::{Call, Sender, State};
use crate::{
    ClusterMode, Failure,
    data::metadata::LIBRARIES,
    exec::acl::User,
    store::{
        layout::{CHUNK_BYTES, SPLIT, SYSTEM, system_key},
        try_scan,
    },
};

/// Steps that each scan of system records costs. This covers removed records, which it has to skip.
const SYSTEM_SCAN_STEPS: u64 = 256;

impl Call<'_, '_> {
    /// Looks up a system record, such as the text of a script by its SHA-1.
    pub(crate) fn system_record(&mut self, kind: u8, name: &[u8]) -> Result<Option<Bytes>, Failure> {
        let record = self.reader().get(&system_key(kind, name))?;
        self.spend(1 + record.as_ref().map_or(0, |record| record.len() / CHUNK_BYTES) as u64)?;
        Ok(record)
    }

    /// The user whose permissions apply during execution. `None`: the command may do everything.
    pub(crate) fn user(&mut self) -> Result<Option<User>, Failure> {
        let Some(user) = self.command.user() else { return Ok(None) };
        let user = User::load(self.reader(), user)?;
        self.spend(1 + user.rule_count() as u64 / 2)?;
        Ok(Some(user))
    }

    pub(crate) fn system_names(&mut self, kind: u8) -> Result<Vec<Bytes>, Failure> {
        self.scan_system(kind, |name, _| name)
    }

    /// Returns all system records of a kind. Use this only for kinds with a few small records.
    pub(crate) fn system_records(&mut self, kind: u8) -> Result<Vec<Bytes>, Failure> {
        self.scan_system(kind, |_, record| record)
    }

    fn scan_system(&mut self, kind: u8, choose: fn(Bytes, Bytes) -> Bytes) -> Result<Vec<Bytes>, Failure> {
        let mut found = Vec::new();
        try_scan(self.reader(), &[SYSTEM, kind], &[SYSTEM, kind + 1], |key, record| {
            found.push(choose(key.slice(2..), record));
            Ok(())
        })?;
        self.spend(SYSTEM_SCAN_STEPS + found.len() as u64)?;
        Ok(found)
    }

    /// Stores a system record, or removes it if `record` is `None`.
    pub(crate) fn put_system_record(&mut self, kind: u8, name: &[u8], record: Option<Bytes>) {
        self.log().put(system_key(kind, name), record);
    }

    /// Whether this shard owns the cluster metadata, which includes the functions.
    pub(crate) fn owns_metadata(&self) -> bool {
        self.placement().slots.shard() == ShardId::OWNER
    }

    /// Marks changed functions for propagation to other shards. Fails if they exceed the quota.
    pub(crate) fn share_functions(&mut self) -> Result<(), Failure> {
        if self.placement().slots != SlotRange::ALL || self.reader().get(&[SYSTEM, SPLIT])?.is_some() {
            let bytes = LIBRARIES.used_bytes(self.reader())?.ok_or(LIBRARIES.error)?;
            self.spend(SYSTEM_SCAN_STEPS + (bytes / CHUNK_BYTES) as u64)?;
            self.log().entry.mark_new_metadata();
        }
        Ok(())
    }

    /// Whether the client may send this command once for each shard, as cluster clients do.
    pub(crate) fn may_be_retried(&self) -> bool {
        self.placement().slots != SlotRange::ALL && !self.is_proxied()
    }

    /// Whether the disks were full when the command was proposed.
    pub(crate) fn are_disks_full(&self) -> bool {
        matches!(&self.state, State::Log(state) if state.entry.disks_full())
    }

    /// Whether the servers describe themselves as a Redis Cluster.
    pub(crate) fn is_cluster_mode(&self) -> bool {
        self.limits.cluster_mode != ClusterMode::No
    }

    /// Whether the script's client uses a proxy.
    pub(crate) fn is_proxied(&self) -> bool {
        self.command.sender == Sender::Proxy
    }

    /// Longest value that the script may write, in bytes.
    pub(crate) fn value_bytes_max(&self) -> usize {
        self.limits.value_bytes_max as usize
    }

    /// Makes the call read all long values from now on, because a script's decisions can depend on
    /// them. Other calls skip long values if no client of this server waits for the reply.
    pub(crate) fn read_all_values(&mut self) {
        self.budget.wanted = true;
    }

    /// Returns the Unix time in microseconds. In the log, each call returns a later time than the
    /// previous call, unless an operator has set the time back.
    pub(crate) fn next_time_us(&mut self) -> u64 {
        let time_us = match &mut self.state {
            State::Log(state) => state.next_time_us(),
            State::View(_, context) | State::Record(_, context) => context.time_us(),
        };
        time_us.saturating_sub_signed(self.clock().offset_ms.saturating_mul(1000))
    }

    /// Returns a seed for random decisions. In the log, it's the same on all replicas.
    pub(crate) fn next_seed(&mut self) -> u64 {
        match &mut self.state {
            State::Log(state) => state.entry.next_seed(),
            State::View(_, context) | State::Record(_, context) => {
                self.budget.seeds += 1;
                context.seed ^ self.budget.seeds << 32 ^ context.now.0.rotate_left(40)
            }
        }
    }
}
