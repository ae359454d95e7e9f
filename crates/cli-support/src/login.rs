//! Passwords and secrets. They come from files or the environment, because the process list shows
//! flags to all users of the machine.

use std::{
    env::{self, VarError},
    fmt::Display,
    path::{Path, PathBuf},
};

use clap::Args;
use pontoon_net::{Reloaded, input};
use pontoon_resp::ErrorCode;

/// How comments and other boilerplate lines begin. They're public, so they're never a secret.
const COMMENT_STARTS: [&str; 4] = ["#", "// ", "; ", "-----"];

/// The environment variables that contain a password.
const PASSWORD_VARIABLES: [&str; 2] = ["PONTOON_PASSWORD", "PONTOON_SOURCE_PASSWORD"];

/// User and password that a client sends with `AUTH`.
#[derive(Debug, Clone)]
pub struct Login {
    /// The user name, or `None` for the `default` user.
    pub user: Option<String>,
    /// The password in plain text.
    pub password: Reloaded<String>,
}

impl Login {
    /// Returns `None` if neither is given. A user without a password gets an empty one, which the
    /// rule `nopass` accepts. Skipping `AUTH` would run the commands as `default` instead.
    pub fn new(user: Option<String>, password: Option<Reloaded<String>>) -> Option<Login> {
        let user = user.filter(|user| !user.is_empty());
        let password = password.or_else(|| user.is_some().then(|| String::new().into()))?;
        Some(Login { user, password })
    }

    /// Returns the `AUTH` command for these credentials.
    pub fn request(&self) -> Vec<String> {
        ["AUTH".to_string()].into_iter().chain(self.user.clone()).chain([self.password.get()]).collect()
    }
}

/// Options for a password.
#[derive(Debug, Clone, Args)]
pub struct PasswordArgs {
    /// File containing the password. Alternatively, put the password itself in `PONTOON_PASSWORD`
    #[arg(long = "password-file", value_name = "FILE", env = "PONTOON_PASSWORD_FILE", value_parser = read_argument)]
    of_file: Option<Reloaded<String>>,
    #[arg(skip = from_environment("PONTOON_PASSWORD"))]
    of_environment: Option<String>,
}

impl PasswordArgs {
    /// Returns the password from `--password-file`, falling back to `PONTOON_PASSWORD`.
    pub fn password(&self) -> Option<Reloaded<String>> {
        self.of_file.clone().or_else(|| self.of_environment.clone().map(Reloaded::from))
    }
}

/// Returns the [`password`] in an environment variable, or `None` if it's unset. An invalid one has
/// already been refused by [`check_environment`].
pub fn from_environment(variable: &str) -> Option<String> {
    assert!(PASSWORD_VARIABLES.contains(&variable), "{variable} must be checked at startup");
    password(&env::var(variable).ok()?).ok()
}

/// Checks the environment variables that contain a password or the cluster's secret.
///
/// # Errors
///
/// Returns a message that names the first invalid variable.
pub fn check_environment() -> Result<(), String> {
    for variable in PASSWORD_VARIABLES.into_iter().chain(["PONTOON_SECRET"]) {
        let checked = match env::var(variable) {
            Ok(text) if PASSWORD_VARIABLES.contains(&variable) => password(&text).map(drop),
            Ok(_) | Err(VarError::NotPresent) => Ok(()),
            Err(VarError::NotUnicode(_)) => Err("it isn't UTF-8 text"),
        };
        checked.map_err(|reason| format!("cannot use {variable}: {reason}"))?;
    }
    Ok(())
}

/// A clap value parser that reads a [`password`] from a file, and follows its changes.
///
/// # Errors
///
/// Returns an error if the file is unreadable or invalid.
pub fn read_argument(path: &str) -> Result<Reloaded<String>, String> {
    let path = PathBuf::from(path);
    Reloaded::follow("password", vec![path.clone()], move |_| read(&path, password))
}

