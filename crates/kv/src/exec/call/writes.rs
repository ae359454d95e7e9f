//! Write operations on keys.

use bytes::Bytes;

use super::Call;
use crate::{
    Audience, ClusterTime, CommandError, Database, Failure, FixedLimit, Reply,
    data::record::{Head, Stored, Value},
    mutants::{Mutant, planted},
    store::layout::{CHUNK_BYTES, database_of},
};

/// Key that a command may change: its store key and its current record.
pub(crate) struct OpenKey<'a> {
    pub(super) key: &'a [u8],
    pub(super) store_key: Bytes,
    pub(super) head: Option<Head>,
    /// Whether a write sends the event `new`.
    pub(crate) is_new: bool,
}

impl OpenKey<'_> {
    pub(crate) fn exists(&self) -> bool {
        self.head.is_some()
    }

    pub(crate) fn expiry(&self) -> Option<ClusterTime> {
        self.head.as_ref()?.expiry
    }

    /// The current value, or an error if it isn't a string.
    pub(crate) fn string(&self) -> Result<Option<&Stored>, CommandError> {
        match self.head.as_ref().map(|head| &head.value) {
            None => Ok(None),
            Some(Value::String(value)) => Ok(Some(value)),
            Some(Value::Collection(_)) => Err(CommandError::WRONG_TYPE),
        }
    }
}

/// Maximum length of a channel's name. Each name is compared with the patterns of all subscribers,
/// so long names would be slow.
const CHANNEL_BYTES_MAX: usize = 4096;

impl Call<'_, '_> {
    /// Sends a message to subscribers, unless the command is undone.
    pub(crate) fn send(&mut self, audience: Audience, channel: Bytes, text: Bytes) -> Result<(), Failure> {
        const CHANNEL: CommandError =
            FixedLimit::ChannelBytes.error("ERR not executed: channel names are limited to 4096 bytes");
        if channel.len() > CHANNEL_BYTES_MAX {
            return Err(CHANNEL.into());
        }
        // A message counts as a part of the reply, because it also takes memory on all servers
        // until the batch is complete.
        let bytes = (channel.len() + text.len()) as u64;
        self.budget.take(bytes, 1)?;
        self.budget.message_bytes += bytes + Reply::PART_BYTES;
        self.spend(1 + text.len() as u64 / CHUNK_BYTES as u64)?;
        self.log().outbox.send(audience, channel, text);
        Ok(())
    }

    /// Sets a key to a string without an expiry.
    pub(crate) fn write(&mut self, opened: OpenKey<'_>, value: &Bytes) -> Result<(), Failure> {
        self.write_until(opened, value, None)
    }

    /// Sets a key to a string, and keeps its expiry.
    pub(crate) fn update(&mut self, mut opened: OpenKey<'_>, value: &Bytes) -> Result<(), Failure> {
        self.check_limits(opened.key, value.len() as u64)?;
        let expiry = opened.expiry();
        self.notify_new(&mut opened);
        self.log().set(opened.store_key, opened.key, opened.head.as_ref(), value, expiry)?;
        self.notify(opened.key);
        self.check_budget()
    }

    /// Sets a key to a string with an expiry. If the expiry has passed, the key doesn't stay.
    pub(crate) fn write_until(
        &mut self,
        opened: OpenKey<'_>,
        value: &Bytes,
        expiry: Option<ClusterTime>,
    ) -> Result<(), Failure> {
        let events = [self.event(), "expire"];
        self.write_as(opened, value, expiry, if expiry.is_some() { &events } else { &events[..1] })
    }

