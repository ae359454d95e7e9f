//! Keeps a proxy from lending its own access to other machines.
//!
//! Servers see only the proxy's address and certificate, so they can't make this decision.

/// The condition under which a proxy serves a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Admission {
    /// The client is local, has presented a certificate, or is covered by `--insecure`.
    #[default]
    Always,
    /// The client is refused if a server would serve it without a login. Each link's greeting
    /// reveals that, so a password that is set or removed later counts too.
    IfLoginRequired,
    /// The client is refused, because it would be using the proxy's certificate.
    Never,
}

impl Admission {
    /// Why a client is refused and what to do about it, as an error reply.
    pub(crate) fn refusal(self) -> &'static str {
        match self {
            Admission::Never => {
                "-DENIED the proxy has a client certificate, which other machines may not use: connect \
                 through loopback or a Unix socket, or give the proxy --listen-ca-cert-file and each client \
                 its own certificate\r\n"
            }
            Admission::Always | Admission::IfLoginRequired => {
                "-DENIED the proxy refuses other machines, because the default user has no password: set one \
                 with ACL SETUSER, or give the proxy --insecure if anyone who can connect may read and change \
                 the data\r\n"
            }
        }
    }
}
