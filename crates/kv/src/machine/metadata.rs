//! Cluster metadata: the users, functions and settings that all shards share.
//!
//! Only shard 0, the **owner**, changes the metadata, and every change raises its version. Other
//! shards adopt a full copy in a single log entry, so they need no history however long they were
//! offline, and their logs can be replayed independently. See `docs/internals/design/metadata.md`.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use pontoon_resp::cluster::{ShardId, SlotRange};

use super::verify::check_functions;
use crate::{
    DecodeError, FeatureLevel, Limits, MemStore, Members, Outcome, Reader, Refusal, StoreError,
    codec::{Decoder, Encoding, put_bytes, put_list, put_varint},
    data::overlay::Overlay,
    exec::acl::Users,
    store::{
        layout::{
            FUNCTION, LIBRARY, METADATA, SETTING, STORE_KEY_BYTES_MAX, SYSTEM, USER, corrupt, system_key,
        },
        try_scan,
    },
};

const KINDS: [u8; 4] = [USER, SETTING, LIBRARY, FUNCTION];

/// An increasing version of the cluster metadata. 0 means that the owner hasn't shared it yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct MetadataVersion(pub u64);

/// The state of a shard's users, functions and settings.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Metadata {
    /// The version that this shard has applied.
    pub version: MetadataVersion,
    /// Whether the shard was restored into a running cluster, and may still have deleted users.
    pub is_rejoining: bool,
    /// All records, for [`Change::Adopt`](crate::Change::Adopt). `None`: there's only one shard.
    pub copy: Option<Bytes>,
}

/// All cluster metadata records, each with its store key.
struct Records(Vec<(Bytes, Bytes)>);

impl Metadata {
    pub(super) fn load(reader: &dyn Reader, slots: SlotRange) -> Result<Metadata, StoreError> {
        let record = reader.get(&[SYSTEM, METADATA])?.map(Metadata::decode).transpose();
        let record = record.map_err(|error| corrupt("the cluster metadata version", error))?;
        let copy = if slots == SlotRange::ALL { None } else { Some(Records::load(reader)?.encode()) };
        Ok(Metadata { copy, ..record.unwrap_or_default() })
    }
}

impl Members {
    /// Whether this shard owns the cluster metadata, so that changes go through its log.
    pub fn owns_metadata(&self) -> bool {
        self.slots.shard() == ShardId::OWNER
    }

    /// Raises the version after an entry has changed the owner's metadata. A restored shard skips
    /// log indexes, so its versions exceed any that its lost servers issued.
    pub(super) fn raise_version(&mut self, state: &mut Overlay<'_>) -> Result<(), StoreError> {
        self.metadata.version.0 = state.entry.index().0.max(self.metadata.version.0.saturating_add(1));
        self.save_metadata(state)
    }

    /// Marks a restored shard as caught up, so that it accepts clients again.
    pub(super) fn rejoin(&mut self, state: &mut Overlay<'_>) -> Result<Outcome, StoreError> {
        if self.metadata.is_rejoining {
            self.metadata.is_rejoining = false;
            self.save_metadata(state)?;
            // A shard that is down may have a later change, which was never acknowledged.
            if self.owns_metadata() {
                state.entry.mark_new_metadata();
            }
        }
        Ok(Outcome::Done)
    }

    /// Makes the owner's metadata take precedence in a new cluster. Otherwise a shard restored to a
    /// later point could bring back the very mistake that the restore is meant to undo.
    pub(super) fn reset_version(&mut self) {
        self.metadata.version = MetadataVersion(self.owns_metadata().into());
    }

    pub(super) fn save_metadata(&mut self, state: &mut Overlay<'_>) -> Result<(), StoreError> {
        state.put(system_key(METADATA, b""), Some(self.metadata.encode()));
        self.metadata = Metadata::load(state, self.slots)?;
        Ok(())
    }

    /// Whether this shard adopts newer cluster metadata from other shards.
    pub fn adopts_metadata(&self) -> bool {
        !self.owns_metadata() || self.metadata.is_rejoining
    }
}

/// Replaces the cluster metadata with `copy`, unless the copy is stale.
pub(super) fn adopt(
    version: MetadataVersion,
    copy: &Bytes,
    members: &mut Arc<Members>,
    users: &mut Arc<Users>,
    state: &mut Overlay<'_>,
) -> Result<Outcome, StoreError> {
    if version <= members.metadata.version || !members.adopts_metadata() {
        return Ok(Outcome::Done);
    }
    let level = members.limits.level;
    // A setting or an ACL category may need a feature level that this shard gets later.
    let Some(new) = Records::decode(copy.clone()).ok().filter(|new| new.check(level).is_ok()) else {
        return Ok(Outcome::Refused(Refusal::Setting));
    };
    let mut old = BTreeMap::from_iter(Records::load(state)?.0);
    for (key, record) in new.0 {
        if old.remove(&key).as_ref() != Some(&record) {
            state.put(key, Some(record));
        }
    }
    old.into_keys().for_each(|key| state.put(key, None));
    *users = Arc::new(Users::load(state)?);
    let members = Arc::make_mut(members);
    members.limits = Limits::load(state, level)?;
    members.metadata.version = version;
    members.save_metadata(state)?;
    Ok(Outcome::Done)
}

impl Records {
    fn load(reader: &dyn Reader) -> Result<Records, StoreError> {
        let mut records = Vec::new();
        for kind in KINDS {
            try_scan(reader, &[SYSTEM, kind], &[SYSTEM, kind + 1], |key, record| {
                records.push((key, record));
                Ok(())
            })?;
        }
        Ok(Records(records))
    }

    /// Fails if a server couldn't run with these records.
    fn check(&self, level: FeatureLevel) -> Result<(), StoreError> {
        let store = MemStore::from_pairs(self.0.clone())?;
        for user in Users::load(&store)?.iter() {
            user.check_level(level).map_err(|error| corrupt("a user record", error))?;
        }
        Limits::load(&store, level)?;
        check_functions(&store)
    }
}

impl Encoding for Records {
    const NAME: &'static str = "cluster metadata copy";
    const VERSION: u8 = 1;

    fn write(&self, out: &mut Vec<u8>) {
        put_list(out, &self.0, |out, (key, record)| {
            put_bytes(out, key);
            put_bytes(out, record);
        });
    }

    fn read(from: &mut Decoder) -> Result<Records, DecodeError> {
        let is_metadata = |key: &[u8]| {
            matches!(key, [SYSTEM, kind, ..] if KINDS.contains(kind)) && key.len() <= STORE_KEY_BYTES_MAX
        };
        let records = from.list(4, |from| match from.bytes()? {
            key if is_metadata(&key) => Ok((key, from.bytes()?)),
            _ => Err(DecodeError::Invalid("a record is not cluster metadata")),
        });
        records.map(Records)
    }
}

/// `copy` is not stored, because it is derived from the other records.
impl Encoding for Metadata {
    const NAME: &'static str = "cluster metadata version";
    const VERSION: u8 = 1;

    fn write(&self, out: &mut Vec<u8>) {
        put_varint(out, self.version.0);
        out.push(self.is_rejoining.into());
    }

    fn read(from: &mut Decoder) -> Result<Metadata, DecodeError> {
        let version = MetadataVersion(from.varint()?);
        Ok(Metadata { version, is_rejoining: from.bool("is rejoining")?, copy: None })
    }
}
