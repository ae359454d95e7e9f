//! Peer protocol version negotiation, which lets members run different binaries.
//!
//! A future release may add a protocol version with new or changed frames. That release must still
//! speak the previous version and may only append fields to the Hello, so that rolling upgrades
//! work.

use std::{fmt, ops::RangeInclusive};

use pontoon_kv::{FeatureLevel, Levels, Revisions};

use super::Refusal;

/// The version information that a binary announces to other members.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Build {
    /// The Pontoon version, for display only.
    pub version: String,
    /// Versions of the peer protocol that the build speaks.
    pub protocols: RangeInclusive<u16>,
    /// The feature levels that the build supports.
    pub levels: Levels,
    /// The revisions of those levels.
    pub revisions: Revisions,
}

/// Describes the running build.
impl Default for Build {
    fn default() -> Build {
        Build {
            version: env!("CARGO_PKG_VERSION").to_string(),
            protocols: 14..=14,
            levels: Levels::KNOWN,
            revisions: Revisions::known(),
        }
    }
}

impl Build {
    /// Returns a build that poses as the next release in upgrade tests, with one more feature level
    /// and protocol version.
    pub fn next_release() -> Build {
        let Build { version, protocols, levels, mut revisions } = Build::default();
        revisions.0.push(1);
        Build {
            version: format!("{version}-next"),
            protocols: *protocols.start()..=*protocols.end() + 1,
            levels: Levels { highest: levels.highest.next(), ..levels },
            revisions,
        }
    }

    /// Returns the peer protocol version that two binaries use with each other: the lower of their
    /// highest versions. Returns `None` if either binary no longer supports it.
    pub fn common_protocol(&self, other: &Build) -> Option<u16> {
        let common = *self.protocols.end().min(other.protocols.end());
        let is_spoken = self.protocols.contains(&common) && other.protocols.contains(&common);
        is_spoken.then_some(common)
    }

    /// Checks that the two binaries execute a log at feature level `level` identically.
    ///
    /// # Errors
    ///
    /// Returns the refusal to send if they have different revisions of that level.
    pub fn check_revision(&self, other: &Build, level: FeatureLevel) -> Result<(), Refusal> {
        if !self.revisions.conflict_at(level, &other.revisions) {
            return Ok(());
        }
        Err(format!(
            "the servers run different development builds ({}+{} and {}+{}), whose data could diverge at \
             feature level {level}: run the same build on all servers",
            self.version, self.revisions, other.version, other.revisions
        )
        .into())
    }
}

impl fmt::Display for Build {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (lowest, highest) = self.protocols.clone().into_inner();
        write!(f, "Pontoon {} (protocols {lowest} to {highest})", self.version)
    }
}
