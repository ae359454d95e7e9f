//! The reasons why an overloaded server refuses a request.

/// The resource that a [busy](crate::NotExecuted::Busy) server has run out of.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Overload {
    /// The state machine is executing a [long write](crate::Input::LongWrite).
    LongWrite,
    /// Committed entries are waiting too long for the state machine, for any other reason.
    ApplyLag,
    /// The unanswered requests have reached their limit, in number or in bytes.
    PendingRequests,
    /// A large write has timed out while waiting for admission.
    LargeWrites,
    /// The core loop's inbox is full.
    Inbox,
    /// The reads that are waiting for a read thread have reached their limit in bytes.
    PendingReads,
}

impl Overload {
    /// All causes, in the order of their declaration.
    pub const ALL: [Overload; 6] = [
        Overload::LongWrite,
        Overload::ApplyLag,
        Overload::PendingRequests,
        Overload::LargeWrites,
        Overload::Inbox,
        Overload::PendingReads,
    ];

    /// The cause's label in metrics.
    pub fn name(self) -> &'static str {
        match self {
            Overload::LongWrite => "long-write",
            Overload::ApplyLag => "apply-lag",
            Overload::PendingRequests => "pending-requests",
            Overload::LargeWrites => "large-writes",
            Overload::Inbox => "inbox",
            Overload::PendingReads => "pending-reads",
        }
    }

    /// The diagnosis and its remedy, for error replies and `pontoon doctor`.
    pub fn explanation(self) -> &'static str {
        match self {
            Overload::LongWrite => "the server is executing a long write; try again when it has finished",
            Overload::ApplyLag => {
                "the server is behind on applying its log; try again later, or use another server"
            }
            Overload::PendingRequests => {
                "the server has too many unanswered requests; send fewer at once, or use another server"
            }
            Overload::LargeWrites => {
                "large writes are arriving faster than the cluster can store them; send fewer at once"
            }
            Overload::Inbox => {
                "requests are arriving faster than the server's CPU can accept them; use another server"
            }
            Overload::PendingReads => {
                "the server has too many unfinished reads; ask for fewer keys, or use another server"
            }
        }
    }
}
