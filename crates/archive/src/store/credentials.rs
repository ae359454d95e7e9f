//! Reads AWS credentials from the environment, and keeps them out of error messages.

use std::env;

use object_store::aws::AmazonS3Builder;
use pontoon_cli_support::{login, terminal::output::hide_logins};

/// Even the key id is hidden, because people swap it with the key.
const VARIABLES: [&str; 3] = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"];

/// Shorter values, as in test setups, would also match ordinary words of an error.
const HIDDEN_BYTES_MIN: usize = 8;

/// Returns the settings in the `AWS_*` variables, without any blanks around the credentials.
pub(super) fn builder_from_environment() -> AmazonS3Builder {
    let mut builder = AmazonS3Builder::from_env();
    for (variable, value) in values() {
        let key = variable.to_ascii_lowercase().parse().expect("the library reads this variable");
        builder = builder.with_config(key, value);
    }
    builder
}

/// Removes credentials from the text of an error. After its message, S3 repeats the request's
/// headers, both as text and in hexadecimal.
pub(super) fn redact(error: &str) -> String {
    let error = hide_logins(error.split_inclusive("</Message>").next().unwrap_or_default());
    let values = values().filter(|(_, value)| value.len() >= HIDDEN_BYTES_MIN);
    values.fold(error, |error, (_, value)| error.replace(&value, "***"))
}

fn values() -> impl Iterator<Item = (&'static str, String)> {
    VARIABLES.into_iter().filter_map(|name| Some((name, login::trim(&env::var(name).ok()?).to_string())))
}
