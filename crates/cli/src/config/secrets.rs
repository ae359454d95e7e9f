//! The shape of the cluster's secrets.
//!
//! A server accepts any peer that knows one of its secrets, and the cluster works just as well if
//! that's a public header or an unfilled placeholder. So a line counts as a secret only if it looks
//! like one, or if the operator vouches for it.

use std::{collections::BTreeSet, ops::RangeInclusive};

use pontoon_cli_support::login;

/// The length of a secret. A shorter one could be guessed: if a member connects to an attacker, for
/// example at an outdated address, the attacker gets a MAC to test guesses against offline.
const BYTES: RangeInclusive<usize> = 16..=1024;
/// An old and a new secret, and one from an unfinished rotation. More are a key or a vault.
const COUNT_MAX: usize = 3;
/// A random word has at least this many different characters, unlike a ruler or `xxxx`.
const VARIETY_MIN: usize = 6;
/// Exempts the next line from the shape. It's a comment, so that 0.3.0 reads the same secrets.
const VOUCHER: &str = "# the next line is a secret";

/// Returns the secrets in a file, variable or setting. There is at least one.
///
/// # Errors
///
/// Returns a message that names the first invalid line, without quoting it.
pub fn parse(text: &str) -> Result<Vec<String>, String> {
    let lines = login::lines(text)?;
    let secrets = Vec::from_iter(lines.iter().filter(|(_, line)| !login::is_comment(line)));
    if secrets.is_empty() {
        return Err("it's empty: create a file with `pontoon secret FILE`".to_string());
    }
    for (at, &&(number, line)) in secrets.iter().enumerate() {
        let (min, max) = BYTES.into_inner();
        if !BYTES.contains(&line.len()) {
            return Err(format!("line {number} has {} bytes: a secret has from {min} to {max}", line.len()));
        }
        if lines.contains(&(number - 1, VOUCHER)) {
            continue;
        }
        let flaw = match () {
            () if at >= COUNT_MAX => "is one more than a rotation needs",
            () if !is_word(line) => "isn't a random word of letters, digits and +/=._-",
            () if is_generated(line) => continue,
            () if secrets.len() > 1 => "is one of several, but isn't random hex or base64",
            () if !is_token(line) => "isn't a random word of letters, digits and _-",
            () => continue,
        };
        return Err(format!(
            "line {number} {flaw}, so it may be public: remove it, or create a file with `pontoon secret FILE`. \
             If it is a secret, put `{VOUCHER}` above it"
        ));
    }
    Ok(secrets.into_iter().map(|(_, line)| line.to_string()).collect())
}

fn is_word(line: &str) -> bool {
    line.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"+/=._-".contains(&byte))
        && BTreeSet::from_iter(line.bytes()).len() >= VARIETY_MIN
}

/// Whether a word is like a UUID or a password generator's output, whose digits are scattered. A
/// name has at most one number, such as a year.
fn is_token(word: &str) -> bool {
    let numbers = word.split(|letter: char| !letter.is_ascii_digit()).filter(|number| !number.is_empty());
    numbers.count() >= 2 && word.contains(char::is_alphabetic) && !word.contains(['/', '=', '.'])
}

/// Whether a word is random hex or base64, rather than a name, a path or a time.
fn is_generated(word: &str) -> bool {
    let has = |class: fn(&u8) -> bool| word.as_bytes().iter().any(class);
    let is_hex = !has(|byte| !byte.is_ascii_hexdigit()) && has(u8::is_ascii_alphabetic);
    let digits = word.trim_end_matches('=');
    let is_base64 =
        !digits.contains(['=', '.', '_', '-']) && has(u8::is_ascii_lowercase) && has(u8::is_ascii_uppercase);
    // Random base64 may lack digits, so its padding or its length can stand in for them.
    let is_long = word.len() >= if has(u8::is_ascii_digit) || digits != word { 24 } else { 48 };
    is_hex || is_base64 && is_long
}

#[cfg(test)]
mod tests {
    use super::*;

    const NEW: &str = "q83vEjRWeJq83vEj+WeJq83vEjRW/Jq83vEjRWeJq80=";

    #[test]
    fn generated_secrets_work_alone_and_in_a_rotation() {
        let without_digits = ["qRsvEjRWeJqHvEjxWeJqKLvEjRWmJqPOvEjRWeJqaBc=", &"qRsvEjRWeJqH".repeat(4)];
        for old in ["0123456789abcdef", NEW, &login::random_hex::<32>()].into_iter().chain(without_digits) {
            assert_eq!(parse(old).unwrap(), [old]);
            assert_eq!(parse(&format!("# Managed by hand\n{old}\r\n\n{NEW}\n")).unwrap(), [old, NEW]);
        }
    }

    #[test]
    fn a_public_line_is_refused_by_its_number() {
        let never = "This file is managed by us|$ANSIBLE_VAULT;1.1;AES256|-----BEGIN PRIVATE KEY-----|[cluster-secret-file]|\
            {{vault_pontoon_secret}}|${PONTOON_SECRET_1}|<your-secret-here>|====================|xxxxxxxxxxxxxxxxxxxx|\
            DO_NOT_EDIT_THIS_FILE|production-cluster-2026|ProductionSecret2026|/etc/pontoon/secrets/production/1|\
            20261224030609123|ManagedByTheDeploymentDoNotEdit|SECRET=qRsvEjRWeJqHvEjxWeJq1|your-secret-goes-here";
        let only_alone = "9b1deb4d-3b7d-4bad-9bdd-2b0d7b3dcb6d|ohph4Eech7ahd0Qu|Drmhze6EPcv0fN_81Bj-nA";
        for line in never.split('|').chain(only_alone.split('|')) {
            assert_eq!(parse(line).is_ok(), only_alone.contains(line), "{line}");
            for (number, text) in [(1, format!("{line}\n{NEW}")), (4, format!("# a\r\n{NEW}\r\n\r\n{line}"))]
            {
                let error = parse(&text).unwrap_err();
                assert!(error.starts_with(&format!("line {number} ")) && !error.contains(line), "{error}");
            }
            assert_eq!(parse(&format!("{VOUCHER}\n{line}\n{NEW}")).unwrap(), [line, NEW]);
            assert!(parse(&format!("{VOUCHER}\n{NEW}\n{line}")).is_err(), "{line}");
        }
        assert!(parse(&format!("{NEW}\n").repeat(4)).unwrap_err().starts_with("line 4 "));
        assert!(parse(&format!("{VOUCHER}\nshort")).unwrap_err().starts_with("line 2 has 5 bytes"));
    }
}
