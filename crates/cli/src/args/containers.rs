//! Options of `pontoon ready` and `secret`, for container images that ship no other tools.

use std::path::PathBuf;

use clap::Args;
use pontoon_cli_support::login::PasswordArgs;

#[derive(Debug, Args)]
#[command(after_help = "\
Queries /readyz on the server's admin port, which needs no password. The container image uses this \
as its health check. A server can be ready while another is down, so use `pontoon status` to check \
the whole cluster.

With --proxy, checks instead that a request reaches a server through that proxy. The proxy's own \
user has the permissions that this request needs.

Exit codes: 0 clients can use the server or the proxy; 1 otherwise.")]
pub struct ReadyArgs {
    /// The server's admin address
    #[arg(long, value_name = "HOST:PORT", env = "PONTOON_ADMIN_LISTEN", required_unless_present = "proxy")]
    pub admin_listen: Option<String>,
    /// Check the proxy at this address instead of a server
    #[arg(long, value_name = "HOST:PORT")]
    pub proxy: Option<String>,
    /// User to authenticate as, with --proxy [default: default]
    #[arg(long, value_name = "NAME", env = "PONTOON_USER")]
    pub user: Option<String>,
    #[command(flatten)]
    pub password: PasswordArgs,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Each new file contains 64 random hexadecimal digits and is readable only by its owner. Existing \
files are left unchanged, so it's safe to run this before every start.

Example:
  pontoon secret /etc/pontoon/secret /etc/pontoon/password")]
pub struct SecretArgs {
    /// Files for --secret-file or --password-file
    #[arg(value_name = "FILE", required = true)]
    pub files: Vec<PathBuf>,
}
