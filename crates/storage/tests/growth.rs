//! Any tree can grow tenfold and shrink again, whatever wrote its tables.
//!
//! Tables and memtables are a few KiB here, so a few MB fill several levels. Each run draws its own
//! thresholds and history, and keeps changing the size and compressibility of its values.

mod shard;

use std::{
    panic::resume_unwind,
    sync::mpsc::{RecvTimeoutError, Sender, channel},
    thread,
    time::Duration,
};

use bytes::Bytes;
use pontoon_kv::{Command, Reply, Slot, verify};
use pontoon_random::{for_seeds, short_or_long};
use pontoon_storage::StateOptions;

use self::shard::{Event, Shard};
use crate::common::{Rng, contents, state::await_space};

/// A run that makes no progress for this long has stalled permanently.
const PATIENCE: Duration = Duration::from_secs(90);
const SYSTEM_PREFIX: u8 = 0x06;
/// Average disk space of a system record, with some room for garbage.
const SYSTEM_RECORD_BYTES_MAX: u64 = 24;

#[test]
fn any_tree_can_grow_tenfold_and_shrink_again() {
    for_seeds(0..short_or_long(4, 40), |seed| {
        let (progress, reports) = channel();
        // A stalled writer never returns, so it can't report its seed.
        let writer = thread::spawn(move || run(seed, progress));
        let mut keys = 0;
        loop {
            match reports.recv_timeout(PATIENCE) {
                Ok(count) => keys = count,
                Err(RecvTimeoutError::Timeout) => panic!("the writer has stalled at {keys} keys"),
                Err(RecvTimeoutError::Disconnected) => break,
            }
        }
        writer.join().unwrap_or_else(|panic| resume_unwind(panic));
    });
}

fn run(seed: u64, progress: Sender<usize>) {
    let mut rng = Rng::new(seed);
    let table_bytes = *rng.pick(&[4 << 10, 6 << 10]);
    let options = StateOptions {
        table_bytes,
        memtable_bytes: table_bytes * rng.within((2, 8)),
        cache_bytes: 1 << 20,
        open_files_max: 64,
        ..StateOptions::default()
    };
    // The first seeds stay small, because choosing a compaction among thousands of tables is slow.
    let initial_bytes = table_bytes * rng.within((60, 70 + 2 * seed.min(40)));
    let mut run = Run { shard: Shard::create(options), pairs: Vec::new(), next_key: 0, rng, progress };
    let (round, event) = (seed as usize / Event::ALL.len(), Event::ALL[seed as usize % Event::ALL.len()]);
    if round.is_multiple_of(2) {
        // Incompressible values outside of blobs give the largest table for the event to write.
        let phase = Phase { value_bytes_max: 1000, random_percent: 100, ..Phase::draw(&mut run.rng) };
        run.write_batch(&phase, initial_bytes);
    }
    run.grow_to(initial_bytes);
    run.undergo(event);
    while run.rng.one_in(3) {
        run.grow_to(initial_bytes);
        let event = *run.rng.pick(&Event::ALL);
        run.undergo(event);
    }

    run.grow_to(10 * run.bytes());
    run.check();
    let peak_bytes = run.shard.machine.store().disk_bytes();
    run.shrink_to(run.pairs.len() / 10, peak_bytes / 2);
    run.shrink_to(0, table_bytes);
}

struct Run {
    shard: Shard,
    /// The expected keys and values.
    pairs: Vec<(Bytes, Bytes)>,
    next_key: u64,
    rng: Rng,
    /// Receives the number of keys after each batch.
    progress: Sender<usize>,
}

/// The kind of data that is written for a while.
struct Phase {
    /// Strings above 4 KiB are stored as blobs.
    value_bytes_max: u64,
    /// The rest of each value is zeros.
    random_percent: u64,
    /// A hash tag makes the keys ascend within one slot. Without it, they're scattered.
    tag: String,
    overwrite_chance: f64,
    /// May exceed the memtable size many times.
    batch_bytes: u64,
}

