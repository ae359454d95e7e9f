//! Options of the commands for containers, which have no other tools.

use std::path::PathBuf;

use clap::Args;

#[derive(Debug, Args)]
#[command(after_help = "\
Asks the page /readyz of the server's admin port, and needs no password. This is the health check of \
the container image.

Exit codes: 0 clients can use the server; 1 otherwise.")]
pub struct ReadyArgs {
    /// The server's admin port
    #[arg(long, value_name = "HOST:PORT", env = "PONTOON_ADMIN_LISTEN")]
    pub admin_listen: String,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Each new file gets 64 random hexadecimal digits, and only its owner can read it. An existing file stays \
as it is, so you can run the command before each start.

Example:
  pontoon secret /etc/pontoon/secret /etc/pontoon/password")]
pub struct SecretArgs {
    /// Files for --secret-file or --password-file
    #[arg(value_name = "FILE", required = true)]
    pub files: Vec<PathBuf>,
}
