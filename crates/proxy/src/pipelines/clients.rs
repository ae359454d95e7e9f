//! Each client's state in auto-pipelining.
//!
//! The states are kept in one dense table, so a shared read touches little memory.

use std::{mem, time::Duration};

use bytes::{Bytes, BytesMut};

use crate::RelayId;

/// Identifies a client of [`Pipelines`](super::Pipelines).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClientHandle(usize);

/// Invariant: `own_reads` counts the clients in [`State::OwnRead`].
#[derive(Debug, Default)]
pub(super) struct Clients {
    clients: Vec<Client>,
    free: Vec<ClientHandle>,
    own_reads: usize,
    woken: Vec<ClientHandle>,
}

#[derive(Debug, Default)]
struct Client {
    state: State,
    paused_until: Duration,
}

#[derive(Debug, Default)]
pub(super) enum State {
    /// The client's own relay is in charge.
    #[default]
    Own,
    /// The client's own relay is waiting for a read that a pipeline might have carried.
    OwnRead,
    Idle(Admission),
    Shared(Admission, Read),
}

/// A client's admission to a pipeline.
#[derive(Debug, Clone, Copy)]
pub(super) struct Admission {
    pub(super) pipeline: RelayId,
    pub(super) until: Duration,
    /// The time of the client's latest request.
    pub(super) read_at: Duration,
}

#[derive(Debug)]
pub(super) struct Read {
    /// The read's place in its pipeline.
    pub(super) number: u64,
    pub(super) request: BytesMut,
    pub(super) outcome: Option<Outcome>,
}

#[derive(Debug)]
pub(super) enum Outcome {
    Reply(Bytes),
    HandedBack,
}

impl ClientHandle {
    /// A number below the peak number of clients, for tables that the driver keeps.
    pub fn index(self) -> usize {
        self.0
    }
}

impl Clients {
    pub(super) fn add(&mut self) -> ClientHandle {
        if let Some(handle) = self.free.pop() {
            return handle;
        }
        self.clients.push(Client::default());
        ClientHandle(self.clients.len() - 1)
    }

    pub(super) fn remove(&mut self, handle: ClientHandle) {
        self.set(handle, State::Own);
        self.pause(handle, Duration::ZERO);
        self.free.push(handle);
    }

    pub(super) fn state(&self, handle: ClientHandle) -> &State {
        &self.clients[handle.0].state
    }

    /// Returns the previous state.
    pub(super) fn set(&mut self, handle: ClientHandle, state: State) -> State {
        self.own_reads += usize::from(matches!(state, State::OwnRead));
        let earlier = mem::replace(&mut self.clients[handle.0].state, state);
        self.own_reads -= usize::from(matches!(earlier, State::OwnRead));
        earlier
    }

    pub(super) fn own_reads(&self) -> usize {
        self.own_reads
    }

    pub(super) fn pause(&mut self, handle: ClientHandle, until: Duration) {
        self.clients[handle.0].paused_until = until;
    }

    pub(super) fn is_paused(&self, handle: ClientHandle, now: Duration) -> bool {
        now < self.clients[handle.0].paused_until
    }

    /// Ends a pipeline's read, unless its client has moved on or has been replaced by another.
    pub(super) fn finish(&mut self, handle: ClientHandle, pipeline: RelayId, number: u64, outcome: Outcome) {
        if let State::Shared(admission, read) = &mut self.clients[handle.0].state
            && (admission.pipeline, read.number) == (pipeline, number)
        {
            read.outcome = Some(outcome);
            self.woken.push(handle);
        }
    }

    pub(super) fn take_woken(&mut self) -> impl Iterator<Item = ClientHandle> {
        self.woken.drain(..)
    }
}
