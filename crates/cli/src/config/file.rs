//! The configuration file: TOML, with the flags' names as keys.

use std::{ops::Range, path::Path};

use clap::Args;
use pontoon_kv::Setting;
use pontoon_net::input;

use super::{RawSettings, limits::GivenLimits};

/// Reads a configuration file. Errors are user-facing messages.
pub fn read(path: &Path) -> Result<RawSettings, String> {
    let text = input::read_text(path)
        .map_err(|error| format!("cannot read the configuration file {}: {error}", path.display()))?;
    let table: toml::Table = text.parse().map_err(|error| malformed(path, &text, &error))?;
    let known = keys();
    if let Some(key) = table.keys().find(|key| !known.contains(key)) {
        let advice = Setting::advice_for(key)
            .unwrap_or("correct or remove it (`pontoon serve --help` lists all settings)");
        return Err(format!("{}: unknown setting {key:?}: {advice}", path.display()));
    }
    let limits = GivenLimits::from_table(&table).map_err(|error| format!("{}: {error}", path.display()))?;
    Ok(RawSettings { limits, ..toml::from_str(&text).map_err(|error| malformed(path, &text, &error))? })
}

/// Returns all valid keys: the flag names, plus `password` and `secret`, which have no flag.
fn keys() -> Vec<String> {
    let flags = RawSettings::augment_args(clap::Command::new("settings"));
    flags
        .get_arguments()
        .filter_map(|flag| flag.get_long())
        .chain(["password", "secret"])
        .map(str::to_string)
        .collect()
}

/// Describes an error without the offending value, which may be a password.
fn malformed(path: &Path, text: &str, error: &toml::de::Error) -> String {
    let at = error.span().map_or(0, |Range { start, .. }| start.min(text.len()));
    let line = text.as_bytes()[..at].iter().filter(|byte| **byte == b'\n').count() + 1;
    let message = error.message().split_whitespace().collect::<Vec<_>>().join(" ");
    let message = match message.rsplit_once(", expected ") {
        // Anything without quotes is read as a number or a Boolean.
        Some((_, "nothing" | "a string" | "path string")) => "text must be in quotes".to_string(),
        Some((_, expected)) if message.starts_with("invalid type") => format!("expected {expected}"),
        Some(("key with no value", _)) => format!(
            "{message}. This file must be TOML. For a redis.conf, see docs/move-from-redis.md#settings"
        ),
        _ => message,
    };
    format!("{}, line {line}: {message}", path.display())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_redis_conf_gets_advice_without_its_values() {
        let text = "# orders\nrequirepass sesame\n";
        let error = malformed(Path::new("redis.conf"), text, &text.parse::<toml::Table>().unwrap_err());
        assert!(
            error.contains("line 2") && error.contains("move-from-redis") && !error.contains("sesame"),
            "{error}"
        );
    }
}
