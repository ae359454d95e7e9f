//! Passwords and secrets. They come from files or the environment, because the process list shows
//! flags to all users of the machine.

use std::{fs::File, io::Read, path::Path};

use clap::Args;
use pontoon_resp::ErrorCode;

/// Maximum length of a secret or password. This limit refuses wrong files, such as `/dev/zero`.
pub const SECRET_BYTES_MAX: usize = 1024;

/// User and password that a client sends with `AUTH`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Login {
    /// `None`: the user `default`.
    pub user: Option<String>,
    pub password: String,
}

impl Login {
    pub fn request(&self) -> Vec<&str> {
        ["AUTH"].into_iter().chain(self.user.as_deref()).chain([&*self.password]).collect()
    }
}

/// Options for a password.
#[derive(Debug, Clone, Args)]
pub struct PasswordArgs {
    /// File with the password. The environment variable `PONTOON_PASSWORD` can have the password
    /// itself
    #[arg(long = "password-file", value_name = "FILE", env = "PONTOON_PASSWORD_FILE", value_parser = read_argument)]
    of_file: Option<String>,
    #[arg(skip = from_environment("PONTOON_PASSWORD"))]
    of_environment: Option<String>,
}

impl PasswordArgs {
    pub fn password(&self) -> Option<String> {
        self.of_file.clone().or_else(|| self.of_environment.clone())
    }
}

pub fn from_environment(variable: &str) -> Option<String> {
    std::env::var(variable).ok()
}

pub fn read_argument(path: &str) -> Result<String, String> {
    read(path.as_ref())
}

/// Reads a password or secret from a file. A line break at the end of the file doesn't count.
pub fn read(path: &Path) -> Result<String, String> {
    let mut text = String::new();
    let read = File::open(path)
        .and_then(|file| file.take(SECRET_BYTES_MAX as u64 + 2).read_to_string(&mut text))
        .map_err(|error| format!("cannot read {}: {error}", path.display()));
    read.map(|_| text.trim_end_matches(['\r', '\n']).to_string())
}

/// Adds advice to a server's error, if the login or TLS is its cause.
pub fn with_advice(refusal: &str) -> String {
    format!("{refusal}{}", advice(refusal).unwrap_or_default())
}

/// Returns the flags to change after an error with the code of a login or of TLS, in parentheses.
pub fn advice(refusal: &str) -> Option<&'static str> {
    // The Clerk's errors quote a server's error, after a colon.
    refusal.split(": ").find_map(|part| match ErrorCode::of(part)? {
        ErrorCode::NeedsTls => Some(" (set --tls-ca-cert-file)"),
        ErrorCode::NoAuth => Some(" (set PONTOON_PASSWORD or --password-file)"),
        ErrorCode::WrongPass => Some(" (check --user and the password)"),
        _ => None,
    })
}

pub fn random_hex<const BYTES: usize>() -> String {
    let mut bytes = [0; BYTES];
    getrandom::fill(&mut bytes).expect("the operating system provides random bytes");
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
