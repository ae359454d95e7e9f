//! Size limits on the users and functions that shards share. A full copy of the cluster metadata
//! must fit in one message and one log entry.

use crate::{
    CommandError, FixedLimit, Reader, StoreError,
    store::layout::{FUNCTION, LIBRARY, SYSTEM, USER},
};

pub(crate) const USERS: Quota = Quota {
    kinds: &[USER],
    bytes_max: 4 << 20,
    error: CommandError::new(
        "ERR not executed: ACL users are limited to 4 MiB in total in a sharded cluster; delete some",
    ),
};

pub(crate) const LIBRARIES: Quota = Quota {
    kinds: &[LIBRARY, FUNCTION],
    bytes_max: 8 << 20,
    error: FixedLimit::SharedLibraryBytes
        .error("ERR not executed: libraries are limited to 8 MiB in total in a sharded cluster; delete some"),
};

/// A limit on the total size of some kinds of system records.
pub(crate) struct Quota {
    kinds: &'static [u8],
    bytes_max: usize,
    pub(crate) error: CommandError,
}

impl Quota {
    /// The size of the records, with their keys. `None`: they exceed the quota.
    pub(crate) fn used_bytes(&self, reader: &dyn Reader) -> Result<Option<usize>, StoreError> {
        let mut bytes = 0;
        for kind in self.kinds {
            reader.scan(&[SYSTEM, *kind], &[SYSTEM, kind + 1], &mut |key, record| {
                bytes += key.len() + record.len();
                bytes <= self.bytes_max
            })?;
        }
        Ok((bytes <= self.bytes_max).then_some(bytes))
    }
}
