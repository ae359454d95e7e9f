//! The Redis modules whose commands are built in.
//!
//! Pontoon can't load modules, but libraries such as LlamaIndex look for these names before they
//! use search.

use pontoon_kv::{FeatureLevel, registry::Categories};
use pontoon_resp::Reply;

use super::words::bulk;

pub(super) struct Module {
    pub(super) name: &'static str,
    /// The version whose commands Pontoon follows: 21005 stands for 2.10.5.
    pub(super) version: i64,
    pub(super) commands: Categories,
}

const MODULES: &[Module] = &[
    Module { name: "search", version: 21005, commands: Categories::SEARCH },
    Module { name: "ReJSON", version: 80800, commands: Categories::JSON },
    Module { name: "bf", version: 20802, commands: Categories::BLOOM },
];

/// The modules to report.
pub(super) fn at_level(level: FeatureLevel) -> impl Iterator<Item = &'static Module> {
    let is_reported = move |module: &&Module| {
        level.rules().lists_modules && Categories::at_level(level).contains(module.commands)
    };
    MODULES.iter().filter(is_reported)
}

/// The reply to `MODULE LIST`, which is also a part of the reply to `HELLO`.
pub(super) fn list(level: FeatureLevel) -> Reply {
    let describe = |module: &Module| {
        Reply::Map(vec![
            (bulk("name"), bulk(module.name)),
            (bulk("ver"), Reply::Integer(module.version)),
            (bulk("path"), bulk("")),
            (bulk("args"), Reply::Array(Vec::new())),
        ])
    };
    Reply::Array(at_level(level).map(describe).collect())
}
