//! System records: the [members](crate::Members), [users](crate::exec::acl) and settings that the
//! whole cluster agrees on.
//!
//! Settings are the [`Limits`]. A setting without a record has its default. Only a log entry
//! changes settings, so every replica uses the same limits at the same index, even during replay.

pub(super) mod calls;

use std::sync::Arc;

use bytes::Bytes;
use pontoon_resp::cluster::Slot;

use super::{metadata, split};
use crate::{
    Applied, ArchiveRecord, Change, ClockMode, ClockState, ClusterId, Database, DecodeError, FeatureLevel,
    Limits, Members, Outcome, Reader, Refusal, SettingConflict, SplitRefusal, StoreError,
    codec::{Decoder, Encoding, put_bytes, put_varint},
    data::{expiry, metadata::USERS, overlay::Overlay},
    exec::acl::{UserChange, UserId, Users},
    store::{
        layout::{CLUSTER, SETTING, SYSTEM, corrupt, system_key},
        try_scan,
    },
};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SettingRecord {
    text: Bytes,
}

impl Encoding for SettingRecord {
    const NAME: &'static str = "setting";
    const VERSION: u8 = 1;

    fn write(&self, out: &mut Vec<u8>) {
        put_bytes(out, &self.text);
    }

    fn read(from: &mut Decoder) -> Result<SettingRecord, DecodeError> {
        Ok(SettingRecord { text: from.bytes()? })
    }
}

impl Limits {
    pub(crate) fn load(reader: &dyn Reader, level: FeatureLevel) -> Result<Limits, StoreError> {
        let mut limits = Limits { level, ..Limits::default() };
        try_scan(reader, &[SYSTEM, SETTING], &[SYSTEM, SETTING + 1], |key, record| {
            let Some(name) = key.strip_prefix(&[SYSTEM, SETTING]) else {
                return Err(corrupt("a system record", "its kind is unknown"));
            };
            let SettingRecord { text } =
                SettingRecord::decode(record).map_err(|error| corrupt("a setting", error))?;
            limits = limits
                .with(name, &text)
                .ok_or_else(|| corrupt("a setting", "its name or value is not allowed"))?;
            Ok(())
        })?;
        Ok(limits)
    }
}

/// The cluster's identity and backup status. Unlike settings, these aren't set by operators.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ClusterRecord {
    /// The cluster id, or `None` until the first leader commits [`Change::Initialize`].
    pub id: Option<ClusterId>,
    /// Unix time of the last backup, in seconds. 0: there was none.
    pub last_backup: u64,
    /// The archive's progress, or `None` if the cluster isn't being archived.
    pub archive: Option<ArchiveRecord>,
}

impl Encoding for ClusterRecord {
    const NAME: &'static str = "cluster record";
    const VERSION: u8 = 1;

    fn write(&self, out: &mut Vec<u8>) {
        out.push(u8::from(self.id.is_some()));
        if let Some(id) = self.id {
            id.write(out);
        }
        put_varint(out, self.last_backup);
        if let Some(archive) = self.archive {
            archive.write(out);
        }
    }

    fn read(from: &mut Decoder) -> Result<ClusterRecord, DecodeError> {
        let id = if from.bool("has an id")? { Some(ClusterId::read(from)?) } else { None };
        let last_backup = from.varint()?;
        let archive = if from.remaining() > 0 { Some(ArchiveRecord::read(from)?) } else { None };
        Ok(ClusterRecord { id, last_backup, archive })
    }
}

impl Encoding for ClusterId {
    const NAME: &'static str = "cluster id";
    const VERSION: u8 = 1;

    fn write(&self, out: &mut Vec<u8>) {
        out.extend(self.0.to_le_bytes());
    }

    fn read(from: &mut Decoder) -> Result<ClusterId, DecodeError> {
        Ok(ClusterId(u64::from_le_bytes(from.array()?)))
    }
}

