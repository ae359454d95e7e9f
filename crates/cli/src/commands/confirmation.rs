//! Asks the user before a command reduces the cluster's fault tolerance or its guarantees.

use std::io::{self, IsTerminal, Write};

use pontoon_cli_support::terminal::failure::Failure;

/// Asks the user, and fails if the answer isn't yes. Without a terminal, it fails and names the
/// `flag` that answers the question.
pub(super) fn confirm(question: &str, flag: &str) -> Result<(), Failure> {
    // Nobody would see a question on a redirected stderr.
    if !io::stdin().is_terminal() || !io::stderr().is_terminal() {
        return Err(unconfirmed(question, flag));
    }
    let mut answer = String::new();
    let asked =
        write!(io::stderr(), "{question} continue? [y/N] ").and_then(|()| io::stdin().read_line(&mut answer));
    match asked {
        Ok(_) if answer.trim().eq_ignore_ascii_case("y") => Ok(()),
        _ => Err(Failure::new("nothing was changed")),
    }
}

/// The failure of a command that can't ask its question.
pub(super) fn unconfirmed(question: &str, flag: &str) -> Failure {
    Failure::new(format_args!("nothing was changed: {question} confirm with {flag}"))
}
