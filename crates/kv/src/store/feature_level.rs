//! Feature levels: how commands and formats evolve across rolling upgrades.
//!
//! The level is a number in the replicated state that determines which commands, options and
//! formats the log and the state may contain. Each binary supports a range of levels and runs at
//! the cluster's level. `pontoon upgrade` raises the level by one once all members support the next
//! level. Until then, old and new binaries interoperate and any server can be downgraded.
//!
//! # Adding a level
//!
//! All replicas must compute the same state even if their binaries differ, so a release needs a
//! new level if it adds a command or a setting, or if it changes any result, record or log entry,
//! even to fix a bug:
//!
//! - Add a row to the table of [`Rules`], unless the newest level is still open.
//! - Name the level in each new command ([`Spec::since`](crate::exec::spec::Spec::since)) and
//!   setting ([`Setting::since`](crate::Setting::since)). Servers refuse both below that level.
//! - Name the level of each new kind of proposal in `crates/replica/src/gate.rs`, which keeps it
//!   out of the log below that level. The state machine must refuse it too.
//! - For a new option or a changed result, add a field to [`Rules`] or [`Prices`], and ask for it
//!   through `Call::rules`. Without it, the function must behave exactly as before.
//! - Write a new version of a record only from the new level on. Keep the code that reads the old
//!   version.
//!
//! `tests/replay.rs` fails if a frozen level's replies, step counts or state change.

mod rules;

use std::fmt;

use self::rules::LEVELS;
pub use self::rules::{Prices, Rules};
use crate::{
    DecodeError,
    codec::{Decoder, Encoding, put_varint},
};

/// A version of the commands and formats that a cluster may use, counted from 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FeatureLevel(pub u32);

impl FeatureLevel {
    /// Level 1, the lowest level.
    pub const FIRST: FeatureLevel = FeatureLevel(1);

    /// Level 2.
    pub const SECOND: FeatureLevel = FeatureLevel(2);

    /// Level 3.
    pub const THIRD: FeatureLevel = FeatureLevel(3);

    /// Level 4.
    pub const FOURTH: FeatureLevel = FeatureLevel(4);

    /// Returns the levels that this binary supports, in ascending order.
    pub fn all() -> impl Iterator<Item = FeatureLevel> {
        (FeatureLevel::FIRST.0..=Levels::KNOWN.highest.0).map(FeatureLevel)
    }

    /// Returns the lowest level that has a behavior.
    ///
    /// # Panics
    ///
    /// Panics if no level has it.
    pub fn first_with(has: impl Fn(&Rules) -> bool) -> FeatureLevel {
        FeatureLevel::all().find(|level| has(level.rules())).expect("some level has each behavior")
    }

    /// Returns the level's row in the table. A level that this binary doesn't know, such as that of
    /// a newer cluster, gets the nearest row.
    #[inline]
    pub fn rules(self) -> &'static Rules {
        LEVELS.get((self.0 as usize).saturating_sub(1)).unwrap_or(&LEVELS[LEVELS.len() - 1])
    }

    /// Whether this level has the commands and settings that level `since` introduced.
    #[inline]
    pub fn includes(self, since: FeatureLevel) -> bool {
        since <= self
    }

    /// The level after this one.
    pub fn next(self) -> FeatureLevel {
        FeatureLevel(self.0 + 1)
    }
}

impl Default for FeatureLevel {
    fn default() -> FeatureLevel {
        FeatureLevel::FIRST
    }
}

impl fmt::Display for FeatureLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The inclusive range of feature levels that a binary supports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Levels {
    /// The oldest supported level, which is level 1 in every release.
    pub lowest: FeatureLevel,
    /// The newest supported level.
    pub highest: FeatureLevel,
}

/// The error returned when a binary doesn't support its cluster's feature level.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "the cluster has feature level {level}, but this binary supports only {}: run a newer version",
    self.supported()
)]
pub struct UnknownLevel {
    /// The cluster's level.
    pub level: FeatureLevel,
    /// The levels that the binary supports.
    pub known: Levels,
}

impl Levels {
    /// The levels that this binary supports.
    pub const KNOWN: Levels =
        Levels { lowest: FeatureLevel::FIRST, highest: FeatureLevel(LEVELS.len() as u32) };

    /// Checks that a binary with these levels can use a state at `level`.
    ///
    /// # Errors
    ///
    /// Returns an error if the level is outside of this range.
    pub fn check(&self, level: FeatureLevel) -> Result<(), UnknownLevel> {
        match (self.lowest..=self.highest).contains(&level) {
            true => Ok(()),
            false => Err(UnknownLevel { level, known: *self }),
        }
    }
}

/// The levels of a member that hasn't announced any: only the first level. This doesn't depend on
/// [`Levels::KNOWN`], because all replicas must agree on it.
impl Default for Levels {
    fn default() -> Levels {
        Levels { lowest: FeatureLevel::FIRST, highest: FeatureLevel::FIRST }
    }
}

impl UnknownLevel {
    fn supported(&self) -> String {
        let Levels { lowest, highest } = self.known;
        if lowest == highest { format!("level {lowest}") } else { format!("levels {lowest} to {highest}") }
    }
}

/// A binary's revision of each feature level, starting with level 2. Level 1 has no revisions.
///
/// Development builds may execute an open level differently. Data directories, archives and
/// peer handshakes therefore carry these revisions, and a build refuses those that differ at the
/// cluster's current level. Backups have no log, so they can move between revisions.
///
/// The text form separates the revisions with dots: `3.1` is revision 3 of level 2 and revision 1
/// of level 3.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Revisions(pub Vec<u32>);

impl Revisions {
    /// Returns the revisions of this binary.
    pub fn known() -> Revisions {
        Revisions(LEVELS.iter().filter_map(|rules| rules.revision).collect())
    }

    /// Parses the text form. Returns `None` if it's empty or malformed.
    pub fn parse(text: &str) -> Option<Revisions> {
        text.split('.').map(|number| number.parse().ok()).collect::<Option<_>>().map(Revisions)
    }

    /// Returns the revision of `level`, or `None` for level 1 and for unsupported levels.
    pub fn of(&self, level: FeatureLevel) -> Option<u32> {
        self.0.get(level.0.checked_sub(FeatureLevel::SECOND.0)? as usize).copied()
    }

    /// Whether both binaries support `level`, but may execute it differently.
    pub fn conflict_at(&self, level: FeatureLevel, other: &Revisions) -> bool {
        self.of(level).zip(other.of(level)).is_some_and(|(ours, theirs)| ours != theirs)
    }
}

impl fmt::Display for Revisions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().map(u32::to_string).collect::<Vec<_>>().join(".").fmt(f)
    }
}

impl Encoding for FeatureLevel {
    const NAME: &'static str = "feature level";
    const VERSION: u8 = 1;

    fn write(&self, out: &mut Vec<u8>) {
        put_varint(out, self.0.into());
    }

    fn read(from: &mut Decoder) -> Result<FeatureLevel, DecodeError> {
        Ok(FeatureLevel(from.varint_u32()?))
    }
}

impl Encoding for Levels {
    const NAME: &'static str = "feature levels";
    const VERSION: u8 = 1;

    fn write(&self, out: &mut Vec<u8>) {
        self.lowest.write(out);
        self.highest.write(out);
    }

    fn read(from: &mut Decoder) -> Result<Levels, DecodeError> {
        Ok(Levels { lowest: FeatureLevel::read(from)?, highest: FeatureLevel::read(from)? })
    }
}
