//! Each client's state in auto-pipelining.
//!
//! The states are kept in one dense table, so a shared request touches little memory.

use std::{mem, time::Duration};

use bytes::{Bytes, BytesMut};

use crate::{
    relay::Access,
    sessions::{Claim, RelayId},
};

/// Identifies a client of [`Pipelines`](super::Pipelines).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClientHandle(usize);

/// Invariant: `waiting` counts the clients in [`State::OwnRequest`], by their access.
#[derive(Debug, Default)]
pub(super) struct Clients {
    clients: Vec<Client>,
    free: Vec<ClientHandle>,
    waiting: [usize; 2],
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
    /// The client's own relay is waiting for a request that a pipeline might have carried.
    OwnRequest(Access),
    Idle(Admission),
    Shared(Admission, Request),
}

/// A client's admission to the pipelines.
#[derive(Debug, Clone, Copy)]
pub(super) struct Admission {
    /// The client's pipeline for each [`Access`].
    pub(super) pipelines: [Option<RelayId>; 2],
    pub(super) until: Duration,
    /// The time of the client's latest request.
    pub(super) received_at: Duration,
}

#[derive(Debug)]
pub(super) struct Request {
    pub(super) pipeline: RelayId,
    /// The request's place in its pipeline.
    pub(super) number: u64,
    /// The request as the client has sent it.
    pub(super) input: BytesMut,
    /// Set for a write.
    pub(super) claim: Option<Claim>,
    pub(super) outcome: Option<Outcome>,
}

#[derive(Debug)]
pub(super) enum Outcome {
    Reply(Bytes),
    /// The request has had no effect, and never will.
    Refused,
    /// The pipeline has stopped waiting for the request, which may still execute.
    Unknown,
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

    /// Returns the client's last state.
    pub(super) fn remove(&mut self, handle: ClientHandle) -> State {
        self.pause(handle, Duration::ZERO);
        self.free.push(handle);
        self.set(handle, State::Own)
    }

    pub(super) fn state(&self, handle: ClientHandle) -> &State {
        &self.clients[handle.0].state
    }

    /// Returns the previous state.
    pub(super) fn set(&mut self, handle: ClientHandle, state: State) -> State {
        if let State::OwnRequest(access) = state {
            self.waiting[access as usize] += 1;
        }
        let earlier = mem::replace(&mut self.clients[handle.0].state, state);
        if let State::OwnRequest(access) = earlier {
            self.waiting[access as usize] -= 1;
        }
        earlier
    }

    /// Number of clients whose own relays are waiting for such a request.
    pub(super) fn waiting(&self, access: Access) -> usize {
        self.waiting[access as usize]
    }

    pub(super) fn pause(&mut self, handle: ClientHandle, until: Duration) {
        self.clients[handle.0].paused_until = until;
    }

    pub(super) fn is_paused(&self, handle: ClientHandle, now: Duration) -> bool {
        now < self.clients[handle.0].paused_until
    }

    /// Ends a pipeline's request, unless its client has moved on or has been replaced by another.
    pub(super) fn finish(&mut self, handle: ClientHandle, pipeline: RelayId, number: u64, outcome: Outcome) {
        if let State::Shared(_, request) = &mut self.clients[handle.0].state
            && (request.pipeline, request.number) == (pipeline, number)
        {
            request.outcome = Some(outcome);
            self.woken.push(handle);
        }
    }

    pub(super) fn take_woken(&mut self) -> impl Iterator<Item = ClientHandle> {
        self.woken.drain(..)
    }
}
