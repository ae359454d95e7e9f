//! Options of the commands for containers, which have no other tools.

use std::path::PathBuf;

use clap::Args;
use pontoon_cli_support::login::PasswordArgs;

#[derive(Debug, Args)]
#[command(after_help = "\
Asks the page /readyz of the server's admin port, and needs no password. This is the health check of \
the container image. A server can be ready while another one is down: `pontoon status` judges the \
whole cluster.

With --proxy, checks instead that a request passes through that proxy to a server. The proxy's own \
user has the permissions for this request.

Exit codes: 0 clients can use the server or the proxy; 1 otherwise.")]
pub struct ReadyArgs {
    /// The server's admin port
    #[arg(long, value_name = "HOST:PORT", env = "PONTOON_ADMIN_LISTEN", required_unless_present = "proxy")]
    pub admin_listen: Option<String>,
    /// The address of a proxy, to check instead of a server
    #[arg(long, value_name = "HOST:PORT")]
    pub proxy: Option<String>,
    /// With --proxy: user that the password belongs to. [default: default]
    #[arg(long, value_name = "NAME", env = "PONTOON_USER")]
    pub user: Option<String>,
    #[command(flatten)]
    pub password: PasswordArgs,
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
