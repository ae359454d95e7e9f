//! Clerk configuration.

use std::{fmt, sync::Arc, time::Duration};

use pontoon_resp::Address;
use rustls::ClientConfig;

/// Servers, timeouts and limits of a [`Clerk`](crate::Clerk).
///
/// The defaults suit a cluster with default settings.
#[derive(Debug, Clone)]
pub struct ClerkOptions {
    /// The `host:port` addresses of one or more servers in the cluster.
    pub servers: Vec<String>,
    /// The expected cluster id, as shown by `pontoon status`. Servers with any other id are
    /// refused. With `None`, the Clerk pins the id that the configured servers first report.
    pub cluster_id: Option<String>,
    /// Maximum number of servers to discover per shard, in addition to `servers`. Zero disables
    /// discovery.
    pub members_max: usize,
    /// The user to authenticate as, or `None` for the `default` user.
    pub user: Option<String>,
    /// The password for `AUTH`, or `None` to skip authentication.
    pub password: Option<String>,
    /// The TLS configuration, or `None` to connect without TLS.
    ///
    /// ```no_run
    /// # fn example() -> Result<(), Box<dyn std::error::Error>> {
    /// use pontoon_clerk::{ClerkOptions, rustls};
    /// use rustls::pki_types::{CertificateDer, pem::PemObject};
    ///
    /// let mut roots = rustls::RootCertStore::empty();
    /// roots.add(CertificateDer::from_pem_file("ca.pem")?)?;
    /// let tls = rustls::ClientConfig::builder().with_root_certificates(roots);
    /// let mut options = ClerkOptions::new(["db1.example.com:7001"]);
    /// options.tls = Some(tls.with_no_client_auth().into());
    /// # Ok(())
    /// # }
    /// ```
    pub tls: Option<Arc<ClientConfig>>,
    /// Supplies the password and the TLS configuration for each new connection, in place of
    /// `password` and `tls`, so that you can renew them while the Clerk is running.
    pub credentials: Option<Arc<dyn CredentialSource>>,
    /// The per-call timeout. A refused write fails earlier, as not executed, if there is no time
    /// left for another attempt. If the cluster runs long writes, such as scripts that move a lot
    /// of data, allow for the longest write plus 5 s, or its outcome will be reported as unknown.
    pub deadline: Duration,
    /// Maximum number of concurrent calls per shard. Additional calls wait. Must not exceed the
    /// cluster's `session-window`.
    pub inflight_max: usize,
    /// Time after which an idle session may expire. The Clerk sends a keepalive whenever its
    /// session has been idle for a third of this time. Must not exceed the cluster's
    /// `session-ttl`.
    pub session_ttl: Duration,
    /// Timeout for opening and verifying a connection. The Clerk connects to all servers in
    /// parallel. A slower DNS lookup continues in the background, and a later attempt uses its result.
    pub connect_timeout: Duration,
    /// How long a server may be *silent* before its pending requests are also sent to another
    /// server. The first reply wins. A server is silent while replies are outstanding and no data
    /// is being sent or received.
    pub hedge_after: Duration,
    /// Time after which the connection to a silent server is closed (see `hedge_after`). Servers
    /// reply within their `--request-timeout`, or within twice that time if a large write has to
    /// wait for memory. A long write may take longer, and then a retry fetches its result.
    pub silence_max: Duration,
    /// Maximum delay before the first retry. The limit doubles with each retry, up to
    /// `backoff_max`.
    pub backoff_min: Duration,
    /// Maximum delay before any retry.
    pub backoff_max: Duration,
    /// Maximum reply size in bytes. A larger reply closes the connection.
    pub reply_bytes_max: usize,
}

/// A source of renewable credentials. Its methods run on the async runtime, and must not block.
pub trait CredentialSource: fmt::Debug + Send + Sync {
    /// Returns the current password, or `None` to skip authentication.
    fn password(&self) -> Option<String>;

