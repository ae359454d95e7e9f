//! After a split, a shard automatically reclaims the disk space of the other half.

use pontoon_kv::{Applied, Command, Machine, verify};
use pontoon_storage::StateOptions;

use crate::common::{
    Directory, Rng, await_none,
    machine::{Session, apply, split_in_half},
    state::{impatient, open_with},
};

/// Head records are sorted by slot, but the chunks of long values aren't.
#[test]
fn a_split_frees_the_space_of_the_other_half() {
    const STORED_BYTES: usize = 2_000_000;
    for value_bytes in [1_000, 10_000] {
        let (directory, mut rng) = (Directory::in_memory(), Rng::new(1));
        let store = open_with(directory.path(), StateOptions { table_bytes: 4 << 10, ..impatient() });
        let mut machine = Machine::open(store, Applied::at_newest_level()).unwrap();
        let mut session = Session::open(&mut machine);
        for number in 1..=STORED_BYTES / value_bytes {
            session.execute(&mut machine, vec![Command::set(format!("key{number}"), rng.bytes(value_bytes))]);
        }
        machine.store().handle().request_flush();
        await_none(|| (machine.store().durable() < machine.applied().index).then(|| "no flush".into()));
        assert!(machine.store().disk_bytes() > STORED_BYTES as u64);

        split_in_half(&mut machine);
        for _ in 0..10 {
            apply(&mut machine, &[]);
        }
        assert!(!machine.has_work());
        await_none(|| {
            let bytes = machine.store().disk_bytes();
            (bytes > STORED_BYTES as u64 * 3 / 4)
                .then(|| format!("{bytes} bytes of values of {value_bytes} are left"))
        });
        verify(&machine.view()).unwrap();
    }
}
