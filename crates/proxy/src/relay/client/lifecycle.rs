//! The lifecycle of a client connection.
//!
//! ```text
//!   Open ──► HalfClosed
//!     └────┬─────┘
//!          ├──► Aborting
//!          ▼       │
//!       Closing ◄──┘
//! ```

/// The state of a client connection. It changes only through this type's methods.
#[derive(Debug)]
pub(crate) struct Lifecycle(State);

#[derive(Debug, Clone, Copy)]
enum State {
    Open,
    /// The client has closed its sending side. The requests that it has sent are still executed.
    HalfClosed,
    /// A lane has found that the connection can't go on. The relay must fail all its requests.
    Aborting(Ending),
    /// The relay takes no more requests, and ends after the replies to those that it has.
    Closing(Ending),
}

/// Why a connection is ending, which determines the fate of a blocking command. Later variants
/// override earlier ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Ending {
    /// The client has sent `QUIT`, or a request that the connection can't survive.
    LastRequest,
    /// The proxy is stopping, but the client is still waiting for its replies.
    Drain,
    /// The client has closed its side, and may never read another reply.
    ClientLeft,
}

impl Lifecycle {
    pub(super) const OPEN: Lifecycle = Lifecycle(State::Open);

    /// Whether neither side has begun to close the connection.
    pub(crate) fn is_open(&self) -> bool {
        matches!(self.0, State::Open)
    }

    /// Whether the client has closed its side of the connection.
    pub(crate) fn has_left(&self) -> bool {
        matches!(self.ending(), Some(Ending::ClientLeft))
    }

    /// Whether blocking commands must stop waiting for data.
    pub(crate) fn ends_waits(&self) -> bool {
        matches!(self.ending(), Some(Ending::Drain | Ending::ClientLeft))
    }

    /// Whether the relay takes no more requests.
    pub(crate) fn is_closing(&self) -> bool {
        matches!(self.0, State::Aborting(_) | State::Closing(_))
    }

    pub(crate) fn is_aborting(&self) -> bool {
        matches!(self.0, State::Aborting(_))
    }

    pub(crate) fn on_input_ended(&mut self) {
        match self.0 {
            State::Open | State::HalfClosed => self.0 = State::HalfClosed,
            State::Aborting(_) | State::Closing(_) => self.close_for(Ending::ClientLeft),
        }
    }

    pub(crate) fn close(&mut self) {
        self.close_for(Ending::LastRequest);
    }

    pub(crate) fn drain(&mut self) {
        self.close_for(Ending::Drain);
    }

    pub(crate) fn abort(&mut self) {
        self.0 = State::Aborting(self.at_least(Ending::LastRequest));
    }

    /// Records that the relay has failed all its requests.
    pub(crate) fn on_aborted(&mut self) {
        self.0 = State::Closing(self.at_least(Ending::LastRequest));
    }

    fn ending(&self) -> Option<Ending> {
        match self.0 {
            State::Open => None,
            State::HalfClosed => Some(Ending::ClientLeft),
            State::Aborting(ending) | State::Closing(ending) => Some(ending),
        }
    }

    fn close_for(&mut self, ending: Ending) {
        let ending = self.at_least(ending);
        self.0 = if self.is_aborting() { State::Aborting(ending) } else { State::Closing(ending) };
    }

    fn at_least(&self, ending: Ending) -> Ending {
        self.ending().map_or(ending, |earlier| earlier.max(ending))
    }
}
