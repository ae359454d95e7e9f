//! Entry points for fuzzers and mutation tests of the decoders and the state machine. Each function
//! takes any bytes, and panics if a property doesn't hold.

mod author;
mod commands;
mod machine;
mod model;
mod redis;
mod snapshot;
mod users;

use bytes::Bytes;

pub use self::{
    author::{Author, KEYS, LIMITS, Step, Then},
    commands::{command, dry_run},
    machine::machine,
    model::Model,
    redis::redis_value,
    snapshot::{snapshot, unframed},
    users::user_change,
};
use crate::{
    Applied, Encoding, Member, Proposals, Reply,
    data::{import::Import, reaper::Orphan, record::Head},
    exec::acl::UserRecord,
    machine::{session::Session, system::SettingRecord},
    redis::rdb::StreamPart,
    store::{
        arena::Arena,
        layout::{USER_KEY_PREFIX_BYTES, key_tail},
    },
};

/// Decodes the payload of a log entry. Valid bytes must decode to proposals that encode to the same
/// bytes.
pub fn proposals(data: &[u8]) {
    if let Ok((proposer, proposals)) = Proposals::decode_with_proposer(Bytes::copy_from_slice(data)) {
        assert_eq!(
            Proposals::encode_with_proposer(proposer, &proposals),
            data,
            "a payload has exactly one encoding"
        );
    }
}

/// Decodes the bytes as each type of record, and as a reply. If they are valid, the value must
/// encode to the same bytes.
pub fn store_record(data: &[u8]) {
    fn check<T: Encoding>(record: &Bytes) {
        if let Ok(value) = T::decode(record.clone()) {
            assert_eq!(value.encode(), record, "a {} has exactly one encoding", T::NAME);
        }
    }
    let record = Bytes::copy_from_slice(data);
    check::<Applied>(&record);
    check::<Session>(&record);
    check::<Orphan>(&record);
    check::<Import>(&record);
    check::<StreamPart>(&record);
    check::<Reply>(&record);
    check::<SettingRecord>(&record);
    check::<Member>(&record);
    check::<UserRecord>(&record);
    let (head, tail) = Head::decode(record);
    if !head.is_damaged {
        let user_key = if tail.is_empty() { Vec::new() } else { vec![b'k'; USER_KEY_PREFIX_BYTES] };
        let user_key = [&user_key, &tail[..]].concat();
        assert_eq!(key_tail(&user_key), tail);
        assert_eq!(
            head.encode(&user_key, &mut Arena::default()),
            data,
            "a head record has exactly one encoding"
        );
    }
}