    /// Returns the current TLS configuration, or `None` to connect without TLS. Return the same
    /// `Arc` until the configuration changes, because each change causes a handshake.
    fn tls(&self) -> Option<Arc<ClientConfig>>;
}

/// Why [`Clerk::connect`](crate::Clerk::connect) rejected its options.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum OptionsError {
    /// `servers` is empty.
    #[error("no servers configured: specify at least one as host:port")]
    NoServers,
    /// This entry in `servers` isn't a valid `host:port` address.
    #[error("server {0:?} is not of the form host:port")]
    BadServer(String),
    /// The named option is zero but must be positive.
    #[error("{0} must be greater than zero")]
    Zero(&'static str),
}

impl ClerkOptions {
    /// Creates the default options for these servers, each as `host:port`.
    pub fn new(servers: impl IntoIterator<Item = impl Into<String>>) -> ClerkOptions {
        ClerkOptions {
            servers: servers.into_iter().map(Into::into).collect(),
            cluster_id: None,
            members_max: 32,
            user: None,
            password: None,
            tls: None,
            credentials: None,
            deadline: Duration::from_secs(10),
            inflight_max: 256,
            session_ttl: Duration::from_secs(60),
            connect_timeout: Duration::from_secs(1),
            hedge_after: Duration::from_secs(3),
            silence_max: Duration::from_secs(12),
            backoff_min: Duration::from_millis(10),
            backoff_max: Duration::from_millis(500),
            reply_bytes_max: 1 << 30,
        }
    }

    /// Returns the password that a new connection would send.
    pub fn current_password(&self) -> Option<String> {
        self.credentials.as_ref().map_or_else(|| self.password.clone(), |source| source.password())
    }

    pub(crate) fn current_tls(&self) -> Option<Arc<ClientConfig>> {
        self.credentials.as_ref().map_or_else(|| self.tls.clone(), |source| source.tls())
    }

    /// Limits all times to a year. Longer times make no difference, and could overflow the clock.
    pub(crate) fn clamp(mut self) -> ClerkOptions {
        const TIME_MAX: Duration = Duration::from_secs(365 * 24 * 3600);
        for time in [
            &mut self.deadline,
            &mut self.session_ttl,
            &mut self.connect_timeout,
            &mut self.hedge_after,
            &mut self.silence_max,
            &mut self.backoff_min,
            &mut self.backoff_max,
        ] {
            *time = (*time).min(TIME_MAX);
        }
        self
    }

    /// Validates the options, as [`Clerk::connect`](crate::Clerk::connect) does.
    ///
    /// # Errors
    ///
    /// Fails if `servers` is empty, an address is malformed, or a timeout or limit is zero.
    pub fn check(&self) -> Result<(), OptionsError> {
        if self.servers.is_empty() {
            return Err(OptionsError::NoServers);
        }
        if let Some(bad) = self.servers.iter().find(|server| !is_address(server)) {
            return Err(OptionsError::BadServer(bad.clone()));
        }
        let durations = [
            ("deadline", self.deadline),
            ("session_ttl", self.session_ttl),
            ("connect_timeout", self.connect_timeout),
            ("hedge_after", self.hedge_after),
            ("silence_max", self.silence_max),
            ("backoff_min", self.backoff_min),
            ("backoff_max", self.backoff_max),
        ];
        if let Some((name, _)) = durations.iter().find(|(_, duration)| duration.is_zero()) {
            return Err(OptionsError::Zero(name));
        }
        match (self.inflight_max, self.reply_bytes_max) {
            (0, _) => Err(OptionsError::Zero("inflight_max")),
            (_, 0) => Err(OptionsError::Zero("reply_bytes_max")),
            _ => Ok(()),
        }
    }
}

/// Whether the text is `host:port`.
pub(crate) fn is_address(text: &str) -> bool {
    Address::parse(text).is_some()
}