/// Reads and parses a file that contains a password, a secret or a private key.
///
/// # Errors
///
/// Returns an error if the file is unreadable, or `parse` rejects it.
pub fn read<T, E: Display>(path: &Path, parse: impl Fn(&str) -> Result<T, E>) -> Result<T, String> {
    let refusal =
        |reason: &dyn Display| format!("cannot use {}: {reason}", input::redacted_path(path).display());
    let text = input::read_text(path).map_err(|error| refusal(&error))?;
    parse(&text).map_err(|error| refusal(&error))
}

/// Returns the only line of [`secrets`], which is empty if the text is blank.
///
/// # Errors
///
/// Fails like [`secrets`], and if there are several lines.
pub fn password(text: &str) -> Result<String, &'static str> {
    // Password generators also use `#`, and a comment is rarely one word alone in its file.
    let word = trim(text);
    if !word.contains(|letter: char| letter.is_whitespace() || letter.is_control()) {
        return Ok(word.to_string());
    }
    Some(secrets(text)?)
        .filter(|lines| !lines.contains('\n'))
        .ok_or("it has several lines: keep only the password, and start any comments with #")
}

/// Returns the lines of a text without comments, blank lines, and the invisible characters around
/// each line.
///
/// # Errors
///
/// Fails if the text has only comments, or isn't text. The message doesn't quote it.
pub fn secrets(text: &str) -> Result<String, &'static str> {
    let is_comment = |line: &&str| COMMENT_STARTS.iter().any(|start| line.starts_with(start));
    let (comments, lines): (Vec<_>, Vec<_>) =
        text.split(['\n', '\r']).map(trim).filter(|line| !line.is_empty()).partition(is_comment);
    if lines.is_empty() && !comments.is_empty() {
        return Err("it contains only comments, such as lines that start with #");
    }
    if lines.iter().any(|line| line.contains(|letter: char| letter.is_control() && letter != '\t')) {
        return Err("it contains control characters: save it as UTF-8 text");
    }
    Ok(lines.join("\n"))
}

/// Removes the blanks and zero-width characters that editors and web pages leave around a secret.
pub fn trim(text: &str) -> &str {
    text.trim_matches(|letter: char| {
        letter.is_whitespace() || matches!(letter, '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}')
    })
}

/// Prepares a server's error for a message: removes [secrets](without_secrets), and appends advice
/// if it was caused by authentication or TLS.
pub fn with_advice(refusal: &str) -> String {
    format!("{}{}", without_secrets(refusal), advice(refusal).unwrap_or_default())
}

/// Removes the arguments that Redis's errors quote and that may be passwords: those of an unknown
/// command, and any ACL rule that isn't about commands, keys or channels.
pub fn without_secrets(error: &str) -> String {
    let error = error.split(", with args beginning with").next().unwrap_or_default();
    if let Some((start, rest)) = error.split_once("SETUSER modifier '")
        && !rest.starts_with(['+', '-', '~', '%', '&'])
        && !rest.starts_with("db=")
    {
        let reason = rest.rsplit_once("': ").map_or("", |(_, reason)| reason);
        return format!("{start}SETUSER modifier '***': {reason}");
    }
    error.to_string()
}

/// Returns a parenthesized hint about the flags to change after an authentication or TLS error, or
/// `None` for other errors.
pub fn advice(refusal: &str) -> Option<&'static str> {
    // The Clerk's errors quote a server's error, after a colon.
    refusal.split(": ").find_map(|part| match ErrorCode::of(part)? {
        ErrorCode::NeedsTls => Some(" (set --tls-ca-cert-file)"),
        ErrorCode::NoAuth => Some(" (set PONTOON_PASSWORD or --password-file)"),
        ErrorCode::WrongPass => Some(" (check --user and the password)"),
        _ => None,
    })
}

/// Returns `BYTES` cryptographically secure random bytes in hexadecimal.
pub fn random_hex<const BYTES: usize>() -> String {
    let mut bytes = [0; BYTES];
    getrandom::fill(&mut bytes).expect("the operating system provides random bytes");
    hex::encode(bytes)
}
