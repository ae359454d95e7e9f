//! Versions of the peer protocol, so that members with different programs understand each other.
//!
//! A later release may add a version with other frames, or change the meaning of frames. Such a
//! release still speaks the earlier version, and only adds fields to the end of the Hello. So
//! servers can be upgraded one by one.

use std::{fmt, ops::RangeInclusive};

use pontoon_kv::Levels;

/// A build, as it introduces itself to other members.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Build {
    /// Version of Pontoon, for people.
    pub version: String,
    /// Versions of the peer protocol that the build speaks.
    pub protocols: RangeInclusive<u16>,
    pub levels: Levels,
}

/// Describes the running build.
impl Default for Build {
    fn default() -> Build {
        Build { version: env!("CARGO_PKG_VERSION").to_string(), protocols: 12..=12, levels: Levels::KNOWN }
    }
}

impl Build {
    /// For tests of upgrades: returns a build that poses as the next release, with one more
    /// feature level and protocol version.
    pub fn next_release() -> Build {
        let Build { version, protocols, levels } = Build::default();
        Build {
            version: format!("{version}-next"),
            protocols: *protocols.start()..=*protocols.end() + 1,
            levels: Levels { highest: levels.highest.next(), ..levels },
        }
    }

    /// Returns the version of the peer protocol that two programs use with each other: the lower of
    /// their two highest versions. Returns `None` if one of them no longer speaks that version.
    pub fn common_protocol(&self, other: &Build) -> Option<u16> {
        let common = *self.protocols.end().min(other.protocols.end());
        let is_spoken = self.protocols.contains(&common) && other.protocols.contains(&common);
        is_spoken.then_some(common)
    }
}

impl fmt::Display for Build {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (lowest, highest) = self.protocols.clone().into_inner();
        write!(f, "Pontoon {} (versions {lowest} to {highest})", self.version)
    }
}
