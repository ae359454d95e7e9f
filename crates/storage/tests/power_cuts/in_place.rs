//! Power cuts while `pontoon recover` replaces the files of a data directory, and while it does so
//! again.

use std::{collections::HashSet, path::Path};

use pontoon_kv::{Command, DirectoryId};
use pontoon_random::short_or_long;
use pontoon_storage::{
    DataDirectory, DirectoryError, LogOptions, StateOptions, StoppedServer,
    directory::{BEFORE_RECOVERY, InPlace},
    new_cluster::{self, Target},
};

use crate::{
    common::{Directory, GROUP, Model, Rng, await_none, member::Member},
    disk::{Image, Luck, image_of, restore},
    recorder::record,
};

const KEYS: usize = 20;

#[test]
fn a_power_cut_during_a_recovery_in_place_loses_nothing() {
    let directory = Directory::in_memory();
    let data = directory.join("data");
    fill(&data);
    let (old_files, old_owner) = (files_of(&data), DataDirectory::owner_of(&data).unwrap().unwrap());
    let (mut seen, mut refusals) = (HashSet::new(), 0);
    for again in [false, true] {
        let (mut disk, steps, ()) = record(&data, || recover(&data, again));
        let keys = keys_of(&data);
        assert_eq!(keys.len(), KEYS);
        for (seed, step) in (0..).zip(&steps) {
            disk.step(step);
            let random = (0..short_or_long(2, 16)).map(|turn| Luck::Random(Rng::new(seed * 16 + turn)));
            for mut luck in [Luck::Nothing, Luck::Everything, Luck::Names].into_iter().chain(random) {
                let image = disk.image(&mut luck);
                if !seen.insert(outline(&image)) {
                    continue;
                }
                directory.watchdog.reset();
                let (cut, context) = (Directory::in_memory(), format!("after {step}, {luck:?}"));
                let path = cut.path();
                restore(&image, path);
                match DataDirectory::owner_of(path) {
                    Ok(Some(owner)) if owner != old_owner => {
                        assert!(matches!(InPlace::lock(path, false), Err(DirectoryError::Recovered(_))));
                    }
                    Ok(Some(_)) => {
                        assert!(files_of(path) == old_files, "a server would start {context}");
                        recover(path, false);
                    }
                    Err(DirectoryError::HalfRecovered(_)) => {
                        DataDirectory::open(path, &old_owner, DirectoryId(1)).unwrap_err();
                        new_cluster::create("other".into(), path, GROUP).unwrap_err();
                        refusals += 1;
                        recover(path, false);
                    }
                    other => panic!("{other:?} {context}"),
                }
                assert!(keys_of(path) == keys, "the keys {context}");
                assert!(files_of(&path.join(BEFORE_RECOVERY)) == old_files, "the old files {context}");
            }
        }
        let cut = Directory::in_memory();
        restore(&disk.image(&mut Luck::Nothing), cut.path());
        assert!(keys_of(cut.path()) == keys, "a finished recovery is durable");
    }
    assert!(refusals > 5, "only {refusals} cuts hit the swap");
}

/// Leaves half of the keys in the state, and the others only in the log.
fn fill(data: &Path) {
    let mut server = Member::start(data, LogOptions::for_trim_bytes(Some(0)), StateOptions::default());
    for number in 1..=KEYS {
        server.execute(Command::set(format!("key-{number}"), "value"));
        if number == KEYS / 2 {
            server.machine.store().handle().request_flush();
            await_none(|| (server.machine.store().disk_bytes() == 0).then(|| "no flush".into()));
        }
    }
}

fn recover(data: &Path, again: bool) {
    let directory = InPlace::lock(data, again).unwrap();
    let survivor = StoppedServer::open_in_place(&directory, GROUP).unwrap();
    new_cluster::recover(survivor, Default::default(), Target::InPlace(directory), GROUP).unwrap();
}

/// The head records of the flushed state.
fn keys_of(data: &Path) -> Model {
    let (server, mut keys) = (StoppedServer::open(data, GROUP).unwrap(), Model::new());
    server.state.scan(&[2], &[3], &mut |key, value| keys.insert(key, value).is_none()).unwrap();
    keys
}

fn files_of(data: &Path) -> Image {
    let mut image = image_of(data);
    image.retain(|path, _| ["identity", "log", "state"].iter().any(|name| path.starts_with(name)));
    image
}

/// Reduces an image to what can affect the next attempt, which deletes `unfinished` unread.
fn outline(image: &Image) -> Vec<(std::path::PathBuf, Option<usize>)> {
    let has_identity = image.contains_key(Path::new("identity"));
    let matters =
        |path: &Path| path.components().count() <= 2 || has_identity && !path.starts_with("unfinished");
    let entries = image.iter().filter(|(path, _)| matters(path));
    entries.map(|(path, bytes)| (path.clone(), bytes.as_ref().map(Vec::len))).collect()
}
