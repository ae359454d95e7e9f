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

/// How comments begin. They're public, so they're never a secret.
const COMMENT_STARTS: [&str; 3] = ["#", "// ", "; "];

/// What precedes a quoted word of the request in those of Redis's errors that a password can reach.
const QUOTE_STARTS: [&str; 5] = [
    "unknown command '",
    "unknown subcommand '",
    "unknown subcommand or wrong number of arguments for '",
    "HELLO option '",
    "CONFIG SET - '",
];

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
            Err(VarError::NotUnicode(_)) => Err("it isn't UTF-8 text".to_string()),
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

/// Returns the only one of the [`lines`] that isn't a comment, which is empty if the text is blank.
///
/// # Errors
///
/// Fails like [`lines`], and if there are several.
pub fn password(text: &str) -> Result<String, String> {
    // Password generators also use `#`, and a comment is rarely one word alone in its file.
    let word = trim(text);
    if !word.contains(|letter: char| letter.is_whitespace() || letter.is_control()) {
        return Ok(word.to_string());
    }
    match Vec::from_iter(lines(text)?.into_iter().filter(|(_, line)| !is_comment(line)))[..] {
        [(first, _), (second, _), ..] => Err(format!(
            "it has several lines ({first} and {second}): keep only the password, and start any comments with #"
        )),
        ref rest => Ok(rest.iter().map(|(_, line)| *line).collect()),
    }
}

/// Returns the lines of a text that aren't blank, [trimmed](trim) and with their numbers from 1.
///
/// # Errors
///
/// Fails if the text has only comments, or isn't text. The message doesn't quote it.
pub fn lines(text: &str) -> Result<Vec<(usize, &str)>, String> {
    let all = text.lines().flat_map(|line| line.split('\r')).map(trim);
    let lines = Vec::from_iter((1..).zip(all).filter(|(_, line)| !line.is_empty()));
    if !lines.is_empty() && lines.iter().all(|(_, line)| is_comment(line)) {
        return Err("it contains only comments, such as lines that start with #".to_string());
    }
    let is_binary =
        |line: &str| !is_comment(line) && line.contains(|letter: char| letter.is_control() && letter != '\t');
    match lines.iter().find(|(_, line)| is_binary(line)) {
        Some((number, _)) => Err(format!("line {number} contains control characters: save it as UTF-8 text")),
        None => Ok(lines),
    }
}

/// Whether one of the [`lines`] is a comment.
pub fn is_comment(line: &str) -> bool {
    COMMENT_STARTS.iter().any(|start| line.starts_with(start))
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

/// Removes the words that Redis's errors quote and that may be passwords. Only those with the shape
/// of a name remain, and ACL rules about commands, keys or channels.
pub fn without_secrets(error: &str) -> String {
    let error = error.split(", with args beginning with").next().unwrap_or_default();
    if let Some((start, rest)) = error.split_once("SETUSER modifier '") {
        let (rule, reason) = rest.rsplit_once("': ").unwrap_or((rest, ""));
        let is_public = (rule.starts_with(['+', '-', '~', '%', '&']) || rule.starts_with("db="))
            && rule.bytes().all(|byte| byte.is_ascii_graphic() && !b"<>#".contains(&byte));
        return format!("{start}SETUSER modifier '{}': {reason}", if is_public { rule } else { "***" });
    }
    let Some(start) = QUOTE_STARTS.iter().find_map(|start| Some(error.find(start)? + start.len())) else {
        return error.to_string();
    };
    // Only settings have digits in their names.
    let is_setting = error[..start].contains("CONFIG SET");
    let is_in_name = |letter: char| {
        letter.is_ascii_alphabetic() || "._-|".contains(letter) || is_setting && letter.is_ascii_digit()
    };
    let after_name = error[start..].trim_start_matches(is_in_name);
    let shown = match after_name.chars().next() {
        _ if after_name == "'" || after_name.starts_with("'. ") || after_name.starts_with("': ") => {
            return error.to_string();
        }
        // This separator is the mistake, such as a no-break space.
        Some(next) if next == '=' || trim(&next.to_string()).is_empty() => {
            error.len() - after_name.len() + next.len_utf8()
        }
        _ => start,
    };
    format!("{}***'", &error[..shown])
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
