//! Metered JSONPath evaluation, which the JSON commands and search indexes share.

pub(crate) mod excerpt;
pub(crate) mod meter;
mod pattern;
pub(crate) mod place;
pub(crate) mod search;
