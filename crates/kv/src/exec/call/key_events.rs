//! Keyspace notifications: the messages in which a command announces the keys that it changed.

use super::{Call, OpenKey};
use crate::store::layout::database_of;

impl Call<'_, '_> {
    /// Tells subscribers that the command has changed a key.
    pub(crate) fn notify(&mut self, key: &[u8]) {
        self.notify_of(key, self.event());
    }

    /// Sends the event `new` if the command creates this key, and hasn't sent the event yet.
    pub(crate) fn notify_new(&mut self, opened: &mut OpenKey<'_>) {
        if std::mem::take(&mut opened.is_new) {
            self.log().outbox.notify(database_of(&opened.store_key), opened.key, "new");
        }
    }

    /// Name of the command's own event.
    pub(super) fn event(&self) -> &'static str {
        let event = self.spec().effect.event();
        // Only tests enable this feature. A misnamed event is no reason to stop every replica.
        #[cfg(feature = "fuzz")]
        assert!(
            event != crate::exec::spec::BY_FUNCTION,
            "the spec of {} must name an event",
            self.spec().name
        );
        event
    }

    pub(crate) fn notify_of(&mut self, key: &[u8], event: &'static str) {
        let database = self.command.database();
        self.log().outbox.notify(database, key, event);
    }
}
