//! Ties [`Corruption`] to the value in which it was found.

use bytes::Bytes;

use super::record::Head;
use crate::{Corruption, Database, Reader, StoreError};

impl Corruption {
    pub(crate) fn of_key(database: Database, key: &[u8], head: Option<&Head>, reason: String) -> Corruption {
        let id = head.and_then(Head::chunks).map(|(id, _)| id);
        let revision = head.map_or(0, |head| head.revision.0);
        Corruption { database, key: Some(Bytes::copy_from_slice(key)), reason, id, revision }
    }

    /// Whether the key still has the corrupt value. Reads one record.
    ///
    /// # Errors
    ///
    /// Returns an error if the key's head record can't be read.
    pub fn is_present(&self, reader: &dyn Reader) -> Result<bool, StoreError> {
        let Some(key) = &self.key else { return Ok(false) };
        let Some(head) = Head::load(reader, self.database, key)? else { return Ok(false) };
        Ok(match head.chunks() {
            Some((id, _)) => self.id == Some(id),
            None => self.revision == head.revision.0,
        })
    }
}