    /// Like [`Call::write_until`], but keyspace notifications name exactly these events.
    pub(crate) fn write_as(
        &mut self,
        mut opened: OpenKey<'_>,
        value: &Bytes,
        expiry: Option<ClusterTime>,
        events: &[&'static str],
    ) -> Result<(), Failure> {
        self.check_limits(opened.key, value.len() as u64)?;
        if let Some(deadline) = expiry.filter(|expiry| *expiry <= self.expired_until()) {
            if !self.records_overdue_keys() {
                return self.remove(opened);
            }
            // The key is stored first, so that it needs room like any other timer.
            let key = opened.key;
            self.write_as(opened, value, None, events)?;
            let opened = self.open(key)?;
            return self.expire_at_once(opened, deadline);
        }
        if expiry.is_some() && self.are_disks_full() {
            self.count_renewal(&opened, value);
        }
        self.notify_new(&mut opened);
        self.log().set(opened.store_key, opened.key, opened.head.as_ref(), value, expiry)?;
        events.iter().for_each(|event| self.notify_of(opened.key, event));
        self.check_budget()
    }

    /// Sets a key to a string. The old value may have any type, or be corrupt.
    pub(crate) fn overwrite(
        &mut self,
        key: &[u8],
        value: &Bytes,
        expiry: Option<ClusterTime>,
    ) -> Result<(), Failure> {
        let opened = self.open_to_remove(self.database(), key)?;
        self.write_until(opened, value, expiry)
    }

    /// Changes the expiry of a key that exists. If the new expiry has passed, removes the key.
    pub(crate) fn set_expiry(
        &mut self,
        opened: OpenKey<'_>,
        expiry: Option<ClusterTime>,
    ) -> Result<(), Failure> {
        if let Some(deadline) = expiry.filter(|expiry| *expiry <= self.expired_until()) {
            return self.expire_at_once(opened, deadline);
        }
        let head = opened.head.expect("only a key that exists has an expiry");
        self.log().set_expiry(opened.store_key, opened.key, &head, expiry)?;
        self.notify_of(opened.key, if expiry.is_some() { "expire" } else { "persist" });
        self.check_budget()
    }

    /// Removes an existing key whose new deadline has already passed. Redis deletes such a key,
    /// but a timer must fire even if its deadline has passed while the request was in transit.
    fn expire_at_once(&mut self, opened: OpenKey<'_>, deadline: ClusterTime) -> Result<(), Failure> {
        if !self.records_overdue_keys() {
            return self.remove(opened);
        }
        let head = opened.head.expect("only a key that exists has an expiry");
        let database = self.database();
        let state = self.log();
        state.remove(opened.store_key, opened.key, &head)?;
        state.notify_expired(database, opened.key, &Head { expiry: Some(deadline), ..head });
        self.check_budget()
    }

    fn records_overdue_keys(&self) -> bool {
        self.limits.records_expired(self.database())
            && self.rules().records_overdue_keys
            && !planted(Mutant::OverdueKeyUnrecorded)
    }

    /// Moves the value and the expiry of an existing key to another key.
    pub(crate) fn rename(&mut self, from: OpenKey<'_>, to: OpenKey<'_>) -> Result<(), Failure> {
        let head = from.head.expect("only a key that exists is renamed");
        self.check_limits(to.key, 0)?;
        let databases = [&from.store_key, &to.store_key].map(|key| database_of(key));
        let events = match databases[0] == databases[1] {
            true => ["rename_from", "rename_to"],
            false => ["move_from", "move_to"],
        };
        let state = self.log();
        state.unlink(from.store_key, from.key, &head)?;
        state.discard(to.head.as_ref());
        state.put_value(to.store_key, to.key, to.head.as_ref(), head.value, head.expiry)?;
        state.outbox.notify(databases[1], to.key, "new");
        state.outbox.notify(databases[0], from.key, events[0]);
        state.outbox.notify(databases[1], to.key, events[1]);
        self.check_budget()
    }

    /// Exchanges the values and the expiries of two keys, either of which may be missing.
    pub(crate) fn exchange(&mut self, first: OpenKey<'_>, second: OpenKey<'_>) -> Result<(), Failure> {
        let state = self.log();
        for (to, from) in [(&first, &second), (&second, &first)] {
            match (&to.head, from.head.clone()) {
                (old, Some(new)) => {
                    state.put_value(to.store_key.clone(), to.key, old.as_ref(), new.value, new.expiry)?;
                }
                (Some(old), None) => state.unlink(to.store_key.clone(), to.key, old)?,
                (None, None) => {}
            }
        }
        // The keys only change databases, so a lowered `key-bytes-max` doesn't apply to them.
        state.sizes.new_key_bytes = 0;
        self.check_budget()
    }

    pub(crate) fn empty(&mut self, database: Database) -> Result<(), Failure> {
        self.check_writable(database)?;
        self.log().empty(database);
        self.check_budget()
    }

    /// Writes bytes into a string at several offsets, and returns the string's new length. A
    /// missing key is an empty string, and zeros fill a gap after its end.
    pub(crate) fn patch(&mut self, mut opened: OpenKey<'_>, parts: &[(u64, Bytes)]) -> Result<u64, Failure> {
        if let Some(Stored::Sparse(_)) = opened.string()? {
            return self.patch_sparse(opened, parts);
        }
        let ends = parts.iter().map(|(offset, bytes)| offset.saturating_add(bytes.len() as u64));
        let len = ends.fold(opened.string()?.map_or(0, Stored::len), u64::max);
        self.check_limits(opened.key, len)?;
        self.notify_new(&mut opened);
        self.log().patch(opened.store_key, opened.key, opened.head.as_ref(), parts)?;
        self.notify(opened.key);
        self.check_budget()?;
        Ok(len)
    }

    /// Removes a key, if it exists.
    pub(crate) fn remove(&mut self, opened: OpenKey<'_>) -> Result<(), Failure> {
        self.remove_as(opened, "del")
    }

    /// Like [`Call::remove`], but keyspace notifications name this event.
    pub(crate) fn remove_as(&mut self, opened: OpenKey<'_>, event: &'static str) -> Result<(), Failure> {
        let Some(head) = &opened.head else { return Ok(()) };
        self.log().remove(opened.store_key, opened.key, head)?;
        self.notify_of(opened.key, event);
        self.check_budget()
    }
}
