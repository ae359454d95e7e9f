//! The error for a request that exceeds a cluster setting.

use super::COMMAND_PARTS_MAX;
use crate::{FeatureLevel, Limit};

/// A limit violation detected before the command is proposed, so the command was not executed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum LimitExceeded {
    /// The command or setting requires a higher feature level.
    #[error(
        "{name} needs feature level {since}, but the cluster is at level {level}: upgrade the binary on all servers, \
         then run `pontoon upgrade`"
    )]
    Level {
        /// The name of the command or setting.
        name: &'static str,
        /// The level that introduced it.
        since: FeatureLevel,
        /// The cluster's current level.
        level: FeatureLevel,
    },
    /// A key is longer than `key-bytes-max`.
    #[error("a key of {bytes} bytes is longer than key-bytes-max ({max})")]
    Key {
        /// The key's length.
        bytes: usize,
        /// The limit in bytes.
        max: u32,
    },
    /// A value is longer than `value-bytes-max`.
    #[error("a value of {bytes} bytes is longer than value-bytes-max ({max})")]
    Value {
        /// The value's length.
        bytes: usize,
        /// The limit in bytes.
        max: u32,
    },
    /// The request as a whole is too large.
    #[error(
        "the request counts as {bytes} bytes (its arguments, plus 128 per command in a transaction), but the limit \
         is 2 MiB + twice value-bytes-max ({max}); split it, raise value-bytes-max, or move a large key with \
         `pontoon import`"
    )]
    Command {
        /// The request's size.
        bytes: u64,
        /// The limit, [`Limits::command_bytes_max`](super::Limits::command_bytes_max).
        max: u64,
    },
    /// The request exceeds [`COMMAND_PARTS_MAX`].
    #[error(
        "the request has {count} arguments and commands, but the limit is {max}; split it",
        max = COMMAND_PARTS_MAX
    )]
    Parts {
        /// The number of arguments and commands in the request.
        count: usize,
    },
}

impl LimitExceeded {
    /// The limit that has refused the request, if raising it would help.
    pub fn limit(self) -> Option<Limit> {
        match self {
            LimitExceeded::Key { .. } => Some(Limit::KeyBytes),
            LimitExceeded::Value { .. } | LimitExceeded::Command { .. } => Some(Limit::ValueBytes),
            LimitExceeded::Level { .. } | LimitExceeded::Parts { .. } => None,
        }
    }
}