impl ClusterRecord {
    /// Loads the record, or the default if none has been stored.
    ///
    /// # Errors
    ///
    /// Returns an error if the store fails, or the record is corrupt.
    pub fn load(reader: &dyn Reader) -> Result<ClusterRecord, StoreError> {
        let Some(record) = reader.get(&[SYSTEM, CLUSTER])? else { return Ok(ClusterRecord::default()) };
        ClusterRecord::decode(record).map_err(|error| corrupt("the cluster record", error))
    }

    /// Replaces the id. A cluster that has none gets it from its first leader, with its settings.
    pub(crate) fn renew_id(&mut self, id: ClusterId, state: &mut Overlay<'_>) {
        if self.id.is_some() {
            // No archive can restore the new history yet, so its lag grows until an archiver runs.
            let archive = self.archive.map(|old| ArchiveRecord {
                restorable_unix_ms: old.restorable_unix_ms,
                ..ArchiveRecord::default()
            });
            self.set(ClusterRecord { id: Some(id), archive, ..*self }, state);
        }
    }

    fn set(&mut self, new: ClusterRecord, state: &mut Overlay<'_>) -> Outcome {
        *self = new;
        state.put(system_key(CLUSTER, b""), Some(new.encode()));
        Outcome::Done
    }
}

/// Applies a change as a whole, or refuses it.
pub(crate) fn change(
    change: &Change,
    members: &mut Arc<Members>,
    users: &mut Arc<Users>,
    applied: &mut Applied,
    state: &mut Overlay<'_>,
) -> Result<Outcome, StoreError> {
    Ok(match change {
        _ if change.changes_metadata() && members.adopts_metadata() => Outcome::Refused(Refusal::NotOwner),
        Change::Join { directory, addresses, levels, purpose } => {
            Arc::make_mut(members).join(*directory, addresses, *levels, *purpose, state)
        }
        Change::Announce { node, directory, addresses, levels } => {
            Arc::make_mut(members).announce(*node, *directory, addresses, *levels, state)
        }
        Change::Remove { node } => Arc::make_mut(members).remove(*node, state),
        Change::Set { settings } => set(settings, Arc::make_mut(members), state)?,
        Change::Initialize { .. } if members.cluster.id.is_some() => Outcome::Done,
        Change::Initialize { id, settings } => {
            let members = Arc::make_mut(members);
            members.cluster.set(ClusterRecord { id: Some(*id), ..members.cluster }, state);
            set(settings, members, state)?
        }
        Change::RecordBackup { unix_seconds } => {
            let cluster = &mut Arc::make_mut(members).cluster;
            cluster.set(ClusterRecord { last_backup: *unix_seconds, ..*cluster }, state)
        }
        // The report is about another history: the servers' disks have gone back.
        Change::RecordArchive(report) if report.stored.max(report.restorable) >= applied.index => {
            Outcome::Done
        }
        Change::RecordArchive(report) => {
            let cluster = &mut Arc::make_mut(members).cluster;
            let archive = Some(cluster.archive.map_or(*report, |record| record.with(*report)));
            cluster.set(ClusterRecord { archive, ..*cluster }, state)
        }
        Change::ForgetArchive => {
            let cluster = &mut Arc::make_mut(members).cluster;
            cluster.set(ClusterRecord { archive: None, ..*cluster }, state)
        }
        Change::RaiseLevel { level } => Arc::make_mut(members).raise_level(*level),
        Change::SetClock(clock) => {
            Arc::make_mut(members).clock.set(*clock, state);
            Outcome::Done
        }
        Change::ResetClock => {
            let clock = &mut Arc::make_mut(members).clock;
            clock.set(ClockState { mode: ClockMode::Reset, ..*clock }, state);
            Outcome::Done
        }
        Change::Users { author, change } => change_users(author.as_deref(), change, members, users, state)?,
        Change::Split(step) => split::step(*step, Arc::make_mut(members), applied, state)?,
        Change::Pin { database, slot } => pin(*database, *slot, Arc::make_mut(members), state),
        Change::RecordShard(shard) => Arc::make_mut(members).record_shard(shard, state),
        Change::Adopt { version, copy } => metadata::adopt(*version, copy, members, users, state)?,
        Change::Rejoin => Arc::make_mut(members).rejoin(state)?,
        Change::Check(step) => Arc::make_mut(members).check(step, &applied.conf_state, state),
        Change::Expire { keys } if members.limits.level.rules().paced_expiry => {
            state.cleanup.expiry_pace = Some(*keys);
            Outcome::Done
        }
        Change::Expire { .. } => Outcome::Refused(Refusal::NotUpgraded),
    })
}

