//! The values of `--databases`.

use std::{fmt, str::FromStr};

use pontoon_kv::Database;

/// A database of the source, and its number in the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Mapping {
    pub(crate) source: u64,
    pub(crate) target: u64,
}

impl fmt::Display for Mapping {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.source, self.target)
    }
}

impl FromStr for Mapping {
    type Err = String;

    /// Parses `SOURCE:TARGET`, or one number for both.
    fn from_str(text: &str) -> Result<Mapping, String> {
        let (source, target) = text.split_once(':').unwrap_or((text, text));
        let (Ok(source), Ok(target)) = (source.parse(), target.parse()) else {
            return Err("use a number such as 3, or SOURCE:TARGET such as 3:7".into());
        };
        if target >= u64::from(Database::COUNT) {
            return Err(format!("Pontoon supports only databases 0 to 15: choose one, as in {source}:7"));
        }
        Ok(Mapping { source, target })
    }
}
