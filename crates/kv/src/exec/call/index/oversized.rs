//! Keeps a new index from answering without the documents that are too large for it.
//!
//! Clients can't write such a document once the index exists, but the backfill or an import may
//! find one. A [new](crate::data::index::IndexState::is_new) index lists them, and refuses queries
//! until none is left. After that, applications depend on the index, so a document that `FT.ALTER`
//! or `SWAPDB` makes too large is only an indexing failure.

use pontoon_search::printable;

use super::{StoredIndex, inconsistent};
use crate::{Call, Failure, FixedLimit, data::index::OVERSIZED, store::layout::head_key};

impl StoredIndex {
    /// Ends the index's time as a new one if it's complete. Call this before a change, but not
    /// within one, because a rename removes a document before it adds it again.
    pub(super) fn note_if_complete(&mut self, call: &mut Call) -> Result<(), Failure> {
        if self.state.is_new
            && !self.state.is_backfilling()
            && call.log().import.is_none_or(|scope| !scope.contains(self.definition.database))
        {
            self.state.is_new = !self.list(call, OVERSIZED)?.is_empty();
        }
        Ok(())
    }

    /// Fails if a new index has a document that is known to be too large. Documents that are due
    /// are left to the corrections, which analyze them again.
    pub(super) fn check_oversized(&self, call: &mut Call) -> Result<(), Failure> {
        if !self.state.is_new {
            return Ok(());
        }
        let database = self.definition.database;
        let mut next_id = 0;
        while let Some(posting) = self.postings(call, OVERSIZED, (0, next_id), 1)?.pop() {
            next_id = posting.id + 1;
            let row = self.row_record(call, posting.id)?;
            let store_key = head_key(database, row.key());
            let record = self.document_record(call, &store_key)?.ok_or_else(inconsistent)?;
            if record.due().is_none_or(|due| due.order > call.expired_until().0)
                && let Some(head) = self.document(call, &store_key, row.key())?
            {
                // This fails if the key may have just expired.
                call.exists(database, &head)?;
                return Err(self.oversized_error(row.key()));
            }
        }
        Ok(())
    }

    /// Naming the key reveals nothing, because a query needs access to all keys of its index.
    pub(super) fn oversized_error(&self, key: &[u8]) -> Failure {
        let [key, name] = [key, &self.definition.name[..]].map(printable);
        let text = format!(
            "ERR not executed: '{key}' is too large for index '{name}', so results would be incomplete; \
             shorten or delete the document, or create the index again with that content in a NOINDEX field"
        );
        FixedLimit::IndexedContent.error_from(text).into()
    }
}
