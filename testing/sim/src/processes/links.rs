//! The network between real processes: which links are up, and which messages are lost.

use std::{
    sync::{Mutex, MutexGuard},
    time::Duration,
};

use tokio::sync::watch;

use pontoon_swarm::Rng;

use crate::{
    cluster::Server,
    counts::Counts,
    world::{UNRELIABLE_DELAY_MS, UNRELIABLE_LOSS},
};

/// The state of the network, shared by all proxies.
#[derive(Debug)]
pub(super) struct Links {
    /// Whether requests, replies and messages are delayed and lost.
    pub(super) unreliable: bool,
    /// `up[from][to]`: whether `to` hears `from`.
    up: Vec<Vec<watch::Sender<bool>>>,
    state: Mutex<(Rng, Counts)>,
}

impl Links {
    pub(super) fn new(servers: usize, unreliable: bool, rng: Rng) -> Links {
        let all = || (0..servers).map(|_| watch::Sender::new(true)).collect();
        let state = Mutex::new((rng, Counts::default()));
        Links { unreliable, up: (0..servers).map(|_| all()).collect(), state }
    }

    /// Cuts all links between this group and the others, and restores all other links.
    pub(super) fn partition(&self, group: &[Server]) {
        self.count("partitions");
        for (from, row) in self.up.iter().enumerate() {
            for (to, link) in row.iter().enumerate() {
                link.send_replace(group.contains(&from) == group.contains(&to));
            }
        }
    }

    pub(super) fn mute(&self, from: Server) {
        for link in &self.up[from] {
            link.send_replace(false);
        }
    }

    pub(super) fn connect(&self) {
        for link in self.up.iter().flatten() {
            link.send_replace(true);
        }
    }

    /// Watches whether `to` hears `from`.
    pub(super) fn link(&self, from: Server, to: Server) -> Option<watch::Receiver<bool>> {
        Some(self.up.get(from)?.get(to)?.subscribe())
    }

    /// Draws the delay of a request or message. `None` means that it's lost.
    pub(super) fn request(&self) -> Option<Duration> {
        let delay = Duration::from_millis(self.state().0.below(UNRELIABLE_DELAY_MS));
        self.reply().then_some(delay)
    }

    /// Draws whether a reply arrives.
    pub(super) fn reply(&self) -> bool {
        let lost = self.state().0.chance(UNRELIABLE_LOSS);
        if lost {
            self.count("messages lost");
        }
        !lost
    }

    /// Creates a random number generator for one task.
    pub(super) fn fork(&self) -> Rng {
        self.state().0.fork()
    }

    pub(super) fn count(&self, name: &'static str) {
        self.state().1.add(name, 1);
    }

    pub(super) fn counts(&self) -> Counts {
        self.state().1.clone()
    }

    fn state(&self) -> MutexGuard<'_, (Rng, Counts)> {
        self.state.lock().expect("no panic holds this lock")
    }
}
