//! Each client's state in auto-pipelining.
//!
//! The states are kept in one dense table, so a shared read touches little memory.

use std::{mem, time::Duration};

use bytes::{Bytes, BytesMut};

use crate::RelayId;

/// Identifies a client of [`Pipelines`](super::Pipelines).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Seat(usize);

/// Invariant: `own_reads` counts the clients in [`State::OwnRead`].
#[derive(Debug, Default)]
pub(super) struct Seats {
    clients: Vec<Client>,
    free: Vec<Seat>,
    own_reads: usize,
    woken: Vec<Seat>,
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
    Idle(Pass),
    Shared(Pass, Read),
}

/// A client's admission to a pipeline.
#[derive(Debug, Clone, Copy)]
pub(super) struct Pass {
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

impl Seat {
    /// A number below the peak number of clients, for tables that the driver keeps.
    pub fn index(self) -> usize {
        self.0
    }
}

impl Seats {
    pub(super) fn add(&mut self) -> Seat {
        if let Some(seat) = self.free.pop() {
            return seat;
        }
        self.clients.push(Client::default());
        Seat(self.clients.len() - 1)
    }

    pub(super) fn remove(&mut self, seat: Seat) {
        self.set(seat, State::Own);
        self.pause(seat, Duration::ZERO);
        self.free.push(seat);
    }

    pub(super) fn state(&self, seat: Seat) -> &State {
        &self.clients[seat.0].state
    }

    /// Returns the previous state.
    pub(super) fn set(&mut self, seat: Seat, state: State) -> State {
        self.own_reads += usize::from(matches!(state, State::OwnRead));
        let earlier = mem::replace(&mut self.clients[seat.0].state, state);
        self.own_reads -= usize::from(matches!(earlier, State::OwnRead));
        earlier
    }

    pub(super) fn own_reads(&self) -> usize {
        self.own_reads
    }

    pub(super) fn pause(&mut self, seat: Seat, until: Duration) {
        self.clients[seat.0].paused_until = until;
    }

    pub(super) fn is_paused(&self, seat: Seat, now: Duration) -> bool {
        now < self.clients[seat.0].paused_until
    }

    /// Ends a pipeline's read, unless its client has moved on or has been replaced by another.
    pub(super) fn finish(&mut self, seat: Seat, pipeline: RelayId, number: u64, outcome: Outcome) {
        if let State::Shared(pass, read) = &mut self.clients[seat.0].state
            && (pass.pipeline, read.number) == (pipeline, number)
        {
            read.outcome = Some(outcome);
            self.woken.push(seat);
        }
    }

    pub(super) fn take_woken(&mut self) -> impl Iterator<Item = Seat> {
        self.woken.drain(..)
    }
}
