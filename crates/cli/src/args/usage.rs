//! Turns clap's errors into one line, which repeats no argument that may be a secret.

use std::error::Error;

use clap::error::{ContextKind, ErrorKind};
use pontoon_kv::Setting;

/// Parts of the names of arguments that may get a key or a password, if only by mistake.
const SECRET_NAMES: [&str; 4] = ["FILE", "KEY", "URL", "--servers"];

/// The commands that take keys and values, which may start with a dash.
const COMMANDS_WITH_VALUES: [&str; 6] = ["put", "append", "get", "del", "each", "config"];

/// Maximum length of an unknown flag that is repeated. A longer one may be a secret.
const FLAG_BYTES_MAX: usize = 32;

/// Shortens clap's error to one line.
pub fn usage_error(error: &clap::Error) -> String {
    let context = |kind| error.get(kind).map(ToString::to_string).unwrap_or_default();
    let argument = context(ContextKind::InvalidArg);
    let value = context(ContextKind::InvalidValue);
    let may_be_secret = SECRET_NAMES.iter().any(|name| argument.contains(name))
        || value.contains(['@', '='])
        || value.contains(":/");
    let line = match error.kind() {
        ErrorKind::ValueValidation if may_be_secret => {
            let reason = error.source().map(ToString::to_string).unwrap_or_default();
            format!("invalid value for '{argument}': {reason}")
        }
        // The shell splits a key or password with blanks into several arguments.
        ErrorKind::UnknownArgument if !is_flag(&argument) => {
            "unexpected argument, which isn't shown in case it's a secret: put values with blanks in \
             quotes, and -- before a key or value that starts with a dash"
                .to_string()
        }
        ErrorKind::UnknownArgument => {
            if let Some(name) = argument.strip_prefix("--")
                && Setting::find(name.as_bytes()).is_none()
                && let Some(advice) = Setting::advice_for(name)
            {
                return format!("unknown flag {argument}: {advice}");
            }
            let usage = context(ContextKind::Usage);
            let is_in = |command: &str| usage.contains(&format!("pontoon {command} "));
            let line = one_line(error);
            if is_in("cli") && error.get(ContextKind::SuggestedArg).is_none() {
                format!("`pontoon cli` has no flag {argument}")
            } else if COMMANDS_WITH_VALUES.into_iter().any(is_in) {
                line
            } else {
                // clap would suggest passing the flag as a file name, or sending it as a command.
                line.split("; to pass ").next().unwrap_or_default().to_string()
            }
        }
        _ => one_line(error),
    };
    format!("{line}; see --help")
}

fn is_flag(argument: &str) -> bool {
    let is_name =
        |name: &str| name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_'));
    match argument.strip_prefix("--") {
        Some(name) => name.len() <= FLAG_BYTES_MAX && is_name(name),
        None => argument.starts_with('-') && argument.len() == 2,
    }
}

fn one_line(error: &clap::Error) -> String {
    let text = error.render().to_string();
    let message = text
        .split("\n\nUsage:")
        .next()
        .and_then(|text| text.split("\n\nFor more").next())
        .unwrap_or_default();
    let words: Vec<_> = message.trim_start_matches("error: ").split_whitespace().collect();
    words.join(" ").replace(" tip: ", "; ")
}