/// Pins or unpins a database. Repeating the current pin always succeeds, so scripts can be rerun.
fn pin(database: Database, slot: Option<Slot>, members: &mut Members, state: &mut Overlay<'_>) -> Outcome {
    let mut pins = members.pins;
    pins.set(database.number(), slot);
    if pins != members.pins && members.has_shards() {
        return Outcome::Refused(Refusal::Split(SplitRefusal::PinsAreFinal));
    }
    if let Err(conflict) = members.limits.check_conflicts(&pins) {
        return Outcome::Refused(Refusal::Conflict(conflict));
    }
    members.set_pins(pins, state);
    Outcome::Done
}

/// Changes the users, unless they would become too large for other shards to copy.
fn change_users(
    author: Option<&UserId>,
    change: &UserChange,
    members: &Members,
    users: &mut Arc<Users>,
    state: &mut Overlay<'_>,
) -> Result<Outcome, StoreError> {
    let mut changed = Users::clone(users);
    let savepoint = state.open_savepoint();
    let reply = changed.change(author, change, members.limits.level, state);
    if members.has_shards() && USERS.used_bytes(state)?.is_none() {
        state.undo(savepoint);
        return Ok(Outcome::Reply(USERS.error.into()));
    }
    state.close_savepoint();
    if members.has_shards() && changed != **users {
        state.entry.mark_new_metadata();
    }
    *users = Arc::new(changed);
    Ok(reply.map_or(Outcome::Done, Outcome::Reply))
}

/// Changes all of these settings, or none. Writes only the records whose value changes.
fn set(
    settings: &[(Bytes, Bytes)],
    members: &mut Members,
    state: &mut Overlay<'_>,
) -> Result<Outcome, StoreError> {
    let mut changed = members.limits;
    let mut records = Vec::new();
    for (name, text) in settings {
        let Some(next) = changed.with(name, text) else { return Ok(Outcome::Refused(Refusal::Setting)) };
        if next != changed {
            let key = [&[SYSTEM, SETTING], &name[..]].concat();
            records.push((key.into(), SettingRecord { text: text.clone() }.encode()));
        }
        changed = next;
    }
    let has_shards = members.has_shards();
    if has_shards && changed.cluster_mode != members.limits.cluster_mode {
        return Ok(Outcome::Refused(Refusal::Split(SplitRefusal::StaysStrict)));
    }
    if let Err(conflict) = changed.check_conflicts(&members.pins) {
        return Ok(Outcome::Refused(Refusal::Conflict(conflict)));
    }
    for database in Database::all() {
        let begins_recording = changed.records_expired(database) && !members.limits.records_expired(database);
        if begins_recording
            && changed.level.rules().reserves_expiry_stream
            && expiry::stream::is_name_taken(state, database)?
        {
            return Ok(Outcome::Refused(Refusal::Conflict(SettingConflict::NameTaken(database))));
        }
    }
    members.limits = changed;
    if has_shards && !records.is_empty() {
        state.entry.mark_new_metadata();
    }
    records.into_iter().for_each(|(key, record)| state.put(key, Some(record)));
    Ok(Outcome::Done)
}
