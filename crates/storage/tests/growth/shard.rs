//! A state machine on a real store, and the events that rewrite its tables.

use std::path::Path;

use pontoon_kv::{Applied, Command, DirectoryId, Machine, SnapshotWriter};
use pontoon_storage::{
    DataDirectory, StateOptions, StateStore, StoppedServer,
    backup::{BackupReader, Header},
    new_cluster::{self, InitialMember, Restoring},
};

use crate::common::{
    Directory, GROUP, await_none, contents,
    machine::{Session, apply, split_in_half},
    state::open_with,
};

#[derive(Clone, Copy)]
pub(super) enum Event {
    Join,
    Restore,
    Recover,
    Split,
}

impl Event {
    pub(super) const ALL: [Event; 4] = [Event::Join, Event::Restore, Event::Recover, Event::Split];
}

pub(super) struct Shard {
    pub(super) machine: Machine<StateStore>,
    session: Session,
    options: StateOptions,
    directory: Directory,
}

impl Shard {
    pub(super) fn create(options: StateOptions) -> Shard {
        Shard::bootstrap(options, |data| new_cluster::create("shop".to_owned(), data, GROUP))
    }

    pub(super) fn execute(&mut self, commands: Vec<Command>) {
        self.session.execute(&mut self.machine, commands);
        self.directory.watchdog.reset();
    }

    /// Lets the reaper finish, and makes the state durable.
    pub(super) fn settle(&mut self) {
        while self.machine.has_work() {
            apply(&mut self.machine, &[]);
        }
        let store = self.machine.store();
        store.handle().request_flush();
        await_none(|| (store.durable() < store.applied()).then(|| "the flush hasn't finished".into()));
    }

    pub(super) fn undergo(&mut self, event: Event) {
        self.settle();
        match event {
            Event::Join => self.install_snapshot(),
            Event::Restore => self.restore(),
            Event::Recover => self.recover(),
            Event::Split => {
                // A new shard's servers receive all the data, and then drop half of it.
                self.install_snapshot();
                split_in_half(&mut self.machine);
            }
        }
        self.settle();
    }

    fn install_snapshot(&mut self) {
        let store = self.machine.store_mut();
        let mut stage = store.handle().stage(store.applied()).unwrap();
        stage.push(contents(store).into_iter().collect()).unwrap();
        let installed = store.install(stage.finish().unwrap()).unwrap();
        self.machine.replace(installed).unwrap();
    }

    fn restore(&mut self) {
        let header =
            Header { cluster: "shop".to_owned(), time_ms: 0, binary_version: "test".to_owned(), shard: None };
        let mut backup = header.to_bytes();
        let mut snapshot = SnapshotWriter::new(self.machine.view(), GROUP).unwrap();
        while let Some(block) = snapshot.next_block().unwrap() {
            backup.extend(block);
        }
        *self = Shard::bootstrap(self.options, |data| {
            Restoring::load(BackupReader::new(&backup[..], GROUP)?, data, GROUP)?.begin(|_| true)
        });
    }

    fn recover(&mut self) {
        let Shard { machine, directory, .. } = std::mem::replace(self, Shard::create(self.options));
        drop(machine);
        let survivor = StoppedServer::open(&directory.join("data"), GROUP).unwrap();
        *self = Shard::bootstrap(self.options, |data| {
            new_cluster::recover(survivor, Default::default(), new_cluster::Target::Empty(data), GROUP)
        });
    }

    fn bootstrap(
        options: StateOptions,
        write_directory: impl FnOnce(&Path) -> Result<InitialMember, new_cluster::Error>,
    ) -> Shard {
        let directory = Directory::in_memory();
        let initial_member = write_directory(&directory.join("data")).unwrap();
        let data =
            DataDirectory::open(&directory.join("data"), &initial_member.owner, DirectoryId(0)).unwrap();
        let mut machine =
            Machine::open(open_with(&data.state(GROUP), options), Applied::at_newest_level()).unwrap();
        Shard { session: Session::open(&mut machine), machine, options, directory }
    }
}
