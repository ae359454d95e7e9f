//! The shape of a local path. Commands create missing directories, so a mistyped URL, a variable
//! that nobody has expanded or a quote that nobody has removed would otherwise become one.

use std::{
    net::Ipv4Addr,
    path::{Path, PathBuf},
};

use clap::builder::{OsStringValueParser, TypedValueParser};

/// The punctuation that an ordinary name may have after its first character.
const PUNCTUATION: &str = " ._-+,@#%&'()[]~";

const NOT_LOCAL: &str = "it doesn't look like a local path: remove any quotes, write the full path instead of \
    ~ or a variable, and put ./ before an unusual name";

/// Checks that a path can only be meant as a local one. Its first name, and each that doesn't exist
/// yet, must be ordinary or follow `./`.
///
/// # Errors
///
/// Returns a reason that doesn't quote the path, which may be a URL with a password.
pub fn check_local(path: &Path) -> Result<(), &'static str> {
    let text = path.to_string_lossy();
    if text.is_empty() {
        return Err("it's empty: use . for the working directory");
    }
    if text.contains(char::is_control) {
        return Err("it contains a control character, such as the carriage return of a CRLF line ending");
    }
    let first = text.split('/').next().unwrap_or_default();
    let is_local = !text.contains("://")
        && (first.is_empty() || is_ordinary(first))
        && path.ancestors().take_while(|path| !path.exists()).all(ends_ordinarily)
        && possible_host(&text).is_none_or(|directory| Path::new(directory).is_dir());
    is_local.then_some(()).ok_or(NOT_LOCAL)
}

/// A clap value parser for a path that passes [`check_local`].
pub fn local() -> impl TypedValueParser<Value = PathBuf> {
    OsStringValueParser::new().map(PathBuf::from).try_map(|path| check_local(&path).map(|()| path))
}

/// Whether a path's last name is ordinary or follows `./`. After the first name, `:` and `=` no
/// longer suggest a host or an assignment.
fn ends_ordinarily(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let text = path.to_string_lossy();
    is_ordinary(&name.replace([':', '='], "_")) || text.trim_end_matches('/').ends_with(&format!("./{name}"))
}

fn is_ordinary(name: &str) -> bool {
    let is_allowed = |(at, letter): (usize, char)| match letter {
        '.' | '_' | '-' | char::REPLACEMENT_CHARACTER => true,
        _ if letter.is_alphanumeric() => true,
        ':' => is_in_time(name, at),
        _ => at > 0 && (PUNCTUATION.contains(letter) || !letter.is_ascii()),
    };
    // An environment file keeps trailing blanks and comments.
    name.char_indices().all(is_allowed) && !name.ends_with(' ') && !name.contains(" #")
}

/// Whether the colon at this index is part of a time such as `03:06`, which backups often have in
/// their names.
fn is_in_time(name: &str, at: usize) -> bool {
    let is_digit = |byte: &u8| byte.is_ascii_digit();
    let (before, after) = (name[..at].bytes().rev(), name[at + 1..].bytes());
    before.take_while(is_digit).count() >= 2 && after.take_while(is_digit).count() == 2
}

/// Returns the first directory of a path that could also be a URL with a part missing, such as
/// `//nas/backups`, `s3//backups`, `me@nas/backups` or `s3.amazonaws.com/backups`.
fn possible_host(path: &str) -> Option<&str> {
    if let Some(rest) = path.strip_prefix("//") {
        return Some(&path[..2 + rest.find('/').unwrap_or(rest.len())]);
    }
    let (first, rest) = path.split_once('/')?;
    let labels = Vec::from_iter(first.split('.'));
    let is_domain = matches!(labels[..], [start, _, .., end] if !start.is_empty() && end.chars().all(char::is_alphabetic));
    (rest.starts_with('/') || is_domain || first.contains('@') || first.parse::<Ipv4Addr>().is_ok())
        .then_some(first)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ordinary_paths_are_local() {
        let paths = "-|.|..|../a|/|a|a/|.hidden/a|/mnt/a:b/./$c|/mnt/day=1|/mnt//a|./s3:/a|./~|src//a|//tmp/a|my backups/a|données/a|\
            备份|v0.3.0/a|backups.d/a|shop.example.com.rdb|a (1).rdb|a.rdb~|db@1|2026-12-24T03:06:09+02:00.backup|a/b:c";
        for path in paths.split('|') {
            assert_eq!(check_local(Path::new(path)), Ok(()), "{path}");
        }
    }

    #[test]
    fn urls_and_unexpanded_text_are_not_local() {
        let paths = "|\"s3://a/b\"|'/a'|“s3://a”| /a|/a\r|s3:/a|s3:a|s3//a|s3;//a|s3 ://a|/mnt/s3://a|arn:aws:s3:::a|\
            nas:/a|me@nas1:a|me@nas/a|minio1:9000/a|10.0.0.5/a|a.s3.amazonaws.com/b|//no-such-host/a|\\\\nas\\a|C:\\a|~|~/a|~me/a|\
            $DIR/a|${DIR}|a-$DATE|%DIR%/a|{{ dir }}|<dir>|`pwd`/a|PONTOON_ARCHIVE=/a|\
            /mnt/a # on the NAS|/mnt/a |/mnt/${NAS}/a|/mnt/a\"|\u{feff}/a";
        for path in paths.split('|') {
            assert!(check_local(Path::new(path)).is_err(), "{path}");
        }
    }
}
