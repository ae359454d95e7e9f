//! Asks the user before a command reduces the cluster's fault tolerance.

use std::io::{self, IsTerminal, Write};

use pontoon_cli_support::terminal::failure::Failure;

/// Asks the user, and fails if the answer isn't yes.
pub(super) fn confirm(question: &str) -> Result<(), Failure> {
    if !io::stdin().is_terminal() {
        return Err(Failure::new(format_args!("nothing was changed: {question} confirm with --yes")));
    }
    let mut answer = String::new();
    let asked =
        write!(io::stderr(), "{question} continue? [y/N] ").and_then(|()| io::stdin().read_line(&mut answer));
    match asked {
        Ok(_) if answer.trim().eq_ignore_ascii_case("y") => Ok(()),
        _ => Err(Failure::new("nothing was changed")),
    }
}