impl Phase {
    fn draw(rng: &mut Rng) -> Phase {
        Phase {
            value_bytes_max: *rng.pick(&[200, 1000, 4096, 4096, 20_000]),
            random_percent: *rng.pick(&[0, 10, 50, 100]),
            tag: if rng.one_in(4) { format!("{{{}}}", rng.below(1000)) } else { String::new() },
            overwrite_chance: *rng.pick(&[0.0, 0.0, 0.2]),
            batch_bytes: *rng.pick(&[4 << 10, 4 << 10, 16 << 10, 256 << 10]),
        }
    }

    fn value(&self, rng: &mut Rng) -> Bytes {
        let length = rng.within((self.value_bytes_max / 2, self.value_bytes_max));
        let mut value = rng.bytes((length * self.random_percent / 100) as usize);
        value.resize(length as usize, 0);
        value.into()
    }
}

impl Run {
    /// Returns the size of all values before compression.
    fn bytes(&self) -> u64 {
        self.pairs.iter().map(|(_, value)| value.len() as u64).sum()
    }

    fn grow_to(&mut self, bytes: u64) {
        while self.bytes() < bytes {
            let phase = Phase::draw(&mut self.rng);
            let phase_bytes = (bytes / self.rng.within((2, 8))).min(bytes - self.bytes());
            let mut written = 0;
            while written < phase_bytes {
                written += self.write_batch(&phase, phase.batch_bytes.min(phase_bytes - written));
            }
        }
    }

    /// Returns the size of the drawn values, including those whose keys belong to another shard.
    fn write_batch(&mut self, phase: &Phase, batch_bytes: u64) -> u64 {
        let (mut commands, mut bytes) = (Vec::new(), 0);
        while bytes < batch_bytes {
            let value = phase.value(&mut self.rng);
            bytes += value.len() as u64;
            let key = if !self.pairs.is_empty() && self.rng.chance(phase.overwrite_chance) {
                self.pairs.swap_remove(self.rng.index(self.pairs.len())).0
            } else {
                self.next_key += 1;
                format!("{}{:08}", phase.tag, self.next_key).into()
            };
            if self.shard.machine.members().slots.contains(Slot::of(&key)) {
                commands.push(Command::set(key.clone(), value.clone()));
                self.pairs.push((key, value));
            }
        }
        self.execute(commands);
        bytes
    }

    /// Deletes random keys until `keys` are left, and waits for their space to be freed.
    fn shrink_to(&mut self, keys: usize, data_bytes_max: u64) {
        self.rng.shuffle(&mut self.pairs);
        for batch in self.pairs.split_off(keys).chunks(*self.rng.pick(&[50, 1000])) {
            self.execute(batch.iter().map(|(key, _)| Command::del([key.clone()])).collect());
        }
        self.shard.settle();
        // Deletions leave system records behind, for `WATCH`.
        let store = self.shard.machine.store();
        let system_records = contents(store).keys().filter(|key| key[0] == SYSTEM_PREFIX).count() as u64;
        await_space(store, data_bytes_max + system_records * SYSTEM_RECORD_BYTES_MAX);
        self.check();
    }

    fn undergo(&mut self, event: Event) {
        self.shard.undergo(event);
        let slots = self.shard.machine.members().slots;
        self.pairs.retain(|(key, _)| slots.contains(Slot::of(key)));
        self.check();
    }

    fn execute(&mut self, commands: Vec<Command>) {
        self.shard.execute(commands);
        self.progress.send(self.pairs.len()).expect("the test is still waiting");
    }

    fn check(&self) {
        verify(&self.shard.machine.view()).unwrap();
        for (key, value) in &self.pairs {
            let reply = self.shard.machine.read(&Command::get(key.clone())).unwrap();
            assert!(reply == Reply::Bytes(value.clone()), "{key:?} has the wrong value");
        }
    }
}
